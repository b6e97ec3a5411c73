//! The command line of `kvbench gray`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ValueEnum, value_parser};

use super::{CommonArgs, SHARDS, duration, etcd};
use crate::cluster::ClusterSetup;
use crate::error::KvbenchError;

#[derive(Debug, clap::Args)]
pub(crate) struct GrayArgs {
    /// etcd binary, version 3.4 or later [default: etcd in PATH]
    #[arg(long, value_name = "FILE", conflicts_with = "without_etcd")]
    etcd: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Faults to measure
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(
        default_value = "link,one-way,leader-disk,follower-disk,reads,loss,mtu,narrow,cpu,freeze"
    )]
    pub(crate) only: Vec<GrayFault>,

    /// Number of shards for the native API. The leader is that of the first
    #[arg(long, value_name = "N", default_value_t = SHARDS)]
    #[arg(value_parser = value_parser!(u32).range(1..=4096))]
    shards: u32,

    /// Requests per second
    #[arg(long, value_name = "N", default_value_t = 300)]
    #[arg(value_parser = value_parser!(u32).range(6..=5_000))]
    pub(crate) rate: u32,

    /// How long each fault lasts once its failures count; half as long is measured before it
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    pub(crate) duration: Duration,
}

/// A fault of `kvbench gray`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum GrayFault {
    /// All packets between the leader and one follower are dropped
    Link,
    /// The same, only for the connections that the leader opens
    OneWay,
    /// Each sync of the leader takes 1.5 s longer
    LeaderDisk,
    /// Each sync of one follower takes 1.5 s longer
    FollowerDisk,
    /// Each read and sync of the leader's disk takes 100 ms longer, and its caches are cold
    Reads,
    /// 10% of the packets between the leader and its peers are dropped. For this fault and the
    /// following ones, only requests through the other nodes count
    Loss,
    /// Those of these packets that exceed 1,400 bytes are dropped
    Mtu,
    /// The leader's network carries 0.5 Mbit/s
    Narrow,
    /// The leader gets 2% of a CPU
    Cpu,
    /// The leader is paused for 3 s in every 11; failures and latencies count from the third pause
    Freeze,
}

impl GrayArgs {
    /// Returns the cluster configuration.
    ///
    /// # Errors
    /// A binary is missing.
    pub(crate) fn setup(&self) -> Result<ClusterSetup, KvbenchError> {
        let etcd = (!self.common.without_etcd).then(|| etcd(self.etcd.as_ref())).transpose()?;
        Ok(ClusterSetup { etcd, ..self.common.setup(self.shards, None)? })
    }
}
