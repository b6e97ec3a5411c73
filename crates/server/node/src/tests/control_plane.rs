//! A seeded simulation of the control plane: discovery, moves, splits, merges, resizing and shard
//! recovery together, under stops, wipes and partitions.
//!
//! The founding rule, the Raft core, the steps of a move, all of `quorate-placement` and the map's
//! rules are the real code. The I/O between them is modelled, in steps of one second:
//!
//! | Module | Models |
//! |---|---|
//! | `replica` | A Raft driver and a small state machine |
//! | `node` | A data directory and its reconciler |
//! | `cluster` | The hosts, their links and the clients |
//! | `discovery` | Founding, joining and fetching the map |
//! | `controller` | The meta leader's scheduler and admin requests |
//! | `scenario` | The faults and the operator |
//! | `maintenance` | Planned downtime |
//!
//! `oracle` has the checks. `QUORATE_SEED` sets the first seed, and `QUORATE_SIM_MINUTES` runs as
//! many as there is time for.

mod cluster;
mod controller;
mod discovery;
mod history;
mod maintenance;
mod node;
mod oracle;
mod replica;
mod scenario;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use history::{Event, History, Property};
use quorate_proto::version::{FEATURE_LEVEL, RECOVERY_LEVEL};
use quorate_testkit::tier::sample;

const SEEDS: u64 = sample(5, 20);

fn number(variable: &str) -> Option<u64> {
    let value = std::env::var(variable).ok()?;
    Some(value.parse().unwrap_or_else(|_| panic!("{variable}={value} is not a number")))
}

fn run(seed: u64, version: u32, only: Option<Property>) -> History {
    let history = std::panic::catch_unwind(|| scenario::run(seed, version, only));
    history.unwrap_or_else(|_| panic!("QUORATE_SEED={seed} panics"))
}

/// Asserts that some seed violates `property`.
fn assert_detected(version: u32, property: Property) {
    let found =
        (0..1_000).find_map(|seed| Some((seed, run(seed, version, Some(property)).violation?.1)));
    let (seed, evidence) = found.unwrap_or_else(|| panic!("no seed violates {property:?}"));
    println!("seed {seed} violates {property:?}: {evidence}");
}

#[test]
fn the_control_plane_survives_random_faults() {
    // Leave room to count up from any seed.
    let first = number("QUORATE_SEED").unwrap_or(0) % (1 << 48);
    let end = number("QUORATE_SIM_MINUTES").map(|it| Instant::now() + Duration::from_secs(60 * it));
    let (mut seed, mut counts) = (first, BTreeMap::<Event, u64>::new());
    while seed < first + SEEDS || end.is_some_and(|end| Instant::now() < end) {
        let History { lines, events, violation, .. } = run(seed, FEATURE_LEVEL, None);
        if let Some((property, evidence)) = violation {
            panic!("{}\nQUORATE_SEED={seed} violates {property:?}: {evidence}", lines.join("\n"));
        }
        events.into_iter().for_each(|event| *counts.entry(event).or_default() += 1);
        seed += 1;
    }
    println!("of {} seeds, these had each event: {counts:#?}", seed - first);
    // A sample, or a few seeds other than the first ones, can miss a rare event by chance.
    let is_complete = counts.len() == Event::COUNT;
    let may_miss = (first != 0 || SEEDS < 20) && end.is_none();
    assert!(is_complete || may_miss, "an event has never occurred");
}

#[test]
fn a_seed_replays_exactly() {
    assert_eq!(run(1, FEATURE_LEVEL, None), run(1, FEATURE_LEVEL, None));
}

/// That version's map cannot list kept copies.
#[test]
fn a_recovery_at_cluster_version_6_deletes_the_other_survivors() {
    assert_detected(RECOVERY_LEVEL, Property::SurvivorsKept);
}
