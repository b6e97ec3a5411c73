//! The harness's workload for leases and locks.

#![cfg(feature = "full")]

use quorate_checker::Verdict;
use quorate_checker::coordination::Subject;
use quorate_harness::faults::FaultKind::{KillLeader, Merge, PauseLeader, Split};
use quorate_harness::run::Plan;
use quorate_tests::runs::{expect_verdict, short_plan};

#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_counter_stays_exact_while_holders_pause_and_leaders_fail() {
    let plan = short_plan(Subject::Lock, vec![KillLeader, PauseLeader, Split, Merge]);
    expect_verdict(&plan, Verdict::Valid).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_fences_paused_holders_lose_increments() {
    let plan = Plan { unfenced: true, ..short_plan(Subject::Lock, Vec::new()) };
    let report = expect_verdict(&plan, Verdict::Violation).await;
    for anomaly in ["stale holder wrote", "lost increment", "wrong count"] {
        assert!(report.findings.iter().any(|it| it.anomaly == anomaly), "no {anomaly}:\n{report}");
    }
}
