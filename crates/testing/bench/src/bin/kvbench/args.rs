//! Argument parsing and validation.

mod backup;
mod crdt;
mod etcd_api;
mod expiry;
mod gray;
mod overload;
mod scale;
mod secure;
mod size;
mod table;
mod transactions;
mod values;
mod watch;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use quorate_loadgen::VALUE_SIZE_MIN;

pub(super) use self::backup::{BackupArgs, BackupTrial};
pub(super) use self::crdt::{CrdtArgs, CrdtTrial};
pub(super) use self::etcd_api::EtcdApiArgs;
pub(super) use self::expiry::ExpiryArgs;
pub(super) use self::gray::{GrayArgs, GrayFault};
pub(super) use self::overload::{OverloadArgs, OverloadKind};
pub(super) use self::scale::ScaleArgs;
pub(super) use self::secure::SecureArgs;
pub(super) use self::size::{LoadArgs, SizeArgs};
pub(super) use self::table::TableArgs;
pub(super) use self::transactions::TxnArgs;
pub(super) use self::values::{Api, ValuesArgs, ValuesTrial};
pub(super) use self::watch::{WatchArgs, WatchTrial};
use super::cluster::{ClusterSetup, NODES};
use super::error::KvbenchError;
use super::rounds::BenchPlan;
use super::testbed::plural;
use super::trial::{TrialConfig, Workload};

/// The default of `kvnode --max-calls-per-connection`.
const CALLS_PER_CONNECTION: u32 = 256;

/// The default of `kvnode --shards`.
const SHARDS: u32 = 8;

/// The benchmark method, shown by `--help`.
const METHOD: &str = "\
How the stores are compared:
  Clusters    Three processes on 127.0.0.1, with their data under --dir. Each round measures every
              contender once, in alternating order. Only one cluster runs at a time. It starts
              empty, loads all keys, and runs each of --operations with each number of clients.
  Clients     A closed loop: each client has one operation in flight. For both stores, bare clients
              are generated gRPC stubs that make one attempt and rotate over the same number of
              connections per node, without routing to leaders. Their deadline is 20 s. The native
              client is Quorate's Rust client, with routing, sessions and retries.
  Errors      Operations that failed, including during the warm-up, as a total of all rounds.
  Durability  Each store's default: a write is acknowledged after an fdatasync on a majority. Reads
              are linearizable, except in stale-get.
  Keys        Chosen uniformly. Values are incompressible, and none is written twice.
  Settings    etcd's defaults, without compaction, and with --quota-backend-bytes raised to 32 GiB
              for long runs. kvnode's defaults, with --shards. QUORATE_* and ETCD_* variables are
              not passed to the servers.
  CPU         utime + stime from /proc/PID/stat, per operation completed in the measured time.
              Reported for the three servers together, and for this process.
  Syncs       Log fdatasyncs on all three servers per acknowledged write, from
              quorate_fsync_seconds_count and etcd_disk_wal_fsync_duration_seconds_count.
              Background writes (Quorate's checkpoints, etcd's database) are excluded.
  Memory      VmRSS of the three servers, including mapped pages of etcd's database.
  Disk        Allocated space. etcd preallocates its log in files of 64 MB.
  Ratios      Contender to etcd within each round, shown as the median and quartiles. Other results
              are medians across rounds.
On exit, kvbench stops the servers and deletes their data. If kvbench is killed with SIGKILL,
kvnode still exits, but etcd keeps running.";

/// Benchmark a three-node Quorate cluster against etcd on this machine
#[derive(Debug, Parser)]
#[command(name = "kvbench", version, max_term_width = 100, after_long_help = METHOD)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Args {
    #[command(subcommand)]
    pub(super) command: Option<Command>,

    /// etcd binary, version 3.4 or later [default: etcd in PATH]
    #[arg(long, value_name = "FILE", conflicts_with = "without_etcd")]
    pub(super) etcd: Option<PathBuf>,

    /// Compare with another kvnode binary instead of etcd. The load alternates between the clusters
    /// several times a second, which resolves differences of a few percent on a noisy machine
    #[arg(long, value_name = "FILE", conflicts_with = "etcd")]
    pub(super) versus: Option<PathBuf>,

    #[command(flatten)]
    pub(super) common: CommonArgs,

    /// Measure Quorate only with bare clients, and not also with the native client
    #[arg(long)]
    pub(super) bare_only: bool,

    /// Number of Quorate shards, each with three replicas
    #[arg(long, value_name = "N", default_value_t = SHARDS)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub(super) shards: u32,

    /// Value for kvnode --log-store [default: kvnode's default]
    #[arg(long, value_name = "STORE")]
    pub(super) log_store: Option<String>,

    /// Numbers of concurrent clients, each measured separately
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_values_t = [1, 64, 256])]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub(super) clients: Vec<u32>,

    /// Workloads, each measured separately
    #[arg(long, value_name = "NAME,…", value_delimiter = ',', default_value = "put,get")]
    pub(super) operations: Vec<Workload>,

    /// Number of HTTP/2 connections per node, shared by the clients
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=64))]
    pub(super) connections: u32,

    /// Number of distinct keys, all loaded before the workloads run
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub(super) keys: u64,

    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    #[arg(value_parser = value_size)]
    pub(super) value_size: u32,

    /// Number of rounds; use at least three for meaningful quartiles
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(super) rounds: u32,

    /// Measured duration of each trial
    #[arg(long, value_name = "DURATION", default_value = "4s", value_parser = duration)]
    pub(super) duration: Duration,

    /// Warm-up time before each trial
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = duration)]
    pub(super) warm_up: Duration,
}

/// The flags shared by all modes.
#[derive(Debug, clap::Args)]
pub(super) struct CommonArgs {
    /// Measure only Quorate
    #[arg(long)]
    pub(super) without_etcd: bool,

    /// Release build of kvnode [default: kvnode next to this binary, or else in PATH]
    #[arg(long, value_name = "FILE")]
    pub(super) kvnode: Option<PathBuf>,

    /// Parent directory for the servers' data [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    pub(super) dir: Option<PathBuf>,

    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    pub(super) output: Output,
}

impl CommonArgs {
    /// Returns the cluster configuration, without an etcd binary.
    ///
    /// # Errors
    /// The `kvnode` binary is missing.
    pub(super) fn setup(
        &self,
        shards: u32,
        log_store: Option<String>,
    ) -> Result<ClusterSetup, KvbenchError> {
        let kvnode = kvnode(self.kvnode.as_ref())?;
        let directory = self.dir.clone().unwrap_or_else(std::env::temp_dir);
        Ok(ClusterSetup { kvnode, shards, log_store, directory, ..ClusterSetup::default() })
    }
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Run the full benchmark suite, which takes more than an hour
    Table(TableArgs),
    /// Compare both of Quorate's APIs with etcd, with values of kilobytes and by value size
    ///
    /// Each API and value size has a new cluster, which is filled first; all trials but large and
    /// sweep share one. Requests come from generated stubs that rotate over the nodes,
    /// make one attempt and have a deadline of 20 s. Values are incompressible. Through the etcd
    /// API, both stores get the same Compact requests; the native keyspace has no history. Bytes
    /// written are a node's write_bytes in /proc/PID/io, per byte of the keys and values put.
    /// Linux counts a whole folio for each small write to the preallocated log, so below about
    /// 4 KiB that can be many times what reaches the disk. A run takes about 15 minutes.
    Values(ValuesArgs),
    /// Compare transactions across shards with puts, on one Quorate cluster
    ///
    /// A transfer is a one-shot transaction that increments two accounts. Each round measures, with
    /// the native client: one client's puts of 256 bytes and transfers between two shards; all
    /// clients' puts and transfers between random accounts; and transfers among a few hot accounts,
    /// by one client and by all. The run fails unless the balances add up at the end.
    Txn(TxnArgs),
    /// Measure CRDT keyspaces: latency, throughput, convergence and large sets
    ///
    /// Each trial has a new cluster, uses the native client, and prints its results when it ends.
    /// Updates ask for one copy, and values have 256 bytes. Filling the partition and the large set
    /// stops after 35 s each; the results give the sizes that were reached.
    Crdt(CrdtArgs),
    /// Compare watches and leases with etcd's, and measure the cost of the change history
    ///
    /// Each round has a new cluster of each store, in alternating order, and values have 256 bytes.
    /// Quorate uses the native client. etcd's puts and keep-alives go to its leader. Watchers are
    /// spread over the nodes, with up to 128 on a connection.
    ///
    /// The fan-out trial also measures Quorate's etcd API, with the same client as etcd. The
    /// watchers on a connection either have separate streams or share one, as with etcd's own
    /// client. The native API has only separate streams. Each combination has a new cluster.
    Watch(WatchArgs),
    /// Compare Quorate's etcd API with etcd, using the same client for both
    ///
    /// Each round has a new cluster of each store, in alternating order, and values have 256 bytes.
    /// Requests rotate over the nodes. A list reads all keys in pages of 500, once from each node.
    /// The outage is the longest gap between acknowledged puts when the leader gets SIGKILL.
    Etcd(EtcdApiArgs),
    /// Compare puts and gets with etcd's, with and without TLS and authentication
    ///
    /// Each round has a plain and a secure cluster of each store, in alternating order. Bare
    /// clients rotate over the nodes, and values have 256 bytes. In a secure cluster, clients use
    /// TLS and peers use mutual TLS, with ECDSA P-256 certificates. Each request has the login
    /// token of a user who may read and write one prefix. etcd has its default kind of token and,
    /// if it has --listen-client-http-urls, a port that serves only gRPC.
    Secure(SecureArgs),
    /// Measure backups, restores and mirrors by running kvctl
    ///
    /// Values are 256 random bytes, and backups go to a directory beside the servers' data. Times
    /// cover whole commands with their default settings. Each restore and each put rate has a new
    /// cluster. The mirror's two clusters share this machine, while the peak rate is that of one.
    Backup(BackupArgs),
    /// Measure how soon keys and leases expire, and what a mass expiry costs other writes
    ///
    /// First 50 keys expire one by one. Then --keys keys are due at once, while puts arrive at a
    /// fixed rate. Finally a lease of 2 s becomes due just after its leader gets SIGKILL.
    Expiry(ExpiryArgs),
    /// Measure throughput, memory, disk and restart time as the data grows, beside etcd
    ///
    /// One cluster of each store grows through all sizes. At each, one pass writes the new keys and
    /// another overwrites all keys, in scattered order and with values of 256 bytes. A pass writes
    /// bundles of 128 keys, and ends with single puts from 256 clients, which are measured. Quorate
    /// uses the native client for both, and keeps no history, so etcd is then compacted and
    /// defragmented. Then 64 bare clients read 10,000 of the keys, and all of them. Finally all
    /// nodes are killed with SIGKILL, and timed until they serve reads again. Memory is the highest
    /// peak of a node, and disk the mean. A run with the default sizes takes about an hour.
    Size(SizeArgs),
    /// Measure how throughput grows with the number of nodes, beside etcd; needs root
    ///
    /// Every node of both stores gets the same CPU quota in a cgroup of its own, so that one
    /// machine stands for many slow ones with a shared disk. Each round founds one Quorate cluster
    /// of three nodes with default settings, loads the keys and sets the quotas. Further nodes join
    /// with `kvnode start --join` and no other command, under nine gets for each put. That load
    /// continues until the map has had no change, move or split for --stable-for. If it still
    /// changes after five minutes, the size is measured anyway. Linearizable gets and then puts
    /// follow, from clients that grow with the nodes. A round takes about ten minutes. Its trials
    /// are too short to include storage checkpoints.
    ///
    /// The table shows the number of shards, the time from the start of the new nodes to the last
    /// change of the map, and the requests of the busiest node relative to the mean. Quorate uses
    /// the native client. etcd has a new cluster of each size, and its requests rotate over its
    /// nodes, as with its own client. A warning names each trial that had errors or a change of
    /// leader, whose cluster was not at rest, or that the quota did not limit. The cgroups are
    /// removed on exit or, after SIGKILL, by the next run.
    Scale(ScaleArgs),
    /// Compare kvctl load with kvctl bench put, on one cluster
    ///
    /// Each round runs bench put, and loads a file of new keys, the same keys with other values,
    /// and that file again. Both commands have their default settings and values of 256 bytes.
    Load(LoadArgs),
    /// Measure failed requests and p99 under a cut link or a slow disk, beside etcd; needs root
    ///
    /// Each fault has a new cluster for each of Quorate's APIs and for etcd. Every node has a
    /// network namespace and, for the disk faults, a FUSE file system. Stubs send puts of 2 KiB and
    /// as many linearizable gets at a fixed rate to each node in turn, with a deadline of 2 s and
    /// no retries. Failures count from 10 s after the fault begins. Latencies count from 5 s, and
    /// include the requests that fail. With several shards, every node leads some of them.
    ///
    /// Exits with 3 if Quorate fails a request that counts. A run needs nft, tc, cgroups and FUSE,
    /// and takes about 17 minutes.
    Gray(GrayArgs),
    /// Measure throughput by offered load, for contended keys and large values
    ///
    /// Each load has a new cluster, and stubs that use random nodes and make one attempt. On Linux,
    /// the stubs get a quarter of the cores, at least one, and the nodes get the others. Beside
    /// every loop, there are 10 puts of other keys per second and, except for large puts, a strict
    /// cut every 2 s.
    ///
    /// The capacity is the best rate of 1, 64 and 256 clients in a closed loop, with a deadline of
    /// 20 s. Open loops then offer 0.5, 1, 2 and 5 times that. The best closed loop is repeated
    /// after each, and the peak of an open loop is the mean of the closed loops before and after
    /// it. Twice the capacity is offered three times, or nine for large puts, and the median round
    /// counts. After an overload, the load falls to 0.5. It has recovered at the first of three
    /// seconds without failures whose median latency is within the earlier p99 at that load, or
    /// three times the earlier median. A failed request counts as refused if the node says that it
    /// was not applied, and otherwise has an unknown outcome. A run takes about 13 minutes.
    ///
    /// Exits with 3 if a closed loop has an error, or if a gate is missed at twice the capacity:
    /// 0.9 of the load is sent, it keeps 0.8 of its peak, it recovers within 10 s, and no put of
    /// another key or strict cut fails. For transfers and the lock, at most 1% of the outcomes are
    /// unknown. The median refusal of a transfer takes at most half of the deadline. The peak
    /// varies, so a single round can miss the gate on throughput.
    Overload(OverloadArgs),
    /// Run a no-op server until standard input is closed
    #[command(hide = true)]
    Noop {
        /// Address to listen on
        listen: SocketAddr,
    },
}

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum Output {
    /// A table of medians and ratios
    #[default]
    Table,
    /// One JSON object, which also has the results of each round
    Json,
}

/// Returns a value's name on the command line.
pub(super) fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|it| it.get_name().to_owned()).unwrap_or_default()
}

fn value_size(text: &str) -> Result<u32, String> {
    quorate_util::units::parse_size_in(text, VALUE_SIZE_MIN as u32..=1_048_576)
}

/// Parses a duration from 1 ms to 1 h.
fn duration(text: &str) -> Result<Duration, String> {
    let parsed = quorate_util::units::parse_duration(text);
    let expected = "expected a duration from 1ms to 1h, such as 500ms or 4s";
    let duration = parsed.map_err(|_| expected)?;
    if !(Duration::from_millis(1)..=Duration::from_secs(3_600)).contains(&duration) {
        return Err(expected.to_owned());
    }
    Ok(duration)
}

impl Args {
    /// Returns the benchmark plan.
    ///
    /// # Errors
    /// There are too few connections for the clients, or too few keys for a workload.
    pub(super) fn plan(&self) -> Result<BenchPlan, KvbenchError> {
        let most = self.clients.iter().copied().max().unwrap_or_default();
        let allowed = CALLS_PER_CONNECTION * self.connections;
        // Clients rotate over all nodes, so they may all use the same node at once.
        if most > allowed {
            return Err(KvbenchError::Usage(format!(
                "{most} clients (--clients) may share {} to one node, but a node allows \
                 {CALLS_PER_CONNECTION} requests per connection; use --connections {} or more",
                plural(self.connections, "connection"),
                most.div_ceil(CALLS_PER_CONNECTION)
            )));
        }
        if self.operations.contains(&Workload::Swap) && u64::from(most) > self.keys {
            return Err(KvbenchError::Usage(format!(
                "each of {most} clients (--clients) needs its own keys to swap, but there are {} \
                 (--keys)",
                self.keys
            )));
        }
        if self.operations.contains(&Workload::Bundle) && self.keys < Workload::Bundle.size() {
            return Err(KvbenchError::Usage(format!(
                "a bundle has {} different keys, but there are only {} (--keys)",
                Workload::Bundle.size(),
                self.keys
            )));
        }
        if self.operations.contains(&Workload::Txn) && self.keys < 2 {
            let why = "a transaction has 2 different keys, but there is only 1 (--keys)";
            return Err(KvbenchError::Usage(why.to_owned()));
        }
        let config = TrialConfig {
            keys: self.keys,
            value_size: self.value_size as usize,
            warm_up: self.warm_up,
            duration: self.duration,
            ..TrialConfig::default()
        };
        let mut clients = self.clients.clone();
        clients.sort_unstable();
        clients.dedup();
        let Args { rounds, connections, bare_only, .. } = *self;
        let operations = self.operations.clone();
        Ok(BenchPlan { rounds, operations, clients, connections, bare_only, config })
    }

    /// Returns the cluster configuration.
    ///
    /// # Errors
    /// A binary is missing.
    pub(super) fn setup(&self) -> Result<ClusterSetup, KvbenchError> {
        let setup = self.common.setup(self.shards, self.log_store.clone())?;
        check_versus(self.versus.as_ref())?;
        let with_etcd = !self.common.without_etcd && self.versus.is_none();
        let etcd = with_etcd.then(|| etcd(self.etcd.as_ref())).transpose()?;
        Ok(ClusterSetup { etcd, ..setup })
    }

    /// Returns the number of connections to the whole cluster.
    pub(super) fn total_connections(&self) -> u32 {
        self.connections * NODES as u32
    }
}

/// Locates `kvnode`, by default next to this binary or in `PATH`.
fn kvnode(named: Option<&PathBuf>) -> Result<PathBuf, KvbenchError> {
    let kvnode = match named {
        Some(kvnode) => kvnode.clone(),
        None => match sibling_binary("kvnode")? {
            sibling if sibling.is_file() => sibling,
            missing => in_path("kvnode").unwrap_or(missing),
        },
    };
    if !kvnode.is_file() {
        return Err(KvbenchError::Usage(format!(
            "kvnode not found at {}: build it (cargo build --release --bin kvnode) or specify its \
             path (--kvnode FILE)",
            kvnode.display()
        )));
    }
    Ok(kvnode)
}

fn check_versus(named: Option<&PathBuf>) -> Result<(), KvbenchError> {
    let Some(missing) = named.filter(|other| !other.is_file()) else { return Ok(()) };
    Err(KvbenchError::Usage(format!("kvnode not found at {} (--versus)", missing.display())))
}

/// Locates etcd, by default in `PATH`.
fn etcd(named: Option<&PathBuf>) -> Result<PathBuf, KvbenchError> {
    let none = "etcd not found in PATH: install Debian's etcd-server, specify its path (--etcd \
                FILE), or measure only Quorate (--without-etcd)";
    match named {
        Some(etcd) if !etcd.is_file() => {
            Err(KvbenchError::Usage(format!("etcd not found at {} (--etcd)", etcd.display())))
        }
        Some(etcd) => Ok(etcd.clone()),
        None => in_path("etcd").ok_or_else(|| KvbenchError::Usage(none.to_owned())),
    }
}

fn sibling_binary(name: &str) -> Result<PathBuf, KvbenchError> {
    let this = std::env::current_exe();
    let this = this.map_err(KvbenchError::io("cannot locate the current executable"))?;
    Ok(this.with_file_name(name))
}

fn in_path(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH")?;
    std::env::split_paths(&path).map(|folder| folder.join(name)).find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Args::command().debug_assert();
    }

    #[test]
    fn durations_need_a_unit_and_have_limits() {
        assert_eq!(duration("1500ms"), Ok(Duration::from_millis(1_500)));
        assert_eq!(duration("1h"), Ok(Duration::from_secs(3_600)));
        for text in ["", "4", "0s", "-1s", "61m", "1us"] {
            let message = duration(text).unwrap_err();
            assert!(message.contains("expected a duration from 1ms to 1h"), "{text}: {message}");
        }
    }

    #[test]
    fn too_few_connections_or_keys_are_rejected() {
        let plan = |list: &str| Args::parse_from(["kvbench", "--clients", list]).plan();
        assert_eq!(plan("256,1,256").unwrap().clients, [1, 256]);
        let message = plan("4,700").unwrap_err().to_string();
        assert!(message.starts_with("700 clients (--clients) may share 1 connection"));
        assert!(message.ends_with("use --connections 3 or more"), "{message}");
        let plan = |keys: &str| {
            let arguments = ["kvbench", "--operations=put,swap", "--clients=9", "--keys", keys];
            Args::parse_from(arguments).plan()
        };
        assert!(plan("9").is_ok());
        let message = plan("8").unwrap_err().to_string();
        assert!(message.contains("there are 8 (--keys)"), "{message}");
        let plan = Args::parse_from(["kvbench", "--operations=bundle", "--keys=127"]).plan();
        let message = plan.unwrap_err().to_string();
        assert!(message.starts_with("a bundle has 128 different keys"), "{message}");
        let plan = Args::parse_from(["kvbench", "--operations=txn", "--keys=1"]).plan();
        let message = plan.unwrap_err().to_string();
        assert!(message.starts_with("a transaction has 2 different keys"), "{message}");
    }

    #[test]
    fn a_missing_binary_is_reported() {
        let setup = |more: &[&str]| {
            let args = ["kvbench"].iter().chain(more);
            Args::parse_from(args).setup().unwrap_err().to_string()
        };
        let message = setup(&["--without-etcd", "--kvnode", "/none/kvnode"]);
        assert!(message.contains("/none/kvnode: build it"), "{message}");
        let message = setup(&["--kvnode", "/proc/self/exe", "--etcd", "/none/etcd"]);
        assert_eq!(message, "etcd not found at /none/etcd (--etcd)");
    }
}
