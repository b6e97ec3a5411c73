//! Arguments of `bench`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::duration;

/// Arguments of `bench`.
#[derive(Debug, Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    pub command: BenchCommand,
}

/// The workloads.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Benchmark writes, each with a new value
    Put(LoadShape),
    /// Benchmark reads at the --consistency level, after writing the keys
    Get(LoadShape),
    /// Benchmark a mix of reads and writes
    Mixed {
        /// Percentage of operations that are reads
        #[arg(long, value_name = "PERCENT", default_value_t = 50)]
        #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
        reads: u8,

        #[command(flatten)]
        shape: LoadShape,
    },
}

/// Arguments shared by all workloads.
#[derive(Clone, Debug, Args)]
pub struct LoadShape {
    /// Number of clients, each with one operation in flight; ignored with --rate
    #[arg(long, value_name = "N", default_value_t = 64)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub clients: u32,

    /// Number of connections that the clients share [default: one per 64 clients]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub connections: Option<u32>,

    /// Duration of the measurement
    #[arg(long, value_name = "DURATION", default_value = "10s")]
    #[arg(value_parser = duration::parse_positive)]
    pub duration: Duration,

    /// Stop after N operations, even before the duration has passed
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub count: Option<u64>,

    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256)]
    #[arg(value_parser = |text: &str| quorate_units::parse_size_in(text, 16..=1_048_576))]
    pub value_size: u32,

    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,

    /// Distribution of the keys
    #[arg(long, value_enum, default_value_t)]
    pub distribution: Distribution,

    /// Prefix of every key
    #[arg(long, value_name = "PREFIX", default_value = "bench/")]
    pub key_prefix: String,

    /// Open loop: start N operations per second, without waiting for responses
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,

    /// With --rate: maximum number of operations in flight; others are skipped and counted
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub in_flight: u32,

    /// Disable retries
    #[arg(long)]
    pub no_retries: bool,

    /// Send each operation as a unary RPC instead of pipelining
    #[arg(long)]
    pub unary: bool,

    /// Random seed for choosing keys
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub seed: u64,
}

/// Distributions of the keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Distribution {
    /// All keys are equally likely
    #[default]
    Uniform,
    /// A few keys are hot (Zipf, exponent 0.99)
    Zipf,
}
