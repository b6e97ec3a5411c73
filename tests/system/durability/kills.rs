//! Kills nodes at critical points under the register workload. No acknowledged write is lost or
//! duplicated, no failed write is visible, replicas converge, and writes resume promptly.
//!
//! `QUORATE_KILLS=100 cargo full kills` kills a hundred times; the default is 12.

use std::time::Duration;

use quorate_checker::Verdict;
use quorate_harness::faults::FaultKind;
use quorate_harness::progress::Progress;
use quorate_harness::run::{Plan, run};
use quorate_harness::workload::Workload;

/// Detects a stall on a busy machine. The suite `timing` has the real bound.
const SILENCE_MAX: Duration = Duration::from_secs(30);

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is a number, not {text:?}")))
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn registers_stay_linearizable_when_a_leader_or_all_nodes_are_killed() {
    let silences =
        leader_outages(&plan(vec![FaultKind::KillLeader, FaultKind::KillAll]), 200).await;
    assert!(silences.iter().all(|outage| *outage < SILENCE_MAX), "{silences:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn no_kill_loses_what_was_acknowledged() {
    let kinds = FaultKind::named("kill").expect("the kills");
    let kills = number("QUORATE_KILLS").unwrap_or(12) as usize;
    assert!(kills >= kinds.len(), "at least one kill of each kind");
    let silences =
        leader_outages(&plan(kinds.into_iter().cycle().take(kills).collect()), 2_000).await;
    assert!(silences.iter().all(|outage| *outage < SILENCE_MAX), "{silences:?}");
}

/// Plans a run that injects exactly these faults.
pub fn plan(faults: Vec<FaultKind>) -> Plan {
    // `Plan::new` would drop the repetitions.
    let usual = Plan::new(Workload::Register, Vec::new(), quorate_tests::seed());
    Plan { time: Duration::ZERO, faults, ..usual }
}

/// Executes a plan, which must be valid and get more than `responses`. Returns the write outage
/// after each kill of a leader.
pub async fn leader_outages(plan: &Plan, responses: usize) -> Vec<Duration> {
    let directory = tempfile::tempdir().expect("a directory for the history");
    let outcome = run(plan, directory.path(), &Progress::new()).await.expect("it is writable");
    eprintln!("{}", outcome.report);
    assert_eq!(outcome.report.verdict, Verdict::Valid, "{}", plan.command());
    assert!(outcome.report.counts.answered > responses, "the clients were busy");
    assert!(outcome.episodes.len() >= plan.faults.len(), "{}", outcome.episodes.len());
    let leaders = outcome.episodes.iter().filter(|episode| episode.kind == FaultKind::KillLeader);
    leaders.map(|episode| episode.outage).collect()
}
