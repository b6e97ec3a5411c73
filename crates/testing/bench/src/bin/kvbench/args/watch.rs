//! The command line of `kvbench watch`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ValueEnum, value_parser};

use super::{CALLS_PER_CONNECTION, CommonArgs, SHARDS, duration, etcd};
use crate::cluster::ClusterSetup;
use crate::error::KvbenchError;

#[derive(Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// etcd binary, version 3.4 or later [default: etcd in PATH]
    #[arg(long, value_name = "FILE", conflicts_with = "without_etcd")]
    etcd: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Trials to run
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(default_value = "latency,fan-out,stalled,history,leases")]
    pub(crate) only: Vec<WatchTrial>,

    /// Number of Quorate shards, each with three replicas
    #[arg(long, value_name = "N", default_value_t = SHARDS)]
    #[arg(value_parser = value_parser!(u32).range(1..=4096))]
    shards: u32,

    /// Retention of Quorate's change history. A short one makes the trials include trimming
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration)]
    pub(crate) retention: Duration,

    /// Number of concurrent writers
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(CALLS_PER_CONNECTION)))]
    pub(crate) clients: u32,

    /// Number of watchers in the fan-out trial
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    #[arg(value_parser = value_parser!(u32).range(1..=30_000))]
    pub(crate) watchers: u32,

    /// Number of events for each of those watchers
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    #[arg(value_parser = value_parser!(u32).range(1..=100_000))]
    pub(crate) events: u32,

    /// Number of leases, each with one key
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = value_parser!(u32).range(1..=50_000))]
    pub(crate) leases: u32,

    /// Time to live of the leases
    #[arg(long, value_name = "SECONDS", default_value_t = 5)]
    #[arg(value_parser = value_parser!(u32).range(2..=3_600))]
    pub(crate) ttl: u32,

    /// How long to keep the leases alive after the last is granted
    #[arg(long, value_name = "DURATION", default_value = "15s", value_parser = duration)]
    pub(crate) hold: Duration,

    /// Number of rounds; ratios are taken within each. The lease trial runs once
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,

    /// Measured duration of each load
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = duration)]
    pub(crate) duration: Duration,
}

/// A trial of `kvbench watch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum WatchTrial {
    /// The time from sending a put to receiving its event, one at a time
    Latency,
    /// Events per second to many watchers of one prefix, from the first put to the last event
    FanOut,
    /// The latency of puts with and without a watcher that reads nothing
    Stalled,
    /// Quorate's put throughput with and without a change history
    History,
    /// Leases that expire although they are kept alive
    Leases,
}

impl WatchArgs {
    /// Returns the cluster configuration.
    ///
    /// # Errors
    /// A binary is missing.
    pub(crate) fn setup(&self) -> Result<ClusterSetup, KvbenchError> {
        let etcd = (!self.common.without_etcd).then(|| etcd(self.etcd.as_ref())).transpose()?;
        Ok(ClusterSetup { etcd, ..self.common.setup(self.shards, None)? })
    }
}
