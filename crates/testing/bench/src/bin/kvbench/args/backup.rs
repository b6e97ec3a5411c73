//! The command line of `kvbench backup`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ValueEnum, value_parser};

use super::{CALLS_PER_CONNECTION, CommonArgs, SHARDS, duration};

#[derive(Debug, clap::Args)]
pub(crate) struct BackupArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Release build of kvctl [default: kvctl next to kvnode]
    #[arg(long, value_name = "FILE")]
    pub(crate) kvctl: Option<PathBuf>,

    /// Trials to run
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(default_value = "copy,latency,mirror")]
    pub(crate) only: Vec<BackupTrial>,

    /// Number of shards, each with three replicas
    #[arg(long, value_name = "N", default_value_t = SHARDS)]
    #[arg(value_parser = value_parser!(u32).range(1..=4096))]
    pub(crate) shards: u32,

    /// Number of keys to copy. Memory is also measured with a tenth of them
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    #[arg(value_parser = value_parser!(u32).range(10..=100_000_000))]
    pub(crate) keys: u32,

    /// Number of concurrent clients that measure the unary and the peak put rate
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(CALLS_PER_CONNECTION)))]
    pub(crate) clients: u32,

    /// Puts per second whose latency is measured with and without a backup
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    #[arg(value_parser = value_parser!(u32).range(10..=1_000_000))]
    pub(crate) foreground_rate: u32,

    /// Number of rounds of dumps and backups; ratios are taken within each. The rest runs once
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,

    /// Measured duration of each load. The mirror's lasts four times as long
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration)]
    pub(crate) duration: Duration,
}

/// A trial of `kvbench backup`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum BackupTrial {
    /// The rate and memory of backups and restores
    Copy,
    /// The latency of puts during a backup
    Latency,
    /// The age of a standby's checkpoint at half of the source's peak put rate
    Mirror,
}
