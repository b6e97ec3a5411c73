//! The command line of `kvbench txn`.

use std::time::Duration;

use clap::value_parser;

use super::{CALLS_PER_CONNECTION, CommonArgs, SHARDS, duration};

#[derive(Debug, clap::Args)]
pub(crate) struct TxnArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Number of shards, each with three replicas
    #[arg(long, value_name = "N", default_value_t = SHARDS)]
    #[arg(value_parser = value_parser!(u32).range(2..=4096))]
    pub(crate) shards: u32,

    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(CALLS_PER_CONNECTION)))]
    pub(crate) clients: u32,

    /// Number of accounts, and of keys for puts
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = value_parser!(u32).range(100..=1_000_000))]
    pub(crate) accounts: u32,

    /// Number of accounts in the contended trial
    #[arg(long, value_name = "N", default_value_t = 10)]
    #[arg(value_parser = value_parser!(u32).range(2..=100))]
    pub(crate) hot_accounts: u32,

    /// Number of rounds; ratios are taken within each
    #[arg(long, value_name = "N", default_value_t = 5)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,

    /// Measured duration of each trial, after a warm-up of a quarter of that
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = duration)]
    pub(crate) duration: Duration,
}
