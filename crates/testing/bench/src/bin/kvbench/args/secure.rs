//! The command line of `kvbench secure`.

use std::path::PathBuf;
use std::time::Duration;

use clap::value_parser;

use super::{CALLS_PER_CONNECTION, CommonArgs, SHARDS, duration, etcd};
use crate::cluster::ClusterSetup;
use crate::error::KvbenchError;

#[derive(Debug, clap::Args)]
pub(crate) struct SecureArgs {
    /// etcd binary, version 3.4 or later [default: etcd in PATH]
    #[arg(long, value_name = "FILE", conflicts_with = "without_etcd")]
    etcd: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Numbers of concurrent clients, each measured separately
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "64")]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(CALLS_PER_CONNECTION)))]
    pub(crate) clients: Vec<u32>,

    /// Number of distinct keys, all loaded before the workloads run
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=1_000_000))]
    pub(crate) keys: u64,

    /// Number of rounds; ratios are taken within each
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,

    /// Measured duration of each trial, after a warm-up of a quarter of that
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = duration)]
    pub(crate) duration: Duration,
}

impl SecureArgs {
    /// Returns the configuration of the plain clusters.
    ///
    /// # Errors
    /// A binary is missing.
    pub(crate) fn setup(&self) -> Result<ClusterSetup, KvbenchError> {
        let etcd = (!self.common.without_etcd).then(|| etcd(self.etcd.as_ref())).transpose()?;
        Ok(ClusterSetup { etcd, ..self.common.setup(SHARDS, None)? })
    }
}
