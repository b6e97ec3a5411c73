//! Tests the harness itself: each seeded bug must be caught, and the same run without it must pass.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use quorate_checker::Verdict;

use crate::cases::Case;
use crate::progress::Progress;
use crate::run::{Outcome, Plan, run};

/// The number of seeds in a thorough search.
pub const SEEDS: u64 = 16;

/// How long each run injects faults.
const TIME: Duration = Duration::from_secs(15);

/// The log message of a triggered bug.
const REACHED: &str = "\"message\":\"seeded bug: reached\"";

/// How a bug was caught.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caught {
    /// The names of the anomalies found.
    pub anomalies: BTreeSet<&'static str>,
    /// The seed of the run.
    pub seed: u64,
    /// The time to the last operation of the earliest finding, or to the end of the run if no
    /// finding involves operations.
    pub seconds: u64,
}

/// Why a bug does not count as caught.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotCaught {
    /// No run was conclusive. A bug that depends on a race can be missed by chance.
    Missed(String),
    /// The run without the bug has a violation too, so the product or the harness is wrong.
    ControlFailed(String),
}

/// Runs a case with up to `seeds` seeds until its bug is caught, and then without the bug, which
/// must be valid. The `kvnode` must contain the bug; `tests/bugs/hunt.sh --kvnode` builds one.
///
/// # Errors
/// A history cannot be written.
pub async fn prove(
    case: &Case,
    kvnode: &Path,
    seeds: u64,
) -> io::Result<Result<Caught, NotCaught>> {
    let mut reason = "the bug never triggered".to_owned();
    for seed in 1..=seeds {
        let plan = Plan {
            time: TIME,
            timeout: Duration::from_millis(case.timeout_ms),
            shards: case.shards,
            processes: case.processes,
            program: Some(kvnode.to_owned()),
            bug: Some(case.bug.to_owned()),
            ..Plan::new(case.workload, case.faults.to_vec(), seed)
        };
        let (outcome, triggered) = one(&plan).await?;
        if !triggered {
            continue;
        }
        let caught = caught(&outcome, seed);
        if caught.anomalies.is_empty() {
            reason = format!("the bug triggered but was not detected: {}", plan.command());
            continue;
        }
        if !case.by.iter().any(|anomaly| caught.anomalies.contains(anomaly)) {
            reason = format!("detected only as {:?}: {}", caught.anomalies, plan.command());
            continue;
        }
        let again = Plan { bug: None, ..plan };
        let (without, _) = one(&again).await?;
        match without.report.verdict {
            Verdict::Valid => return Ok(Ok(caught)),
            Verdict::Violation => {
                let (command, report) = (again.command(), without.report);
                return Ok(Err(NotCaught::ControlFailed(format!(
                    "the control run also has a violation: {command}\n{report}"
                ))));
            }
            Verdict::Unknown => reason = "detected, but the control run was inconclusive".into(),
        }
    }
    Ok(Err(NotCaught::Missed(reason)))
}

fn caught(outcome: &Outcome, seed: u64) -> Caught {
    let findings = &outcome.report.findings;
    let ends = findings.iter().filter_map(|finding| {
        finding.operations.iter().map(|number| outcome.history.operations[*number].begun).max()
    });
    let last = outcome.history.operations.last().map_or(0, |operation| operation.begun);
    Caught {
        anomalies: findings.iter().map(|finding| finding.anomaly).collect(),
        seed,
        seconds: ends.min().unwrap_or(last) / 1_000_000_000,
    }
}

/// Executes a plan, and also returns whether the bug triggered.
async fn one(plan: &Plan) -> io::Result<(Outcome, bool)> {
    let directory = tempfile::tempdir()?;
    let outcome = run(plan, directory.path(), &Progress::quiet()).await?;
    let triggered = (1..=plan.nodes).any(|id| {
        let log = fs::read_to_string(directory.path().join(format!("n{id}.log")));
        log.is_ok_and(|log| log.contains(REACHED))
    });
    Ok((outcome, triggered))
}
