//! A deterministic simulation of the commit protocol and the state machine. See
//! docs/internals/transactions.md#the-simulator.
//!
//! - `QUORATE_SIM_SEED=17`: only that seed.
//! - `QUORATE_SIM_SEEDS=4000`: this number of seeds.
//! - `QUORATE_SIM_MINUTES=6`: as many as there is time for.
//! - `QUORATE_SEED=17` with either of the previous two: the first seed.

mod bugs;
mod chaos;
mod client;
mod cluster;
mod host;
mod oracle;
mod overload;
mod programs;
mod scenarios;
mod server;
mod shard;
mod world;

use std::collections::BTreeMap;
use std::time::Instant;

use quorate_txn::AbortCause;

const DEFAULT_SEEDS: u64 = 20;

/// What the default seeds must reach, besides every cause of an abort.
const SITUATIONS: [&str; 18] = [
    "cancelled",
    "combined decide",
    "crash",
    "decided",
    "expiry",
    "inherited decision",
    "inherited intent",
    "lost tail",
    "merge",
    "recovered abort",
    "recovered commit",
    "repeated message",
    "shared entry",
    "split",
    "unknown",
    "upgrade",
    "waiting read",
    "waiting write",
];

fn number(variable: &str) -> Option<u64> {
    let value = std::env::var(variable).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{variable}={value} is not a number")))
}

#[test]
fn transactions_survive_random_faults() {
    let minutes = number("QUORATE_SIM_MINUTES");
    let count = number("QUORATE_SIM_SEEDS").or(minutes.map(|_| u64::MAX));
    let (first, count) = match (number("QUORATE_SIM_SEED"), count) {
        (Some(seed), _) => (seed, 1),
        (None, Some(count)) => (number("QUORATE_SEED").unwrap_or(0), count),
        (None, None) => (0, DEFAULT_SEEDS),
    };
    let started = Instant::now();
    let (mut seeds, mut tally) = (0, BTreeMap::<_, u64>::new());
    while seeds < count && minutes.is_none_or(|it| started.elapsed().as_secs() < 60 * it) {
        let seed = first.wrapping_add(seeds);
        let report = chaos::run(seed);
        assert!(report.violations.0.is_empty(), "QUORATE_SIM_SEED={seed}: {report:#?}");
        for (situation, count) in report.tally {
            *tally.entry(situation).or_default() += count;
        }
        seeds += 1;
    }
    println!("{seeds} seeds from {first}: {tally:#?}");
    if seeds >= DEFAULT_SEEDS {
        for situation in SITUATIONS.into_iter().chain(AbortCause::ALL.map(AbortCause::name)) {
            assert!(tally.contains_key(situation), "no seed reaches: {situation}");
        }
    }
}

#[test]
fn a_seed_determines_the_whole_run() {
    let reports = [1, 2, 3].map(chaos::run);
    // Another thread has other hash keys, and another random state in tokio.
    assert_eq!(reports, std::thread::spawn(|| [1, 2, 3].map(chaos::run)).join().unwrap());
    assert_ne!(reports[0].trace, reports[2].trace);
}
