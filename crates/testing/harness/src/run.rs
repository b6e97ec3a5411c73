//! A run: a cluster of its own, clients, faults one after the other, and the verdict.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_checker::{Finding, Header, History, Options, Report, Verdict, check};
use quorate_proto::v1::{GetStatusResponse, Grant, Right};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use tokio::task::block_in_place;

use crate::binaries;
use crate::cluster::{Cluster, ClusterOptions, Exit, Network, TIMEOUT};
use crate::faults::{Fault, Kind, LOG_LEVEL, Places, Stage};
use crate::probes::Probes;
use crate::progress::Progress;
use crate::wait::reached;
use crate::work::{Load, Pace, Recorded, Work, waiting};
use crate::workload::Workload;

/// How often a fault whose moment was missed is tried again.
const TRIES: u32 = 5;

/// Requests that are answered between two faults, at least.
const BETWEEN: u64 = 100;

/// The longest time of a fault in a short run.
const SHORT: Duration = Duration::from_secs(2);

/// The pause between two looks at nodes that start.
const LOOK: Duration = Duration::from_millis(20);

/// The requests that must be answered in a run.
const ANSWERED: usize = 100;

/// The search for an order of operations gets as long.
const BUDGET: Duration = Duration::from_secs(60);

/// The user that clients are in a run with TLS.
const WORKER: &str = "worker";

/// What a run does.
#[derive(Clone, Debug)]
pub struct Plan {
    /// What clients do.
    pub workload: Workload,
    /// The faults, each in turn in a random order; none = the cluster is left alone.
    pub faults: Vec<Kind>,
    /// How long faults are installed for, all together. Each fault is tried once in any case.
    pub time: Duration,
    /// Decides what is done, not exactly when.
    pub seed: u64,
    /// How many nodes.
    pub nodes: u64,
    /// How many shards.
    pub shards: u32,
    /// The number of processes; each has one request at a time.
    pub processes: u64,
    /// Requests per second of all processes together, whatever the answers take; none = each
    /// process sends the next request soon after the last answer.
    pub rate: Option<f64>,
    /// How long a native client tries before it gives up.
    pub timeout: Duration,
    /// Whether the nodes have their default settings. Otherwise they have little memory, and either
    /// log store: then what is rare happens more often.
    pub defaults: bool,
    /// How peers and clients reach the nodes.
    pub network: Network,
    /// An older `kvnode`, from which the nodes are upgraded if that is one of the faults.
    pub older: Option<PathBuf>,
    /// The `kvnode` that runs, in place of the usual one.
    pub program: Option<PathBuf>,
    /// The mistake that the nodes make, if that `kvnode` is built with the feature `seeded-bugs`.
    pub bug: Option<String>,
}

impl Plan {
    /// The usual run of a workload: three nodes, a minute.
    #[must_use]
    pub fn new(workload: Workload, mut faults: Vec<Kind>, seed: u64) -> Plan {
        // The seed decides their order, and how they were given does not.
        faults.sort_unstable();
        faults.dedup();
        if faults.contains(&Kind::Upgrade) {
            // The older version has no TLS.
            faults.retain(|kind| *kind != Kind::Rotate);
        }
        let load = Load::new(workload, seed);
        Plan {
            workload,
            faults,
            time: Duration::from_secs(60),
            seed,
            nodes: 3,
            shards: 4,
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

    /// The same with a load that does not wait for answers, and as many processes as that takes.
    #[must_use]
    pub fn at_rate(self, rate: f64, timeout: Duration) -> Plan {
        Plan { rate: Some(rate), timeout, processes: waiting(rate, timeout), ..self }
    }

    /// The command that repeats it.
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
            timeout if timeout == Load::new(self.workload, 0).timeout => String::new(),
            timeout => format!(" --timeout {}ms", timeout.as_millis()),
        };
        let [program, older] = [program, older].map(Option::unwrap_or_default);
        let defaults = if self.defaults { " --defaults" } else { "" };
        let rest = format!("{rate}{timeout}{defaults}{network}{older}{program}{bug}");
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
        let header = Header::new(self.workload.name()).about("command", &self.command());
        header.asked(ANSWERED, self.faults.iter().map(|kind| kind.name()))
    }

    fn options(&self, random: &mut StdRng) -> ClusterOptions {
        // Either log must bear it; which one it is this time, the seed says.
        let log_store = if random.random() { "file" } else { "sled" };
        let mut arguments = vec![
            format!("--log-level={LOG_LEVEL}"),
            // Each node has a replica of each shard, so faults of a majority hit all shards.
            format!("--replicas={}", (self.nodes - 1) / 2 * 2 + 1),
        ];
        if !self.defaults {
            arguments.push(format!("--log-store={log_store}"));
            // The least memory makes checkpoints frequent.
            arguments.push("--memory=128MiB".to_owned());
        }
        // An older version would not know the flags.
        if self.older.is_none() {
            if self.workload == Workload::Lease {
                arguments.push("--lease-reads".to_owned());
            }
            // In half of the runs shards rest as soon as they have no work.
            if !self.defaults && self.seed.is_multiple_of(2) {
                arguments.push("--rest-after=300ms".to_owned());
            }
        }
        ClusterOptions { nodes: self.nodes, shards: self.shards, network: self.network, arguments }
    }

    fn load(&self) -> Load {
        let load = Load::new(self.workload, self.seed);
        let pace = self.rate.map_or(load.pace, Pace::Rate);
        Load { processes: self.processes, pace, timeout: self.timeout, ..load }
    }
}

/// One fault of a run.
#[derive(Clone, Debug)]
pub struct Episode {
    /// Its kind.
    pub kind: Kind,
    /// What it hit, or why it was skipped.
    pub what: Result<String, String>,
    /// From its end until a quorum of each shard had its storage open.
    pub open: Duration,
    /// From then on until every shard had acknowledged a write.
    pub served: Duration,
    /// The longest time without writes of the shards that it hit, or of all, while it lasted.
    pub silence: Duration,
}

/// What came of a run.
#[derive(Debug)]
pub struct Outcome {
    /// Everything that clients did and saw.
    pub history: History,
    /// The verdict, and why.
    pub report: Report,
    /// The faults.
    pub episodes: Vec<Episode>,
}

/// A cluster, and what lies under it and goes after it.
struct Ground {
    cluster: Cluster,
    places: Places,
}

/// Carries out a plan. The history is written to `history.jsonl` in the directory, and beside it
/// the logs of the nodes and their committed entries (`entries.jsonl`), which settle unknown
/// outcomes.
///
/// # Errors
/// The directory cannot be written.
///
/// # Panics
/// If the cluster does not start.
pub async fn run(plan: &Plan, directory: &Path, progress: &Progress) -> io::Result<Outcome> {
    let mut random = StdRng::seed_from_u64(plan.seed);
    progress.now("the nodes start");
    let mut cluster = Cluster::prepare(plan.options(&mut random));
    for id in cluster.ids() {
        cluster.set_program(id, plan.program.clone());
        // A repair would hide that replicas differ. Not a flag, which an older version refuses.
        cluster.set_variable(id, "QUORATE_REPAIR_AFTER", "0ms");
        if let Some(bug) = &plan.bug {
            cluster.set_variable(id, "QUORATE_SEEDED_BUG", bug);
        }
    }
    let is_secure = plan.faults.contains(&Kind::Rotate);
    if is_secure {
        cluster.secure();
    }
    let places = Places::prepare(&mut cluster, &plan.faults, plan.older.as_deref());
    let mut ground = Ground { cluster, places };
    ground.cluster.start_all().await;
    let ids = ground.cluster.ids();
    let direct: Vec<String> = ids.iter().map(|id| ground.cluster.endpoint(*id)).collect();
    let linked = ids.iter().map(|id| ground.cluster.linked_endpoint(*id)).collect();
    let mut load = plan.load();
    if is_secure {
        let rights =
            [Right::Read, Right::Write].map(|it| Grant::of_prefix(it, load.prefix.as_bytes()));
        ground.cluster.add_user(WORKER, rights.into()).await;
        ground.cluster.enable_auth().await;
        load.tls = Some(ground.cluster.certificates().of_user(WORKER));
    }
    let probes = Probes::start(&direct, plan.shards, ground.cluster.admin().as_ref()).await;
    let history = directory.join("history.jsonl");
    let work = Work::start(linked, load, &plan.header(), &history)?;
    progress.watch(work.counter());

    let mut running = Running { ground, probes, work, random, wrong: Vec::new(), progress };
    let episodes = running.faults(plan).await;
    let Running { ground, probes, work, mut wrong, .. } = running;
    progress.now("the last reads");
    let Recorded { mut history, wrong: answers } = work.finish().await?;
    let said = probes.stop();
    progress.now("the replicas are compared");
    let differences = compare(&ground.cluster).await;
    let (entries, damage) = end(ground, directory, &mut wrong)?;
    fs::write(directory.join("entries.jsonl"), &entries)?;
    history.resolve(&entries[..]).map_err(|error| io::Error::other(error.to_string()))?;
    progress.now("the history is checked");
    let mut report = block_in_place(|| check(&history, &Options { budget: BUDGET }));
    add(&mut report, "wrong answer", answers);
    add(&mut report, "nodes contradict each other", said);
    add(&mut report, "replicas differ", differences);
    add(&mut report, "damaged data", damage);
    add(&mut report, "the cluster did not do its part", wrong);
    Ok(Outcome { history, report, episodes })
}

/// Adds what was found beside the history.
fn add(report: &mut Report, anomaly: &'static str, what: Vec<String>) {
    let finding = |what| Finding { anomaly, what, operations: Vec::new(), prefix: Vec::new() };
    report.findings.extend(what.into_iter().map(finding));
    if !report.findings.is_empty() {
        report.verdict = Verdict::Violation;
    }
}

/// What differs between the replicas at the end.
async fn compare(cluster: &Cluster) -> Vec<String> {
    let differences = reached(TIMEOUT, || cluster.differences()).await;
    differences.unwrap_or_else(|| vec!["the replicas never applied the same".to_owned()])
}

/// Ends the nodes in order, keeps their logs, and inspects what they have stored. Returns the
/// committed entries that they have, and what is damaged.
fn end(
    mut ground: Ground,
    directory: &Path,
    wrong: &mut Vec<String>,
) -> io::Result<(Vec<u8>, Vec<String>)> {
    let cluster = &mut ground.cluster;
    block_in_place(|| {
        let (mut entries, mut damage) = (Vec::new(), Vec::new());
        cluster.ids().into_iter().for_each(|id| cluster.ask_to_stop(id));
        for id in cluster.ids() {
            let exit = cluster.wait_end(id);
            if exit != Exit::Code(0) {
                wrong.push(format!("n{id} was asked to end and ended with {exit:?}"));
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

/// A run between its beginning and its end.
struct Running<'a> {
    ground: Ground,
    probes: Probes,
    work: Work,
    random: StdRng,
    wrong: Vec<String>,
    progress: &'a Progress,
}

impl Running<'_> {
    /// Installs each fault in turn until the time is over, and at least once.
    async fn faults(&mut self, plan: &Plan) -> Vec<Episode> {
        let end = Instant::now() + plan.time;
        let mut episodes = Vec::new();
        self.work_continues().await;
        let mut order = plan.faults.clone();
        for round in 0.. {
            order.shuffle(&mut self.random);
            // There is one upgrade, and the other faults are for the version that comes by it.
            order.retain(|kind| round == 0 || *kind != Kind::Upgrade);
            order.sort_by_key(|kind| *kind != Kind::Upgrade);
            for kind in &order {
                if round > 0 && Instant::now() >= end {
                    return episodes;
                }
                for _ in 0..TRIES {
                    let episode = self.episode(*kind, plan.time).await;
                    let missed = episode.what.is_err() && kind.name().starts_with("kill-");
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

    async fn episode(&mut self, kind: Kind, time: Duration) -> Episode {
        self.progress.fault(kind);
        let leaders = self.ground.cluster.leaders().await;
        let begun = Instant::now();
        let Ground { cluster, places } = &mut self.ground;
        let (work, random, wrong) = (&self.work, &mut self.random, &mut self.wrong);
        let mut stage = Stage { cluster, places, work, random, wrong };
        let what = match stage.begin(kind).await {
            Ok(fault) => {
                let target = fault.target.clone();
                self.progress.now(format!("{kind}: {target}"));
                let hold = stage.time(&fault, time);
                stage.hold(&fault, hold).await;
                let hit = fault.nodes.clone();
                stage.end(fault).await;
                Ok((target, hit))
            }
            Err(why) => Err(why),
        };
        let (open, served) = self.recover(kind).await;
        let hit = what.as_ref().map(|(_, hit)| hit.clone()).unwrap_or_default();
        let of_hit = leaders.iter().filter(|(shard, leader)| **shard > 0 && hit.contains(leader));
        let shards: Vec<u64> = of_hit.map(|(shard, _)| *shard).collect();
        let silence = self.probes.longest_silence(&shards, begun);
        let what = what.map(|(target, _)| target);
        match &what {
            Ok(target) => self.progress.say(&format!(
                "{kind}: {target}; {:.1} s without writes, served {:.1} s after its end",
                silence.as_secs_f64(),
                (open + served).as_secs_f64()
            )),
            Err(why) => self.progress.say(&format!("{kind}: skipped: {why}")),
        }
        self.work_continues().await;
        Episode { kind, what, open, served, silence }
    }

    /// Waits until every shard serves again. Gives the time until a quorum of each had its storage
    /// open, and the time from then on.
    async fn recover(&mut self, kind: Kind) -> (Duration, Duration) {
        self.progress.now("the cluster recovers");
        self.start_ended(kind);
        let (cluster, probes) = (&self.ground.cluster, &self.probes);
        let healed = Instant::now();
        let opened = reached(TIMEOUT, || async {
            let statuses = cluster.statuses().await;
            let open = statuses.values().filter(|status| is_open(status)).count();
            (open > cluster.ids().len() / 2).then_some(())
        });
        let opened = opened.await.map(|()| Instant::now());
        let since = opened.unwrap_or(healed);
        let served =
            reached(TIMEOUT, || async { probes.all_serve_since(since).then(Instant::now) });
        let served = served.await;
        if opened.is_none() || served.is_none() {
            let what = format!("{TIMEOUT:?} after the end of {kind} not every shard served again");
            self.wrong.push(what);
        }
        let served = served.unwrap_or_else(Instant::now);
        // The next fault finds a whole cluster. A node that a fault has doomed may end this late.
        let late = Instant::now() + TIMEOUT;
        while !self.all_ready().await {
            if Instant::now() > late {
                self.wrong
                    .push(format!("{TIMEOUT:?} after the end of {kind} not every node was ready"));
                break;
            }
            self.start_ended(kind);
            tokio::time::sleep(LOOK).await;
        }
        (since - healed, served.saturating_duration_since(since))
    }

    async fn all_ready(&self) -> bool {
        let cluster = &self.ground.cluster;
        let statuses = cluster.statuses().await;
        statuses.values().filter(|status| status.ready).count() == cluster.ids().len()
    }

    /// Starts the nodes that have ended by themselves, which is wrong unless they had no memory.
    fn start_ended(&mut self, kind: Kind) {
        let cluster = &mut self.ground.cluster;
        for id in cluster.ids() {
            if cluster.runs(id) && cluster.has_ended(id) {
                let exit = cluster.wait_end(id);
                let state = quorate_checker::FaultState::Installed;
                self.work.note_fault("end", &format!("n{id}"), state, &[id]);
                // Without memory the system ends it, or lets a write fail, which ends it too.
                let for_memory = matches!(exit, Exit::Signal(9) | Exit::Code(20 | 21));
                if kind != Kind::Memory || !for_memory {
                    self.wrong.push(format!("{kind}: n{id} ended by itself with {exit:?}"));
                }
            }
        }
        cluster.start_missing();
    }

    /// Waits until clients were answered some more.
    async fn work_continues(&mut self) {
        if !self.work.continues(BETWEEN).await {
            self.wrong.push("clients are not answered any more".to_owned());
        }
    }
}

/// Whether a node has opened its storage.
fn is_open(status: &GetStatusResponse) -> bool {
    !status.replicas.is_empty()
}

impl Stage<'_> {
    /// How long a fault lasts in a run of this length.
    fn time(&mut self, fault: &Fault, run: Duration) -> Duration {
        let seconds = match fault.kind {
            // Nothing is left to happen.
            Kind::Restart
            | Kind::Add
            | Kind::Drain
            | Kind::Remove
            | Kind::Replace
            | Kind::Wipe
            | Kind::Split
            | Kind::Merge
            | Kind::Rotate
            | Kind::Rollback => 0.0,
            Kind::KillInCheckpoint | Kind::KillInSnapshot | Kind::KillInStart => {
                self.random.random_range(0.0..1.0)
            }
            // From 0.1 to 30 s, the short ones as often as the long ones.
            Kind::Pause => 0.1 * 300_f64.powf(self.random.random()),
            Kind::PauseLeader => self.random.random_range(2.0..6.0),
            _ => self.random.random_range(0.5..6.0),
        };
        Duration::from_secs_f64(seconds).min((run / 4).max(SHORT))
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
