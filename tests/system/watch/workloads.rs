//! The harness's workloads for watches and cuts, under faults.

#![cfg(feature = "full")]

use quorate_checker::Verdict;
use quorate_checker::coordination::Subject;
use quorate_harness::faults::FaultKind::{Clock, Drain, KillLeader, Merge, PartitionLeader, Split};
use quorate_harness::keyspace::Keyspace;
use quorate_harness::run::Plan;
use quorate_proto::v1::Partitioner;
use quorate_tests::runs::{expect_verdict, short_plan};

#[tokio::test(flavor = "multi_thread")]
async fn a_watchers_copy_equals_a_scan_through_failovers_moves_splits_and_merges() {
    let plan = short_plan(Subject::Watch, vec![KillLeader, Drain, Split, Merge]);
    expect_verdict(&plan, Verdict::Valid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bank_total_holds_at_every_cut_under_wrong_clocks_and_resharding() {
    let plan = short_plan(Subject::Snapshot, vec![PartitionLeader, Clock, Split, Merge]);
    let keyspace = Some(Keyspace::new(Partitioner::Range));
    expect_verdict(&Plan { keyspace, ..plan }, Verdict::Valid).await;
}
