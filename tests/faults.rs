//! Every workload of the harness under faults, and every kind of fault, at least once.
//!
//! `QUORATE_SEED` repeats the plan of a run, whose seed is printed. Kills at moments that have to
//! be waited for are in the suite `kills`.

use std::time::Duration;

use quorate_checker::Verdict;
use quorate_harness::faults::{Kind, deal};
use quorate_harness::progress::Progress;
use quorate_harness::run::{Plan, run};
use quorate_harness::workload::Workload;
use quorate_tests::needs::{Need, met};
use quorate_tests::{Network, programs};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::task::block_in_place;

#[tokio::test(flavor = "multi_thread")]
async fn every_workload_bears_faults_and_every_fault_takes_hold() {
    let seed = std::env::var("QUORATE_SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| rand::rng().random_range(0..1_000_000));
    eprintln!("QUORATE_SEED={seed}");
    let mut kinds = Kind::ALL.to_vec();
    kinds.retain(|kind| !kind.name().starts_with("kill-in"));
    // It is in the suite `security`.
    kinds.retain(|kind| *kind != Kind::Rotate);
    if !met("every_workload_bears_faults_and_every_fault_takes_hold", Need::ControlGroups) {
        kinds.retain(|kind| ![Kind::Memory, Kind::Cpu].contains(kind));
    }
    if !Need::LoopMount.is_met() {
        kinds.retain(|kind| *kind != Kind::DiskFull);
    }
    if !Need::Fuse.is_met() {
        kinds.retain(|kind| *kind != Kind::DiskSlow);
    }
    // Those of the other network are in the test below.
    kinds.retain(|kind| kind.is_of(Network::Proxies));
    let older = Need::FrozenPrograms.is_met().then(|| block_in_place(programs::older));
    if older.is_none() {
        kinds.retain(|kind| *kind != Kind::Upgrade);
    }
    let mut random = StdRng::seed_from_u64(seed);
    let each = kinds.len().div_ceil(Workload::ALL.len());
    let hands = deal(&kinds, Workload::ALL.len(), each, &mut random);
    let mut failed = Vec::new();
    for (workload, faults) in Workload::ALL.into_iter().zip(hands) {
        // A ring needs five; three are the usual cluster.
        let nodes = if faults.contains(&Kind::PartitionRing) { 5 } else { 3 };
        let (time, older) = (Duration::ZERO, older.clone());
        let plan = Plan { time, nodes, older, ..Plan::new(workload, faults, seed) };
        let directory = tempfile::tempdir().expect("a directory for the history");
        eprintln!("{}", plan.command());
        let outcome = run(&plan, directory.path(), &Progress::new()).await;
        let report = outcome.expect("the history can be written").report;
        eprintln!("{report}\n");
        if report.verdict != Verdict::Valid {
            failed.push(format!("{}\n{report}", plan.command()));
        }
    }
    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
}
