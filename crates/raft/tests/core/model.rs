//! Exhaustive model checking of a small group, with reordered and lost messages, elections,
//! proposals and crashes. Writes are instant and time is frozen; the simulator covers slow disks
//! and retries.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_raft::invariants::check_state;
use quorate_raft::{Config, Envelope, Index, LogId, Membership, Raft, ReplicaId, Term, Ticks};
use stateright::{Checker, Model, Property};

use crate::disk::{Disk, Write};
use crate::support::{GROUP, replica};

const NOW: Ticks = Ticks(1_000);

type Slot = (ReplicaId, ReplicaId, u8);

/// What may happen, and how often.
#[derive(Clone, Copy, Debug)]
struct Bounds {
    voters: u64,
    last_term: Term,
    proposals: u8,
    crashes: u8,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    rafts: Vec<Raft>,
    disks: Vec<Disk>,
    /// By sender, receiver and kind: a newer message takes the place of one that has not arrived.
    network: BTreeMap<Slot, Envelope>,
    proposals: u8,
    crashes: u8,
    /// What a group must never change: who led each term, and what was committed.
    leaders: BTreeMap<Term, ReplicaId>,
    committed: BTreeMap<Index, LogId>,
    /// Whether one of them has changed.
    broken: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Action {
    Timeout(usize),
    Deliver(Slot),
    Propose(usize),
    /// The process ends, and starts again.
    Crash(usize),
}

fn post(network: &mut BTreeMap<Slot, Envelope>, envelope: Envelope) {
    let slot = (envelope.from.id, envelope.to.id, envelope.message.kind());
    network.insert(slot, envelope);
}

impl State {
    fn start(&mut self, node: usize) {
        let (id, restored) = (node as u64 + 1, self.disks[node].restore());
        // A timeout that is always the same, and elections as in the paper.
        let config = Config {
            election_max: Ticks(61),
            pre_vote: false,
            check_quorum: false,
            ..Config::default()
        };
        let raft = Raft::new(config, GROUP, replica(id), id, restored, NOW);
        self.rafts[node] = raft.expect("it starts from every disk that a crash leaves");
        self.carry_out(node);
    }

    /// Carries out all outputs of a replica, and compares what it claims with the past.
    fn carry_out(&mut self, node: usize) {
        let raft = &mut self.rafts[node];
        while raft.has_output() {
            let output = raft.take_output();
            output.send.into_iter().for_each(|envelope| post(&mut self.network, envelope));
            if let Some(persist) = output.persist {
                let token = persist.token;
                self.disks[node].writes.push_back(Write { persist, void: false });
                let persist = self.disks[node].complete_one().expect("it is under way");
                persist.send_after.into_iter().for_each(|it| post(&mut self.network, it));
                raft.on_persisted(NOW, token);
            }
            if let Some(last) = output.committed.last() {
                raft.on_applied(NOW, last.index);
            }
        }
        check_state(raft);
        if raft.is_leader() {
            let id = raft.me().id;
            self.broken |= *self.leaders.entry(raft.term()).or_insert(id) != id;
        }
        for index in (1..=raft.commit().0).map(Index) {
            let id = raft.entry_id(index).expect("nothing is compacted");
            self.broken |= *self.committed.entry(index).or_insert(id) != id;
        }
    }
}

impl Model for Bounds {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        let members = Membership::of_voters((1..=self.voters).map(replica));
        let disk = Disk::new(members);
        let first = Raft::new(Config::default(), GROUP, replica(1), 1, disk.restore(), NOW);
        let first = first.expect("an empty disk");
        let mut state = State {
            rafts: vec![first; self.voters as usize],
            disks: vec![disk; self.voters as usize],
            network: BTreeMap::new(),
            proposals: 0,
            crashes: 0,
            leaders: BTreeMap::new(),
            committed: BTreeMap::new(),
            broken: false,
        };
        (0..self.voters as usize).for_each(|node| state.start(node));
        vec![state]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(state.network.keys().copied().map(Action::Deliver));
        for (node, raft) in state.rafts.iter().enumerate() {
            // The third is as the others, so it need not stand too.
            if node < 2 && !raft.is_leader() && raft.term() < self.last_term {
                actions.push(Action::Timeout(node));
            }
            if raft.is_leader() && state.proposals < self.proposals {
                actions.push(Action::Propose(node));
            }
            if state.crashes < self.crashes {
                actions.push(Action::Crash(node));
            }
        }
    }

    fn next_state(&self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        let node = match action {
            Action::Timeout(node) => {
                next.rafts[node].election_timeout(NOW);
                node
            }
            Action::Deliver(slot) => {
                let envelope = next.network.remove(&slot).expect("it is under way");
                let node = envelope.to.id.0 as usize - 1;
                next.rafts[node].step(NOW, envelope);
                node
            }
            Action::Propose(node) => {
                next.proposals += 1;
                let payload = Bytes::from_static(b"x");
                next.rafts[node].propose(NOW, payload, 0).expect("a leader takes it");
                node
            }
            Action::Crash(node) => {
                next.crashes += 1;
                next.start(node);
                node
            }
        };
        next.carry_out(node);
        // An action that changes nothing leads nowhere.
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("leaders and commits stay", |_, state: &State| !state.broken),
            Property::sometimes("an entry of term 1 is committed in term 2", |_, state: &State| {
                let of_old_term = |id: &LogId| id.term == Term(1);
                let before = state.committed.values().any(of_old_term);
                before && state.committed.values().any(|id| id.term == Term(2))
            }),
        ]
    }
}

/// What is visited with each run of the tests, and with `QUORATE_MODEL=all` beside it.
const SMALL: [Bounds; 2] = [
    Bounds { voters: 2, last_term: Term(3), proposals: 1, crashes: 2 },
    Bounds { voters: 3, last_term: Term(2), proposals: 0, crashes: 0 },
];
const LARGE: [Bounds; 2] = [
    Bounds { voters: 3, last_term: Term(2), proposals: 1, crashes: 0 },
    Bounds { voters: 3, last_term: Term(2), proposals: 0, crashes: 1 },
];

#[test]
#[ignore = "full tier"]
fn every_state_within_the_bounds_is_safe() {
    let all = std::env::var("QUORATE_MODEL").is_ok_and(|value| value == "all");
    let large = LARGE.into_iter().filter(|_| all);
    for bounds in SMALL.into_iter().chain(large) {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let checker = bounds.checker().threads(threads).spawn_bfs().join();
        let (states, depth) = (checker.unique_state_count(), checker.max_depth());
        println!("{bounds:?}: {states} states, up to {depth} steps");
        checker.assert_properties();
    }
}
