//! The harness's workloads through the etcd API, under faults.

#![cfg(feature = "full")]

use std::time::Duration;

use quorate_checker::Verdict;
use quorate_checker::coordination::Subject;
use quorate_harness::faults::FaultKind;
use quorate_harness::keyspace::Keyspace;
use quorate_harness::run::Plan;
use quorate_harness::workload::Workload;
use quorate_tests::runs::expect_verdict;

async fn check(workload: Workload) {
    let faults = ["kill-leader", "kill-all", "partition-leader", "pause", "drain"];
    let faults = faults.into_iter().flat_map(|name| FaultKind::named(name).expect("a fault"));
    let plan = Plan::new(workload, faults.collect(), quorate_tests::seed());
    let (keyspace, time) = (Some(Keyspace::ETCD), Duration::from_secs(20));
    expect_verdict(&Plan { keyspace, time, processes: 12, ..plan }, Verdict::Valid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn registers_are_linearizable() {
    check(Workload::Register).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_miss_nothing_and_lists_are_snapshots() {
    check(Workload::Coordination(Subject::Watch)).await;
}
