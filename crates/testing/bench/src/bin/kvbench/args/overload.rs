//! The command line of `kvbench overload`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{ValueEnum, value_parser};

use super::{CommonArgs, SHARDS, duration};

#[derive(Debug, clap::Args)]
pub(crate) struct OverloadArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Loads to measure
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(default_value = "transfers,hot-key,lock,large-puts")]
    pub(crate) only: Vec<OverloadKind>,

    /// Number of shards, each with three replicas
    #[arg(long, value_name = "N", default_value_t = SHARDS)]
    #[arg(value_parser = value_parser!(u32).range(1..=4096))]
    pub(crate) shards: u32,

    /// Deadline of each request in the open loops
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = duration)]
    pub(crate) deadline: Duration,

    /// Measured duration of each open loop, after a warm-up of a third of that; closed loops take
    /// half as long
    #[arg(long, value_name = "DURATION", default_value = "9s", value_parser = duration)]
    pub(crate) duration: Duration,

    /// Also plot throughput by offered load to this SVG file
    #[arg(long, value_name = "FILE")]
    pub(crate) plot: Option<PathBuf>,
}

/// A load of `kvbench overload`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum OverloadKind {
    /// Transactions that increment two of 10 accounts
    Transfers,
    /// Puts of 1 KiB to one key
    HotKey,
    /// Acquiring and releasing one lock; a wait that ends without it counts as refused
    Lock,
    /// Puts of 256 KiB to 256 keys
    LargePuts,
}
