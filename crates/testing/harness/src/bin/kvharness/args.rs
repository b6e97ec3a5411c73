//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use quorate_harness::containers::Containers;
use quorate_harness::faults::Kind;
use quorate_harness::run::Plan;
use quorate_harness::workload::Workload;
use quorate_harness::{Network, namespaces};
use quorate_units::parse_duration;
use rand::Rng;

/// Lets a cluster of Quorate suffer while clients use it, and checks whether what they saw can be
/// true.
///
/// The exit code is 0 if it can, 1 if it cannot, 2 if too little was done or decided, and 3 if
/// there was nothing to decide.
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
  kvharness attach --endpoints 10.0.0.1:7401,10.0.0.2:7401 --time 10m
  kvharness check history.jsonl --html report.html";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run one workload on a new cluster of this machine, under faults
    Run(RunArgs),
    /// See a cluster lose its leader, its network and all its nodes, in two minutes
    Demo,
    /// Run every workload under every fault, for as long as there is time, and keep a ledger
    Campaign(CampaignArgs),
    /// Show that each mistake of a kvnode with the feature seeded-bugs is caught
    Prove(ProveArgs),
    /// Use a live cluster for a while, and check what it answers; faults only where asked for
    Attach(AttachArgs),
    /// Check the history of an earlier run
    Check(CheckArgs),
}

fn patience(text: &str) -> Result<Duration, String> {
    let patience = parse_duration(text)?;
    let least = Duration::from_millis(50);
    if patience < least { Err(format!("{text} is less than 50ms")) } else { Ok(patience) }
}

fn faults(text: &str) -> Result<Faults, String> {
    let words = text.split(',').map(str::trim).filter(|word| *word != "none");
    let words = words.map(Kind::named).collect::<Result<Vec<_>, String>>()?;
    let named = words.iter().filter(|kinds| kinds.len() == 1).flatten().copied().collect();
    let mut kinds = words.concat();
    kinds.sort_unstable();
    kinds.dedup();
    Ok(Faults { kinds, named })
}

/// Kinds of faults, as one argument.
#[derive(Clone, Debug)]
pub(crate) struct Faults {
    pub(crate) kinds: Vec<Kind>,
    /// Those that were given by their own name, and not as one of several.
    named: Vec<Kind>,
}

impl Faults {
    /// Those that this plan can have: all that were named, and what it has of the others.
    fn of(&self, nodes: u64, network: Network, older: bool) -> Result<Vec<Kind>, String> {
        let has = |kind: &&Kind| match kind {
            Kind::Upgrade => older,
            Kind::PartitionRing => nodes >= 5,
            Kind::KillAhead => nodes >= 3,
            Kind::DiskSlow => nodes >= 2,
            kind => kind.is_of(network),
        };
        match self.named.iter().find(|kind| !has(kind)) {
            Some(Kind::Upgrade) => Err("upgrade needs an older kvnode: --older FILE".to_owned()),
            Some(Kind::PartitionRing) => Err("partition-ring needs --nodes 5 or more".to_owned()),
            Some(Kind::KillAhead) => Err("kill-ahead needs --nodes 3 or more".to_owned()),
            Some(Kind::DiskSlow) => Err("disk-slow needs --nodes 2 or more".to_owned()),
            Some(Kind::Loss) => Err("loss needs --network namespaces".to_owned()),
            Some(kind) => Err(format!("{kind} needs --network proxies")),
            None => Ok(self.kinds.iter().filter(has).copied().collect()),
        }
    }
}

/// How the nodes are joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Joined {
    /// By proxies, which can also slow what is sent
    Proxies,
    /// By the kernel, which can also lose packets; needs root, unshare, ip and nft
    Namespaces,
}

impl From<Joined> for Network {
    fn from(joined: Joined) -> Network {
        match joined {
            Joined::Proxies => Network::Proxies,
            Joined::Namespaces => Network::Namespaces,
        }
    }
}

fn list_of_workloads() -> String {
    let rows = Workload::ALL.map(|one| format!("  {one:14}{}", one.about()));
    format!("Workloads:\n{}", rows.join("\n"))
}

fn list() -> String {
    let faults = Kind::ALL.iter().map(|kind| format!("  {kind:20}{}", kind.about()));
    let faults: Vec<String> = faults.collect();
    format!("{}\n\nFaults:\n{}", list_of_workloads(), faults.join("\n"))
}

#[derive(Debug, clap::Args)]
#[command(after_help = list())]
pub(crate) struct RunArgs {
    /// What clients do
    #[arg(long, value_name = "NAME", default_value = "register")]
    workload: Workload,
    /// Faults, separated by commas: names, beginnings of names such as kill, all, or none
    #[arg(long, value_name = "LIST", default_value = "kill,pause,partition", value_parser = faults)]
    faults: Faults,
    /// Time for faults; each is tried once in any case
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    time: Duration,
    /// Decides what is done; a run prints it [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Nodes of the cluster, 1 to 9
    #[arg(long, value_name = "N", default_value_t = 3,
          value_parser = clap::value_parser!(u64).range(1..=9))]
    nodes: u64,
    /// Shards of the cluster, 1 to 256
    #[arg(long, value_name = "N", default_value_t = 4,
          value_parser = clap::value_parser!(u32).range(1..=256))]
    shards: u32,
    /// Processes, which have one request at a time each, 1 to 5000 [default: 24, or with --rate as
    /// many as can wait for an answer]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=5_000))]
    processes: Option<u64>,
    /// Requests per second of all processes together, whatever the answers take [default: each
    /// process sends the next request soon after the last answer]
    #[arg(long, value_name = "N", value_parser = rate)]
    rate: Option<f64>,
    /// How long a native client tries before it gives up, at least 50ms
    #[arg(long, value_name = "TIME", default_value = "4s", value_parser = patience)]
    timeout: Duration,
    /// Leave the nodes at their default settings, not at those that make rare things frequent
    #[arg(long)]
    defaults: bool,
    /// How the nodes are joined
    #[arg(long, value_name = "KIND", default_value = "proxies")]
    pub(crate) network: Joined,
    /// An older kvnode, for the fault upgrade
    #[arg(long, value_name = "FILE")]
    older: Option<PathBuf>,
    /// Run this kvnode [default: the one beside kvharness]
    #[arg(long, value_name = "FILE")]
    kvnode: Option<PathBuf>,
    /// The mistake that a kvnode with the feature seeded-bugs makes
    #[arg(long, value_name = "NAME", requires = "kvnode")]
    bug: Option<String>,
    /// Directory for the report, the history and the logs [default: a new temporary one]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
}

fn rate(text: &str) -> Result<f64, String> {
    let rate = text.parse::<f64>().ok().filter(|rate| (0.1..=1e6).contains(rate));
    rate.ok_or_else(|| format!("{text} is not a rate from 0.1 to 1000000 per second"))
}

impl RunArgs {
    /// What was asked for.
    ///
    /// # Errors
    /// A sentence, if a fault that was named cannot happen in it.
    pub(crate) fn plan(&self) -> Result<Plan, String> {
        let network = self.network.into();
        let faults = self.faults.of(self.nodes, network, self.older.is_some())?;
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
            processes: self.processes.unwrap_or(usual.processes),
            timeout: self.timeout,
            defaults: self.defaults,
            network,
            older: self.older.clone(),
            program: self.kvnode.clone(),
            bug: self.bug.clone(),
            ..usual
        })
    }
}

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct CampaignArgs {
    /// Time for all runs together
    #[arg(long, value_name = "TIME", default_value = "30m", value_parser = parse_duration)]
    pub(crate) budget: Duration,
    /// Time for the faults of one run, of which there are three
    #[arg(long, value_name = "TIME", default_value = "3m", value_parser = parse_duration)]
    pub(crate) time: Duration,
    /// Clusters at the same time, 1 to 16
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u64).range(1..=16))]
    pub(crate) clusters: u64,
    /// Processes of each run, 1 to 5000: many do more, few suffer less from each other [default: a
    /// few or many, drawn for each run, or a load that does not wait]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=5_000))]
    pub(crate) processes: Option<u64>,
    /// An older kvnode, for the fault upgrade
    #[arg(long, value_name = "FILE")]
    pub(crate) older: Option<PathBuf>,
    /// Faults, as for `run`
    #[arg(long, value_name = "LIST", default_value = "all", value_parser = faults)]
    pub(crate) faults: Faults,
    /// Leave the nodes at their default settings, not at those that make rare things frequent
    #[arg(long)]
    pub(crate) defaults: bool,
}

impl CampaignArgs {
    /// Whether this fault can happen here.
    pub(crate) fn has(&self, kind: Kind) -> bool {
        match kind {
            Kind::Upgrade => self.older.is_some(),
            Kind::Loss => namespaces::entered(),
            _ => true,
        }
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct ProveArgs {
    /// A kvnode that was built with `--features seeded-bugs`
    #[arg(long, value_name = "FILE")]
    pub(crate) kvnode: PathBuf,
    /// Mistakes, separated by commas [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) bugs: Vec<String>,
    /// Clusters at the same time, 1 to 16
    #[arg(long, value_name = "N", default_value_t = 1,
          value_parser = clap::value_parser!(u64).range(1..=16))]
    pub(crate) clusters: u64,
    /// Only this number of them, chosen by --by
    #[arg(long, value_name = "N", requires = "by")]
    pub(crate) draw: Option<usize>,
    /// A text that decides which are drawn, such as the hash of a commit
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
    /// What clients do; their keys begin with `kvharness/` and are removed at the end
    #[arg(long, value_name = "NAME", default_value = "register")]
    pub(crate) workload: Workload,
    /// How long
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    pub(crate) time: Duration,
    /// Requests per second
    #[arg(long, value_name = "N", default_value = "50", value_parser = rate)]
    pub(crate) rate: f64,
    /// Containers of the nodes, by node id: docker lets them suffer --faults
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub(crate) containers: Vec<String>,
    /// What the containers suffer: kill, pause, restart, partition-one
    #[arg(long, value_name = "LIST", default_value = "kill,pause,restart,partition",
          value_parser = faults)]
    faults: Faults,
    /// Directory for the report and the history [default: a new temporary one]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
}

impl AttachArgs {
    /// The faults that were asked for; none without containers.
    ///
    /// # Errors
    /// A sentence, if one of them is not for containers.
    pub(crate) fn kinds(&self) -> Result<Vec<Kind>, String> {
        let has = |kind: &&Kind| Containers::KINDS.contains(*kind);
        if self.containers.is_empty() {
            return Ok(Vec::new());
        }
        match self.faults.named.iter().find(|kind| !has(kind)) {
            Some(kind) => {
                let names = Containers::KINDS.map(Kind::name).join(", ");
                Err(format!("{kind} is not for containers; expected of {names}"))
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
    /// Committed entries that `kvnode inspect --entries` has printed, which settle unknown outcomes
    /// and must agree with the answers [default: entries.jsonl beside the history, if there is one]
    #[arg(long, value_name = "FILE")]
    pub(crate) entries: Option<PathBuf>,
    /// Write a page with the timeline and what was found
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
    /// Write the history for another checker to standard output, in place of the verdict
    #[arg(long, value_name = "FORM", conflicts_with = "html")]
    pub(crate) export: Option<Export>,
    /// The register that Knossos gets, which knows one [default: the busiest]
    #[arg(long, value_name = "KEY", requires = "export")]
    pub(crate) key: Option<String>,
    /// Time for the search for an order of operations
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    pub(crate) budget: Duration,
}

/// Other checkers.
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

    #[test]
    fn a_fault_that_the_plan_cannot_have_is_a_sentence_or_left_out() {
        let slow = || Kind::named("disk-slow").expect("a fault");
        let named = Faults { kinds: slow(), named: slow() };
        let among_all = Faults { kinds: Kind::ALL.to_vec(), named: Vec::new() };
        let of = |faults: &Faults, nodes| faults.of(nodes, Network::Proxies, false);
        assert_eq!(of(&named, 1), Err("disk-slow needs --nodes 2 or more".to_owned()));
        assert_eq!(of(&named, 2), Ok(slow()));
        assert!(of(&among_all, 1).is_ok_and(|kinds| !kinds.contains(&Kind::DiskSlow)));
        assert!(of(&among_all, 2).is_ok_and(|kinds| kinds.contains(&Kind::DiskSlow)));
        assert!(of(&among_all, 2).is_ok_and(|kinds| !kinds.contains(&Kind::KillAhead)));
        assert!(of(&among_all, 3).is_ok_and(|kinds| kinds.contains(&Kind::KillAhead)));
    }
}
