//! The harness's workloads in named keyspaces. The suite `jepsen` runs more combinations.

#![cfg(feature = "full")]

use std::time::Duration;

use quorate_checker::{Ack, Verdict};
use quorate_harness::faults::{FaultKind, Reshardings};
use quorate_harness::keyspace::Keyspace;
use quorate_harness::progress::Progress;
use quorate_harness::run::{Outcome, Plan, run};
use quorate_harness::workload::Workload;
use quorate_proto::v1::Partitioner;
use quorate_tests::seed;

/// Injects each fault once, and asserts that the history is valid.
async fn valid_run(plan: Plan) -> Outcome {
    let plan = Plan { time: Duration::ZERO, shards: 2, processes: 8, ..plan };
    let directory = tempfile::tempdir().expect("a directory for the history");
    let outcome = run(&plan, directory.path(), &Progress::new()).await;
    let outcome = outcome.expect("the history can be written");
    assert_eq!(outcome.report.verdict, Verdict::Valid, "{}\n{}", plan.command(), outcome.report);
    outcome
}

#[tokio::test(flavor = "multi_thread")]
async fn appends_are_applied_once_and_in_order_while_their_lane_splits() {
    let outcome = valid_run(Plan::new(Workload::Stream, vec![FaultKind::Split], seed())).await;
    assert_eq!(outcome.reshardings, Reshardings { splits: 1, merges: 0 });
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_stay_atomic_while_shards_split_and_merge_by_themselves() {
    let plan = Plan::new(Workload::Bank, vec![FaultKind::KillLeader], seed());
    let outcome = valid_run(Plan { auto_reshard: true, ..plan }).await;
    assert!(outcome.automatic.splits > 0 && outcome.automatic.merges > 0, "{}", outcome.automatic);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_isolated_leader_loses_only_unflushed_writes_within_the_window() {
    let plan = Plan::new(Workload::Set, vec![FaultKind::PartitionLeader], seed());
    let keyspace = Some(Keyspace::new(Partitioner::Hash));
    let acks = valid_run(Plan { keyspace, ack: Ack::Leader, ..plan }).await.report.acks;
    assert!(acks.lost > 0 && acks.flushed > 0, "{acks}");
}
