//! The event loop: it drains its inbox, steps every touched or due group, and dispatches the
//! outputs: one list of writes to the log writer, one batch of messages to the transport, committed
//! entries to the apply pool.

mod outputs;
mod quiesce;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fnv::FnvHashMap;
use parking_lot::Mutex;
use quorate_proto::version::BACKLOG_LEVEL;
use quorate_raft::{
    Entry, Envelope, GroupId, Index, Liveness, Message, NodeId, Replica, ReplicaId, RoleKind, Term,
    Ticks, TransferError,
};
use quorate_state_machine::{CLOCK_SKEW_MAX_MS, LogTime};
use quorate_storage::{DeltaBudget, DeltaLevel};
use tokio::sync::oneshot;
use tracing::{debug, warn};

pub(crate) use self::outputs::Outputs;
use crate::Outbox;
use crate::apply::map_cell::MapCell;
use crate::apply::pool::ApplyInput;
use crate::batching::cpu_pressure::CpuPressure;
use crate::batching::proposals::ProposalBatcher;
use crate::clock::offsets::ClockOffsets;
use crate::clock::{Clock, TICK};
use crate::log_writer::LogInput;
use crate::mailbox::combiner::LoopBody;
use crate::mailbox::inbox::Inbox;
use crate::mailbox::input::Input;
use crate::replica::group::Group;
use crate::replica::handle::Leadership;
use crate::request::{Proposal, ProposalOutcome, ProposalRejection, ReadGrant, ReadIndexRequest};

fn carries_entries(envelope: &Envelope) -> bool {
    matches!(&envelope.message, Message::Append { entries, .. } if !entries.is_empty())
}

fn has_one_voter(group: &Group) -> bool {
    group.raft.membership().incoming().len() <= 1
}

/// Wraps a node-level liveness message in an envelope.
fn pulse(from: NodeId, to: NodeId, message: Message) -> (NodeId, Envelope) {
    let [from, to] = [from, to].map(|node| Replica { id: ReplicaId(0), node });
    (to.node, Envelope { group: Liveness::GROUP, from, to, term: Term(0), message })
}

pub(crate) struct EventLoop {
    pub(crate) node: NodeId,
    pub(crate) clock: Clock,
    pub(crate) clocks: Arc<ClockOffsets>,
    pub(crate) log: Arc<Inbox<LogInput>>,
    /// Log size, in bytes, at which a group that does not apply accepts no more entries.
    pub(crate) log_max: u64,
    /// Tells whether apply is paused.
    pub(crate) budget: Arc<DeltaBudget>,
    /// Total log bytes that this loop's groups retain for slow followers. Each gets at least 1 MiB.
    pub(crate) retained_max: u64,
    pub(crate) map: MapCell,
    pub(crate) outbox: Arc<dyn Outbox>,
    pub(crate) cpu_pressure: Arc<CpuPressure>,
    /// Node liveness for quiesced groups, shared by all loops.
    pub(crate) liveness: Arc<Mutex<Liveness>>,
    pub(crate) out: Outputs,
    pub(crate) state: LoopState,
}

/// An election started before the timeout because the leader's process exited.
#[derive(Clone, Copy, Debug)]
struct EarlyElection {
    exited: NodeId,
    attempts_left: u32,
}

/// Retries of an early election. Followers notice the exit at different times: one that has not yet
/// rejects the pre-vote, and one with a shorter log cannot win. Retries still come well before the
/// election timeout.
const RETRIES: u32 = 2;
/// The retry interval. It covers the jitter plus a round trip, so that attempts do not overlap.
const RETRY_TICKS: u64 = 15;

/// The maximum interval between checks of the quiesced groups.
const QUIESCE_CHECK_TICKS: Ticks = Ticks(20);

/// With more groups awake on a loop, all of them omit the heartbeats that they can. With fewer,
/// only those with writes in flight do, because it leaves the followers of an idle group staler.
pub(crate) const MANY_AWAKE_GROUPS: usize = 64;

/// State private to one event loop.
#[derive(Default)]
pub(crate) struct LoopState {
    groups: FnvHashMap<GroupId, Box<Group>>,
    deadlines: BTreeSet<(Ticks, GroupId)>,
    /// Scheduled early elections, by due time.
    early_elections: BTreeMap<(Ticks, GroupId), EarlyElection>,
    touched: Vec<GroupId>,
    batcher: ProposalBatcher,
    /// The number of quiesced groups, and when to check them next.
    quiesced: usize,
    next_quiesce_check: Ticks,
    /// The node's median clock, which takes a lock and so is read once per tick.
    median_ms: (Ticks, Option<u64>),
}

impl LoopBody for EventLoop {
    fn iterate(&mut self, now: Ticks, inputs: &mut Vec<Input>) -> ControlFlow<()> {
        for input in inputs.drain(..) {
            if matches!(input, Input::Stop) {
                return ControlFlow::Break(());
            }
            self.handle(now, input);
        }
        self.fire_due(now);
        self.propose_waiting(now);
        self.collect(now);
        ControlFlow::Continue(())
    }

    fn due(&self) -> Option<Ticks> {
        let timer = self.state.deadlines.first().map(|(due, _)| *due);
        let election = self.state.early_elections.first_key_value().map(|((due, _), _)| *due);
        let quiesce = (self.state.quiesced > 0).then_some(self.state.next_quiesce_check);
        [timer, election, quiesce, self.state.batcher.due()].into_iter().flatten().min()
    }

    fn defers_proposals(&self) -> bool {
        self.state.batcher.has_inflight()
    }
}

impl EventLoop {
    fn handle(&mut self, now: Ticks, input: Input) {
        match input {
            Input::Messages(envelopes) => {
                for envelope in envelopes {
                    self.step(now, envelope);
                }
            }
            Input::Propose(proposal) => self.state.batcher.add(proposal),
            Input::Read(ReadIndexRequest { group, by_lease, grant }) => match self.touch(group) {
                Some(group) => group.read(by_lease, grant),
                None => {
                    let _ = grant.send(ReadGrant::NoReplica);
                }
            },
            Input::Persisted(done) => {
                for (group, token) in done {
                    self.with(group, |group| group.raft.on_persisted(now, token));
                }
            }
            Input::Applied(group, index) => {
                self.with(group, |group| group.raft.on_applied(now, index));
            }
            Input::Installed(group, meta) => self.with(group, |group| {
                group.forget_waiters(meta.last.index);
                group.raft.on_installed(now, meta);
            }),
            Input::InstallFailed(group) => {
                self.with(group, |group| group.raft.on_install_failed(now));
            }
            Input::SnapshotBegins { group, to, session, last, needed } => {
                let found = self.touch(group);
                let is_needed =
                    found.is_some_and(|g| g.raft.snapshot_begins(now, to, session, last));
                if is_needed {
                    self.with(group, |group| group.lagging.snapshot_begins(to, last));
                    // Release the earlier entries, which were retained while the snapshot was
                    // queued.
                    self.compact(group, last);
                }
                // The sending task may have exited.
                let _ = needed.send(is_needed);
            }
            Input::SnapshotSent { group, to, session, ok } => self.with(group, |group| {
                group.lagging.request_ended(to);
                group.raft.snapshot_sent(now, to, session, ok);
            }),
            Input::BulkDropped { group, to } => {
                self.with(group, |group| group.raft.unreachable(now, to));
            }
            Input::PeerRefused(node) => self.start_early_elections(now, node),
            Input::Compact(group, through) => self.compact(group, through),
            Input::Transfer { group, to, is_forced, done } => {
                let result = self.touch(group).map(|group| match is_forced {
                    true => group.raft.force_transfer(now, to),
                    false => group.raft.transfer_leader(now, to),
                });
                let _ = done.send(result.unwrap_or(Err(TransferError::NotLeader { hint: None })));
            }
            Input::Campaign(group) => self.with(group, |group| group.raft.election_timeout(now)),
            Input::ForceSoleMember(group, command) => {
                self.with(group, |group| group.raft.force_sole_member(now, command));
            }
            Input::ChangeReplicas(id, change, reply) => {
                self.prepare_to_wake(now, id);
                self.with(id, |group| {
                    // A quiesced leader does not know which members are reachable.
                    group.raft.wake(now);
                    let _ = reply.send(change.step(&mut group.raft, &mut group.map_epoch, now));
                });
            }
            Input::Add(group) => self.add(group),
            Input::Remove(group, done) => self.remove(now, group, done),
            Input::Suspend(group, reply) => self.suspend(now, group, reply),
            Input::Status(reply) => {
                let all = &self.state.groups;
                let _ =
                    reply.send(all.iter().map(|(id, group)| (*id, group.raft.status())).collect());
            }
            Input::Stop => unreachable!("the loop ends before it handles a stop"),
        }
    }

    /// Looks up a group and marks it for output collection.
    fn touch(&mut self, id: GroupId) -> Option<&mut Group> {
        let LoopState { groups, touched, .. } = &mut self.state;
        let group = groups.get_mut(&id)?;
        group.touch(id, touched);
        Some(group)
    }

    fn with(&mut self, id: GroupId, act: impl FnOnce(&mut Group)) {
        if let Some(group) = self.touch(id) {
            act(group);
        }
    }

    fn step(&mut self, now: Ticks, envelope: Envelope) {
        let clock = self.clock.unix_millis();
        if envelope.group == Liveness::GROUP {
            let from = envelope.from.node;
            let response = self.liveness.lock().step(now, from, &envelope.message, clock);
            self.out.send.extend(response.map(|response| pulse(self.node, from, response)));
            return;
        }
        let (log_max, is_paused) = (self.log_max, self.budget.level() == DeltaLevel::Double);
        self.prepare_to_wake(now, envelope.group);
        if let Some(group) = self.state.groups.get_mut(&envelope.group) {
            group.touch(envelope.group, &mut self.state.touched);
            if carries_entries(&envelope)
                && (group.is_full(log_max)
                    || group.is_overfed(&envelope.message, log_max)
                    || (is_paused && group.raft.log_bytes() >= log_max))
            {
                // Drop the append. The leader continues with the other followers and retries. If
                // it needs this one, its writers wait instead of filling this node's memory.
                return;
            }
            if let Message::InstallSnapshot { session, .. } = &envelope.message {
                group.announced = Some(*session);
            }
            group.lagging.observe(&envelope, &mut self.out.catch_up);
            group.raft.set_clock(clock);
            // A lagging follower cannot win. Its pre-vote does show that it has given up on the
            // leader and would now grant ours, so retry immediately.
            if let Message::PreVote { last } = envelope.message
                && group.raft.role() == RoleKind::PreCandidate
                && self.state.early_elections.keys().any(|(_, id)| *id == envelope.group)
                && last < group.raft.status().last
            {
                group.raft.election_timeout(now);
            }
            if group.step(now, envelope) {
                self.out.metrics.term_jumps.inc();
            }
        } else {
            // The replica will be created once the map arrives, and the sender retries.
            // `ReplicaGone` is only for removed replicas.
            debug!(shard = envelope.group.0, message = %envelope, "message: no such group here");
        }
    }

    /// Proposes the next batch, if the batcher releases one.
    fn propose_waiting(&mut self, now: Ticks) {
        let LoopState { batcher, groups, .. } = &mut self.state;
        let has_uncommitted = |id| groups.get(&id).is_some_and(|group| group.has_uncommitted());
        for proposal in batcher.take_batch(now, self.cpu_pressure.is_high(), has_uncommitted) {
            if self.state.median_ms.0 != now {
                self.state.median_ms = (now, self.clocks.shared_median_ms(self.clock.moment()));
            }
            self.propose(now, self.state.median_ms.1, proposal);
        }
    }

    /// A group knows only the clocks of its voters, which may be too few to outvote a wrong one.
    /// The median of all that the node knows therefore bounds the stamp too.
    fn propose(&mut self, now: Ticks, median_ms: Option<u64>, mut proposal: Proposal) {
        let mut clock = self.clock.unix_millis();
        // The meta group must first create the map, which shows whether there are other nodes.
        let awaits_clocks =
            median_ms.is_none() && self.clocks.awaits_reports() && proposal.group != GroupId::META;
        self.prepare_to_wake(now, proposal.group);
        let rejection = match self.touch(proposal.group) {
            None => ProposalRejection::NoReplica,
            Some(group) if awaits_clocks && has_one_voter(group) => {
                ProposalRejection::LocalNotReady
            }
            Some(group) => {
                if let Some(median_ms) = median_ms {
                    let earliest_ms = median_ms.saturating_sub(CLOCK_SKEW_MAX_MS);
                    proposal.after = proposal.after.max(LogTime::from_millis(earliest_ms));
                    if has_one_voter(group) {
                        clock = clock.min(median_ms.saturating_add(CLOCK_SKEW_MAX_MS));
                    }
                }
                return group.propose(now, clock, proposal);
            }
        };
        let _ = proposal.reply.send(ProposalOutcome::Rejected(rejection));
    }

    fn add(&mut self, group: Box<Group>) {
        let id = group.shard.group;
        self.state.deadlines.insert((group.deadline, id));
        let before = self.state.groups.insert(id, group);
        assert!(before.is_none(), "group {id} was added twice");
        self.touch(id);
    }

    fn remove(&mut self, now: Ticks, id: GroupId, done: oneshot::Sender<()>) {
        let Some(group) = self.stop(now, id) else { return };
        self.log.complete(LogInput::Forget { group: id, replica: group.shard.replica.id, done });
    }

    fn suspend(&mut self, now: Ticks, id: GroupId, reply: oneshot::Sender<Vec<Entry>>) {
        let Some(group) = self.stop(now, id) else { return };
        let last = group.raft.status().last.index;
        let _ = reply.send(group.raft.entries_through(last).cloned().collect());
    }

    fn stop(&mut self, now: Ticks, id: GroupId) -> Option<Box<Group>> {
        let mut group = self.state.groups.remove(&id)?;
        self.state.deadlines.remove(&(group.deadline, id));
        self.state.quiesced -= usize::from(group.quiesced.is_some());
        group.lagging.release(id, &mut self.out.catch_up);
        group.raft.wake(now);
        self.liveness.lock().note(now, &mut group.quiesced, &group.raft);
        let term = group.raft.term();
        group.shard.set_leadership(Leadership {
            term,
            is_non_voter: true,
            ..Leadership::default()
        });
        self.out.apply.push((id, ApplyInput::Remove(id)));
        Some(group)
    }

    /// Schedules elections for the groups led by a node whose process exited, with 100 ms of jitter
    /// to avoid split votes. Safety does not depend on this hint.
    fn start_early_elections(&mut self, now: Ticks, node: NodeId) {
        const SPREAD_TICKS: u64 = 10;
        let led = self
            .state
            .groups
            .values()
            .filter(|group| group.raft.leader().is_some_and(|leader| leader.node == node));
        let elections: Vec<_> = led
            .map(|group| {
                let id = group.shard.group;
                let mixed = (id.0 ^ (self.node.0 << 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                let early = EarlyElection { exited: node, attempts_left: RETRIES };
                ((Ticks(now.0 + (mixed >> 32) % SPREAD_TICKS), id), early)
            })
            .collect();
        if !elections.is_empty() {
            warn!(peer = node.0, groups = elections.len(), "peer: process ended, electing leaders");
        }
        self.state.early_elections.extend(elections);
    }

    fn compact(&mut self, id: GroupId, through: Index) {
        let share = self.retained_max / self.state.groups.len().max(1) as u64;
        // Older followers would accept a backlog faster than they apply it.
        let is_offered =
            self.map.get().is_none_or(|map| map.proto().cluster_version >= BACKLOG_LEVEL);
        if let Some(group) = self.state.groups.get_mut(&id) {
            group.touch(id, &mut self.state.touched);
            group.raft.retain_at_most(share.max(1 << 20));
            // A snapshot of a smaller shard costs no more than the log in memory.
            let size = group.shard.reader.header().applied_state.counts.total_bytes();
            let size = (is_offered && size >= self.log_max).then_some(size);
            let base =
                group.lagging.compact(&mut group.raft, through, size, &mut self.out.catch_up);
            let kept = group.raft.kept_for_receivers(through);
            group.shard.stats.receiver_bytes.store(kept, Ordering::Relaxed);
            // Publish now, because a starting snapshot transfer speeds up while the log is long.
            group.publish_log_bytes();
            let replica = group.shard.replica.id;
            self.log.complete(LogInput::Purge { group: id, replica, through: base.index });
        }
    }

    fn fire_due(&mut self, now: Ticks) {
        while let Some((&(due, id), &early)) = self.state.early_elections.first_key_value() {
            if due > now {
                break;
            }
            self.state.early_elections.remove(&(due, id));
            let Some(group) = self.touch(id) else { continue };
            let leader = group.raft.leader().map(|leader| leader.node);
            // Skip the election if another node has become leader.
            if leader.is_none_or(|node| node == early.exited) {
                group.raft.election_timeout(now);
                if early.attempts_left > 0 {
                    let next = EarlyElection { attempts_left: early.attempts_left - 1, ..early };
                    self.state.early_elections.insert((Ticks(now.0 + RETRY_TICKS), id), next);
                }
            }
        }
        if self.state.quiesced > 0 && now >= self.state.next_quiesce_check {
            self.check_quiesced(now);
        }
        let due = self.state.deadlines.range(..=(now, GroupId(u64::MAX)));
        let due: Vec<GroupId> = due.map(|(_, id)| *id).collect();
        let clock = self.clock.unix_millis();
        let are_many_awake = self.state.groups.len() - self.state.quiesced > MANY_AWAKE_GROUPS;
        for id in due {
            self.with(id, |group| {
                group.raft.set_clock(clock);
                if are_many_awake || group.has_uncommitted() {
                    group.raft.advance_sparingly(now);
                } else {
                    group.raft.advance(now);
                }
            });
        }
    }

    /// Takes and dispatches the outputs of all touched groups.
    fn collect(&mut self, now: Ticks) {
        let touched = std::mem::take(&mut self.state.touched);
        for id in &touched {
            self.collect_group(now, *id);
        }
        self.state.touched = touched;
        self.state.touched.clear();
        if !self.out.writes.is_empty() {
            self.log.complete(LogInput::Write(std::mem::take(&mut self.out.writes)));
        }
        self.outbox.send_all(&mut self.out.send);
        self.out.send.clear();
        self.out.apply_pool.push_all(&mut self.out.apply);
        self.out.flush_catch_up();
    }

    fn collect_group(&mut self, now: Ticks, id: GroupId) {
        let Some(group) = self.state.groups.get_mut(&id) else { return };
        group.collected();
        if !has_one_voter(group) {
            // Rounded up, so that the floor never gains on the stamps that follow it.
            let boot_ms = (now.0 + 1) * TICK.as_millis() as u64;
            self.clocks.raise_floor(LogTime(group.raft.last_stamp()).millis(), boot_ms);
        }
        group.begin_reads(now);
        while group.raft.has_output() {
            let output = group.raft.take_output();
            self.out.dispatch(id, group, output);
        }
        if let Some(session) = group.announced.take() {
            let commit = group.raft.commit();
            self.out.apply.push((id, ApplyInput::Decided { group: id, session, commit }));
        }
        group.lagging.check_leadership(&group.raft, &mut self.out.catch_up);
        group.send_acks();
        group.publish_if_ready();
        if group.raft.is_quiesced() || group.quiesced.is_some() {
            let mut liveness = self.liveness.lock();
            self.state.quiesced -= usize::from(group.quiesced.is_some());
            liveness.note(now, &mut group.quiesced, &group.raft);
            self.state.quiesced += usize::from(group.quiesced.is_some());
            self.state.next_quiesce_check =
                liveness.next_beat().min(now.after(QUIESCE_CHECK_TICKS));
        }
        let deadline = group.raft.next_deadline();
        // Every append postpones a follower's deadline, so move the timer only when it fires or
        // must fire earlier.
        if deadline < group.deadline || group.deadline <= now {
            self.state.deadlines.remove(&(group.deadline, id));
            self.state.deadlines.insert((deadline, id));
            group.deadline = deadline;
        }
    }
}
