//! Single-core throughput of a three-replica group with no network or disk cost.
//!
//! `cargo bench -p quorate-raft` prints entries per second by batch size, from proposal to apply on
//! all replicas, and the cost of a heartbeat round across many groups.

#![allow(clippy::disallowed_types, reason = "a bench measures time")]

use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_raft::{
    Config, Envelope, GroupId, HardState, Index, LogId, Membership, NodeId, Raft, Replica,
    ReplicaId, Restored, Ticks,
};

const START: Ticks = Ticks(1_000);

fn replica(id: u64) -> Replica {
    Replica::new(ReplicaId(id), NodeId(id))
}

struct Trio {
    now: Ticks,
    rafts: Vec<Raft>,
    applied: Vec<Index>,
}

impl Trio {
    fn new() -> Self {
        let restored = Restored {
            hard_state: HardState::default(),
            base: LogId::ZERO,
            applied: LogId::ZERO,
            stamp: 0,
            membership: Membership::of_voters((1..=3).map(replica)),
            entries: Vec::new(),
        };
        let raft = |id| {
            Raft::new(Config::default(), GroupId(1), replica(id), id, restored.clone(), START)
                .expect("a new group starts")
        };
        let rafts = (1..=3).map(raft).collect();
        let mut trio = Self { now: START, rafts, applied: vec![Index(0); 3] };
        trio.rafts[0].election_timeout(START);
        trio.settle();
        assert!(trio.rafts[0].is_leader());
        trio
    }

    /// Carries out all outputs until none is left.
    fn settle(&mut self) {
        let mut queue: Vec<Envelope> = Vec::new();
        loop {
            for (raft, applied) in self.rafts.iter_mut().zip(&mut self.applied) {
                while raft.has_output() {
                    let output = raft.take_output();
                    queue.extend(output.send);
                    if let Some(persist) = output.persist {
                        queue.extend(persist.send_after);
                        raft.on_persisted(self.now, persist.token);
                    }
                    if let Some(last) = output.committed.last() {
                        *applied = last.index;
                        raft.on_applied(self.now, last.index);
                    }
                }
            }
            if queue.is_empty() {
                return;
            }
            for envelope in queue.drain(..) {
                self.rafts[envelope.to.id.0 as usize - 1].step(self.now, envelope);
            }
        }
    }
}

/// Prints the time in which all groups send a heartbeat and count its answers.
fn heartbeats(groups: u64) {
    const ROUNDS: u64 = 50;
    let mut trios: Vec<_> = (0..groups).map(|_| Trio::new()).collect();
    let begin = Instant::now();
    for round in 1..=ROUNDS {
        for trio in &mut trios {
            trio.now = Ticks(START.0 + round * Config::default().heartbeat.0);
            trio.rafts[0].advance(trio.now);
            trio.settle();
        }
    }
    assert!(trios.iter().all(|trio| trio.rafts[0].is_leader()), "no election was held");
    let round = begin.elapsed() / ROUNDS as u32;
    println!("{groups} groups of three: {} µs per round of heartbeats", round.as_micros());
}

fn main() {
    let payload = Bytes::from(vec![7; 256]);
    for batch in [1_u64, 16, 64, 1_024] {
        let mut trio = Trio::new();
        let (begin, mut entries) = (Instant::now(), 0);
        while begin.elapsed() < Duration::from_millis(1_500) {
            for _ in 0..batch {
                trio.rafts[0].propose(START, payload.clone(), 0).expect("the leader accepts it");
            }
            trio.settle();
            entries += batch;
            if entries % 65_536 < batch {
                for (raft, applied) in trio.rafts.iter_mut().zip(&trio.applied) {
                    raft.compact(*applied);
                }
            }
        }
        let rate = entries as f64 / begin.elapsed().as_secs_f64();
        assert!(trio.applied.iter().all(|applied| applied.0 > entries), "all was applied");
        println!("{batch:>5} entries per batch: {rate:>10.0} entries/s");
    }
    heartbeats(1_000);
}
