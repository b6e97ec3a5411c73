//! A test run: starts a cluster and a workload, injects faults in sequence, and checks the result.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_checker::{Ack, Finding, Header, History, Operation, Options, Report, Verdict, check};
use quorate_client::Order;
use quorate_proto::v1::{GetStatusResponse, Grant, Partitioner, Right};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use tokio::task::block_in_place;

use crate::binaries;
use crate::clients::ClientKind;
use crate::cluster::{Cluster, ClusterOptions, Exit, Network, TIMEOUT};
use crate::faults::{ActiveFault, FaultKind, FaultResources, LOG_LEVEL, Nemesis, Reshardings};
use crate::keyspace::{ASYNC_LAG, Keyspace, READER, VOTER};
use crate::probes::Probes;
use crate::progress::Progress;
use crate::transactions::TxnCounts;
use crate::wait::try_until;
use crate::workers::{LoadConfig, Pace, Recorded, Workers, processes_for_rate};
use crate::workload::Workload;

/// The maximum number of attempts at a fault that can miss its moment.
const MAX_ATTEMPTS: u32 = 5;

/// The minimum number of responses between two faults.
const RESPONSES_BETWEEN_FAULTS: u64 = 100;

/// The minimum number of commits across shards between two faults, if the workload has any.
const COMMITS_BETWEEN_FAULTS: u64 = 10;

/// The maximum duration of a fault in a short run.
const SHORT_FAULT: Duration = Duration::from_secs(2);

/// The polling interval for starting nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The minimum number of responses in a valid run.
const MIN_RESPONSES: usize = 100;

/// The time limit of the linearizability search.
const BUDGET: Duration = Duration::from_secs(60);

/// The user that clients authenticate as in a run with TLS.
const WORKER: &str = "worker";

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The workload.
    pub workload: Workload,
    /// The faults, injected one at a time in random order. May be empty.
    pub faults: Vec<FaultKind>,
    /// How long to inject faults. Each is attempted at least once.
    pub time: Duration,
    /// The seed, which determines the random choices but not the timing.
    pub seed: u64,
    /// The number of nodes, not counting those for read replicas.
    pub nodes: u64,
    /// The initial number of shards of the workload's keyspace.
    pub shards: u32,
    /// The keyspace to create for the workload, or `None` to use the default one.
    pub keyspace: Option<Keyspace>,
    /// The acknowledgement level that most processes request.
    pub ack: Ack,
    /// The number of processes; each has one request at a time.
    pub processes: u64,
    /// Total requests per second for an open loop, or `None` for a closed loop.
    pub rate: Option<f64>,
    /// The request timeout of native clients, including retries.
    pub timeout: Duration,
    /// Whether nodes use their default settings. Otherwise they get little memory and a random log
    /// store, to provoke rare events.
    pub defaults: bool,
    /// How peers and clients reach the nodes.
    pub network: Network,
    /// The `kvnode` that the upgrade fault starts from.
    pub older: Option<PathBuf>,
    /// Overrides the `kvnode` binary.
    pub program: Option<PathBuf>,
    /// The seeded bug to enable. Needs a `kvnode` with the feature `seeded-bugs`.
    pub bug: Option<String>,
}

impl Plan {
    /// Creates the default plan: three nodes for one minute.
    #[must_use]
    pub fn new(workload: Workload, mut faults: Vec<FaultKind>, seed: u64) -> Plan {
        // Only the seed should determine the order.
        faults.sort_unstable();
        faults.dedup();
        if faults.contains(&FaultKind::Upgrade) {
            // The older version has no TLS.
            faults.retain(|kind| *kind != FaultKind::Rotate);
        }
        let load = LoadConfig::new(workload, seed);
        Plan {
            workload,
            faults,
            time: Duration::from_secs(60),
            seed,
            nodes: 3,
            shards: 4,
            keyspace: (workload == Workload::Stream)
                .then(|| Keyspace::new(Partitioner::RoundRobin)),
            ack: load.ack,
            processes: load.processes,
            rate: None,
            timeout: load.timeout,
            defaults: false,
            network: Network::Proxies,
            older: None,
            program: None,
            bug: None,
        }
    }

    /// Switches to an open loop, with enough processes to sustain the rate.
    #[must_use]
    pub fn at_rate(self, rate: f64, timeout: Duration) -> Plan {
        Plan { rate: Some(rate), timeout, processes: processes_for_rate(rate, timeout), ..self }
    }

    /// Returns the command that reproduces the run.
    #[must_use]
    pub fn command(&self) -> String {
        let names: Vec<&str> = self.faults.iter().map(|kind| kind.name()).collect();
        let faults = if names.is_empty() { "none".to_owned() } else { names.join(",") };
        let rate = self.rate.map(|rate| format!(" --rate {rate}")).unwrap_or_default();
        let program = self.program.as_ref();
        let program = program.map(|file| format!(" --kvnode {}", file.display()));
        let bug = self.bug.as_ref().map(|bug| format!(" --bug {bug}")).unwrap_or_default();
        let older = self.older.as_ref().map(|file| format!(" --older {}", file.display()));
        let network = match self.network {
            Network::Namespaces => " --network namespaces",
            _ => "",
        };
        let timeout = match self.timeout {
            timeout if timeout == LoadConfig::new(self.workload, 0).timeout => String::new(),
            timeout => format!(" --timeout {}ms", timeout.as_millis()),
        };
        let [program, older] = [program, older].map(Option::unwrap_or_default);
        let defaults = if self.defaults { " --defaults" } else { "" };
        let keyspace =
            self.keyspace.map_or_else(String::new, |Keyspace { partitioner, readers }| {
                format!(" --partition {} --readers {readers}", partitioner.name())
            });
        let ack = match self.ack {
            Ack::Quorum => String::new(),
            ack => format!(" --ack {ack}"),
        };
        let rest =
            format!("{keyspace}{ack}{rate}{timeout}{defaults}{network}{older}{program}{bug}");
        format!(
            "kvharness run --workload {} --faults {faults} --time {}s --seed {} --nodes {} \
             --shards {} --processes {}{rest}",
            self.workload,
            self.time.as_secs(),
            self.seed,
            self.nodes,
            self.shards,
            self.processes
        )
    }

    fn header(&self) -> Header {
        let mut header = Header::new(self.workload.name()).about("command", &self.command());
        header.replicas = Some(self.replicas());
        header.async_lag_ns = self.keyspace.map(|_| ASYNC_LAG.as_nanos() as u64);
        header.asked.loss =
            self.ack == Ack::Leader && self.faults.contains(&FaultKind::PartitionLeader);
        header.asked(MIN_RESPONSES, self.faults.iter().map(|kind| kind.name()))
    }

    /// Returns the largest replication factor, so that faults of a majority hit all shards.
    fn replicas(&self) -> u32 {
        (self.nodes as u32 - 1) / 2 * 2 + 1
    }

    /// Returns the ids of the extra nodes for read replicas.
    fn readers(&self) -> Vec<u64> {
        (self.nodes + 1..).take(self.keyspace.map_or(0, |it| it.readers as usize)).collect()
    }

    fn options(&self, random: &mut StdRng) -> ClusterOptions {
        // The seed selects the log store, so that fresh seeds cover both.
        let log_store = if random.random() { "file" } else { "sled" };
        let mut arguments =
            vec![format!("--log-level={LOG_LEVEL}"), format!("--replicas={}", self.replicas())];
        if !self.defaults {
            arguments.push(format!("--log-store={log_store}"));
            // The minimum memory makes checkpoints frequent.
            arguments.push("--memory=128MiB".to_owned());
        }
        // An older version would not know the flags.
        if self.older.is_none() {
            if self.workload == Workload::Lease {
                arguments.push("--lease-reads".to_owned());
            }
            // In half of the runs, idle shards quiesce almost immediately.
            if !self.defaults && self.seed.is_multiple_of(2) {
                arguments.push("--rest-after=300ms".to_owned());
            }
        }
        let nodes = self.nodes + self.readers().len() as u64;
        let shards = if self.keyspace.is_some() { 1 } else { self.shards };
        ClusterOptions { nodes, shards, network: self.network, arguments }
    }

    fn load(&self) -> LoadConfig {
        let mut load = LoadConfig::new(self.workload, self.seed);
        (load.keyspace, load.ack) = (self.keyspace, self.ack);
        if let Some(keyspace) = self.keyspace {
            load.prefix = keyspace.prefix().into();
        }
        if self.ack == Ack::Leader {
            // Its writes reach the leader through any node.
            load.clients.push(ClientKind::Once);
        }
        let pace = self.rate.map_or(load.pace, Pace::OpenLoop);
        LoadConfig { processes: self.processes, pace, timeout: self.timeout, ..load }
    }
}

/// One injected fault and its effect on availability.
#[derive(Clone, Debug)]
pub struct Episode {
    /// The fault's kind.
    pub kind: FaultKind,
    /// Its target, or the reason why it was skipped.
    pub what: Result<String, String>,
    /// The time from healing until a quorum of each shard had opened its storage.
    pub open: Duration,
    /// The further time until every shard had acknowledged a write.
    pub served: Duration,
    /// The longest write outage of the shards that its targets led, or else of any shard.
    pub outage: Duration,
}

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The recorded history.
    pub history: History,
    /// The verdict and the findings.
    pub report: Report,
    /// The faults.
    pub episodes: Vec<Episode>,
    /// The splits and merges that completed in the workload's keyspace.
    pub reshardings: Reshardings,
    /// The number of requests that read replicas served.
    pub served_by_readers: usize,
    /// The transactions of a workload that crosses shards.
    pub transactions: TxnCounts,
}

/// A cluster and its fault resources, in drop order.
struct Testbed {
    cluster: Cluster,
    resources: FaultResources,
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
    let mut cluster = Cluster::prepare(plan.options(&mut random));
    let readers = plan.readers();
    for id in cluster.ids() {
        cluster.set_binary(id, plan.program.clone());
        if !readers.is_empty() {
            let (label, value) = if readers.contains(&id) { READER } else { VOTER };
            cluster.set_env(id, "QUORATE_LOCALITY", format!("{label}={value}"));
        }
        // Repair would hide divergent replicas. Older releases would reject this as a flag.
        cluster.set_env(id, "QUORATE_REPAIR_AFTER", "0ms");
        if let Some(bug) = &plan.bug {
            cluster.set_env(id, "QUORATE_SEEDED_BUG", bug);
        }
    }
    let is_secure = plan.faults.contains(&FaultKind::Rotate);
    if is_secure {
        cluster.secure();
    }
    let resources = FaultResources::prepare(&mut cluster, &plan.faults, plan.older.as_deref());
    let mut testbed = Testbed { cluster, resources };
    testbed.cluster.start_all().await;
    if let Some(keyspace) = plan.keyspace {
        let create = Order::CreateKeyspace(keyspace.definition(plan.workload, plan.shards));
        testbed.cluster.admin_request(create).await.expect("the keyspace is created");
        testbed.cluster.settle().await.expect("its replicas are placed");
    }
    let map = testbed.cluster.client().map().await.expect("the cluster serves");
    let ids = testbed.cluster.ids();
    let direct: Vec<String> = ids.iter().map(|id| testbed.cluster.endpoint(*id)).collect();
    let linked = ids.iter().map(|id| testbed.cluster.linked_endpoint(*id)).collect();
    let mut load = plan.load();
    if is_secure {
        let rights = [Right::Read, Right::Write].map(|right| Grant {
            keyspace: load.keyspace_name().to_owned(),
            ..Grant::of_prefix(right, load.prefix.as_bytes())
        });
        testbed.cluster.add_user(WORKER, rights.into()).await;
        testbed.cluster.enable_auth().await;
        load.tls = Some(testbed.cluster.certificates().of_user(WORKER));
    }
    let probes = Probes::start(&direct, &map, testbed.cluster.admin().as_ref());
    let history = directory.join("history.jsonl");
    let workers = Workers::start(linked, load, &plan.header(), &history)?;
    progress.watch(workers.counter());

    let mut running = ActiveRun {
        testbed,
        probes,
        workers,
        random,
        violations: Vec::new(),
        reshardings: Reshardings::default(),
        readers: &readers,
        progress,
    };
    let episodes = running.faults(plan).await;
    let ActiveRun { testbed, probes, workers, mut violations, reshardings, .. } = running;
    let transactions = workers.transactions();
    progress.now("final reads");
    let Recorded { mut history, violations: answers } = workers.finish().await?;
    if plan.workload.crosses_shards() {
        violations.extend(testbed.cluster.wait_intents_released().await.err());
    }
    let said = probes.stop();
    progress.now("comparing replicas");
    let differences = compare(&testbed.cluster).await;
    let (entries, damage) = end(testbed, directory, &mut violations)?;
    fs::write(directory.join("entries.jsonl"), &entries)?;
    history.resolve(&entries[..]).map_err(|error| io::Error::other(error.to_string()))?;
    progress.now("checking the history");
    let mut report = block_in_place(|| check(&history, &Options { budget: BUDGET }));
    add(&mut report, "wrong answer", answers);
    add(&mut report, "nodes contradict each other", said);
    add(&mut report, "replicas differ", differences);
    add(&mut report, "damaged data", damage);
    add(&mut report, "the cluster did not do its part", violations);
    let by_reader = |it: &&Operation| it.receipts().any(|receipt| readers.contains(&receipt.node));
    let served_by_readers = history.operations.iter().filter(by_reader).count();
    Ok(Outcome { history, report, episodes, reshardings, served_by_readers, transactions })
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
    differences.unwrap_or_else(|| vec!["the replicas did not converge".to_owned()])
}

/// Stops the nodes gracefully, saves their logs and inspects their data. Returns the committed
/// entries and any damage found.
fn end(
    mut testbed: Testbed,
    directory: &Path,
    violations: &mut Vec<String>,
) -> io::Result<(Vec<u8>, Vec<String>)> {
    let cluster = &mut testbed.cluster;
    block_in_place(|| {
        let (mut entries, mut damage) = (Vec::new(), Vec::new());
        cluster.ids().into_iter().for_each(|id| cluster.send_sigterm(id));
        for id in cluster.ids() {
            let exit = cluster.wait_exit(id);
            if exit != Exit::Code(0) {
                violations.push(format!("n{id} exited with {exit:?} on SIGTERM"));
            }
            fs::write(directory.join(format!("n{id}.log")), cluster.log(id))?;
            let mut inspect = Command::new(binaries::path("kvnode"));
            inspect.arg("inspect").arg("--data-dir").arg(&cluster.node(id).data).arg("--entries");
            let inspected = inspect.output()?;
            if !inspected.status.success() {
                let said = String::from_utf8_lossy(&inspected.stderr).into_owned();
                damage.push(format!("n{id}: {}", said.trim()));
            }
            entries.extend(inspected.stdout);
        }
        Ok((entries, damage))
    })
}

/// A run in progress.
struct ActiveRun<'a> {
    testbed: Testbed,
    probes: Probes,
    workers: Workers,
    random: StdRng,
    violations: Vec<String>,
    reshardings: Reshardings,
    readers: &'a [u64],
    progress: &'a Progress,
}

impl ActiveRun<'_> {
    /// Injects each fault in turn until the time is up, and at least once.
    async fn faults(&mut self, plan: &Plan) -> Vec<Episode> {
        let end = Instant::now() + plan.time;
        let mut episodes = Vec::new();
        self.work_continues(plan).await;
        let mut order = plan.faults.clone();
        for round in 0.. {
            order.shuffle(&mut self.random);
            // Upgrade once and first, so that the other faults test the new version.
            order.retain(|kind| round == 0 || *kind != FaultKind::Upgrade);
            order.sort_by_key(|kind| *kind != FaultKind::Upgrade);
            for kind in &order {
                if round > 0 && Instant::now() >= end {
                    return episodes;
                }
                for _ in 0..MAX_ATTEMPTS {
                    let episode = self.episode(*kind, plan).await;
                    let is_timed = kind.name().starts_with("kill-")
                        || kind.crash_point().is_some()
                        || *kind == FaultKind::PartitionLeader;
                    let missed = episode.what.is_err() && is_timed;
                    episodes.push(episode);
                    if !missed {
                        break;
                    }
                }
            }
            if order.is_empty() {
                tokio::time::sleep_until(end.into()).await;
                return episodes;
            }
        }
        episodes
    }

    async fn episode(&mut self, kind: FaultKind, plan: &Plan) -> Episode {
        self.progress.fault(kind);
        let leaders = self.testbed.cluster.leaders().await;
        let begun = Instant::now();
        let Testbed { cluster, resources } = &mut self.testbed;
        let (workers, random, violations) = (&self.workers, &mut self.random, &mut self.violations);
        let (reshardings, readers) = (&mut self.reshardings, self.readers);
        let mut nemesis =
            Nemesis { cluster, resources, workers, random, violations, reshardings, readers };
        let what = match nemesis.begin(kind).await {
            Ok(fault) => {
                let target = fault.target.clone();
                self.progress.now(format!("{kind}: {target}"));
                let hold = nemesis.time(&fault, plan.time);
                nemesis.hold(&fault, hold).await;
                let hit = fault.nodes.clone();
                nemesis.end(fault).await;
                Ok((target, hit))
            }
            Err(why) => Err(why),
        };
        let (open, served) = self.recover(kind).await;
        let hit = what.as_ref().map(|(_, hit)| hit.clone()).unwrap_or_default();
        let of_hit = leaders.iter().filter(|(shard, leader)| **shard > 0 && hit.contains(leader));
        let shards: Vec<u64> = of_hit.map(|(shard, _)| *shard).collect();
        let outage = self.probes.longest_outage(&shards, begun);
        let what = what.map(|(target, _)| target);
        match &what {
            Ok(target) => self.progress.say(&format!(
                "{kind}: {target}; {:.1} s without writes, served {:.1} s after its end",
                outage.as_secs_f64(),
                (open + served).as_secs_f64()
            )),
            Err(why) => self.progress.say(&format!("{kind}: skipped: {why}")),
        }
        self.work_continues(plan).await;
        Episode { kind, what, open, served, outage }
    }

    /// Waits until every shard serves again. Returns the time until a quorum had opened its
    /// storage, and the time after that.
    async fn recover(&mut self, kind: FaultKind) -> (Duration, Duration) {
        self.progress.now("waiting for recovery");
        self.restart_crashed(kind);
        let (cluster, probes) = (&self.testbed.cluster, &self.probes);
        let healed = Instant::now();
        let opened = try_until(TIMEOUT, || async {
            let statuses = cluster.statuses().await;
            let open = statuses.values().filter(|status| is_open(status)).count();
            (open > cluster.ids().len() / 2).then_some(())
        });
        let opened = opened.await.map(|()| Instant::now());
        let since = opened.unwrap_or(healed);
        let served =
            try_until(TIMEOUT, || async { probes.all_serve_since(since).then(Instant::now) });
        let served = served.await;
        if opened.is_none() || served.is_none() {
            let what = format!("{TIMEOUT:?} after the end of {kind} not every shard served again");
            self.violations.push(what);
        }
        let served = served.unwrap_or_else(Instant::now);
        // The next fault needs a healthy cluster. A node may still crash from the last one.
        let late = Instant::now() + TIMEOUT;
        while !self.all_ready().await {
            if Instant::now() > late {
                self.violations
                    .push(format!("{TIMEOUT:?} after the end of {kind} not every node was ready"));
                break;
            }
            self.restart_crashed(kind);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        (since - healed, served.saturating_duration_since(since))
    }

    async fn all_ready(&self) -> bool {
        let cluster = &self.testbed.cluster;
        let statuses = cluster.statuses().await;
        statuses.values().filter(|status| status.ready).count() == cluster.ids().len()
    }

    /// Restarts crashed nodes. A crash is a violation unless the memory fault caused it.
    fn restart_crashed(&mut self, kind: FaultKind) {
        let cluster = &mut self.testbed.cluster;
        for id in cluster.ids() {
            if cluster.is_running(id) && cluster.has_exited(id) {
                let exit = cluster.wait_exit(id);
                let state = quorate_checker::FaultState::Installed;
                self.workers.record_fault("end", &format!("n{id}"), state, &[id]);
                // Out of memory, the node is either killed or exits on a failed write.
                let for_memory = matches!(exit, Exit::Signal(9) | Exit::Code(20 | 21));
                if kind != FaultKind::Memory || !for_memory {
                    self.violations
                        .push(format!("{kind}: n{id} exited unexpectedly with {exit:?}"));
                }
            }
        }
        cluster.start_missing();
    }

    /// Waits for the clients to make progress.
    async fn work_continues(&mut self, plan: &Plan) {
        if !self.workers.wait_for_responses(RESPONSES_BETWEEN_FAULTS).await {
            self.violations.push("clients stopped making progress".to_owned());
        } else if plan.workload.crosses_shards() && !self.transactions_continue(plan).await {
            self.violations.push("transactions across shards do not commit".to_owned());
        }
    }

    /// Waits for commits across shards. Wrong clocks on a majority leave log times ahead, which an
    /// operator must accept. In a run without clock faults, that must never be necessary.
    async fn transactions_continue(&self, plan: &Plan) -> bool {
        let clock_faults = [FaultKind::Clock, FaultKind::ClockDrift, FaultKind::Storm];
        let may_accept = clock_faults.iter().any(|kind| plan.faults.contains(kind));
        let TxnCounts { cross_shard, mut time_ahead, .. } = self.workers.transactions();
        let late = Instant::now() + TIMEOUT;
        while Instant::now() < late {
            let now = self.workers.transactions();
            if may_accept
                && now.time_ahead > time_ahead
                && self.testbed.cluster.accept_log_time().await
            {
                time_ahead = self.workers.transactions().time_ahead;
            }
            if now.cross_shard >= cross_shard + COMMITS_BETWEEN_FAULTS {
                return true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        false
    }
}

/// Whether a node has opened its storage.
fn is_open(status: &GetStatusResponse) -> bool {
    !status.replicas.is_empty()
}

impl Nemesis<'_> {
    /// Chooses the duration of a fault in a run of this length.
    fn time(&mut self, fault: &ActiveFault, run: Duration) -> Duration {
        let seconds = match fault.kind {
            // These faults are complete once injected.
            FaultKind::Restart
            | FaultKind::Add
            | FaultKind::Drain
            | FaultKind::Remove
            | FaultKind::Replace
            | FaultKind::Wipe
            | FaultKind::Split
            | FaultKind::Merge
            | FaultKind::Rotate
            | FaultKind::Rollback => 0.0,
            FaultKind::KillInCheckpoint | FaultKind::KillInSnapshot | FaultKind::KillInStart => {
                self.random.random_range(0.0..1.0)
            }
            kind if kind.crash_point().is_some() => self.random.random_range(0.0..2.0),
            // Log-uniform from 0.1 to 30 s.
            FaultKind::Pause => 0.1 * 300_f64.powf(self.random.random()),
            FaultKind::PauseLeader => self.random.random_range(2.0..6.0),
            _ => self.random.random_range(0.5..6.0),
        };
        Duration::from_secs_f64(seconds).min((run / 4).max(SHORT_FAULT))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_seed_selects_the_default_log_store() {
        let plan = Plan::new(Workload::Register, Vec::new(), crate::seed::DEFAULT);
        let options = plan.options(&mut StdRng::seed_from_u64(plan.seed));
        assert!(options.arguments.iter().any(|flag| flag == "--log-store=file"));
    }
}
