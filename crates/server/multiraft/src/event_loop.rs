//! The event loop: it drains its inbox, steps every touched or due group, and dispatches the
//! outputs: one list of writes to the log writer, one batch of messages to the transport, committed
//! entries to the apply pool.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use fnv::FnvHashMap;
use parking_lot::Mutex;
use quorate_raft::{
    Envelope, GroupId, Index, Liveness, Message, NodeId, Output, Replica, ReplicaId, RoleKind,
    Term, Ticks, TransferError,
};
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, warn};

use super::Outbox;
use super::apply_pool::{ApplyInput, ApplyPool};
use super::flights::Flights;
use super::group::Group;
use super::inbox::Inbox;
use super::input::Input;
use super::log_writer::{LogInput, Write};
use super::processors::Processors;
use super::request::{Answer, Proposal, ReadGrant, ReadRequest, RefusedProposal};
use super::shard::Leadership;
use super::snapshots::SnapshotOrder;
use super::thrift::Thrift;
use super::turns::Work;
use crate::clock::Clock;
use crate::metrics::EngineMetrics;

fn carries_entries(envelope: &Envelope) -> bool {
    matches!(&envelope.message, Message::Append { entries, .. } if !entries.is_empty())
}

/// A message from node to node, which concerns no replica.
fn pulse(from: NodeId, to: NodeId, message: Message) -> (NodeId, Envelope) {
    let [from, to] = [from, to].map(|node| Replica { id: ReplicaId(0), node });
    (to.node, Envelope { group: Liveness::GROUP, from, to, term: Term(0), message })
}

pub(super) struct EventLoop {
    pub(super) node: NodeId,
    pub(super) clock: Clock,
    pub(super) log: Arc<Inbox<LogInput>>,
    /// Log size, in bytes, at which a group that does not apply accepts no more entries.
    pub(super) log_max: u64,
    /// Bytes of log that its groups keep for slow followers, all together; each at least 1 MiB.
    pub(super) retained_max: u64,
    pub(super) outbox: Arc<dyn Outbox>,
    pub(super) processors: Arc<Processors>,
    /// The liveness of the other nodes, for groups that rest; shared by all loops.
    pub(super) liveness: Arc<Mutex<Liveness>>,
    pub(super) out: Outputs,
    pub(super) state: State,
}

/// An election before the election timeout, because the process of the leader has ended.
#[derive(Clone, Copy, Debug)]
struct EarlyElection {
    ended: NodeId,
    attempts_left: u32,
}

/// Further attempts at an early election. The survivors do not all notice at the same time: one
/// that still hears from the leader refuses the first pre-vote, and one with a shorter log can only
/// wait for the other. A retry comes well before the election timeout.
const RETRIES: u32 = 2;
/// The time between two attempts: the spread and a round trip, so that attempts do not overlap.
const RETRY_TICKS: u64 = 15;

/// The longest time between two looks at the groups that rest.
const LOOK_TICKS: Ticks = Ticks(20);

/// The state that only its loop touches.
#[derive(Default)]
pub(super) struct State {
    groups: FnvHashMap<GroupId, Box<Group>>,
    deadlines: BTreeSet<(Ticks, GroupId)>,
    /// Elections to be started immediately, because the leader's process has ended.
    early_elections: BTreeMap<(Ticks, GroupId), EarlyElection>,
    touched: Vec<GroupId>,
    flights: Flights,
    /// How many groups rest, and when to look whether they still may.
    resting: usize,
    next_look: Ticks,
}

/// The receivers of the groups' outputs, which are collected over an iteration.
pub(super) struct Outputs {
    number: usize,
    apply_pool: Arc<ApplyPool>,
    snapshots: mpsc::Sender<SnapshotOrder>,
    metrics: Arc<EngineMetrics>,
    send: Vec<(NodeId, Envelope)>,
    thrift: Thrift,
    writes: Vec<Write>,
    apply: Vec<(GroupId, ApplyInput)>,
}

impl Outputs {
    pub(super) fn new(
        number: usize,
        apply_pool: Arc<ApplyPool>,
        snapshots: mpsc::Sender<SnapshotOrder>,
        metrics: Arc<EngineMetrics>,
    ) -> Self {
        let (send, thrift, writes, apply) = Default::default();
        Self { number, apply_pool, snapshots, metrics, send, thrift, writes, apply }
    }
}

impl Work for EventLoop {
    fn turn(&mut self, now: Ticks, inputs: &mut Vec<Input>) -> ControlFlow<()> {
        for input in inputs.drain(..) {
            if matches!(input, Input::Stop) {
                return ControlFlow::Break(());
            }
            self.handle(now, input);
        }
        self.fire_due(now);
        self.out.thrift.release_due(now, &mut self.out.send);
        self.propose_waiting(now);
        self.collect(now);
        ControlFlow::Continue(())
    }

    fn due(&self) -> Option<Ticks> {
        let timer = self.state.deadlines.first().map(|(due, _)| *due);
        let election = self.state.early_elections.first_key_value().map(|((due, _), _)| *due);
        let look = (self.state.resting > 0).then_some(self.state.next_look);
        let (flight, held) = (self.state.flights.due(), self.out.thrift.due());
        [timer, election, look, flight, held].into_iter().flatten().min()
    }

    fn lets_proposals_wait(&self) -> bool {
        self.state.flights.are_up()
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
            Input::Propose(proposal) => self.state.flights.add(proposal),
            Input::Read(ReadRequest { group, by_lease, grant }) => match self.touch(group) {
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
                let is = found.is_some_and(|g| g.raft.snapshot_begins(now, to, session, last));
                if is {
                    // What came before was kept for the receiver while it waited.
                    self.compact(group, last);
                }
                // Its sender may have ended; ignore it.
                let _ = needed.send(is);
            }
            Input::SnapshotSent { group, to, session, ok } => {
                self.with(group, |group| group.raft.snapshot_sent(now, to, session, ok));
            }
            Input::BulkDropped { group, to } => {
                self.with(group, |group| group.raft.unreachable(now, to));
            }
            Input::PeerRefused(node) => self.start_early_elections(now, node),
            Input::Compact(group, through) => self.compact(group, through),
            Input::Transfer { group, to, done } => {
                let result = self.touch(group).map(|group| group.raft.transfer_leader(now, to));
                let _ = done.send(result.unwrap_or(Err(TransferError::NotLeader { hint: None })));
            }
            Input::Campaign(group) => self.with(group, |group| group.raft.election_timeout(now)),
            Input::Reshape(id, order, reply) => {
                self.prepare_to_wake(now, id);
                self.with(id, |group| {
                    // At rest it would not know which members answer.
                    group.raft.wake(now);
                    let _ = reply.send(order.step(&mut group.raft, &mut group.map_epoch, now));
                });
            }
            Input::Add(group) => self.add(group),
            Input::Remove(group, done) => self.remove(now, group, done),
            Input::Status(reply) => {
                let all = &self.state.groups;
                let _ =
                    reply.send(all.iter().map(|(id, group)| (*id, group.raft.status())).collect());
            }
            Input::Stop => unreachable!("the loop ends before it handles a stop"),
        }
    }

    /// The group, listed for the collection of its output; `None` if it is not here.
    fn touch(&mut self, id: GroupId) -> Option<&mut Group> {
        let State { groups, touched, .. } = &mut self.state;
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
            let answer = self.liveness.lock().step(now, from, &envelope.message, clock);
            self.out.send.extend(answer.map(|answer| pulse(self.node, from, answer)));
            return;
        }
        let log_max = self.log_max;
        self.prepare_to_wake(now, envelope.group);
        if let Some(group) = self.state.groups.get_mut(&envelope.group) {
            group.touch(envelope.group, &mut self.state.touched);
            self.out.thrift.note(&envelope, &mut group.acknowledged);
            if carries_entries(&envelope) && group.is_full(log_max) {
                // As if it were lost: the leader continues with the others, and tries again.
                return;
            }
            if let Message::InstallSnapshot { session, .. } = &envelope.message {
                group.announced = Some(*session);
            }
            group.raft.set_clock(clock);
            // A survivor that is behind, as a spare follower is, cannot win. But that it asks shows
            // that it has given the leader up, and would no longer refuse this one.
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
            // The replica is not here yet: its creation follows the map, and the sender tries
            // again. ReplicaGone is only for removed replicas.
            debug!(shard = envelope.group.0, message = %envelope, "message: no such group here");
        }
    }

    /// Proposes what waits, unless that is to share a batch with what is still to come.
    fn propose_waiting(&mut self, now: Ticks) {
        let State { flights, groups, .. } = &mut self.state;
        let flies = |id| groups.get(&id).is_some_and(|group| group.has_uncommitted());
        let are_short = self.processors.are_short();
        let leaving = flights.leave(now, are_short, flies);
        // A single client is served best by whichever follower is quicker this time.
        if are_short && leaving.len() > 1 {
            self.out.thrift.begin(now);
        }
        for proposal in leaving {
            self.propose(now, proposal);
        }
    }

    fn propose(&mut self, now: Ticks, proposal: Proposal) {
        let clock = self.clock.unix_millis();
        self.prepare_to_wake(now, proposal.group);
        match self.touch(proposal.group) {
            Some(group) => group.propose(now, clock, proposal),
            None => {
                let refused = Answer::Refused(RefusedProposal::NoReplica);
                let _ = proposal.answer.send(refused);
            }
        }
    }

    fn add(&mut self, group: Box<Group>) {
        let id = group.shard.group;
        self.state.deadlines.insert((group.deadline, id));
        let before = self.state.groups.insert(id, group);
        assert!(before.is_none(), "group {id} was added twice");
        self.touch(id);
    }

    fn remove(&mut self, now: Ticks, id: GroupId, done: oneshot::Sender<()>) {
        let Some(mut group) = self.state.groups.remove(&id) else { return };
        self.state.deadlines.remove(&(group.deadline, id));
        self.state.resting -= usize::from(group.resting.is_some());
        group.raft.wake(now);
        self.liveness.lock().note(now, &mut group.resting, &group.raft);
        group.shard.set_leadership(Leadership { is_outside: true, ..Leadership::default() });
        self.out.apply.push((id, ApplyInput::Remove(id)));
        self.log.complete(LogInput::Forget { group: id, replica: group.shard.replica.id, done });
    }

    /// The leader's process has ended: its groups start elections immediately, spread over 100 ms
    /// so that the survivors do not split the vote. Safety still rests on votes.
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
                let early = EarlyElection { ended: node, attempts_left: RETRIES };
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
        if let Some(group) = self.touch(id) {
            group.raft.retain_at_most(share.max(1 << 20));
            let base = group.raft.compact(through);
            let kept = group.raft.kept_for_receivers(through);
            group.shard.stats.receiver_bytes.store(kept, Ordering::Relaxed);
            // Before the turn ends, because a snapshot that begins hurries while the log is long.
            group.note_log_bytes();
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
            // Not if another node leads by now.
            if leader.is_none_or(|node| node == early.ended) {
                group.raft.election_timeout(now);
                if early.attempts_left > 0 {
                    let next = EarlyElection { attempts_left: early.attempts_left - 1, ..early };
                    self.state.early_elections.insert((Ticks(now.0 + RETRY_TICKS), id), next);
                }
            }
        }
        if self.state.resting > 0 && now >= self.state.next_look {
            self.look_after_resting(now);
        }
        let due = self.state.deadlines.range(..=(now, GroupId(u64::MAX)));
        let due: Vec<GroupId> = due.map(|(_, id)| *id).collect();
        let clock = self.clock.unix_millis();
        for id in due {
            self.with(id, |group| {
                group.raft.set_clock(clock);
                group.raft.advance(now);
            });
        }
    }

    /// Before an input that wakes a group: reports what is known of its nodes, which have exchanged
    /// no messages of the group for long.
    fn prepare_to_wake(&mut self, now: Ticks, id: GroupId) {
        if self.state.resting > 0
            && let Some(group) = self.state.groups.get_mut(&id)
            && let Some(resting) = &group.resting
        {
            let liveness = self.liveness.lock();
            group.raft.leader_heard(liveness.heard(now, resting));
            group.raft.report_clocks(|node| liveness.clock(node));
        }
    }

    /// Exchanges with other nodes which groups rest, wakes those on which they do not agree, and
    /// publishes how old the states of the others are.
    fn look_after_resting(&mut self, now: Ticks) {
        let clock = self.clock.unix_millis();
        let liveness = self.liveness.clone();
        let mut liveness = liveness.lock();
        let pulses = liveness.beat(now, clock).into_iter();
        self.out.send.extend(pulses.map(|(to, message)| pulse(self.node, to, message)));
        self.state.next_look = liveness.next_beat().min(now.after(LOOK_TICKS));
        let overdue = liveness.overdue(now);
        let State { groups, touched, .. } = &mut self.state;
        for (id, group) in groups {
            let Some(resting) = &mut group.resting else { continue };
            if overdue.iter().any(|overdue| overdue.concerns(resting)) {
                group.raft.leader_heard(liveness.heard(now, resting));
                group.raft.wake(now);
                group.touch(*id, touched);
            } else if let Some(since) = liveness.since(now, resting) {
                group.note_age(since);
            }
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
    }

    fn collect_group(&mut self, now: Ticks, id: GroupId) {
        let Some(group) = self.state.groups.get_mut(&id) else { return };
        group.collected();
        group.begin_reads(now);
        while group.raft.has_output() {
            let output = group.raft.take_output();
            self.out.dispatch(now, id, group, output);
        }
        if let Some(session) = group.announced.take() {
            self.out.apply.push((id, ApplyInput::Decided { group: id, session }));
        }
        group.note_commit();
        if group.raft.rests() || group.resting.is_some() {
            let mut liveness = self.liveness.lock();
            self.state.resting -= usize::from(group.resting.is_some());
            liveness.note(now, &mut group.resting, &group.raft);
            self.state.resting += usize::from(group.resting.is_some());
            self.state.next_look = liveness.next_beat().min(now.after(LOOK_TICKS));
        }
        let deadline = group.raft.next_deadline();
        // Each append puts off the election of a follower: its entry moves when it has come.
        if deadline < group.deadline || group.deadline <= now {
            self.state.deadlines.remove(&(group.deadline, id));
            self.state.deadlines.insert((deadline, id));
            group.deadline = deadline;
        }
    }
}

impl Outputs {
    fn dispatch(&mut self, now: Ticks, id: GroupId, group: &mut Group, output: Output) {
        let may_hold = self.thrift.due().is_some() && !output.send.is_empty();
        let either = may_hold.then(|| group.raft.either_follower()).flatten();
        let either = either.map(|both| both.map(|follower| follower.node));
        for envelope in output.send {
            self.thrift.pass(now, envelope, either, &mut self.send);
        }
        if let Some(persist) = output.persist {
            let replica = group.shard.replica.id;
            self.writes.push(Write { group: id, replica, engine_loop: self.number, persist });
        }
        if !output.committed.is_empty() {
            let entries = group.match_waiters(output.committed, &self.metrics);
            self.apply.push((id, ApplyInput::Entries { group: id, entries }));
        }
        for (read, outcome) in output.reads {
            group.finish_read(read, outcome);
        }
        for order in output.snapshots {
            let (to, session) = (order.to.id, order.session);
            let order = SnapshotOrder { group: id, from: group.shard.replica, order };
            if self.snapshots.try_send(order).is_err() {
                // The queue is full: the core orders it again later.
                group.raft.snapshot_sent(now, to, session, false);
            }
        }
        if let Some(install) = output.install {
            self.apply.push((id, ApplyInput::Install { group: id, install }));
        }
        group.note_events(&output.events, &self.metrics);
    }
}
