//! The command lines of `kvbench size` and `kvbench load`.

use std::path::PathBuf;
use std::time::Duration;

use clap::value_parser;

use super::{CommonArgs, SHARDS, duration, etcd};
use crate::cluster::ClusterSetup;
use crate::error::KvbenchError;

#[derive(Debug, clap::Args)]
pub(crate) struct SizeArgs {
    /// etcd binary [default: etcd in PATH]
    #[arg(long, value_name = "FILE", conflicts_with = "without_etcd")]
    etcd: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Number of Quorate shards, each with three replicas
    #[arg(long, value_name = "N", default_value_t = SHARDS)]
    #[arg(value_parser = value_parser!(u32).range(1..=4096))]
    shards: u32,

    /// Numbers of keys at which to measure
    #[arg(long, value_name = "N,…", value_delimiter = ',')]
    #[arg(default_values_t = [500_000, 1_000_000, 5_000_000])]
    #[arg(value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    pub(crate) keys: Vec<u64>,

    /// Number of single puts that end each pass over the keys, and give its rate
    #[arg(long, value_name = "N", default_value_t = 250_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=1_000_000_000))]
    pub(crate) puts: u64,

    /// Measured duration of each trial of reads
    #[arg(long, value_name = "DURATION", default_value = "8s", value_parser = duration)]
    pub(crate) duration: Duration,

    /// Also plot throughput, memory and disk by number of keys to this SVG file
    #[arg(long, value_name = "FILE")]
    pub(crate) plot: Option<PathBuf>,
}

impl SizeArgs {
    /// Returns the cluster configuration.
    ///
    /// # Errors
    /// A binary is missing.
    pub(crate) fn setup(&self) -> Result<ClusterSetup, KvbenchError> {
        let etcd = (!self.common.without_etcd).then(|| etcd(self.etcd.as_ref())).transpose()?;
        Ok(ClusterSetup { etcd, ..self.common.setup(self.shards, None)? })
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct LoadArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Release build of kvctl [default: kvctl next to kvnode]
    #[arg(long, value_name = "FILE")]
    pub(crate) kvctl: Option<PathBuf>,

    /// Number of shards, each with three replicas
    #[arg(long, value_name = "N", default_value_t = SHARDS)]
    #[arg(value_parser = value_parser!(u32).range(1..=4096))]
    pub(crate) shards: u32,

    /// Number of records in each file
    #[arg(long, value_name = "N", default_value_t = 300_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub(crate) keys: u64,

    /// Number of rounds; ratios are taken within each
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,

    /// Duration of kvctl bench put
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration)]
    pub(crate) duration: Duration,
}
