//! A deterministic simulation of the protocol. See docs/internals/crdt.md#the-simulator.
//!
//! - `QUORATE_SIM_SEED=17`: only that seed.
//! - `QUORATE_SIM_SEEDS=4000`: this number of seeds.
//! - `QUORATE_SIM_MINUTES=6`: as many as there is time for.
//! - `QUORATE_SEED=17` with either of the previous two: the first seed.

#![allow(clippy::disallowed_types, reason = "real time only limits runs and measures costs")]

mod bugs;
mod chaos;
mod clients;
mod costs;
mod faults;
mod invariants;
mod log;
mod pitfalls;
mod protocol;
mod scenarios;
mod world;

use std::collections::BTreeMap;
use std::time::Instant;

/// One for each type.
const DEFAULT_SEEDS: u64 = 8;
/// This many seeds must reach every one of [`SITUATIONS`].
const COVERING_SEEDS: u64 = 48;

const SITUATIONS: [&str; 18] = [
    "claim",
    "context",
    "damage",
    "erase",
    "exact read",
    "final answer",
    "handover",
    "lost update",
    "refused gossip",
    "restore",
    "retired origin",
    "seal",
    "snapshot",
    "stale pin",
    "torn tail",
    "transfer",
    "unseen context",
    "wipe",
];

fn number(variable: &str) -> Option<u64> {
    let value = std::env::var(variable).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{variable}={value} is not a number")))
}

fn run_seeds(first: u64, count: u64, minutes: Option<u64>) {
    let started = Instant::now();
    let (mut seeds, mut tally) = (0, BTreeMap::<_, u64>::new());
    while seeds < count && minutes.is_none_or(|it| started.elapsed().as_secs() < 60 * it) {
        let seed = first.wrapping_add(seeds);
        let world = chaos::run(seed);
        assert_eq!(world.violation.get(), None, "QUORATE_SIM_SEED={seed}");
        for (situation, count) in world.tally {
            *tally.entry(situation).or_default() += count;
        }
        seeds += 1;
    }
    println!("{seeds} seeds from {first}: {tally:?}");
    if seeds >= COVERING_SEEDS && first == 0 {
        for situation in SITUATIONS {
            assert!(tally.contains_key(situation), "no seed reaches: {situation}");
        }
    }
}

#[test]
fn replicas_survive_random_faults() {
    let minutes = number("QUORATE_SIM_MINUTES");
    let count = number("QUORATE_SIM_SEEDS").or(minutes.map(|_| u64::MAX));
    let (first, count) = match (number("QUORATE_SIM_SEED"), count) {
        (Some(seed), _) => (seed, 1),
        (None, Some(count)) => (number("QUORATE_SEED").unwrap_or(0), count),
        (None, None) => (0, DEFAULT_SEEDS),
    };
    run_seeds(first, count, minutes);
}

#[test]
#[ignore = "full tier"]
fn the_seeds_reach_every_situation() {
    run_seeds(0, COVERING_SEEDS, None);
}

#[test]
#[ignore = "full tier"]
fn a_seed_determines_the_whole_run() {
    let run = |seed| {
        let world = chaos::run(seed);
        (world.latest().ledger.encode(), world.tally)
    };
    assert_eq!(run(2), std::thread::spawn(move || run(2)).join().unwrap());
    assert_ne!(run(2), run(10));
}
