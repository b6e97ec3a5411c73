//! Log replication on the leader: appends, their responses, snapshots and log retention.

use crate::config::Config;
use crate::log::Log;
use crate::message::{AppendResult, Envelope, Message, SnapshotResult, Timing};
use crate::output::{Event, Output, SnapshotSend};
use crate::progress::{Progress, ProgressState};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{GroupId, Index, LogId, Replica, ReplicaId, ReplicationSession, Term, Ticks};

/// The leader state borrowed while sending appends to each follower.
struct AppendSender<'a> {
    log: &'a Log,
    config: &'a Config,
    group: GroupId,
    me: Replica,
    term: Term,
    commit: Index,
    now: Ticks,
    clock: u64,
    round: u64,
    out: &'a mut Output,
}

impl AppendSender<'_> {
    /// Sends all pending appends to one follower.
    fn send_due(&mut self, progress: &mut Progress) {
        if progress.gone
            || progress.installing
            || matches!(
                progress.state,
                ProgressState::Snapshot { .. } | ProgressState::Probe { paused: true }
            )
        {
            return;
        }
        if progress.next.prev() < self.log.base().index {
            self.request_snapshot(progress);
            return;
        }
        if let ProgressState::Probe { paused } = &mut progress.state {
            *paused = true;
            match progress.ping {
                // An append that only advances the commit index would get no response.
                true => self.append(progress, 0, Index(0)),
                false => self.append(progress, self.config.max_append_bytes, self.commit),
            };
            return;
        }
        let last = self.log.last().index;
        let mut sent = false;
        while progress.next <= last && progress.state.has_window(self.config) {
            let (through, bytes) = self.append(progress, self.config.max_append_bytes, self.commit);
            progress.next = through.next();
            if let ProgressState::Replicate(window) = &mut progress.state {
                window.add(through, bytes);
            }
            sent = true;
        }
        // Normal retention applies again once the whole log has been sent.
        progress.snapshot_receiver &= progress.next <= last;
        let commit_unsent = progress.sent_commit < self.commit.min(progress.next.prev());
        if !sent && (progress.ping || commit_unsent) {
            self.append(progress, 0, self.commit);
        }
        progress.ping = false;
    }

    /// Sends one append from `next` on, without entries if `max_bytes` is 0. Returns its last index
    /// and its size.
    fn append(&mut self, progress: &mut Progress, max_bytes: u64, commit: Index) -> (Index, u64) {
        let at = progress.next.prev();
        // If this position were compacted, `send_due` would have requested a snapshot.
        let prev = self.log.id_at(at).unwrap_or_else(|| panic!("{at} is not in the log"));
        let (entries, bytes) = match max_bytes {
            0 => (Vec::new(), 0),
            _ => self.log.batch(progress.next, max_bytes),
        };
        let through = entries.last().map_or(at, |entry| entry.index);
        progress.sent_commit = progress.sent_commit.max(commit.min(through));
        let timing = progress.timing(self.now, self.round, self.clock);
        self.out.send.push(Envelope {
            group: self.group,
            from: self.me,
            to: progress.peer,
            term: self.term,
            message: Message::Append { session: progress.session, prev, commit, entries, timing },
        });
        (through, bytes)
    }

    /// Requests a snapshot for a follower whose next entries are compacted, unless it is inactive.
    fn request_snapshot(&mut self, progress: &mut Progress) {
        if !progress.is_active(self.now, self.config.election_max) {
            return;
        }
        let at_least = self.log.base().index;
        progress.state = ProgressState::Snapshot { at_least, delivered: None };
        self.out.snapshots.push(SnapshotSend {
            to: progress.peer,
            term: self.term,
            session: progress.session,
            at_least,
        });
    }
}

impl Raft {
    /// Sends pending appends to all followers. Called once per output, to batch proposals.
    pub(crate) fn replicate(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        if !std::mem::take(&mut leader.dirty) {
            return;
        }
        let mut sender = AppendSender {
            log: &self.log,
            config: &self.config,
            group: self.group,
            me: self.me,
            term: self.term,
            commit: self.commit,
            now: self.now,
            clock: self.clock,
            round: leader.round,
            out: &mut self.out,
        };
        for progress in leader.progress.values_mut() {
            sender.send_due(progress);
        }
    }

    pub(crate) fn on_append_reply(
        &mut self,
        from: ReplicaId,
        session: ReplicationSession,
        result: AppendResult,
        timing: &Timing,
    ) {
        if !self.record_reply(from, session, timing) {
            return;
        }
        match result {
            AppendResult::Accepted { last } => self.accepted(from, last),
            AppendResult::Rejected { prev, hint } => {
                let agreement = self.agreement(hint);
                if self.check_lost_entries(from, prev, agreement, timing.echo_time) {
                    return;
                }
                let Role::Leader(leader) = &mut self.role else { return };
                if let Some(progress) = leader.progress.get_mut(&from)
                    && progress.reject(prev, agreement)
                {
                    leader.dirty = true;
                }
            }
        }
    }

    /// Checks for lost entries, given the follower's `last` entry in its response to a heartbeat
    /// sent at `sent`. Otherwise a rolled-back follower would stay behind until the next write.
    pub(crate) fn check_short_log(&mut self, from: ReplicaId, last: LogId, sent: Ticks) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let Some(matched) = leader.progress.get(&from).map(|progress| progress.matched) else {
            return false;
        };
        // A log that holds our entry at `matched` ends there or later, and not in an earlier term.
        let missing = if last.index < matched {
            last.index.next()
        } else if self.log.id_at(matched).is_some_and(|known| last.term < known.term) {
            matched
        } else {
            return false;
        };
        self.check_lost_entries(from, missing, self.agreement(last), sent)
    }

    /// Returns an upper bound on the match index of a log that ends in `last`, which may lie in our
    /// compacted prefix.
    fn agreement(&self, last: LogId) -> Index {
        self.log.find_conflict_by_term(last.index, last.term).index.min(last.index)
    }

    /// Detects a follower that lost acknowledged entries, and resends them in a new session. It
    /// also emits an event, because the follower may have lost votes too, which cannot be detected.
    fn check_lost_entries(
        &mut self,
        from: ReplicaId,
        prev: Index,
        agreement: Index,
        sent: Ticks,
    ) -> bool {
        let (term, now) = (self.term, self.now);
        let Role::Leader(leader) = &mut self.role else { return false };
        let session = ReplicationSession { term, counter: leader.sessions + 1 };
        let Some(progress) =
            leader.progress.get_mut(&from).filter(|progress| progress.contradicts(prev, sent))
        else {
            return false;
        };
        leader.sessions += 1;
        let acknowledged = progress.matched;
        progress.reset(session, prev.min(agreement.next()).max(Index(1)), now);
        leader.dirty = true;
        self.out.events.push(Event::Regress { replica: from, acknowledged, agreement });
        true
    }

    /// Records that a follower holds our log through `last` durably.
    fn accepted(&mut self, from: ReplicaId, last: Index) {
        let (end, base) = (self.log.last().index, self.log.base().index);
        if last > end {
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        let advanced = progress.accept(last, base);
        leader.dirty = true;
        if !advanced {
            return;
        }
        progress.matched_at = self.now;
        progress.catch_up.record(last, end, self.now, self.config.election_min);
        let transferring = leader.transfer.as_ref().is_some_and(|transfer| transfer.to == from);
        self.maybe_commit();
        if transferring {
            self.send_timeout_now();
        }
    }

    pub(crate) fn on_snapshot_reply(
        &mut self,
        from: ReplicaId,
        session: ReplicationSession,
        result: SnapshotResult,
    ) {
        match result {
            SnapshotResult::Installed { last } => {
                let known = matches!(&self.role, Role::Leader(leader)
                    if leader.progress.get(&from).is_some_and(|p| p.session == session));
                if known {
                    self.accepted(from, last);
                    self.restart_snapshot(from, session, false);
                }
            }
            SnapshotResult::Failed => self.restart_snapshot(from, session, true),
        }
    }

    /// Returns to probing after a snapshot transfer, to find the follower's position.
    pub(crate) fn restart_snapshot(
        &mut self,
        to: ReplicaId,
        session: ReplicationSession,
        paused: bool,
    ) {
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.progress.get_mut(&to)
            && progress.session == session
            && matches!(progress.state, ProgressState::Snapshot { .. })
        {
            progress.restart(paused);
            leader.dirty = true;
        }
    }

    /// Retains the log after `last` for a snapshot's receiver. Returns whether the receiver still
    /// needs the snapshot.
    pub(crate) fn retain_for_snapshot(
        &mut self,
        to: ReplicaId,
        session: ReplicationSession,
        last: Index,
    ) -> bool {
        let applied = self.applying.applied;
        let Role::Leader(leader) = &mut self.role else { return false };
        if let Some(progress) = leader.progress.get_mut(&to)
            && progress.session == session
            && progress.matched < last
            && let ProgressState::Snapshot { at_least, .. } = &mut progress.state
        {
            *at_least = last.min(applied).max(*at_least);
            progress.snapshot_receiver = true;
            return true;
        }
        false
    }

    /// Records that the bytes of a snapshot have arrived; the follower's response is outstanding.
    pub(crate) fn snapshot_delivered(&mut self, to: ReplicaId, session: ReplicationSession) {
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.progress.get_mut(&to)
            && progress.session == session
            && let ProgressState::Snapshot { delivered, .. } = &mut progress.state
        {
            *delivered = Some(now);
        }
    }

    /// Returns how far the log may be compacted, at most `through`. Entries that an active follower
    /// needs are kept within the retention limits; a follower further behind gets a snapshot.
    pub(crate) fn purgeable(&self, through: Index) -> Index {
        let Role::Leader(leader) = &self.role else { return through };
        let active = |progress: &&Progress| progress.is_active(self.now, self.config.election_max);
        let needed = leader.progress.values().filter(active);
        let needed: Vec<_> = needed
            .map(|progress| (progress.purgeable_through().min(through), progress.snapshot_receiver))
            .collect();
        let Some(lowest) = needed.iter().map(|(index, _)| *index).min() else { return through };
        let Config { retain_bytes, retain_entries, .. } = self.config;
        let wide_bytes = self.config.receiver_retain_bytes.max(retain_bytes);
        let wide_entries = self.config.receiver_retain_entries.max(retain_entries);
        // The lowest positions allowed by the normal limits and by those for snapshot receivers.
        let (mut floor, mut wide_floor) = (through, through);
        let (mut entries, mut bytes) = (0, 0);
        while wide_floor > lowest
            && let Some(entry) = self.log.get(wide_floor)
        {
            entries += 1;
            bytes += entry.bytes();
            if entries > wide_entries || bytes > wide_bytes {
                break;
            }
            wide_floor = wide_floor.prev();
            if entries <= retain_entries && bytes <= retain_bytes {
                floor = wide_floor;
            }
        }
        let kept = needed
            .into_iter()
            .filter(|&(index, receives)| index >= if receives { wide_floor } else { floor });
        kept.map(|(index, _)| index).min().unwrap_or(through)
    }
}
