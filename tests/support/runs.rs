//! Short runs of the harness's workloads for watches, cuts and locks.

use std::time::Duration;

use quorate_checker::coordination::Subject;
use quorate_checker::{Report, Verdict};
use quorate_harness::faults::FaultKind;
use quorate_harness::progress::Progress;
use quorate_harness::run::{Plan, run};
use quorate_harness::workload::Workload;

/// Plans a run that injects each fault at least once, and is long enough for leases to expire.
#[must_use]
pub fn short_plan(subject: Subject, faults: Vec<FaultKind>) -> Plan {
    let plan = Plan::new(Workload::Coordination(subject), faults, crate::seed());
    Plan { time: Duration::from_secs(12), processes: 9, ..plan }
}

/// Executes a plan and returns its report.
///
/// # Panics
/// If it has another verdict.
pub async fn expect_verdict(plan: &Plan, verdict: Verdict) -> Report {
    let directory = tempfile::tempdir().expect("a directory for the history");
    let outcome = run(plan, directory.path(), &Progress::new()).await;
    let report = outcome.expect("the history can be written").report;
    assert_eq!(report.verdict, verdict, "{}\n{report}", plan.command());
    report
}
