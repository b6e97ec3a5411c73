//! A Raft group as its loop drives it: the core, and the handlers that wait for proposals and
//! reads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use quorate_bugs::Bug;
use quorate_raft::{
    Entry, Envelope, Event, GroupId, Index, LogId, ProposeError, Raft, ReadError, ReadId,
    ReadOutcome, ReplicationSession, Resting, RoleKind, Term, Ticks, TransferEnd,
};
use quorate_state_machine::WriteKey;
use quorate_state_machine::{LogTime, next_stamp};
use tokio::sync::oneshot;
use tracing::{debug, error, info, warn};

use super::request::{Answer, Proposal, ReadGrant, RefusedProposal, answer_all};
use super::shard::{Leadership, Shard};
use crate::clock::TICK;
use crate::metrics::EngineMetrics;

/// A committed entry with the handlers that wait for it; mostly one or none.
#[derive(Debug)]
pub(super) struct Committed {
    pub(super) entry: Entry,
    pub(super) answers: Vec<oneshot::Sender<Answer>>,
}

/// The handlers that wait for a proposal.
#[derive(Debug)]
struct Waiting {
    answers: Vec<oneshot::Sender<Answer>>,
    proposed: Instant,
    /// The identity of the write, and its command.
    write: Option<(WriteKey, Bytes)>,
}

/// A group and its waiters.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) raft: Raft,
    pub(super) shard: Arc<Shard>,
    /// When the loop calls `advance`, as entered in its index of deadlines. It may be early.
    pub(super) deadline: Ticks,
    /// True while the group is in the loop's list of groups to collect output from.
    touched: bool,
    /// Handlers whose proposals are in the log, by the position of the entry. If that is cut off,
    /// the position stays here until a commit decides whether the proposal is lost.
    waiting: BTreeMap<(Index, Term), Waiting>,
    /// The highest term of an entry that was committed here.
    committed_term: Term,
    /// The positions at which the writes of sessions wait.
    writes: BTreeMap<WriteKey, (Index, Term)>,
    /// Reads that arrived in this iteration: they share one round. Those for which a lease is
    /// enough may need none.
    new_reads: Vec<oneshot::Sender<ReadGrant>>,
    new_lease_reads: Vec<oneshot::Sender<ReadGrant>>,
    reads: BTreeMap<ReadId, Vec<oneshot::Sender<ReadGrant>>>,
    next_read: u64,
    /// What was last published: whether it takes commands, the size of the log, and the age of the
    /// state.
    leads: bool,
    log_bytes: u64,
    freshness: Option<(Ticks, Index)>,
    /// The epoch of the newest map by which its members were changed.
    pub(super) map_epoch: u64,
    /// Set while the group rests.
    pub(super) resting: Option<Resting>,
    /// A received snapshot that was announced to the core in this iteration.
    pub(super) announced: Option<ReplicationSession>,
    /// The newest entry that any follower has acknowledged, and in which term.
    pub(super) acknowledged: (Term, Index),
    /// The log says once that the term has jumped, and once that none is left.
    said_jump: bool,
    said_last: bool,
}

/// A step of the term that elections do not explain: they would need a century. A peer that knows
/// the cluster's secret was wrong, or has forged it.
const TERM_JUMP: u64 = 1 << 32;

impl Group {
    pub(super) fn new(raft: Raft, shard: Arc<Shard>) -> Self {
        let deadline = raft.next_deadline();
        let mut group = Self {
            raft,
            shard,
            deadline,
            touched: false,
            waiting: BTreeMap::new(),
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
            resting: None,
            announced: None,
            acknowledged: Default::default(),
            said_jump: false,
            said_last: false,
        };
        group.publish();
        group
    }

    /// Puts the group on the loop's list of those whose output is collected next, once.
    pub(super) fn touch(&mut self, id: GroupId, touched: &mut Vec<GroupId>) {
        if !std::mem::replace(&mut self.touched, true) {
            touched.push(id);
        }
    }

    /// Ends what [`Group::touch`] has begun: the group has left the list.
    pub(super) fn collected(&mut self) {
        self.touched = false;
    }

    /// Handles a message of a peer. Returns whether the term jumped by it, see [`TERM_JUMP`].
    pub(super) fn step(&mut self, now: Ticks, envelope: Envelope) -> bool {
        let (before, peer) = (self.raft.term(), envelope.from.node);
        self.raft.step(now, envelope);
        let term = self.raft.term();
        // A group without a past joins one that may have any.
        if before.0 == 0 || term.0 - before.0 <= TERM_JUMP {
            return false;
        }
        if !std::mem::replace(&mut self.said_jump, true) {
            warn!(
                shard = self.shard.group.0,
                peer = peer.0,
                before = before.0,
                term = term.0,
                "term: jumped further than elections do; a peer is wrong, or someone who has the \
                 secret has forged it. docs/recovery.md says what to do"
            );
        }
        true
    }

    /// Proposes, or answers why not. `clock` is this node's own, in Unix milliseconds.
    pub(super) fn propose(&mut self, now: Ticks, clock: u64, proposal: Proposal) {
        if !proposal.claim.decides() {
            // Its caller has left or run out of time while it was queued.
            return;
        }
        // If this replica cannot apply, the entry would commit and its proposer get no answer.
        if self.raft.is_leader() && !(self.takes_commands() && self.shard.serves()) {
            // The handler may have given up; ignore it.
            let _ = proposal.answer.send(Answer::Refused(RefusedProposal::LocalNotReady));
            return;
        }
        let Some(proposal) = self.join(proposal) else { return };
        let last = LogTime(self.raft.last_stamp());
        let stamp = next_stamp(last, clock, &mut self.clocks(now, clock)).0;
        let write = proposal.write.map(|key| (key, proposal.payload.clone()));
        match self.raft.propose(now, proposal.payload, stamp) {
            Ok(LogId { term, index }) => {
                if let Some((key, _)) = &write {
                    self.writes.insert(*key, (index, term));
                }
                let answers = vec![proposal.answer];
                self.waiting
                    .insert((index, term), Waiting { answers, proposed: Instant::now(), write });
            }
            Err(error) => {
                let refused = match error {
                    ProposeError::NotLeader { hint } => {
                        RefusedProposal::NotLeader(hint.map(|leader| leader.node))
                    }
                    ProposeError::Transferring { .. } => RefusedProposal::Transferring,
                    ProposeError::Full { .. } => RefusedProposal::Full,
                    ProposeError::TooLarge { .. } => RefusedProposal::TooLarge,
                };
                // The handler may have given up; ignore it.
                let _ = proposal.answer.send(Answer::Refused(refused));
            }
        }
    }

    /// Lets a proposal wait for the same write if that is in flight; otherwise returns it.
    fn join(&mut self, proposal: Proposal) -> Option<Proposal> {
        let position = proposal.write.and_then(|key| self.writes.get(&key));
        let waiting = position.and_then(|position| self.waiting.get_mut(position));
        let same = |waiting: &&mut Waiting| {
            waiting.write.as_ref().is_some_and(|(_, payload)| *payload == proposal.payload)
        };
        match waiting.filter(same) {
            // An entry of an older term may be lost, and this proposal would be lost with it.
            Some(waiting) if position.is_some_and(|(_, term)| *term == self.raft.term()) => {
                waiting.answers.push(proposal.answer);
                None
            }
            _ => Some(proposal),
        }
    }

    /// Removes the lowest position up to `through`, with the handlers that wait there.
    fn next_waiting(&mut self, through: Index) -> Option<((Index, Term), Waiting)> {
        let (first, _) = self.waiting.first_key_value()?;
        (first.0 <= through).then_some(*first).and_then(|first| self.remove_waiting(first))
    }

    /// Removes the lowest position of an earlier term, with the handlers that wait there.
    fn next_waiting_before(&mut self, term: Term) -> Option<((Index, Term), Waiting)> {
        let position = self.waiting.keys().find(|position| position.1 < term).copied()?;
        self.remove_waiting(position)
    }

    fn remove_waiting(&mut self, position: (Index, Term)) -> Option<((Index, Term), Waiting)> {
        let waiting = self.waiting.remove(&position)?;
        if let Some((key, _)) = &waiting.write
            && self.writes.get(key) == Some(&position)
        {
            self.writes.remove(key);
        }
        Some((position, waiting))
    }

    /// Whether this replica leads and the empty entry that begins its term is committed. A majority
    /// has then answered in this term and reported its clocks. Before that the median of
    /// [`next_stamp`] would be this node's own clock, and a clock that is a year ahead would
    /// permanently date the group's entries a year ahead.
    fn takes_commands(&self) -> bool {
        let committed = self.raft.entry_id(self.raft.commit());
        self.raft.is_leader() && committed.is_some_and(|id| id.term == self.raft.term())
    }

    /// Whether the log has reached `log_max` bytes and must not grow. Checkpoints keep the log of a
    /// replica that applies far below that. A replica that is damaged or being scrubbed accepts
    /// entries and votes like any other, because that helps the group, but no checkpoint covers
    /// entries that it cannot apply, so memory and disk would run full. When full it is a slow
    /// follower: it catches up after the scrub, or never.
    pub(super) fn is_full(&self, log_max: u64) -> bool {
        !self.shard.serves() && self.raft.log_bytes() >= log_max
    }

    /// The current clocks of the voters, including this node's own. A reported clock is advanced by
    /// the time since its report, so neither the time between two reports nor a voter that is down
    /// makes a clock slow.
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

    /// Publishes that the group still rested at this time: so the state is no older.
    pub(super) fn note_age(&self, since: Ticks) {
        if self.freshness.is_none_or(|known| known.0 < since) {
            self.shard.set_freshness((since, self.raft.commit()));
        }
    }

    /// Whether this leader has proposals in its log that are not committed.
    pub(super) fn has_uncommitted(&self) -> bool {
        let last = self.waiting.last_key_value();
        self.raft.is_leader() && last.is_some_and(|((index, _), _)| *index > self.raft.commit())
    }

    pub(super) fn read(&mut self, by_lease: bool, grant: oneshot::Sender<ReadGrant>) {
        let reads = if by_lease { &mut self.new_lease_reads } else { &mut self.new_reads };
        reads.push(grant);
    }

    /// Passes the iteration's reads to the core, those of one kind as one.
    pub(super) fn begin_reads(&mut self, now: Ticks) {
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

    pub(super) fn finish_read(&mut self, id: ReadId, outcome: ReadOutcome) {
        let grant = match outcome {
            ReadOutcome::Ready(index) => ReadGrant::Ready(index),
            ReadOutcome::Dropped => ReadGrant::Dropped,
        };
        grant_all(self.reads.remove(&id).unwrap_or_default(), grant);
    }

    /// Pairs committed entries with the handlers that wait for them, and answers [`Answer::Lost`]
    /// to those whose proposal can never commit.
    ///
    /// That is decided at the index of the proposal, or before it by an entry of a later term:
    /// every later leader has that entry (Leader Completeness, Raft §5.4), and terms never fall
    /// along a log, so none has what an earlier term put behind it. A proposal that was cut off
    /// behind the end of the new leader's log is so answered at once, and not when the log has
    /// grown to its index.
    pub(super) fn match_waiters(
        &mut self,
        committed: Vec<Entry>,
        metrics: &EngineMetrics,
    ) -> Vec<Committed> {
        let now = Instant::now();
        committed
            .into_iter()
            .map(|entry| {
                let mut answers = Vec::new();
                let new_term = entry.term > self.committed_term;
                self.committed_term = self.committed_term.max(entry.term);
                while let Some((position, waiting)) = self.next_waiting(entry.index) {
                    let is_its_own = position == (entry.index, entry.term)
                        || (position.0 == entry.index
                            && self.raft.bugs().is(Bug::AnswersByIndexAlone));
                    if is_its_own {
                        metrics.commit_seconds.observe_duration(now - waiting.proposed);
                        answers = waiting.answers;
                    } else {
                        answer_all(waiting.answers, Answer::Lost);
                    }
                }
                if new_term && !self.raft.bugs().is(Bug::AnswersByIndexAlone) {
                    while let Some((_, waiting)) = self.next_waiting_before(entry.term) {
                        answer_all(waiting.answers, Answer::Lost);
                    }
                }
                Committed { entry, answers }
            })
            .collect()
    }

    /// Answers [`Answer::Unknown`] to the waiters up to `last`: a snapshot replaced that part of
    /// the log, so this replica never sees those entries.
    pub(super) fn forget_waiters(&mut self, last: Index) {
        while let Some((_, waiting)) = self.next_waiting(last) {
            answer_all(waiting.answers, Answer::Unknown);
        }
    }

    /// Publishes the size of the log.
    pub(super) fn note_log_bytes(&mut self) {
        if self.log_bytes != self.raft.log_bytes() {
            self.log_bytes = self.raft.log_bytes();
            self.shard.stats.log_bytes.store(self.log_bytes, Ordering::Relaxed);
        }
    }

    /// Logs and counts the events of an iteration, and publishes the leadership for other threads.
    pub(super) fn note_events(&mut self, events: &[Event], metrics: &EngineMetrics) {
        self.note_log_bytes();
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
            Event::NoTermLeft if self.said_last => {}
            Event::NoTermLeft => {
                self.said_last = true;
                error!(
                    shard,
                    "term: the last one is reached, so this shard elects no leader again; stale \
                     reads still answer. docs/recovery.md says how to move its data elsewhere"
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

    /// Publishes that this leader accepts commands from now on, because the commit that permits it
    /// is not an event. Called at the end of an iteration.
    pub(super) fn note_commit(&mut self) {
        if self.takes_commands() != self.leads {
            self.publish();
        }
    }

    fn publish(&mut self) {
        self.leads = self.takes_commands();
        let members = self.raft.membership();
        self.shard.set_members(members);
        if self.shard.leadership().is_outside {
            self.shard.set_reads_from(self.raft.commit());
        }
        self.shard.set_leadership(Leadership {
            term: self.raft.term(),
            leader: self.raft.leader().map(|leader| leader.node),
            is_leader: self.leads,
            is_outside: !members.is_voter(self.shard.replica.id) && !self.raft.is_leader(),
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
