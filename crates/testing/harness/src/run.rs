//! A test run: starts a cluster and a workload, injects faults in sequence, and checks the result.

mod availability;
mod ballast;
mod draw;
mod episodes;
mod plan;
mod testbed;

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use quorate_checker::coordination::Subject;
use quorate_checker::{Finding, History, Operation, Options, Report, Verdict, check};
use quorate_proto::v1::{Grant, Right};
use quorate_testkit::pressure;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::task::block_in_place;

use crate::cluster::{Cluster, TIMEOUT};
use crate::faults::Reshardings;
use crate::probes::Probes;
use crate::progress::Progress;
use crate::transactions::TxnCounts;
use crate::wait::try_until;
use crate::workers::{Recorded, Workers};
use ballast::{Ballast, Lineage};
use episodes::ActiveRun;
use testbed::Testbed;

pub use episodes::Episode;
pub use plan::Plan;

/// The time limit of the linearizability search.
const BUDGET: Duration = Duration::from_secs(60);

/// The user that clients authenticate as in a run with TLS.
const WORKER: &str = "worker";

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The recorded history.
    pub history: History,
    /// The verdict and the findings.
    pub report: Report,
    /// The faults.
    pub episodes: Vec<Episode>,
    /// The splits and merges that faults ordered in the workload's keyspace.
    pub reshardings: Reshardings,
    /// Those that the cluster began by itself there, and completed.
    pub automatic: Reshardings,
    /// The number of requests that read replicas served.
    pub served_by_readers: usize,
    /// The transactions of a workload that crosses shards.
    pub transactions: TxnCounts,
}

/// Executes a plan. Writes `history.jsonl`, the node logs and the committed entries
/// (`entries.jsonl`) to `directory`.
///
/// # Errors
/// Fails if the directory cannot be written.
///
/// # Panics
/// If the cluster does not start.
pub async fn run(plan: &Plan, directory: &Path, progress: &Progress) -> io::Result<Outcome> {
    let mut random = StdRng::seed_from_u64(plan.seed);
    progress.now("starting the nodes");
    let testbed = Testbed::start(plan, &mut random).await;
    let readers = plan.readers();
    let map = testbed.cluster.client().map().await.expect("the cluster serves");
    let ids = testbed.cluster.ids();
    let direct: Vec<String> = ids.iter().map(|id| testbed.cluster.endpoint(*id)).collect();
    let linked = ids.iter().map(|id| testbed.cluster.linked_endpoint(*id)).collect();
    let mut load = plan.load();
    load.etcd = testbed.cluster.linked_etcd_endpoints();
    if plan.is_secure() {
        let rights = [Right::Read, Right::Write, Right::Watch].map(|right| Grant {
            keyspace: load.keyspace_name().to_owned(),
            ..Grant::of_prefix(right, load.prefix.as_bytes())
        });
        // Strict cuts stop the writers of all keys, so a prefix is not enough.
        let strict_cuts =
            (plan.workload.subject() == Some(Subject::Snapshot)).then(|| Grant::of(Right::Backup));
        testbed.cluster.add_user(WORKER, rights.into_iter().chain(strict_cuts).collect()).await;
        testbed.cluster.enable_auth().await;
        load.tls = Some(testbed.cluster.certificates().of_user(WORKER));
    }
    let probes = Probes::start(&direct, &map, testbed.cluster.admin().as_ref());
    let lineage = Lineage::new(testbed.cluster.client().keyspace(load.keyspace_name()), &map);
    let history = directory.join("history.jsonl");
    let workers = Workers::start(linked, load, &plan.header(), &history)?;
    progress.watch(workers.counter());

    let mut running = ActiveRun {
        testbed,
        probes,
        workers,
        ballast: plan.auto_reshard.then(|| Ballast::start(lineage.clone())),
        random,
        violations: Vec::new(),
        reshardings: Reshardings::default(),
        readers: &readers,
        progress,
    };
    let episodes = running.faults(plan).await;
    let ActiveRun { testbed, probes, mut workers, ballast, mut violations, reshardings, .. } =
        running;
    if let Some(ballast) = ballast {
        progress.now("waiting for an automatic split and merge");
        Box::pin(ballast.finish(reshardings)).await;
    }
    let transactions = workers.transactions();
    if workers.is_crdt() {
        progress.now("waiting for convergence");
        probes.stop_writes();
        workers.stop().await;
        violations.extend(testbed.cluster.wait_updates_settled().await.err().map(timed_out));
        // A replica may get some updates only from the log. Differences are reported below.
        compare(&testbed.cluster).await;
    }
    progress.now("final reads");
    let Recorded { mut history, violations: answers } = workers.finish().await?;
    if plan.workload.crosses_shards() {
        violations.extend(testbed.cluster.wait_intents_released().await.err().map(timed_out));
    }
    let said = probes.stop();
    progress.now("comparing replicas");
    let differences = compare(&testbed.cluster).await;
    let last_map = testbed.cluster.map_of(&testbed.cluster.statuses().await).await;
    let automatic = lineage.automatic(&last_map.unwrap_or_default(), reshardings);
    let (entries, damage) = testbed.stop(directory, &mut violations)?;
    fs::write(directory.join("entries.jsonl"), &entries)?;
    history.resolve(&entries[..]).map_err(|error| io::Error::other(error.to_string()))?;
    progress.now("checking the history");
    let mut report = block_in_place(|| check(&history, &Options { budget: BUDGET }));
    add(&mut report, "wrong answer", answers);
    add(&mut report, "nodes contradict each other", said);
    add(&mut report, "replicas differ", differences);
    add(&mut report, "damaged data", damage);
    add(&mut report, "the cluster did not do its part", violations);
    for (count, what) in [(automatic.splits, "split"), (automatic.merges, "merge")] {
        if plan.auto_reshard && count == 0 {
            report.undecided.push(format!("no automatic {what} completed"));
            report.verdict = report.verdict.max(Verdict::Unknown);
        }
    }
    let by_reader = |it: &&Operation| it.receipts().any(|receipt| readers.contains(&receipt.node));
    let served_by_readers = history.operations.iter().filter(by_reader).count();
    Ok(Outcome {
        history,
        report,
        episodes,
        reshardings,
        automatic,
        served_by_readers,
        transactions,
    })
}

/// Describes a missed time limit together with the machine's load, which may be its cause.
fn timed_out(what: impl Display) -> String {
    format!("{what} ({})", pressure::describe())
}

/// Adds violations that were found outside the history.
fn add(report: &mut Report, anomaly: &'static str, what: Vec<String>) {
    let finding = |what| Finding { anomaly, what, operations: Vec::new(), prefix: Vec::new() };
    report.findings.extend(what.into_iter().map(finding));
    if !report.findings.is_empty() {
        report.verdict = Verdict::Violation;
    }
}

/// Waits for the replicas to converge and returns their differences.
async fn compare(cluster: &Cluster) -> Vec<String> {
    let differences = try_until(TIMEOUT, || cluster.differences()).await;
    differences.unwrap_or_else(|| vec![timed_out("the replicas did not converge")])
}
