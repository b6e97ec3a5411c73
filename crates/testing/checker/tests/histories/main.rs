//! Tests that the checker accepts valid histories and rejects invalid ones.

mod acks;
mod anomalies;
mod differential;
mod entries;
mod formats;
mod lanes;
mod model;
mod mutants;
mod scenarios;
mod speed;
mod transactions;

use std::collections::BTreeMap;

use model::{SMALL, Size, Workload};
use mutants::Mutate;
use quorate_checker::{Options, Verdict, check};
use quorate_testkit::tier::sample;
use rand::SeedableRng;
use rand::rngs::SmallRng;

/// Small histories that are judged: by another implementation, and as true ones of all workloads.
const HISTORIES: u64 = sample(1_000, 10_000);

const WORKLOADS: u64 = 6;

/// Mutants of each sort, of which each workload has several.
const MUTANTS: u64 = sample(30, 300);

fn accepts(workload: Workload) {
    for seed in 0..HISTORIES.div_ceil(WORKLOADS) {
        let mut random = SmallRng::seed_from_u64(seed);
        let (mut history, log) = model::with_log(&mut random, workload, SMALL);
        // Half of them have the log as a witness, and another half show no revisions.
        if seed % 2 == 1 {
            history = mutants::without_revisions(&history);
        }
        if seed % 4 < 2 {
            history.resolve(log.as_bytes()).expect("the log of this cluster");
        }
        let report = check(&history, &Options::default());
        assert_eq!(report.verdict, Verdict::Valid, "{workload:?}, seed {seed}: {report}");
    }
}

#[test]
fn registers_that_can_be_true_are_accepted() {
    accepts(Workload::Register);
}

#[test]
fn appends_that_can_be_true_are_accepted() {
    accepts(Workload::Append);
}

#[test]
fn transactions_that_can_be_true_are_accepted() {
    accepts(Workload::ReadWrite);
}

#[test]
fn sets_that_can_be_true_are_accepted() {
    accepts(Workload::Set);
}

#[test]
fn counters_that_can_be_true_are_accepted() {
    accepts(Workload::Counter);
}

#[test]
fn sessions_that_can_be_true_are_accepted() {
    accepts(Workload::Session);
}

/// Whether clients see revisions and receipts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sight {
    Full,
    Bare,
}

/// Every mutant is caught, and by one of these names.
fn catches(workload: Workload, mutate: Mutate, sight: Sight, names: &[&str]) {
    let mut caught: BTreeMap<&str, u64> = BTreeMap::new();
    let (mut mutants, mut seed) = (0, 0);
    while mutants < MUTANTS {
        seed += 1;
        assert!(seed < 20 * MUTANTS, "{mutants} mutants only");
        let mut random = SmallRng::seed_from_u64(seed);
        // Sums do not show which of several increments without an answer was applied.
        let unknown = if workload == Workload::Counter { 0 } else { SMALL.unknown };
        let history = model::history(&mut random, workload, Size { unknown, ..SMALL });
        let Some(mut mutant) = mutate(&history, &mut random) else { continue };
        if sight == Sight::Bare {
            mutant = mutants::without_revisions(&mutant);
        }
        let report = check(&mutant, &Options::default());
        mutants += 1;
        let found = report.findings.iter().find(|finding| names.contains(&finding.anomaly));
        let Some(found) = found else { panic!("{workload:?}, seed {seed}: {report}") };
        *caught.entry(found.anomaly).or_default() += 1;
    }
    eprintln!("{workload:?}, {seed} histories: {caught:?}");
}

#[test]
fn stale_reads_are_caught() {
    for workload in [Workload::Register, Workload::Session, Workload::ReadWrite] {
        catches(workload, mutants::stale_read, Sight::Full, &["stale read"]);
        catches(workload, mutants::stale_read, Sight::Bare, &["not linearizable"]);
    }
}

#[test]
fn lost_writes_are_caught() {
    catches(Workload::Session, mutants::lost_write, Sight::Full, &["stale read"]);
    catches(Workload::Session, mutants::lost_write, Sight::Bare, &["not linearizable"]);
}

#[test]
fn a_swapped_order_is_caught() {
    catches(Workload::Register, mutants::swapped_reads, Sight::Full, &["stale read"]);
    catches(Workload::Register, mutants::swapped_reads, Sight::Bare, &["not linearizable"]);
}

#[test]
fn duplicates_are_caught() {
    catches(Workload::Register, mutants::repeated_write, Sight::Full, &["applied twice"]);
    for sight in [Sight::Full, Sight::Bare] {
        let names = ["repeated increment", "lost increment"];
        catches(Workload::Counter, mutants::repeated_increment, sight, &names);
    }
}

#[test]
fn a_write_that_was_denied_and_is_seen_is_caught() {
    catches(Workload::Register, mutants::denied_write, Sight::Full, &["G1a"]);
    catches(Workload::Register, mutants::denied_write, Sight::Bare, &["G1a"]);
}

#[test]
fn lost_elements_are_caught() {
    let names = ["incompatible order", "G-single-realtime", "G-single", "G1c", "G2"];
    catches(Workload::Append, mutants::lost_element, Sight::Bare, &names);
    let names = ["lost element", "stale element"];
    catches(Workload::Set, mutants::lost_row, Sight::Bare, &names);
    catches(Workload::Set, mutants::lost_row, Sight::Full, &["not a snapshot"]);
}

#[test]
fn torn_reads_are_caught() {
    catches(Workload::ReadWrite, mutants::torn_read, Sight::Full, &["G-single"]);
    catches(Workload::Append, mutants::torn_read, Sight::Bare, &["G-single"]);
}

#[test]
fn false_receipts_and_forgotten_sessions_are_caught() {
    catches(Workload::Session, mutants::false_age, Sight::Full, &["receipt too fresh"]);
    let names = ["read your writes", "monotonic reads"];
    catches(Workload::Session, mutants::forgotten_session, Sight::Full, &names);
}
