//! The command line of `kvbench expiry`.

use std::time::Duration;

use clap::value_parser;

use super::{CommonArgs, SHARDS, duration};

#[derive(Debug, clap::Args)]
pub(crate) struct ExpiryArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Number of shards, each with three replicas
    #[arg(long, value_name = "N", default_value_t = SHARDS)]
    #[arg(value_parser = value_parser!(u32).range(1..=4096))]
    pub(crate) shards: u32,

    /// Number of keys that are due at once
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = value_parser!(u32).range(100..=100_000_000))]
    pub(crate) keys: u32,

    /// Puts per second whose latency is measured before and during the expiry
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    #[arg(value_parser = value_parser!(u32).range(10..=1_000_000))]
    pub(crate) foreground_rate: u32,

    /// Measured duration of the puts before the expiry
    #[arg(long, value_name = "DURATION", default_value = "5s", value_parser = duration)]
    pub(crate) duration: Duration,
}
