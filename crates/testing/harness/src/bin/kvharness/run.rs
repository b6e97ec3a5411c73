//! `kvharness run` and `kvharness demo`.

use std::path::PathBuf;
use std::time::Duration;

use quorate_checker::Verdict;
use quorate_harness::faults::FaultKind;
use quorate_harness::progress::Progress;
use quorate_harness::run::{Outcome, Plan, run as execute};
use quorate_harness::workload::Workload;

use super::args::RunArgs;
use super::{Fatal, summary};

pub(crate) async fn run(args: &RunArgs) -> Result<Verdict, Fatal> {
    let plan = args.plan().map_err(Fatal::Usage)?;
    let directory = summary::directory(args.out.as_ref())?;
    eprintln!("{}", plan.command());
    let progress = Progress::new();
    let outcome = execute(&plan, &directory, &progress).await;
    progress.finish();
    let outcome = outcome.map_err(Fatal::io(format!("cannot write {}", directory.display())))?;
    summary::print_outcome(&plan, &outcome, &directory)?;
    Ok(outcome.report.verdict)
}

/// The faults of the demo, each with its narration.
const SCENES: [(FaultKind, &str); 6] = [
    (
        FaultKind::KillLeader,
        "A leader dies. The others elect a new one, and nothing that was acknowledged is lost.",
    ),
    (
        FaultKind::PartitionHalves,
        "The network breaks in two. Only the side with a majority takes writes.",
    ),
    (
        FaultKind::Pause,
        "A node is paused and resumes with outdated state. It must not act as the leader.",
    ),
    (
        FaultKind::Restart,
        "Every node is restarted, one after the other. Clients should not notice.",
    ),
    (FaultKind::Clock, "Clocks jump. Elections do not depend on them."),
    (FaultKind::KillAll, "All nodes are killed at once. What was acknowledged is on the disks."),
];

pub(crate) async fn demo(out: Option<&PathBuf>) -> Result<Verdict, Fatal> {
    let directory = summary::directory(out)?;
    eprintln!(
        "Three nodes start on this machine, and {} clients read, write and swap the same few keys \
         as fast as they can. Meanwhile:\n",
        Plan::new(Workload::Register, Vec::new(), 0).processes
    );
    let faults = SCENES.map(|(kind, _)| kind).to_vec();
    let plan = Plan { time: Duration::from_secs(75), ..Plan::new(Workload::Register, faults, 1) };
    let progress = Progress::new().narrated(&SCENES);
    let outcome = execute(&plan, &directory, &progress).await;
    progress.finish();
    let outcome = outcome.map_err(Fatal::io(format!("cannot write {}", directory.display())))?;
    let Outcome { report, .. } = &outcome;
    eprintln!(
        "\nChecking linearizability: is there one order of all {} operations \
         that explains what each client saw?\n",
        report.counts.answered
    );
    summary::print_outcome(&plan, &outcome, &directory)?;
    Ok(report.verdict)
}
