//! The event loop's state for one Raft group: the core and its pending proposals and reads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use quorate_raft::{
    Entry, Envelope, Event, GroupId, Index, LogId, Message, ProposeError, Quiesced, Raft,
    ReadError, ReadId, ReadOutcome, ReplicationSession, RoleKind, Term, Ticks, TransferEnd,
};
use quorate_state_machine::WriteKey;
use quorate_state_machine::{LogTime, next_stamp, stamp_after};
use tokio::sync::oneshot;
use tracing::{debug, error, info, warn};

use crate::ack_policy::AckPolicy;
use crate::clock::TICK;
use crate::metrics::EngineMetrics;
use crate::replica::acks::PendingAcks;
use crate::replica::handle::{Leadership, ReplicaHandle};
use crate::replica::lagging::Lagging;
use crate::request::{Proposal, ProposalOutcome, ProposalRejection, ReadGrant, respond_all};

/// A committed entry and its waiting proposers, usually at most one.
#[derive(Debug)]
pub(crate) struct CommittedEntry {
    pub(crate) entry: Entry,
    pub(crate) answers: Vec<oneshot::Sender<ProposalOutcome>>,
}

/// The handlers that wait for a proposal.
#[derive(Debug)]
struct PendingProposal {
    replies: Vec<oneshot::Sender<ProposalOutcome>>,
    proposed: Instant,
    /// The id of the write, and its command.
    write: Option<(WriteKey, Bytes)>,
}

/// A group and its waiters.
#[derive(Debug)]
pub(crate) struct Group {
    pub(crate) raft: Raft,
    pub(crate) shard: Arc<ReplicaHandle>,
    /// The group's key in the loop's timer set. It may precede the core's actual deadline.
    pub(crate) deadline: Ticks,
    /// True while the group is in the loop's list of groups to collect output from.
    touched: bool,
    /// Pending proposals by log position. A truncated one stays until a commit decides its outcome.
    waiting: BTreeMap<(Index, Term), PendingProposal>,
    pub(crate) acks: PendingAcks,
    pub(crate) lagging: Lagging,
    /// The highest term of an entry that was committed here.
    committed_term: Term,
    /// The log position of each pending session write.
    writes: BTreeMap<WriteKey, (Index, Term)>,
    /// Reads that arrived in this iteration. They share one round, which lease reads may skip.
    new_reads: Vec<oneshot::Sender<ReadGrant>>,
    new_lease_reads: Vec<oneshot::Sender<ReadGrant>>,
    reads: BTreeMap<ReadId, Vec<oneshot::Sender<ReadGrant>>>,
    next_read: u64,
    /// The last published readiness for proposals, log size and freshness.
    leads: bool,
    log_bytes: u64,
    freshness: Option<(Ticks, Index)>,
    /// The newest map epoch that has driven a membership change.
    pub(crate) map_epoch: u64,
    /// Set while the group is quiesced.
    pub(crate) quiesced: Option<Quiesced>,
    /// A received snapshot that was announced to the core in this iteration.
    pub(crate) announced: Option<ReplicationSession>,
    /// Ensure that a term jump and term exhaustion are each logged once.
    logged_term_jump: bool,
    logged_last_term: bool,
}

/// A term increase that would take a century of elections, and so indicates a faulty or malicious
/// peer that knows the cluster secret.
const TERM_JUMP: u64 = 1 << 32;

impl Group {
    pub(crate) fn new(raft: Raft, shard: Arc<ReplicaHandle>) -> Self {
        let deadline = raft.next_deadline();
        let mut group = Self {
            raft,
            shard,
            deadline,
            touched: false,
            waiting: BTreeMap::new(),
            acks: PendingAcks::default(),
            lagging: Lagging::default(),
            committed_term: Term::default(),
            writes: BTreeMap::new(),
            new_reads: Vec::new(),
            new_lease_reads: Vec::new(),
            reads: BTreeMap::new(),
            next_read: 0,
            leads: false,
            log_bytes: 0,
            freshness: None,
            map_epoch: 0,
            quiesced: None,
            announced: None,
            logged_term_jump: false,
            logged_last_term: false,
        };
        group.publish();
        group
    }

    /// Adds the group to the list for output collection, unless it is already there.
    pub(crate) fn touch(&mut self, id: GroupId, touched: &mut Vec<GroupId>) {
        if !std::mem::replace(&mut self.touched, true) {
            touched.push(id);
        }
    }

    /// Clears the flag set by [`Group::touch`].
    pub(crate) fn collected(&mut self) {
        self.touched = false;
    }

    /// Handles a peer's message. Returns whether it raised the term by more than [`TERM_JUMP`].
    pub(crate) fn step(&mut self, now: Ticks, envelope: Envelope) -> bool {
        let (before, peer) = (self.raft.term(), envelope.from.node);
        self.raft.step(now, envelope);
        let term = self.raft.term();
        // A new replica may join a group at any term.
        if before.0 == 0 || term.0 - before.0 <= TERM_JUMP {
            return false;
        }
        if !std::mem::replace(&mut self.logged_term_jump, true) {
            warn!(
                shard = self.shard.group.0,
                peer = peer.0,
                before = before.0,
                term = term.0,
                "term: jumped further than elections do; a peer is faulty, or someone with the \
                 cluster secret forged a message. See docs/recovery.md"
            );
        }
        true
    }

    /// Proposes a command or responds with the rejection. `clock` is the local wall clock in Unix
    /// milliseconds.
    pub(crate) fn propose(&mut self, now: Ticks, clock: u64, proposal: Proposal) {
        if !proposal.cancel.try_claim() {
            // The caller cancelled or timed out while the proposal was queued.
            return;
        }
        // If this replica cannot apply, the entry would commit and its proposer get no answer.
        if self.raft.is_leader() && !(self.accepts_proposals() && self.shard.is_serving()) {
            // The handler may have given up; ignore it.
            let _ =
                proposal.reply.send(ProposalOutcome::Rejected(ProposalRejection::LocalNotReady));
            return;
        }
        if matches!(proposal.ack, AckPolicy::All { is_replay: false, .. })
            && let Some(voter) = self.raft.unavailable_voter()
        {
            let rejection = ProposalRejection::VoterUnavailable(voter.node);
            let _ = proposal.reply.send(ProposalOutcome::Rejected(rejection));
            return;
        }
        let Some(proposal) = self.join(proposal) else { return };
        let last = LogTime(self.raft.last_stamp());
        let stamp = next_stamp(last, clock, &mut self.clocks(now, clock));
        let stamp = stamp_after(stamp, proposal.after).0;
        let write = proposal.write.map(|key| (key, proposal.payload.clone()));
        match self.raft.propose(now, proposal.payload, stamp) {
            Ok(at @ LogId { term, index }) => {
                self.acks.add(at, proposal.ack, &self.raft, &self.shard);
                if let Some((key, _)) = &write {
                    self.writes.insert(*key, (index, term));
                }
                let replies = vec![proposal.reply];
                self.waiting.insert(
                    (index, term),
                    PendingProposal { replies, proposed: Instant::now(), write },
                );
            }
            Err(error) => {
                let rejection = match error {
                    ProposeError::NotLeader { hint } => {
                        ProposalRejection::NotLeader(hint.map(|leader| leader.node))
                    }
                    ProposeError::Transferring { .. } => ProposalRejection::Transferring,
                    ProposeError::Full { .. } => ProposalRejection::Full,
                    ProposeError::TooLarge { .. } => ProposalRejection::TooLarge,
                };
                // The handler may have given up; ignore it.
                let _ = proposal.reply.send(ProposalOutcome::Rejected(rejection));
            }
        }
    }

    /// Attaches a proposal to an identical write in flight, or returns it if there is none.
    fn join(&mut self, proposal: Proposal) -> Option<Proposal> {
        if !matches!(proposal.ack, AckPolicy::Quorum) {
            // Other policies track an entry of their own. The session deduplicates it at apply.
            return Some(proposal);
        }
        let position = proposal.write.and_then(|key| self.writes.get(&key));
        let waiting = position.and_then(|position| self.waiting.get_mut(position));
        let same = |waiting: &&mut PendingProposal| {
            waiting.write.as_ref().is_some_and(|(_, payload)| *payload == proposal.payload)
        };
        match waiting.filter(same) {
            // An entry of an older term may be lost, and this proposal would be lost with it.
            Some(waiting) if position.is_some_and(|(_, term)| *term == self.raft.term()) => {
                waiting.replies.push(proposal.reply);
                None
            }
            _ => Some(proposal),
        }
    }

    /// Sends the acknowledgements that do not coincide with apply. Called after each iteration.
    pub(crate) fn send_acks(&mut self) {
        if self.acks.is_empty() {
            return;
        }
        self.acks.advance(&self.raft, &self.shard);
        let (term, commit) = (self.raft.term(), self.raft.commit());
        let synced = self.raft.durable_at(self.shard.replica.id);
        let voters = self.raft.membership().incoming().len() as u32;
        let oldest = self.waiting.range((commit.next(), term)..).next().map(|it| it.1.proposed);
        while let Some((index, max_lag)) = self.acks.next_synced(synced) {
            let lag = oldest.filter(|_| index > commit).map(|proposed| proposed.elapsed());
            // The proposal stays pending, because its age limits later acknowledgements.
            if let Some(uncommitted_for) = lag.filter(|lag| *lag < max_lag)
                && let Some(waiting) = self.waiting.get_mut(&(index, term))
            {
                let at = LogId { term, index };
                let outcome = ProposalOutcome::Synced { at, voters, uncommitted_for };
                respond_all(std::mem::take(&mut waiting.replies), outcome);
            }
        }
    }

    /// Removes the first pending proposal at or before `through`.
    fn next_waiting(&mut self, through: Index) -> Option<((Index, Term), PendingProposal)> {
        let (first, _) = self.waiting.first_key_value()?;
        (first.0 <= through).then_some(*first).and_then(|first| self.remove_waiting(first))
    }

    /// Removes the first pending proposal from a term before `term`.
    fn next_waiting_before(&mut self, term: Term) -> Option<((Index, Term), PendingProposal)> {
        let position = self.waiting.keys().find(|position| position.1 < term).copied()?;
        self.remove_waiting(position)
    }

    fn remove_waiting(
        &mut self,
        position: (Index, Term),
    ) -> Option<((Index, Term), PendingProposal)> {
        let waiting = self.waiting.remove(&position)?;
        if let Some((key, _)) = &waiting.write
            && self.writes.get(key) == Some(&position)
        {
            self.writes.remove(key);
        }
        Some((position, waiting))
    }

    /// Whether this replica is the leader and has committed an entry of its term, by which time a
    /// majority has reported its clocks. Any earlier, [`next_stamp`] would see only the local
    /// clock, and a fast one would permanently push log time ahead.
    fn accepts_proposals(&self) -> bool {
        let committed = self.raft.entry_id(self.raft.commit());
        self.raft.is_leader() && committed.is_some_and(|id| id.term == self.raft.term())
    }

    /// Whether a replica that cannot apply has reached `log_max` bytes of log. A damaged or
    /// scrubbing replica still votes and appends, but cannot checkpoint, so its log would grow
    /// without bound. Once full, it drops appends until it can apply again.
    pub(crate) fn is_full(&self, log_max: u64) -> bool {
        !self.shard.is_serving() && self.raft.log_bytes() >= log_max
    }

    /// Whether to drop an append of committed entries until a checkpoint has shortened the log. A
    /// follower that catches up receives entries faster than it can apply them.
    pub(crate) fn is_overfed(&self, message: &Message, log_max: u64) -> bool {
        let Message::Append { entries, commit, .. } = message else { return false };
        self.raft.log_bytes() >= log_max
            && entries.last().is_some_and(|last| last.index <= *commit)
            // Otherwise no checkpoint would follow.
            && self.raft.commit() > self.shard.reader.header().applied().index
    }

    /// Estimates the voters' current wall clocks, including ours. Each report is advanced by its
    /// age, so that an old report does not look like a slow clock.
    fn clocks(&self, now: Ticks, own: u64) -> Vec<u64> {
        let me = self.shard.replica.id;
        let others = self.raft.clocks().into_iter();
        let mut clocks: Vec<u64> = others
            .filter(|(replica, clock, _)| *replica != me && *clock != 0)
            .map(|(_, clock, at)| clock.saturating_add(now.since(at).0 * TICK.as_millis() as u64))
            .collect();
        clocks.push(own);
        clocks
    }

    /// Publishes that the quiesced group was still current at `since`.
    pub(crate) fn publish_freshness(&self, since: Ticks) {
        if self.freshness.is_none_or(|known| known.0 < since) {
            self.shard.set_freshness((since, self.raft.commit()));
        }
    }

    /// Whether this leader has proposals in its log that are not committed.
    pub(crate) fn has_uncommitted(&self) -> bool {
        let last = self.waiting.last_key_value();
        self.raft.is_leader() && last.is_some_and(|((index, _), _)| *index > self.raft.commit())
    }

    pub(crate) fn read(&mut self, by_lease: bool, grant: oneshot::Sender<ReadGrant>) {
        let reads = if by_lease { &mut self.new_lease_reads } else { &mut self.new_reads };
        reads.push(grant);
    }

    /// Submits this iteration's reads to the core, as one request per kind.
    pub(crate) fn begin_reads(&mut self, now: Ticks) {
        let reads = std::mem::take(&mut self.new_reads);
        self.begin(reads, |raft, id| raft.read_index(now, id));
        let reads = std::mem::take(&mut self.new_lease_reads);
        self.begin(reads, |raft, id| raft.read_by_lease(now, id));
    }

    fn begin(
        &mut self,
        waiters: Vec<oneshot::Sender<ReadGrant>>,
        read: impl FnOnce(&mut Raft, ReadId) -> Result<(), ReadError>,
    ) {
        if waiters.is_empty() {
            return;
        }
        let id = ReadId(self.next_read);
        self.next_read += 1;
        match read(&mut self.raft, id) {
            Ok(()) => {
                self.reads.insert(id, waiters);
            }
            Err(error) => {
                debug!(shard = self.shard.group.0, %error, "read index: refused");
                grant_all(waiters, ReadGrant::Dropped);
            }
        }
    }

    pub(crate) fn finish_read(&mut self, id: ReadId, outcome: ReadOutcome) {
        let grant = match outcome {
            ReadOutcome::Ready(index) => ReadGrant::Ready(index),
            ReadOutcome::Dropped => ReadGrant::Dropped,
        };
        grant_all(self.reads.remove(&id).unwrap_or_default(), grant);
    }

    /// Pairs committed entries with their proposers, and sends [`ProposalOutcome::Lost`] for
    /// proposals that can no longer commit.
    ///
    /// A proposal is lost if another entry commits at its index, or if an entry of a later term
    /// commits before it. Every future leader has that entry (Leader Completeness, Raft §5.4), and
    /// terms never decrease along a log. The second rule avoids waiting for the log to grow to the
    /// proposal's index.
    pub(crate) fn match_waiters(
        &mut self,
        committed: Vec<Entry>,
        metrics: &EngineMetrics,
    ) -> Vec<CommittedEntry> {
        let now = Instant::now();
        committed
            .into_iter()
            .map(|entry| {
                let mut replies = Vec::new();
                let new_term = entry.term > self.committed_term;
                self.committed_term = self.committed_term.max(entry.term);
                while let Some((position, waiting)) = self.next_waiting(entry.index) {
                    if position == (entry.index, entry.term) {
                        metrics.commit_seconds.observe_duration(now - waiting.proposed);
                        replies = waiting.replies;
                    } else {
                        respond_all(waiting.replies, ProposalOutcome::Lost);
                    }
                }
                if new_term {
                    while let Some((_, waiting)) = self.next_waiting_before(entry.term) {
                        respond_all(waiting.replies, ProposalOutcome::Lost);
                    }
                }
                CommittedEntry { entry, answers: replies }
            })
            .collect()
    }

    /// Sends [`ProposalOutcome::Unknown`] for proposals up to `last`, whose entries a snapshot has
    /// replaced.
    pub(crate) fn forget_waiters(&mut self, last: Index) {
        while let Some((_, waiting)) = self.next_waiting(last) {
            respond_all(waiting.replies, ProposalOutcome::Unknown);
        }
    }

    /// Publishes the size of the log.
    pub(crate) fn publish_log_bytes(&mut self) {
        if self.log_bytes != self.raft.log_bytes() {
            self.log_bytes = self.raft.log_bytes();
            self.shard.stats.log_bytes.store(self.log_bytes, Ordering::Relaxed);
        }
    }

    /// Logs and counts the events of an iteration, and publishes the leadership for other threads.
    pub(crate) fn handle_events(&mut self, events: &[Event], metrics: &EngineMetrics) {
        self.publish_log_bytes();
        let freshness = self.raft.freshness();
        if let Some(known) = freshness.filter(|_| freshness != self.freshness) {
            self.freshness = freshness;
            self.shard.set_freshness(known);
        }
        if events.is_empty() {
            return;
        }
        let before = self.shard.leadership().leader;
        for event in events {
            self.report(event, metrics);
        }
        self.publish();
        let now = self.shard.leadership().leader;
        if now.is_some() && now != before {
            metrics.leader_changes.inc();
            self.shard.stats.leader_changes.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn report(&mut self, event: &Event, metrics: &EngineMetrics) {
        let shard = self.shard.group.0;
        match event {
            Event::Role { term, role, leader } => {
                if *role == RoleKind::Candidate {
                    metrics.elections.inc();
                }
                let leader = leader.map_or(0, |leader| leader.node.0);
                info!(shard, term = term.0, %role, leader, "role: changed");
            }
            Event::NoTermLeft if self.logged_last_term => {}
            Event::NoTermLeft => {
                self.logged_last_term = true;
                error!(
                    shard,
                    "term: the last one is reached, so this shard cannot elect a leader; stale \
                     reads still work. See docs/recovery.md to move its data"
                );
            }
            Event::QuorumLost { term } => {
                info!(shard, term = term.0, "leader: stepping down, lost contact with a quorum");
            }
            Event::Transfer { to, end } => {
                let end = match end {
                    TransferEnd::SteppedDown => "stepped_down",
                    TransferEnd::TimedOut => "timed_out",
                    TransferEnd::Replaced => "replaced",
                };
                info!(shard, to = to.0, end, "transfer: ended");
            }
            Event::ReplicaGone { replica } => {
                info!(shard, replica = replica.0, "replica: reported as removed by its node");
            }
            Event::Regress { replica, acknowledged, agreement } => {
                let node = self.raft.membership().node_of(*replica).map_or(0, |node| node.0);
                warn!(
                    shard,
                    node,
                    replica = replica.0,
                    acknowledged = acknowledged.0,
                    has = agreement.0,
                    "replica: lost entries that it had acknowledged; they are sent again. Its \
                     node's disk drops writes, or its data directory was restored from a copy; \
                     stop that node until you know which: it may have lost votes too"
                );
            }
            Event::Stopped { fault } => {
                self.shard.set_damaged(&format!("the Raft core stopped: {fault}"));
            }
            Event::Malformed { leader, before, found } => {
                warn!(
                    shard,
                    leader = leader.0,
                    entry = %found,
                    %before,
                    "append: the leader's entries are not consecutive; they are dropped, and this \
                     replica falls behind until the leader changes"
                );
            }
            Event::Membership { index } => info!(shard, index = index.0, "membership: changed"),
        }
    }

    /// Publishes a change in whether proposals are accepted. Called after each iteration, because
    /// the core emits no event for a term's first commit.
    pub(crate) fn publish_if_ready(&mut self) {
        if self.accepts_proposals() != self.leads {
            self.publish();
        }
    }

    fn publish(&mut self) {
        self.leads = self.accepts_proposals();
        let (members, me) = (self.raft.membership(), self.shard.replica.id);
        self.shard.set_members(members);
        if self.shard.leadership().is_non_voter {
            self.shard.set_min_read_index(self.raft.commit());
        }
        self.shard.set_leadership(Leadership {
            term: self.raft.term(),
            leader: self.raft.leader().map(|leader| leader.node),
            is_leader: self.leads,
            is_non_voter: !members.is_voter(me) && !self.raft.is_leader(),
            is_learner: members.contains(me) && !members.is_voter(me),
        });
    }
}

fn grant_all(waiters: Vec<oneshot::Sender<ReadGrant>>, grant: ReadGrant) {
    for waiter in waiters {
        // The reader may have given up; ignore it.
        let _ = waiter.send(grant);
    }
}

#[cfg(test)]
mod tests;
