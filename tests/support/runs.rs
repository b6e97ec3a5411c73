//! Runs of the harness's workloads, and of other scenarios with a cluster of their own.

use std::time::Duration;

use quorate_checker::coordination::Subject;
use quorate_checker::{Report, Verdict};
use quorate_harness::faults::FaultKind;
use quorate_harness::progress::Progress;
use quorate_harness::run::{Plan, run};
use quorate_harness::workload::Workload;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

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

/// Runs as many scenarios at once as their clusters get [slots](crate::slots), and returns the
/// results in any order. Each has its own thread, so the caller must hold no slots.
///
/// # Panics
/// If a scenario does.
pub async fn concurrently<T: Send + 'static>(
    scenarios: impl IntoIterator<Item = impl Future<Output = T> + Send + 'static>,
) -> Vec<T> {
    let mut threads = JoinSet::new();
    for scenario in scenarios {
        threads.spawn_blocking(move || Handle::current().block_on(scenario));
    }
    threads.join_all().await
}
