//! The command line of `kvbench crdt`.

use std::time::Duration;

use clap::{ValueEnum, value_parser};

use super::{CALLS_PER_CONNECTION, CommonArgs, SHARDS, duration};

#[derive(Debug, clap::Args)]
pub(crate) struct CrdtArgs {
    #[command(flatten)]
    pub(crate) common: CommonArgs,

    /// Trials to run
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    #[arg(default_value = "latency,throughput,convergence,large-set")]
    pub(crate) only: Vec<CrdtTrial>,

    /// Number of shards of each keyspace, each with three replicas
    #[arg(long, value_name = "N", default_value_t = SHARDS)]
    #[arg(value_parser = value_parser!(u32).range(1..=256))]
    pub(crate) shards: u32,

    /// Number of concurrent clients
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = value_parser!(u32).range(1..=i64::from(CALLS_PER_CONNECTION)))]
    pub(crate) clients: u32,

    /// Round-trip time between nodes in the latency trial
    #[arg(long, value_name = "DURATION", default_value = "50ms", value_parser = duration)]
    pub(crate) round_trip: Duration,

    /// Number of updates during the partition
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub(crate) updates: u64,

    /// Number of members of the large set
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    #[arg(value_parser = value_parser!(u64).range(1..=100_000_000))]
    pub(crate) members: u64,

    /// Number of rounds of the throughput trial; ratios are taken within each
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=1_000))]
    pub(crate) rounds: u32,

    /// Measured duration of each load
    #[arg(long, value_name = "DURATION", default_value = "1500ms", value_parser = duration)]
    pub(crate) duration: Duration,
}

/// A trial of `kvbench crdt`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum CrdtTrial {
    /// One client's updates and quorum puts, with a delay between nodes
    Latency,
    /// Updates, which are unary RPCs, against unary puts and against pipelined ones, the default
    Throughput,
    /// The time from healing a three-way partition until every node has every update
    Convergence,
    /// Adds to a large set and to small ones
    LargeSet,
}
