//! The leader: accepts proposals, commits (Raft paper §5.3, §5.4.2), sends heartbeats, confirms
//! reads.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::error::ProposeError;
use crate::lease::lease_duration;
use crate::message::{Message, ReadRequest, Timing};
use crate::output::{Event, ReadOutcome};
use crate::quorum;
use crate::quota::limit_for;
use crate::raft::Raft;
use crate::reads::{ReadRounds, ReadWaiter};
use crate::role::{FreshnessRound, Leader, Role};
use crate::types::{Entry, EntryKind, Index, LogId, Replica, ReplicaId, ReplicationSession, Ticks};

impl Raft {
    pub(crate) fn become_leader(&mut self) {
        // The term and vote are durable even if that is not yet reported, because the vote requests
        // waited for it.
        let last = self.log.last().index;
        let leader = Leader {
            term_start: last.next(),
            progress: BTreeMap::new(),
            sessions: 0,
            lease_revoked: false,
            next_heartbeat: self.next_heartbeat_time(),
            next_poll: Ticks::NEVER,
            quorum_deadline: self.now.after(self.config.election_max),
            last_activity: self.now,
            uncommitted_bytes: self.log.range(self.commit.next(), last).map(Entry::bytes).sum(),
            dirty: true,
            round: 0,
            reads: ReadRounds::default(),
            age: None,
            transfer: None,
        };
        self.change_role(Role::Leader(Box::new(leader)));
        self.track_members();
        self.append_as_leader(EntryKind::Noop, Bytes::new(), 0);
    }

    /// When the next heartbeat is due: heartbeats fall on multiples of the interval.
    pub(crate) fn next_heartbeat_time(&self) -> Ticks {
        let interval = self.config.heartbeat.0;
        Ticks((self.now.0 / interval + 1).saturating_mul(interval))
    }

    /// Appends a proposal; see [`Raft::propose`].
    pub(crate) fn propose_command(
        &mut self,
        payload: Bytes,
        stamp: u64,
    ) -> Result<LogId, ProposeError> {
        let Role::Leader(leader) = &self.role else {
            return Err(ProposeError::NotLeader { hint: self.leader() });
        };
        if let Some(transfer) = &leader.transfer {
            return Err(ProposeError::Transferring { to: transfer.to });
        }
        let bytes = payload.len() as u64 + Entry::OVERHEAD_BYTES;
        if bytes > self.config.max_entry_bytes {
            return Err(ProposeError::TooLarge { bytes, limit: self.config.max_entry_bytes });
        }
        let (uncommitted, limit) = (leader.uncommitted_bytes, self.config.max_uncommitted_bytes);
        if uncommitted > 0 && uncommitted + bytes > limit_for(bytes, limit) {
            return Err(ProposeError::Full { uncommitted, limit });
        }
        Ok(self.append_as_leader(EntryKind::Command, payload, stamp))
    }

    pub(crate) fn append_as_leader(
        &mut self,
        kind: EntryKind,
        payload: Bytes,
        stamp: u64,
    ) -> LogId {
        let stamp = stamp.max(self.log.last_stamp().saturating_add(1));
        let index = self.log.last().index.next();
        let entry = Entry { term: self.term, index, kind, stamp, payload };
        self.record_activity();
        if let Role::Leader(leader) = &mut self.role {
            leader.uncommitted_bytes += entry.bytes();
            leader.dirty = true;
        }
        let id = entry.id();
        self.log.push(entry);
        id
    }

    /// Commits the entries that are durable on a quorum. Entries of earlier terms commit only
    /// through a later entry of this term (Raft paper §5.4.2, figure 8).
    pub(crate) fn maybe_commit(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        let durable = self.persistence.durable();
        let members = self.members.current();
        let index = Index(quorum::reached(members, |voter| {
            if voter == self.me.id {
                durable.0
            } else {
                leader.progress.get(&voter).map_or(0, |progress| progress.matched.0)
            }
        }));
        let of_this_term = |index| self.log.id_at(index).is_some_and(|id| id.term == self.term);
        if index > self.commit && of_this_term(index) {
            self.advance_commit(index);
        }
    }

    /// Sends heartbeats to the `wanted` members, and starts a freshness round if none is running.
    pub(crate) fn heartbeat(&mut self, wanted: impl Fn(ReplicaId) -> bool) {
        self.untrack_removed();
        let next_heartbeat = self.next_heartbeat_time();
        let commit = self.commit;
        let Role::Leader(leader) = &mut self.role else { return };
        leader.next_heartbeat = next_heartbeat;
        if leader.age.is_none() && commit >= leader.term_start {
            leader.round += 1;
            leader.age = Some(FreshnessRound { round: leader.round, begun: self.now, commit });
            for progress in leader.progress.values_mut() {
                progress.reading_in_round = progress.reading;
            }
        }
        for progress in leader.progress.values_mut() {
            progress.retry_allowed = true;
            progress.quiesced = false;
        }
        self.send_heartbeats(wanted);
        self.send_timeout_now();
        // A single voter is its own quorum.
        self.confirm_rounds();
        self.maybe_quiesce();
    }

    pub(crate) fn send_heartbeats(&mut self, wanted: impl Fn(ReplicaId) -> bool) {
        let rest = self.can_quiesce();
        let Role::Leader(leader) = &self.role else { return };
        let heartbeats: Vec<_> = leader
            .progress
            .values()
            .filter(|progress| wanted(progress.peer.id))
            .map(|progress| {
                let timing = progress.timing(self.now, leader.round, self.clock);
                let timing = Timing { rest, ..timing };
                let commit = self.commit.min(progress.matched);
                (progress.peer, Message::Heartbeat { session: progress.session, commit, timing })
            })
            .collect();
        for (peer, heartbeat) in heartbeats {
            self.send(peer, heartbeat);
        }
    }

    /// Records a response's timing. Returns `false` if its replication session is stale.
    pub(crate) fn record_reply(
        &mut self,
        from: ReplicaId,
        session: ReplicationSession,
        timing: &Timing,
    ) -> bool {
        let now = self.now;
        let Role::Leader(leader) = &mut self.role else { return false };
        let Some(progress) = leader.progress.get_mut(&from).filter(|it| it.session == session)
        else {
            return false;
        };
        progress.record_reply(timing, leader.round, now);
        if let Some(drift) = self.config.lease_drift {
            let begun = timing.echo_time.min(now);
            let until = begun.after(lease_duration(timing.promise, drift));
            progress.promised = progress.promised.max(until);
        }
        self.confirm_rounds();
        true
    }

    pub(crate) fn on_heartbeat_reply(
        &mut self,
        from: ReplicaId,
        session: ReplicationSession,
        installing: bool,
        last: Option<LogId>,
        timing: &Timing,
    ) {
        if !self.record_reply(from, session, timing) {
            return;
        }
        if let Some(last) = last
            && self.check_short_log(from, last, timing.echo_time)
        {
            return;
        }
        let (now, timeout) = (self.now, self.config.election_max);
        let last = self.log.last().index;
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.progress.get_mut(&from) else { return };
        let due = progress.on_heartbeat_reply(installing, last, now, timeout);
        progress.quiesced = timing.rest;
        leader.dirty |= due;
        self.maybe_quiesce();
    }

    /// Marks a member as gone, because a node reports that it does not host it.
    pub(crate) fn on_replica_gone(&mut self, replica: ReplicaId) {
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(progress) = leader.progress.get_mut(&replica)
            && !progress.gone
        {
            progress.gone = true;
            progress.restart(true);
            self.out.events.push(Event::ReplicaGone { replica });
        }
    }

    // --- Quorum rounds -----------------------------------------------------------------------

    /// Serves, queues or rejects a follower's ReadIndex request.
    pub(crate) fn on_read_index(&mut self, from: Replica, request: ReadRequest, lease: bool) {
        self.record_activity();
        let member = self.members.current().contains(from.id);
        if lease && member && self.holds_lease() {
            return self
                .respond_to_reads(vec![ReadWaiter::Remote(from, request)], Some(self.commit));
        }
        if member
            && self.is_quorum_with(from.id)
            && let Some(index) = self.current_read_index()
        {
            return self.respond_to_reads(vec![ReadWaiter::Remote(from, request)], Some(index));
        }
        match &mut self.role {
            Role::Leader(leader) if member && leader.transfer.is_none() => {
                leader.reads.add(ReadWaiter::Remote(from, request));
                leader.dirty = true;
            }
            _ => self.send(from, Message::ReadIndexReply { request, index: None }),
        }
    }

    /// Whether the leader and `requester` form a quorum. The request then confirms leadership: it
    /// was sent in this term after its reads arrived, so no newer leader was elected before them.
    fn is_quorum_with(&self, requester: ReplicaId) -> bool {
        let agrees = |voter| u64::from(voter == self.me.id || voter == requester);
        quorum::reached(self.members.current(), agrees) == 1
    }

    /// Returns the read index for a quorum to confirm. There is none during a transfer, or before
    /// an entry of this term commits, since the commit index may lag the previous leader's.
    fn current_read_index(&self) -> Option<Index> {
        let Role::Leader(leader) = &self.role else { return None };
        let committed_in_term = self.commit >= leader.term_start;
        (leader.transfer.is_none() && committed_in_term).then_some(self.commit)
    }

    /// Starts a round for the waiting reads, unless one is already running.
    pub(crate) fn begin_reads(&mut self) {
        if !matches!(&self.role, Role::Leader(leader) if leader.reads.is_due()) {
            return;
        }
        let Some(index) = self.current_read_index() else { return };
        let Role::Leader(leader) = &mut self.role else { return };
        leader.round += 1;
        leader.reads.begin(leader.round, index);
        self.confirm_rounds();
        let Role::Leader(leader) = &self.role else { return };
        if leader.reads.running().is_some() {
            let voters: Vec<_> = self.other_voters().iter().map(|voter| voter.id).collect();
            self.send_heartbeats(|peer| voters.contains(&peer));
        }
    }

    /// Completes the read and freshness rounds that a quorum has acknowledged.
    pub(crate) fn confirm_rounds(&mut self) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(awaited) =
            leader.reads.running().into_iter().chain(leader.age.map(|age| age.round)).min()
        else {
            return;
        };
        let confirmed = quorum::reached(self.members.current(), |voter| {
            if voter == self.me.id {
                leader.round
            } else {
                leader.progress.get(&voter).map_or(0, |progress| progress.round)
            }
        });
        if confirmed < awaited {
            return;
        }
        if let Some(age) = leader.age.take_if(|age| age.round <= confirmed) {
            let FreshnessRound { begun, commit, .. } = age;
            self.freshness = self.freshness.max(Some((begun, commit)));
            for progress in leader.progress.values_mut() {
                if progress.reading_in_round.at > Ticks(0) {
                    progress.echo = (progress.reading_in_round, commit);
                }
            }
        }
        if leader.reads.running().is_some_and(|round| round <= confirmed)
            && let Some((index, readers)) = leader.reads.confirm()
        {
            leader.dirty = true;
            self.respond_to_reads(readers, Some(index));
        }
    }

    /// Sends `index` to the readers, or drops their reads if it is `None`.
    pub(crate) fn respond_to_reads(&mut self, readers: Vec<ReadWaiter>, index: Option<Index>) {
        let outcome = index.map_or(ReadOutcome::Dropped, ReadOutcome::Ready);
        for reader in readers {
            match reader {
                ReadWaiter::Local(read) => self.out.reads.push((read, outcome)),
                ReadWaiter::Remote(from, request) => {
                    self.send(from, Message::ReadIndexReply { request, index });
                }
            }
        }
    }

    /// Steps down unless a quorum acknowledged a message sent within the maximum election timeout.
    /// Runs before every input, so that a paused leader does not act on stale state.
    pub(crate) fn check_quorum(&mut self) {
        let (now, span) = (self.now, self.config.election_max);
        let Role::Leader(leader) = &mut self.role else { return };
        if !self.config.check_quorum || now < leader.quorum_deadline {
            return;
        }
        let heard = quorum::reached(self.members.current(), |voter| {
            if voter == self.me.id {
                now.0
            } else {
                leader.progress.get(&voter).map_or(0, |progress| progress.acked.0)
            }
        });
        leader.quorum_deadline = Ticks(heard).after(span);
        if now >= leader.quorum_deadline {
            self.out.events.push(Event::QuorumLost { term: self.term });
            self.become_follower(self.term, None);
        }
    }
}
