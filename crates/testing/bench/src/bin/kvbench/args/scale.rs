//! The command line of `kvbench scale`.

use std::path::PathBuf;
use std::time::Duration;

use clap::value_parser;

use super::{CALLS_PER_CONNECTION, CommonArgs, duration, etcd, value_size};
use crate::cluster::ClusterSetup;
use crate::error::KvbenchError;
use crate::quota::Quota;
use crate::testbed::plural;

#[derive(Debug, clap::Args)]
pub(crate) struct ScaleArgs {
    /// etcd binary, version 3.4 or later [default: etcd in PATH]
    #[arg(long, value_name = "FILE", conflicts_with = "without_etcd")]
    etcd: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Sizes at which Quorate's cluster is measured as it grows
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "3,6,12")]
    #[arg(value_parser = value_parser!(u32).range(3..=64))]
    pub(crate) nodes: Vec<u32>,

    /// Sizes of etcd's clusters
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "3,5")]
    #[arg(value_parser = value_parser!(u32).range(3..=64))]
    pub(crate) etcd_nodes: Vec<u32>,

    /// CPU quota of each node, in percent of one core; all nodes together should get no more than
    /// half of the machine
    #[arg(long, value_name = "PERCENT", default_value_t = 8)]
    #[arg(value_parser = value_parser!(u32).range(1..=6_400))]
    pub(crate) cpu: u32,

    /// Period of the quota; a node may stall for this long, so keep it far below election timeouts
    #[arg(long, value_name = "DURATION", default_value = "50ms", value_parser = duration)]
    period: Duration,

    /// How long the map must stay unchanged under load before a size is measured; the cluster can
    /// take a minute to react to uneven load
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = duration)]
    pub(crate) stable_for: Duration,

    /// Number of concurrent clients for each node
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_024))]
    pub(crate) clients_per_node: u32,

    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub(crate) keys: u64,

    /// Size of each value
    #[arg(long, value_name = "BYTES", default_value = "1KiB", value_parser = value_size)]
    pub(crate) value_size: u32,

    /// Number of rounds, each of which grows a new cluster; ratios are taken within each
    #[arg(long, value_name = "N", default_value_t = 1)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,

    /// Measured duration of each trial
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    pub(crate) duration: Duration,

    /// Warm-up time before each trial
    #[arg(long, value_name = "DURATION", default_value = "1500ms", value_parser = duration)]
    pub(crate) warm_up: Duration,

    /// Also plot throughput, shards and balance by number of nodes to this SVG file
    #[arg(long, value_name = "FILE")]
    pub(crate) plot: Option<PathBuf>,
}

impl ScaleArgs {
    /// Returns the cluster configuration, with the default number of shards.
    ///
    /// # Errors
    /// A binary is missing.
    pub(crate) fn setup(&self) -> Result<ClusterSetup, KvbenchError> {
        let etcd = (!self.common.without_etcd).then(|| etcd(self.etcd.as_ref())).transpose()?;
        Ok(ClusterSetup { etcd, ..self.common.setup(0, None)? })
    }

    /// Returns the quota of each node.
    ///
    /// # Errors
    /// Linux would reject it.
    pub(crate) fn quota(&self) -> Result<Quota, KvbenchError> {
        let (time, period) = (self.period * self.cpu / 100, self.period);
        if time < Duration::from_millis(1) || period > Duration::from_secs(1) {
            return Err(KvbenchError::Usage(format!(
                "{}% (--cpu) of {period:?} (--period) is {time:?}, but Linux needs a quota of at \
                 least 1ms and a period of at most 1s",
                self.cpu
            )));
        }
        Ok(Quota { time, period })
    }

    /// Returns the connections to each node, which suffice if all clients wait for one node.
    pub(crate) fn connections(&self, nodes: u32) -> u32 {
        (nodes * self.clients_per_node).div_ceil(CALLS_PER_CONNECTION)
    }

    /// Describes the run's parameters, for printing below the table.
    pub(crate) fn legend(&self) -> String {
        let ScaleArgs { cpu, period, duration, keys, value_size, .. } = self;
        format!(
            "medians over {} with trials of {duration:?}; {keys} keys, values of {value_size} \
             bytes; for each node {cpu}% of a core in every {period:?} and {}",
            plural(self.rounds, "round"),
            plural(self.clients_per_node, "client"),
        )
    }
}
