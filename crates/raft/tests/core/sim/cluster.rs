//! Simulated cluster in one thread: replicas, disks, a network and a clock, all driven by one seed.
//! What the replicas ask for is carried out in `driver`, and their messages travel in `network`.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hasher};
use std::sync::LazyLock;

use bytes::Bytes;
use quorate_raft::invariants::Mark;
use quorate_raft::{
    Config, Entry, Index, Liveness, LogId, Membership, ProposeError, Quiesced, Raft, ReadError,
    ReadId, Replica, ReplicaId, ReplicationSession, RoleKind, SnapshotMeta, Term, Ticks,
};

use super::changes::draw_change;
use super::clock::{Clock, FIRST_READING};
use super::driver::Event;
use super::oracle::{Oracle, quorum};
use super::rng::Rng;
use super::situations::{Situation, Tally};
use super::weather::{Bug, Weather};
use super::world::{World, node_of, replica};
use super::{GROUP, driver};
use crate::disk::Disk;

/// The payloads of all proposals are parts of this: each begins at another place. Clones of them
/// cost nothing.
static PAYLOADS: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut rng = Rng::new(0);
    (0..1 << 16).map(|_| rng.next() as u8).collect()
});

/// A node apart from its replica's state.
pub(super) struct Node {
    /// The replica that it has now.
    pub replica: Replica,
    pub generation: u64,
    pub boot: u64,
    pub clock: Clock,
    /// Whether its pre-vote and check-quorum settings are the opposite of the others': settings are
    /// changed node by node.
    pub opposite_settings: bool,
    pub paused_until: u64,
    /// The entries handed out to be applied.
    pub queue: VecDeque<Entry>,
    /// The state machine's position, and the members as of it.
    pub position: Index,
    pub membership: Membership,
    pub touched: bool,
    /// The term in which its process started again.
    pub restarted_in: Option<Term>,
    /// When it last heard from the leader that it follows.
    pub heard: Option<Ticks>,
    /// How much longer than others its disk takes, at most.
    pub slow_disk: u64,
    /// Whether its disk once went back to an older state.
    pub went_back: bool,
    pub liveness: Liveness,
    pub resting: Option<Quiesced>,
}

/// What was sent.
#[derive(Default)]
pub struct Traffic {
    pub messages: u64,
    pub payload_bytes: u64,
}

pub struct Cluster {
    pub now: u64,
    pub rng: Rng,
    pub weather: Weather,
    pub tally: Tally,
    pub traffic: Traffic,
    pub oracle: Oracle,
    pub bug: Option<Bug>,
    /// Until when followers are in a hurry to stand for election.
    pub hurried_until: u64,
    pub(super) world: World,
    seed: u64,
    pub(super) rafts: Vec<Option<Raft>>,
    pub(super) disks: Vec<Disk>,
    pub(super) nodes: Vec<Node>,
    pub(super) blocked: Vec<Vec<bool>>,
    pub(super) events: BTreeMap<(u64, u64), (usize, Event)>,
    pub(super) sequence: u64,
    /// The control messages under way, by sender, receiver and kind.
    pub(super) slots: BTreeMap<(usize, usize, u8), (u64, u64)>,
    /// When the last message arrives that was sent, by sender, receiver and connection.
    pub(super) arrivals: BTreeMap<(usize, usize, bool), u64>,
    /// When each link of limited bandwidth has sent its queue, by sender and receiver.
    pub(super) busy_until: BTreeMap<(usize, usize), u64>,
    /// The newest replication session that a leader has named, by its node and the follower.
    pub(super) sessions: BTreeMap<(usize, ReplicaId), ReplicationSession>,
    /// Whether an append was damaged.
    pub(super) damages: bool,
    /// Reads by id: the node, and the highest commit index when the read began.
    pub(super) reads: BTreeMap<ReadId, (usize, Index)>,
    next_read: u64,
    next_payload: usize,
    /// The time at which each node last answered a read.
    pub last_read: Vec<u64>,
    pub(super) trace: DefaultHasher,
}

impl Cluster {
    /// From this seed on, replicas use [`Raft::with_durable_commit`].
    pub const FIRST_DURABLE_COMMIT_SEED: u64 = 1 << 50;

    pub fn new(seed: u64, world: World, weather: Weather) -> Self {
        let (size, membership) = (world.size(), world.members());
        let node = |node: usize| Node {
            replica: replica(node, 0),
            generation: 0,
            boot: 0,
            clock: Clock { started: 0, first: 0, rate: 1_000 },
            opposite_settings: false,
            paused_until: 0,
            queue: VecDeque::new(),
            position: Index(0),
            membership: membership.clone(),
            touched: false,
            restarted_in: None,
            heard: None,
            slow_disk: 0,
            went_back: false,
            liveness: Liveness::new(&world.config, 0),
            resting: None,
        };
        let mut cluster = Self {
            now: 1_000,
            rng: Rng::new(seed),
            weather,
            tally: Tally::default(),
            traffic: Traffic::default(),
            oracle: Oracle::new(membership.clone()),
            bug: None,
            hurried_until: 0,
            seed,
            rafts: vec![None; size],
            disks: (0..size).map(|_| Disk::new(membership.clone())).collect(),
            nodes: (0..size).map(node).collect(),
            blocked: vec![vec![false; size]; size],
            events: BTreeMap::new(),
            sequence: 0,
            slots: BTreeMap::new(),
            arrivals: BTreeMap::new(),
            busy_until: BTreeMap::new(),
            sessions: BTreeMap::new(),
            damages: false,
            reads: BTreeMap::new(),
            next_read: 0,
            next_payload: 0,
            last_read: vec![0; size],
            trace: DefaultHasher::new(),
            world,
        };
        for node in 0..size {
            cluster.reset_clock(node);
            cluster.start(node);
        }
        cluster
    }

    /// The current reading of a node's clock.
    pub(super) fn reading(&self, node: usize) -> Ticks {
        self.nodes[node].clock.at(self.now)
    }

    #[allow(deprecated, reason = "selects the seeded bug")]
    pub(super) fn settings(&self, node: usize) -> Config {
        let mut config = self.world.config.clone();
        if self.world.mixed && node % 2 == 1 {
            let limits = Config::default();
            let Config { heartbeat, election_min, election_max, .. } = config;
            let Config { pre_vote, check_quorum, lease_drift, promised_before, .. } = config;
            let Config { rest_after, bugs, .. } = config;
            config = Config { heartbeat, election_min, election_max, rest_after, bugs, ..limits };
            config = Config { pre_vote, check_quorum, lease_drift, promised_before, ..config };
        }
        let opposite = self.nodes[node].opposite_settings;
        // A removed replica that does not know it must not raise terms forever.
        config.pre_vote ^= opposite && self.world.spares.is_none();
        config.pre_vote |= self.world.always_pre_vote;
        config.check_quorum ^= opposite;
        // One that gives no leases any longer still keeps the promises of its last start.
        config.lease_drift = config.lease_drift.filter(|_| !opposite);
        config
    }

    /// Restarts the clock of a node, as when its machine starts.
    fn reset_clock(&mut self, node: usize) {
        // By how much any two may differ, in thousandths.
        let drift = self.world.config.lease_drift.unwrap_or(100);
        // The slowest and the fastest are as far apart as the drift allows.
        let slowest = 1_000 - drift / 2;
        let rate = slowest + self.rng.below(slowest * drift / 1_000 + 1);
        let first = self.rng.below(FIRST_READING);
        self.nodes[node].clock = Clock { started: self.now, first, rate };
    }

    /// The time that a follower's state is known to be no older than; `None` where that is unknown,
    /// and at a leader.
    pub fn fresh_since(&self, node: usize) -> Option<u64> {
        let (reading, _) = self.rafts[node].as_ref()?.freshness()?;
        let state = &self.nodes[node];
        let at_rest =
            |mut resting: Quiesced| state.liveness.since(self.reading(node), &mut resting);
        let at_rest = state.resting.clone().and_then(at_rest);
        Some(state.clock.time_of(reading.max(at_rest.unwrap_or_default())))
    }

    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// A hash of the run: equal for equal runs.
    pub fn fingerprint(&self) -> u64 {
        self.trace.finish()
    }

    /// All nodes that believe to lead.
    pub fn leaders(&self) -> Vec<usize> {
        let leads = |node: &usize| self.rafts[*node].as_ref().is_some_and(Raft::is_leader);
        (0..self.size()).filter(leads).collect()
    }

    /// The leader with the highest term.
    pub fn leader(&self) -> Option<usize> {
        let term = |node: &usize| self.rafts[*node].as_ref().map(Raft::term);
        self.leaders().into_iter().max_by_key(term)
    }

    pub fn rests(&self, node: usize) -> bool {
        self.nodes[node].resting.is_some()
    }

    /// Whether the members never change, nor are in the middle of it, and any of them can fail.
    pub fn can_lose_one(&self) -> bool {
        let members = self.world.members();
        if members.is_joint() {
            return false;
        }
        let quorum_without = |lost| quorum(&members, |voter| voter != lost);
        self.world.spares.is_none() && members.voters().all(|voter| quorum_without(voter.id))
    }

    pub fn is_down(&self, node: usize) -> bool {
        self.rafts[node].is_none()
    }

    /// The term of a node; 0 while it is down.
    pub fn term(&self, node: usize) -> Term {
        self.rafts[node].as_ref().map_or(Term(0), Raft::term)
    }

    /// The entry in the log of a node, if it is there.
    pub fn entry(&self, node: usize, index: Index) -> Option<LogId> {
        self.rafts[node].as_ref()?.entry_id(index)
    }

    pub fn log_length(&self, node: usize) -> u64 {
        let mark = self.rafts[node].as_ref().map(Mark::of);
        mark.map_or(0, |mark| mark.last.index.0 - mark.base.index.0)
    }

    /// The nodes of the members according to the leader, without those that are down or whose
    /// replica was deleted; `None` during a change, or without a leader.
    pub fn members(&self) -> Option<Vec<usize>> {
        let members = self.rafts[self.leader()?].as_ref()?.membership();
        let nodes = self.nodes.iter().enumerate();
        let nodes =
            nodes.filter(|(at, node)| members.contains(node.replica.id) && !self.is_down(*at));
        (!members.leaves_by_itself()).then(|| nodes.map(|(at, _)| at).collect())
    }

    pub fn position(&self, node: usize) -> Index {
        self.nodes[node].position
    }

    /// The entries between the state machine that is furthest behind and the end of the longest
    /// log.
    pub fn backlog(&self) -> u64 {
        let logs = self.rafts.iter().flatten().map(|raft| Mark::of(raft).last.index.0);
        let position = self.nodes.iter().map(|node| node.position.0).min().unwrap_or(0);
        logs.max().unwrap_or(0).saturating_sub(position)
    }

    /// The state of every replica, for failure messages.
    pub fn describe(&self) -> String {
        let lines = self.rafts.iter().zip(&self.nodes).map(|(raft, node)| match raft {
            Some(raft) => format!("\n{}: at {} {:?}", raft.me(), node.position, raft.status()),
            None => "\ndown".to_owned(),
        });
        lines.collect()
    }

    // --- Faults ------------------------------------------------------------------------------

    pub fn start(&mut self, node: usize) {
        if self.rafts[node].is_some() {
            return;
        }
        let restored = self.disks[node].restore();
        let (config, now) = (self.settings(node), self.reading(node));
        let state = &mut self.nodes[node];
        state.boot += 1;
        state.queue.clear();
        let applied_before = std::mem::replace(&mut state.position, restored.applied.index);
        state.membership = restored.membership.clone();
        state.touched = true;
        state.heard = None;
        state.liveness = Liveness::new(&config, state.boot);
        state.resting = None;
        let seed = self.seed.wrapping_mul(1_000) + (node as u64) * 100 + state.boot;
        let raft = Raft::new(config, GROUP, state.replica, seed, restored, now);
        let mut raft = raft.expect("the durable state is consistent");
        if self.seed >= Self::FIRST_DURABLE_COMMIT_SEED {
            assert!(raft.commit() >= applied_before, "{} forgot what it had applied", raft.me());
            raft = raft.with_durable_commit();
        }
        state.restarted_in = (state.boot > 1).then(|| raft.term());
        self.rafts[node] = Some(raft);
    }

    /// Ends a process without warning. Any number of the writes under way, in their order, may have
    /// become durable.
    pub fn crash(&mut self, node: usize) {
        let Some(raft) = self.rafts[node].take() else { return };
        let (mark, disk) = (Mark::of(&raft), &mut self.disks[node]);
        let survived = self.rng.below(disk.writes.len() as u64 + 1);
        for _ in 0..survived {
            disk.complete_one();
        }
        disk.crash();
        self.tally.add(Situation::Crashed, 1);
        self.tally.note(Situation::WritesSurvived, survived > 0);
        self.tally.note(
            Situation::LeaderLostEntries,
            raft.is_leader() && self.disks[node].last().index < mark.last.index,
        );
        self.could_start(node);
        // Sometimes the whole machine restarts.
        if self.rng.chance(500) {
            self.reset_clock(node);
        }
        // Sometimes it comes back with other settings.
        self.nodes[node].opposite_settings ^= self.rng.chance(200);
        // The pending events of the process are dropped with it.
        self.nodes[node].boot += 1;
        self.reads.retain(|_, read| read.0 != node);
    }

    /// Ends a running process and starts it again at once.
    pub fn restart(&mut self, node: usize) {
        if !self.is_down(node) {
            self.crash(node);
            self.start(node);
        }
    }

    pub fn pause(&mut self, node: usize, ticks: u64) {
        self.tally.add(Situation::Paused, 1);
        self.nodes[node].paused_until = self.now + ticks;
    }

    pub fn slow_disk(&mut self, node: usize, ticks: u64) {
        self.nodes[node].slow_disk = ticks;
    }

    /// A crash after which the disk lacks its last entries, as when an older copy of it is put
    /// back. Only entries that a quorum of the others has are lost: else the group could lose them
    /// too.
    pub fn disk_goes_back(&mut self, node: usize) {
        if self.world.spares.is_some() {
            return;
        }
        self.crash(node);
        let (me, members) = (self.nodes[node].replica.id, self.world.members());
        let others_hold = |id: LogId| {
            quorum(&members, |voter| voter != me && self.disks[node_of(voter)].holds(id))
        };
        let disk = &self.disks[node];
        let applied = disk.checkpoint.last.index;
        let lost = disk.entries.iter().rev().map(Entry::id);
        let lost = lost.take_while(|id| id.index > applied && others_hold(*id)).count();
        let lost = self.rng.below(lost as u64 + 1) as usize;
        self.disks[node].go_back(lost);
        self.nodes[node].position = self.position(node).min(self.disks[node].last().index);
        self.nodes[node].went_back |= lost > 0;
        self.could_start(node);
    }

    /// Deletes a replica that was removed, and gives its node another one, unless a member may
    /// still count on it.
    pub fn retire(&mut self, node: usize) {
        let (gone, members) = (self.nodes[node].replica.id, &self.oracle.members);
        let knows = |replica: Replica| {
            let raft = self.rafts[node_of(replica.id)].as_ref();
            raft.is_some_and(|raft| raft.me() == replica && !raft.membership().contains(gone))
        };
        if members.contains(gone) || !members.replicas().all(knows) {
            return;
        }
        self.crash(node);
        let state = &mut self.nodes[node];
        state.generation += 1;
        state.replica = replica(node, state.generation);
        self.disks[node] = Disk::new(self.world.members());
        self.tally.add(Situation::Retired, 1);
        self.nodes[node].position = Index(0);
        self.start(node);
    }

    pub fn cut(&mut self, from: usize, to: usize) {
        self.tally.add(Situation::Cut, 1);
        self.blocked[from][to] = true;
    }

    /// Cuts all links that connect two nodes in this way.
    pub fn cut_where(&mut self, cut: impl Fn(usize, usize) -> bool) {
        for from in 0..self.size() {
            for to in 0..self.size() {
                if from != to && cut(from, to) {
                    self.cut(from, to);
                }
            }
        }
    }

    pub fn split(&mut self, side: impl Fn(usize) -> bool) {
        self.cut_where(|from, to| side(from) != side(to));
    }

    pub fn reconnect(&mut self) {
        self.blocked.iter_mut().flatten().for_each(|blocked| *blocked = false);
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        self.weather = Weather::FINE;
        self.hurried_until = 0;
        self.busy_until.clear();
        self.reconnect();
        for node in 0..self.size() {
            self.nodes[node].paused_until = 0;
            self.nodes[node].slow_disk = 0;
            self.start(node);
        }
        // Delayed events happen now, in the order in which they were due.
        let (due, next) = (self.now, self.now + 1);
        let events = std::mem::take(&mut self.events).into_iter();
        self.events =
            events.map(|((at, order), event)| ((at.clamp(due, next), order), event)).collect();
        self.slots.clear();
        self.arrivals.clear();
    }

    /// Asserts that the node could start from its disk: the power may fail at any time.
    pub(super) fn could_start(&self, node: usize) {
        let (restored, me) = (self.disks[node].restore(), self.nodes[node].replica);
        if let Err(error) = Raft::new(Config::default(), GROUP, me, 0, restored, Ticks(0)) {
            panic!("{me} could not start from its disk: {error}");
        }
    }

    // --- Clients -----------------------------------------------------------------------------

    /// Proposes at a node; returns the index of the entry.
    pub fn propose(&mut self, node: usize, size: usize) -> Option<Index> {
        self.next_payload += 1;
        let from = self.next_payload % (PAYLOADS.len() - 8 - size);
        let payload = Bytes::from_static(&PAYLOADS[from..from + 8 + size]);
        let stamp = self.now * 10 + self.rng.below(200);
        let hands_over = |raft: &Raft| raft.status().transferring.is_some();
        let mut result = Err(ProposeError::NotLeader { hint: None });
        self.input(node, |raft, now| {
            result = raft.propose(now, payload, stamp);
            assert!(result.is_err() || !hands_over(raft), "a leader that hands over takes a write");
        });
        self.tally.note(Situation::Full, matches!(result, Err(ProposeError::Full { .. })));
        self.tally.note(Situation::Proposed, result.is_ok());
        result.ok().map(|id| id.index)
    }

    pub fn read(&mut self, node: usize) {
        self.next_read += 1;
        let (id, floor) = (ReadId(self.next_read), self.oracle.highest_commit);
        let (mut result, by_lease) = (Err(ReadError::NoLeader), self.rng.chance(500));
        self.reads.insert(id, (node, floor));
        let mut at_once = false;
        self.input(node, |raft, now| {
            result = if by_lease { raft.read_by_lease(now, id) } else { raft.read_index(now, id) };
            // Without a lease the answer takes a round, unless there is nobody to ask.
            if by_lease && raft.is_leader() && raft.membership().voters().count() > 1 {
                let reads = raft.clone().take_output().reads;
                at_once = reads.iter().any(|(read, _)| *read == id);
            }
        });
        self.tally.note(Situation::ReadByLease, at_once);
        self.tally.note(Situation::ReadsFull, matches!(result, Err(ReadError::Full { .. })));
        if result.is_err() {
            self.reads.remove(&id);
        }
    }

    pub fn transfer(&mut self, node: usize, to: usize) {
        let (to, mut taken) = (self.nodes[to].replica.id, false);
        self.input(node, |raft, now| taken = raft.transfer_leader(now, to).is_ok());
        self.tally.note(Situation::Transferred, taken);
    }

    pub fn force_transfer(&mut self, node: usize, to: usize) {
        let (to, mut taken) = (self.nodes[to].replica.id, false);
        self.input(node, |raft, now| taken = raft.force_transfer(now, to).is_ok());
        self.tally.note(Situation::TransferForced, taken);
    }

    /// Asks all that believe to lead to give another role to one or two replicas.
    pub fn change_members(&mut self, draw: u64) {
        let leaders = self.leaders().into_iter().filter(|_| self.world.spares.is_some());
        for leader in leaders.collect::<Vec<_>>() {
            let here: Vec<_> = self.nodes.iter().map(|node| node.replica).collect();
            let mut result = Ok(None);
            self.input(leader, |raft, now| {
                let change = draw_change(&mut Rng::new(draw), raft.membership(), &here);
                result = raft.change_membership(now, &change);
            });
            self.tally.note(Situation::MembersChanged, matches!(result, Ok(Some(_))));
            self.tally.note(Situation::ChangeRefused, result.is_err());
        }
    }

    pub fn election_timeout(&mut self, node: usize) {
        self.input(node, |raft, now| raft.election_timeout(now));
    }

    /// Makes the state machine's position durable, and drops the log before it.
    pub fn checkpoint(&mut self, node: usize) {
        let position = self.nodes[node].position;
        let Some(raft) = &self.rafts[node] else { return };
        let busy = raft.status().installing;
        let Some(last) = raft.entry_id(position).filter(|_| !busy) else { return };
        let membership = self.nodes[node].membership.clone();
        let stamp = self.oracle.stamp_of(position);
        self.disks[node].checkpoint = SnapshotMeta { last, stamp, membership };
        self.could_start(node);
        let mut base = None;
        self.input(node, |raft, _| base = Some(raft.compact(position)));
        if let Some(base) = base {
            self.disks[node].purge(base);
            self.could_start(node);
            self.tally.add(Situation::Compacted, 1);
        }
    }

    // --- Steps -------------------------------------------------------------------------------

    /// Gives an input to a replica and checks the resulting state.
    pub(super) fn input(&mut self, node: usize, input: impl FnOnce(&mut Raft, Ticks)) {
        let now = self.reading(node);
        let Some(raft) = &mut self.rafts[node] else { return };
        let (before, state) = (Mark::of(raft), &self.nodes[node]);
        if let Some(resting) = &state.resting {
            raft.leader_heard(state.liveness.heard(now, resting));
        }
        input(raft, now);
        self.check(node, &before);
        self.nodes[node].touched = true;
        if self.rng.chance(self.world.short_turns) {
            self.drain(node);
        }
    }

    /// Checks the state of a replica by itself, against the one before, and against the others.
    pub(super) fn check(&mut self, node: usize, before: &Mark) {
        let Some(raft) = &self.rafts[node] else { return };
        let (nodes, disks) = (&self.nodes, &self.disks);
        let holds = |replica: ReplicaId, id| {
            let at = node_of(replica);
            nodes[at].replica.id == replica && disks[at].holds(id)
        };
        self.oracle.after_step(before, raft, &disks[node], &holds);
        driver::notice(&mut self.tally, before, raft, &holds);
    }

    /// One tick of time.
    pub fn tick(&mut self) {
        if self.now < self.hurried_until {
            let follows = |raft: &Raft| raft.role() == RoleKind::Follower;
            let in_hurry = |node: &usize| self.rafts[*node].as_ref().is_some_and(follows);
            let in_hurry: Vec<_> = (0..self.size()).filter(in_hurry).collect();
            in_hurry.into_iter().for_each(|node| self.election_timeout(node));
        }
        self.settle();
        self.oracle.end_of_tick(self.now);
        for node in 0..self.size() {
            let (Some(raft), state) = (&self.rafts[node], &mut self.nodes[node]) else { continue };
            if let Some((reading, index)) = raft.freshness() {
                self.oracle.age(raft, state.clock.time_of(reading), index);
                self.tally.add(Situation::AgeKnown, 1);
            }
            if let Some(resting) = &mut state.resting {
                if let Some(since) = state.liveness.since(state.clock.at(self.now), resting) {
                    self.oracle.age(raft, state.clock.time_of(since), raft.commit());
                }
                self.tally.note(Situation::Rested, raft.is_leader());
            }
        }
        self.now += 1;
    }
}
