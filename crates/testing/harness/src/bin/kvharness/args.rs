//! Command-line arguments.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use quorate_checker::Ack;
use quorate_checker::coordination::Subject;
use quorate_harness::containers::Containers;
use quorate_harness::faults::FaultKind;
use quorate_harness::keyspace::Keyspace;
use quorate_harness::run::Plan;
use quorate_harness::workload::Workload;
use quorate_harness::{Network, namespaces};
use quorate_proto::v1::Partitioner;
use quorate_util::units::parse_duration;
use rand::RngExt;

/// Injects faults into a Quorate cluster under load, and checks the history for consistency.
///
/// Exits with 0 if the history is valid, 1 on a violation, 2 if the run is inconclusive, and 3 on
/// an error.
#[derive(Debug, Parser)]
#[command(name = "kvharness", version, after_help = AFTER_HELP)]
pub(crate) struct Args {
    #[command(subcommand)]
    pub(crate) command: Command,
}

const AFTER_HELP: &str = "\
Examples:
  kvharness demo
  kvharness run --workload register --faults kill,partition --time 60s
  kvharness run --workload scan --partition range --faults split,merge
  kvharness run --workload crdt-set --faults partition-three,kill,wipe
  kvharness attach --endpoints 10.0.0.1:7401,10.0.0.2:7401 --time 10m
  kvharness check history.jsonl --html report.html";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run one workload with faults on a new local cluster
    Run(RunArgs),
    /// Show a two-minute run with leader failure, partitions and a crash of all nodes
    Demo {
        /// Directory for the report, the history and the logs [default: a new temporary one]
        #[arg(long, value_name = "DIR")]
        out: Option<PathBuf>,
    },
    /// Cycle through all combinations of workloads and faults until the time runs out
    Campaign(CampaignArgs),
    /// Check that the harness catches each seeded bug
    Prove(ProveArgs),
    /// Run a workload against a live cluster; injects faults only with --containers
    Attach(AttachArgs),
    /// Check the history of an earlier run
    Check(CheckArgs),
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let timeout = parse_duration(text)?;
    let least = Duration::from_millis(50);
    if timeout < least { Err(format!("{text} is less than 50ms")) } else { Ok(timeout) }
}

fn faults(text: &str) -> Result<Faults, String> {
    let words = text.split(',').map(str::trim).filter(|word| *word != "none");
    let words = words.map(FaultKind::named).collect::<Result<Vec<_>, String>>()?;
    let named = words.iter().filter(|kinds| kinds.len() == 1).flatten().copied().collect();
    let mut kinds = words.concat();
    kinds.sort_unstable();
    kinds.dedup();
    Ok(Faults { kinds, named })
}

/// A parsed `--faults` list.
#[derive(Clone, Debug)]
pub(crate) struct Faults {
    pub(crate) kinds: Vec<FaultKind>,
    /// The kinds that were named explicitly, not through a prefix or `all`.
    named: Vec<FaultKind>,
}

impl Faults {
    /// Returns the kinds that this cluster supports. Fails if an unsupported one was named
    /// explicitly.
    fn of(&self, nodes: u64, network: Network, older: bool) -> Result<Vec<FaultKind>, String> {
        let gray = self.kinds.iter().filter(|kind| kind.is_gray()).count();
        let is_all = self.kinds == FaultKind::ALL;
        if gray > 0 && !is_all && (gray < self.kinds.len() || nodes < 3) {
            return Err("gray faults need --nodes 3 or more, and no other --faults".to_owned());
        }
        let has = |kind: &&FaultKind| match kind {
            kind if kind.is_gray() => !is_all && kind.is_supported_by(network),
            FaultKind::Upgrade => older,
            // It lowers the replication factor, which would weaken the other faults.
            FaultKind::Recover if !self.named.contains(kind) => false,
            kind if kind.needs_five_nodes() => nodes >= 5,
            FaultKind::KillAhead | FaultKind::PartitionLeader | FaultKind::PartitionThree => {
                nodes >= 3
            }
            FaultKind::DiskSlow => nodes >= 2,
            kind => kind.is_supported_by(network),
        };
        match self.named.iter().find(|kind| !has(kind)) {
            Some(FaultKind::Upgrade) => {
                Err("upgrade needs an older kvnode: --older FILE".to_owned())
            }
            Some(kind) if kind.needs_five_nodes() => Err(format!("{kind} needs --nodes 5 or more")),
            Some(
                kind @ (FaultKind::KillAhead
                | FaultKind::PartitionLeader
                | FaultKind::PartitionThree),
            ) => Err(format!("{kind} needs --nodes 3 or more")),
            Some(FaultKind::DiskSlow) => Err("disk-slow needs --nodes 2 or more".to_owned()),
            Some(kind) if kind.is_gray() && is_all => {
                Err(format!("{kind} cannot be combined with all"))
            }
            Some(kind) if !kind.is_supported_by(Network::Proxies) => {
                Err(format!("{kind} needs --network namespaces"))
            }
            Some(kind) => Err(format!("{kind} needs --network proxies")),
            None => Ok(self.kinds.iter().filter(has).copied().collect()),
        }
    }
}

/// The value of `--network`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum NetworkArg {
    /// TCP proxies, which can also add latency
    Proxies,
    /// Network namespaces, which can also lose packets; needs root, unshare, ip and nft
    Namespaces,
}

impl From<NetworkArg> for Network {
    fn from(joined: NetworkArg) -> Network {
        match joined {
            NetworkArg::Proxies => Network::Proxies,
            NetworkArg::Namespaces => Network::Namespaces,
        }
    }
}

fn list_of_workloads() -> String {
    let rows = Workload::ALL.map(|one| format!("  {one:15}{}", one.about()));
    format!("Workloads:\n{}", rows.join("\n"))
}

fn list() -> String {
    let faults = FaultKind::ALL.iter().map(|kind| format!("  {kind:20}{}", kind.about()));
    let faults: Vec<String> = faults.collect();
    format!("{}\n\nFaults:\n{}", list_of_workloads(), faults.join("\n"))
}

#[derive(Debug, clap::Args)]
#[command(after_help = list())]
pub(crate) struct RunArgs {
    /// Workload to run
    #[arg(long, value_name = "NAME", default_value = "register")]
    workload: Workload,
    /// Comma-separated faults: names, prefixes such as kill, all, or none
    #[arg(long, value_name = "LIST", default_value = "kill,pause,partition", value_parser = faults)]
    faults: Faults,
    /// How long to inject faults; each is attempted at least once
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    time: Duration,
    /// Random seed; every run prints its seed [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Number of nodes, 1 to 15
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u64).range(1..=15))]
    nodes: u64,
    /// Number of shards, 1 to 256
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u32).range(1..=256))]
    shards: u32,
    /// Run in a new keyspace: hash, range, list or round-robin [default: the default keyspace, or
    /// the kind that the workload needs]
    #[arg(long, value_name = "KIND", value_parser = partitioner)]
    partition: Option<Partitioner>,
    /// Run the register or watch workload through the etcd API, in a new keyspace
    #[arg(long, conflicts_with_all = ["partition", "ack", "network"])]
    etcd: bool,
    /// Number of extra nodes that hold read replicas of the new keyspace, 0 to 4
    #[arg(long, value_name = "N", default_value_t = 0,
          value_parser = clap::value_parser!(u32).range(0..=4))]
    readers: u32,
    /// Acknowledgement level of most writes: all, quorum or leader; leader needs --partition and
    /// the set workload
    #[arg(long, value_name = "LEVEL", default_value = "quorum", value_parser = ack)]
    ack: Ack,
    /// Number of client processes, each with one request in flight, 1 to 5000 [default: 24, or
    /// enough to sustain --rate]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=5_000))]
    processes: Option<u64>,
    /// Total requests per second, as an open loop [default: closed loop]
    #[arg(long, value_name = "N", value_parser = rate)]
    rate: Option<f64>,
    /// Request timeout of the native client, including retries; at least 50ms
    #[arg(long, value_name = "TIME", default_value = "4s", value_parser = parse_timeout)]
    timeout: Duration,
    /// Use the default node settings instead of those that provoke rare events
    #[arg(long)]
    defaults: bool,
    /// A setting of all nodes, such as value-store=sled; may be repeated
    #[arg(long = "set", value_name = "NAME=VALUE", value_parser = setting)]
    settings: Vec<String>,
    /// Use TLS and authentication, as the rotate fault does
    #[arg(long, conflicts_with = "older")]
    secure: bool,
    /// Make the cluster split and merge the workload's shards by itself, by writing and deleting
    /// other keys; the run is inconclusive unless both happen
    #[arg(long, conflicts_with_all = ["etcd", "older"])]
    auto_reshard: bool,
    /// How the nodes are connected
    #[arg(long, value_name = "KIND", default_value = "proxies")]
    pub(crate) network: NetworkArg,
    /// Older kvnode binary, for the upgrade fault; it must have the features of the workload
    #[arg(long, value_name = "FILE")]
    older: Option<PathBuf>,
    /// The kvnode binary to test [default: the one next to kvharness]
    #[arg(long, value_name = "FILE")]
    kvnode: Option<PathBuf>,
    /// Seeded bug to enable; needs the kvnode that `tests/bugs/hunt.sh --kvnode` builds
    #[arg(long, value_name = "NAME", requires = "kvnode")]
    bug: Option<String>,
    /// Omit the fences of the lock workload, which then ends in a violation
    #[arg(long)]
    unfenced: bool,
    /// Directory for the report, the history and the logs [default: a new temporary one]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
}

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse::<f64>().ok().filter(|rate| (0.1..=1e6).contains(rate));
    rate.ok_or_else(|| format!("{text} is not a rate from 0.1 to 1000000 per second"))
}

fn setting(text: &str) -> Result<String, &'static str> {
    match text.split_once('=') {
        Some((name, _)) if name.starts_with(char::is_alphabetic) => Ok(text.to_owned()),
        _ => Err("expected NAME=VALUE, such as memory=1GiB"),
    }
}

fn partitioner(text: &str) -> Result<Partitioner, &'static str> {
    let all = [Partitioner::Hash, Partitioner::Range, Partitioner::List, Partitioner::RoundRobin];
    all.into_iter().find(|it| it.name() == text).ok_or("expected hash, range, list or round-robin")
}

fn ack(text: &str) -> Result<Ack, &'static str> {
    let all = [Ack::All, Ack::Quorum, Ack::Leader];
    all.into_iter().find(|it| it.to_string() == text).ok_or("expected all, quorum or leader")
}

impl RunArgs {
    /// Returns the keyspace to create, or the reason why the flags do not fit together.
    fn keyspace(&self) -> Result<Option<Keyspace>, &'static str> {
        if self.etcd {
            let fits = [Workload::Register, Workload::Coordination(Subject::Watch)];
            let keyspace = Keyspace { readers: self.readers, ..Keyspace::ETCD };
            return match fits.contains(&self.workload) {
                true => Ok(Some(keyspace)),
                false => Err("--etcd needs --workload register or watch"),
            };
        }
        let is_stream = self.workload == Workload::Stream;
        let partition = self.partition.or(self.workload.partitioner());
        if self.workload.crdt().is_some() {
            self.check_crdt()?;
        }
        self.check_coordination()?;
        if self.auto_reshard {
            self.check_auto_reshard()?;
        }
        if is_stream != (partition == Some(Partitioner::RoundRobin)) {
            Err("--workload stream and --partition round-robin work only with each other")
        } else if self.ack == Ack::Leader && self.workload != Workload::Set {
            Err("--ack leader needs --workload set, whose keys show which writes were lost")
        } else if partition.is_none() && (self.readers > 0 || self.ack == Ack::Leader) {
            Err("--readers and --ack leader need --partition")
        } else if self.workload.crosses_shards() && self.shards < 2 {
            Err("workloads across shards need --shards 2 or more")
        } else {
            Ok(partition.map(|partitioner| Keyspace {
                readers: self.readers,
                ..Keyspace::new(partitioner)
            }))
        }
    }

    fn check_coordination(&self) -> Result<(), &'static str> {
        let (subject, is_listed) =
            (self.workload.subject(), self.partition == Some(Partitioner::List));
        if self.unfenced && subject != Some(Subject::Lock) {
            Err("--unfenced needs --workload lock")
        } else if subject.is_some() && (is_listed || self.ack != Ack::Quorum) {
            Err("watch, snapshot and lock need --partition hash or range, and --ack quorum")
        } else {
            Ok(())
        }
    }

    fn check_auto_reshard(&self) -> Result<(), &'static str> {
        if !self.workload.suits_auto_reshard() {
            Err("--auto-reshard does not work with set, stream or CRDTs, whose shards never merge")
        } else if self.partition == Some(Partitioner::List) {
            Err("--auto-reshard needs --partition hash or range")
        } else if self.shards > 16 {
            Err("--auto-reshard needs --shards 16 or fewer, or one cycle would outlast the run")
        } else {
            Ok(())
        }
    }

    fn check_crdt(&self) -> Result<(), &'static str> {
        let is_hashed = self.partition.is_none_or(|it| it == Partitioner::Hash);
        if !is_hashed || self.readers > 0 || self.ack != Ack::Quorum {
            Err("CRDT workloads need --partition hash, and support neither --readers nor --ack")
        } else if self.nodes < 3 || self.nodes.is_multiple_of(2) {
            Err("CRDT workloads need --nodes 3, 5, 7 or 9, so that every node has every shard")
        } else if self.processes.is_some_and(|processes| processes < self.nodes) {
            Err("CRDT workloads need at least as many --processes as nodes")
        } else if self.shards > 64 {
            Err("CRDT workloads need --shards 64 or fewer, the most `seen` values of a request")
        } else {
            Ok(())
        }
    }

    /// Returns the faults to inject. `all` includes crashes only where they are possible.
    fn faults(&self) -> Result<Vec<FaultKind>, String> {
        let mut faults = self.faults.of(self.nodes, self.network.into(), self.older.is_some())?;
        let mut required = self.faults.named.iter().chain(faults.iter().filter(|it| it.is_gray()));
        if let Some(kind) = required.find(|kind| !kind.suits(self.workload)) {
            return Err(format!("{kind} does not work with --workload {}", self.workload));
        }
        if self.auto_reshard {
            let mut required =
                self.faults.named.iter().chain(faults.iter().filter(|it| it.is_gray()));
            if let Some(kind) = required.find(|kind| !kind.suits_auto_reshard()) {
                return Err(format!("{kind} does not work with --auto-reshard"));
            }
            faults.retain(|kind| kind.suits_auto_reshard());
        }
        let needs_shards = |kind: &FaultKind| {
            self.etcd
                && (matches!(kind, FaultKind::Split | FaultKind::Merge)
                    || kind.crash_point().is_some())
        };
        if let Some(kind) = self.faults.named.iter().find(|kind| needs_shards(kind)) {
            return Err(format!("{kind} does not work with --etcd, whose keyspace has one shard"));
        }
        faults.retain(|kind| kind.suits(self.workload) && !needs_shards(kind));
        if !self.workload.crosses_shards() || self.kvnode.is_none() {
            let crash = faults.iter().find(|kind| kind.crash_point().is_some());
            if let Some(kind) = crash.filter(|_| self.faults.kinds != FaultKind::ALL) {
                return Err(format!(
                    "{kind} needs --workload bank, list-append, watch, snapshot or lock, and a \
                     debug build as --kvnode"
                ));
            }
            faults.retain(|kind| kind.crash_point().is_none());
        }
        Ok(faults)
    }

    /// Builds the plan.
    ///
    /// # Errors
    /// Fails if flags conflict, or the cluster does not support an explicitly named fault.
    pub(crate) fn plan(&self) -> Result<Plan, String> {
        let network = self.network.into();
        let faults = self.faults()?;
        let seed = self.seed.unwrap_or_else(|| rand::rng().random_range(0..1_000_000));
        let usual = Plan::new(self.workload, faults, seed);
        let usual = match self.rate {
            Some(rate) => usual.at_rate(rate, self.timeout),
            None => usual,
        };
        Ok(Plan {
            time: self.time,
            nodes: self.nodes,
            shards: self.shards,
            keyspace: self.keyspace()?,
            ack: self.ack,
            processes: self.processes.unwrap_or(usual.processes),
            timeout: self.timeout,
            defaults: self.defaults,
            settings: self.settings.clone(),
            secure: self.secure,
            auto_reshard: self.auto_reshard,
            network,
            older: self.older.clone(),
            program: self.kvnode.clone(),
            bug: self.bug.clone(),
            unfenced: self.unfenced,
            ..usual
        })
    }
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CampaignArgs {
    /// Total time for the campaign
    #[arg(long, value_name = "TIME", default_value = "30m", value_parser = parse_duration)]
    pub(crate) budget: Duration,
    /// How long to inject faults in each run, which has three kinds
    #[arg(long, value_name = "TIME", default_value = "3m", value_parser = parse_duration)]
    pub(crate) time: Duration,
    /// Number of concurrent clusters, 1 to 16
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u64).range(1..=16))]
    pub(crate) clusters: u64,
    /// Number of client processes per run, 1 to 5000 [default: chosen at random for each run]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=5_000))]
    pub(crate) processes: Option<u64>,
    /// Older kvnode binary, for the upgrade fault
    #[arg(long, value_name = "FILE")]
    pub(crate) older: Option<PathBuf>,
    /// Faults, as for `run` but without crashes
    #[arg(long, value_name = "LIST", default_value = "all", value_parser = faults)]
    pub(crate) faults: Faults,
    /// Random seed, which determines the sequence of runs and their settings [default: random]
    #[arg(long, value_name = "N")]
    pub(crate) seed: Option<u64>,
    /// Use default settings instead of drawing a keyspace and node settings for each run
    #[arg(long)]
    pub(crate) defaults: bool,
    /// As for `run`; omits the workloads and faults that do not work with it
    #[arg(long, conflicts_with = "older")]
    pub(crate) auto_reshard: bool,
}

impl CampaignArgs {
    /// Whether the prerequisites of this fault are met.
    pub(crate) fn has(&self, kind: FaultKind) -> bool {
        match kind {
            kind if self.auto_reshard && !kind.suits_auto_reshard() => false,
            FaultKind::Upgrade => self.older.is_some(),
            kind if !kind.is_supported_by(Network::Proxies) => namespaces::entered(),
            kind => kind.crash_point().is_none(),
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct ProveArgs {
    /// A kvnode with all seeded bugs, built by `tests/bugs/hunt.sh --kvnode`
    #[arg(long, value_name = "FILE")]
    pub(crate) kvnode: PathBuf,
    /// Comma-separated seeded bugs [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) bugs: Vec<String>,
    /// Number of concurrent clusters, 1 to 16
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u64).range(1..=16))]
    pub(crate) clusters: u64,
    /// Test only a sample of this size, chosen by --by
    #[arg(long, value_name = "N", requires = "by")]
    pub(crate) draw: Option<usize>,
    /// Text that seeds the sample, such as a commit hash
    #[arg(long, value_name = "TEXT")]
    pub(crate) by: Option<String>,
}

#[derive(Debug, clap::Args)]
#[command(after_help = list_of_workloads())]
pub(crate) struct AttachArgs {
    /// Client addresses of nodes, separated by commas
    #[arg(
        long,
        value_name = "LIST",
        env = "KVCTL_ENDPOINTS",
        value_delimiter = ',',
        required = true
    )]
    pub(crate) endpoints: Vec<String>,
    /// Workload to run; its keys start with `kvharness/` and are deleted at the end
    #[arg(long, value_name = "NAME", default_value = "register")]
    pub(crate) workload: Workload,
    /// Duration of the run
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    pub(crate) time: Duration,
    /// Requests per second
    #[arg(long, value_name = "N", default_value = "50", value_parser = rate)]
    pub(crate) rate: f64,
    /// Docker containers to inject --faults into, ordered by node id
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) containers: Vec<String>,
    /// Faults for the containers: kill, pause, restart, partition-one
    #[arg(long, value_name = "LIST", default_value = "kill,pause,restart,partition",
          value_parser = faults)]
    faults: Faults,
    /// Directory for the report and the history [default: a new temporary one]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
}

impl AttachArgs {
    /// Returns the faults to inject, which are none without containers.
    ///
    /// # Errors
    /// Fails if containers do not support an explicitly named fault.
    pub(crate) fn kinds(&self) -> Result<Vec<FaultKind>, String> {
        let has = |kind: &&FaultKind| Containers::KINDS.contains(*kind);
        if self.containers.is_empty() {
            return Ok(Vec::new());
        }
        match self.faults.named.iter().find(|kind| !has(kind)) {
            Some(kind) => {
                let names = Containers::KINDS.map(FaultKind::name).join(", ");
                Err(format!("containers do not support {kind}; expected one of {names}"))
            }
            None => Ok(self.faults.kinds.iter().filter(has).copied().collect()),
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// The history: JSON lines, as `run` writes them
    #[arg(value_name = "FILE")]
    pub(crate) history: PathBuf,
    /// Output of `kvnode inspect --entries`, used to resolve unknown outcomes and cross-check
    /// responses [default: entries.jsonl next to the history, if present]
    #[arg(long, value_name = "FILE")]
    pub(crate) entries: Option<PathBuf>,
    /// Write an HTML report with the timeline and the findings
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Print the history in another checker's format instead of checking it
    #[arg(long, value_name = "FORM", conflicts_with = "html")]
    pub(crate) export: Option<Export>,
    /// Key to export for Knossos, which checks a single register [default: the busiest]
    #[arg(long, value_name = "KEY", requires = "export")]
    pub(crate) key: Option<String>,
    /// Time limit for the linearizability search
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    pub(crate) budget: Duration,
}

/// An export format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Export {
    /// Porcupine, in JSON
    Porcupine,
    /// Knossos, in EDN
    Knossos,
    /// Elle, in EDN
    Elle,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(command: &str) -> Result<Plan, String> {
        match Args::parse_from(command.split(' ')).command {
            Command::Run(run) => run.plan(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_printed_command_repeats_the_keyspace_and_the_level() {
        let first = plan("kvharness run --partition list --readers 2 --ack all").expect("a plan");
        let again = plan(&first.command()).expect("a plan");
        let keyspace = Keyspace { readers: 2, ..Keyspace::new(Partitioner::List) };
        assert_eq!((again.keyspace, again.ack), (Some(keyspace), Ack::All));
    }

    #[test]
    fn the_printed_command_repeats_automatic_resharding_and_the_faults_that_suit_it() {
        let first = plan("kvharness run --auto-reshard --faults kill").expect("a plan");
        let again = plan(&first.command()).expect("a plan");
        assert!(again.auto_reshard && again.faults.contains(&FaultKind::KillAll));
        assert!(!again.faults.contains(&FaultKind::KillInSnapshot));
    }

    #[test]
    fn the_printed_command_repeats_all_that_a_campaign_draws() {
        let drawn = |it: Plan| (it.keyspace, it.shards, it.ack, it.secure, it.settings);
        for workload in Workload::ALL {
            for seed in 0..20 {
                let first = Plan::new(workload, vec![FaultKind::KillLeader], seed);
                let first = first.with_drawn_settings();
                let command = first.command();
                let again = plan(&command).expect(&command);
                assert_eq!(drawn(again), drawn(first), "{command}");
            }
        }
    }

    #[test]
    fn conflicting_keyspace_flags_are_explained() {
        for (flags, hint) in [
            ("--partition round-robin", "--workload stream"),
            ("--workload stream --partition hash", "round-robin"),
            ("--partition hash --ack leader", "--workload set"),
            ("--workload crdt-set --partition range", "--partition hash"),
            ("--workload crdt-set --nodes 4", "--nodes 3"),
            ("--workload crdt-set --faults split", "split does not work"),
            ("--faults repair", "repair does not work"),
            ("--workload watch --unfenced", "--workload lock"),
            ("--workload lock --partition list", "hash or range"),
            ("--faults gray,kill", "no other --faults"),
            ("--faults gray --nodes 2", "--nodes 3"),
            ("--faults gray --workload crdt-set", "gray-link does not work"),
            ("--readers 1", "--partition"),
            ("--auto-reshard --workload set", "never merge"),
            ("--auto-reshard --partition list", "hash or range"),
            ("--auto-reshard --shards 17", "16 or fewer"),
            ("--auto-reshard --faults memory", "memory does not work"),
            ("--auto-reshard --faults gray", "gray-link does not work"),
            ("--workload bank --shards 1", "--shards 2"),
            ("--workload bank --faults crash", "--kvnode"),
            ("--faults crash-decided --kvnode kvnode", "--workload bank"),
        ] {
            let error = plan(&format!("kvharness run {flags}")).expect_err(flags);
            assert!(error.contains(hint), "{flags}: {error}");
        }
    }

    #[test]
    fn a_fault_that_the_plan_cannot_have_is_a_sentence_or_left_out() {
        let slow = || FaultKind::named("disk-slow").expect("a fault");
        let named = Faults { kinds: slow(), named: slow() };
        let among_all = Faults { kinds: FaultKind::ALL.to_vec(), named: Vec::new() };
        let of = |faults: &Faults, nodes| faults.of(nodes, Network::Proxies, false);
        assert_eq!(of(&named, 1), Err("disk-slow needs --nodes 2 or more".to_owned()));
        assert_eq!(of(&named, 2), Ok(slow()));
        assert!(of(&among_all, 1).is_ok_and(|kinds| !kinds.contains(&FaultKind::DiskSlow)));
        assert!(of(&among_all, 2).is_ok_and(|kinds| kinds.contains(&FaultKind::DiskSlow)));
        assert!(of(&among_all, 2).is_ok_and(|kinds| !kinds.contains(&FaultKind::KillAhead)));
        assert!(of(&among_all, 3).is_ok_and(|kinds| kinds.contains(&FaultKind::KillAhead)));
    }
}
