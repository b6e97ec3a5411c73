//! The command line of `kvbench etcd`.

use std::path::PathBuf;
use std::time::Duration;

use clap::value_parser;

use super::{CALLS_PER_CONNECTION, CommonArgs, SHARDS, duration, etcd};
use crate::cluster::ClusterSetup;
use crate::error::KvbenchError;

#[derive(Debug, clap::Args)]
pub(crate) struct EtcdApiArgs {
    /// etcd binary, version 3.4 or later [default: etcd in PATH]
    #[arg(long, value_name = "FILE")]
    etcd: Option<PathBuf>,

    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=1_000_000))]
    pub(crate) keys: u64,

    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(CALLS_PER_CONNECTION)))]
    pub(crate) clients: u32,

    /// Number of times that the leader is killed in each round
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=100))]
    pub(crate) kills: u32,

    /// Number of rounds; ratios are taken within each
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,

    /// Measured duration of each load
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = duration)]
    pub(crate) duration: Duration,
}

impl EtcdApiArgs {
    /// Returns the cluster configuration.
    ///
    /// # Errors
    /// A binary is missing, or etcd is excluded.
    pub(crate) fn setup(&self) -> Result<ClusterSetup, KvbenchError> {
        if self.common.without_etcd {
            return Err(KvbenchError::Usage("kvbench etcd does not support --without-etcd".into()));
        }
        let etcd = Some(etcd(self.etcd.as_ref())?);
        Ok(ClusterSetup { etcd, ..self.common.setup(SHARDS, None)? })
    }
}
