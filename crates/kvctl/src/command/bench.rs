//! `bench`: measures throughput and latency.

use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use quorate_loadgen::{
    CrdtPlan, LoadPlan, LoadProgress, LoadReport, OperationMix, OperationReport,
};
use serde_json::Value;

use super::crdt::CrdtKeyspace;
use crate::cli::crdt::UpdateArgs;
use crate::cli::{Format, WriteArgs};
use crate::context::{Context, client_config, new_client};
use crate::duration;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::describe::plural;
use crate::output::json::Object;
use crate::output::table::{Align, Column, Severity, Table};
use crate::output::{describe, note, waiting};
use crate::wire::{AckLevel, MapKeyspace, Partitioner, std_duration};

const COLUMNS: [Column; 9] = [
    Column("OPERATION", Align::Left),
    Column("COUNT", Align::Right),
    Column("PER SECOND", Align::Right),
    Column("FAILED", Align::Right),
    Column("P50", Align::Right),
    Column("P90", Align::Right),
    Column("P99", Align::Right),
    Column("P99.9", Align::Right),
    Column("MAX", Align::Right),
];

/// The default number of clients per connection. With more, the connection's task becomes the
/// bottleneck.
const CLIENTS_PER_CONNECTION: u32 = 64;

/// Arguments of `bench`.
#[derive(Debug, Args)]
pub struct BenchArgs {
    #[command(subcommand)]
    pub command: BenchCommand,
}

/// The workloads.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Benchmark writes, each with a new value, or the updates of a CRDT keyspace
    Put(WorkloadArgs),
    /// Benchmark appends to a round-robin keyspace
    Append(WorkloadArgs),
    /// Benchmark reads at the --consistency level, after writing the keys
    Get(WorkloadArgs),
    /// Benchmark transactions that each move 1 between two of --keys accounts
    Transfer(WorkloadArgs),
    /// Benchmark a mix of reads and writes
    Mixed {
        /// Percentage of operations that are reads
        #[arg(long = "reads", id = "read_percent", value_name = "PERCENT", default_value_t = 50)]
        #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
        reads: u8,

        #[command(flatten)]
        workload: WorkloadArgs,
    },
}

/// Arguments shared by all workloads.
#[derive(Clone, Debug, Args)]
pub struct WorkloadArgs {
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
    #[arg(value_parser = |text: &str| quorate_util::units::parse_size_in(text, 16..=1_048_576))]
    pub value_size: u32,

    /// Number of distinct keys
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub keys: u64,

    /// Distribution of the keys
    #[arg(long, value_enum, default_value_t)]
    pub distribution: Distribution,

    /// Prefix of every key; in a list keyspace it follows each listed value, unless it begins with
    /// one
    #[arg(long, value_name = "PREFIX", default_value = "bench/")]
    #[arg(alias = "prefix")]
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

    #[command(flatten)]
    pub write: WriteArgs,

    #[command(flatten)]
    pub crdt: UpdateArgs,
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

pub async fn run(context: &mut Context, args: BenchArgs) -> Result<Exit> {
    let must_append = matches!(args.command, BenchCommand::Append(_));
    let (kind, workload) = match args.command {
        BenchCommand::Put(workload) | BenchCommand::Append(workload) => {
            (OperationMix::Put, workload)
        }
        BenchCommand::Transfer(workload) if workload.keys < 2 => {
            return Err(Failure::usage("bench transfer needs --keys of at least 2"));
        }
        BenchCommand::Transfer(workload) => (OperationMix::Transfer, workload),
        BenchCommand::Get(workload) => (OperationMix::Get, workload),
        BenchCommand::Mixed { reads, workload } => (OperationMix::Mixed { reads }, workload),
    };
    let timeout = context.global.timeout.unwrap_or(Duration::from_secs(30));
    let connections =
        workload.connections.unwrap_or(workload.clients.div_ceil(CLIENTS_PER_CONNECTION));
    context.ack = workload.write.ack();
    let mut config = client_config(&context.global)?.timeout(timeout).ack(context.ack);
    if workload.no_retries {
        config = config.without_retries();
    }
    if workload.unary {
        config = config.unary();
    }
    let clients = (0..connections).map(|_| new_client(&context.global, config.clone()));
    let clients = clients.collect::<Result<Vec<_>>>()?;
    let keyspace = check_keyspace(context, must_append).await?;
    if kind == OperationMix::Transfer && keyspace.partitioner() == Partitioner::RoundRobin {
        return Err(Failure::usage("bench transfer cannot use a round-robin keyspace"));
    }
    if kind == OperationMix::Transfer {
        CrdtKeyspace::forbid(context).await?;
    }
    let UpdateArgs { copies, replica } = workload.crdt;
    let crdt = CrdtKeyspace::find(context, replica).await?.map(|keyspace| CrdtPlan {
        kind: keyspace.kind,
        copies: copies.unwrap_or(1.into()),
        node: keyspace.node,
    });
    let plan = LoadPlan {
        kind,
        clients: workload.clients,
        duration: workload.duration,
        count: workload.count,
        value_size: workload.value_size as usize,
        keys: workload.keys,
        distribution: match workload.distribution {
            Distribution::Uniform => quorate_loadgen::Distribution::Uniform,
            Distribution::Zipf => quorate_loadgen::Distribution::Zipf,
        },
        key_prefixes: key_prefixes(&keyspace, workload.key_prefix),
        appends: keyspace.partitioner() == Partitioner::RoundRobin,
        crdt,
        rate: workload.rate,
        in_flight: workload.in_flight,
        seed: workload.seed,
        level: context.global.level(),
        max_staleness: context.global.max_staleness,
        timeout,
    };
    let progress = Arc::new(LoadProgress::default());
    context.interrupt.defer_first_signal();
    let interrupt = context.interrupt.clone();
    let running = quorate_loadgen::run(&clients, plan.clone(), Arc::clone(&progress));
    let stop = async {
        interrupt.first().await;
        progress.end();
        interrupt.grace_over().await;
        Failure::new(interrupt.exit().0, "interrupted; the requests in flight got no response")
    };
    // A read benchmark writes its keys first; writes are in flight only until then.
    let in_flight = interrupt.write_in_flight();
    let until_measuring = async {
        progress.wait_for_measurement().await;
        if kind == OperationMix::Get {
            drop(in_flight);
        }
        std::future::pending().await
    };
    let report = tokio::select! {
        report = waiting::show_progress(&progress, plan.duration, running) => report,
        failure = stop => return Err(failure),
        never = until_measuring => never,
    };
    let report = report.map_err(failed)?;
    print(context, &plan, connections, &report)?;
    Ok(exit(&report))
}

/// Returns the keyspace. Reports now what would make every operation fail, or make the run measure
/// another acknowledgement level.
async fn check_keyspace(context: &Context, must_append: bool) -> Result<MapKeyspace> {
    context.wait_for("the cluster map", context.client.map()).await?;
    let keyspace = context.keyspace().await?.unwrap_or_default();
    let appends = keyspace.partitioner() == Partitioner::RoundRobin;
    if must_append && !appends {
        return Err(Failure::usage("bench append needs a round-robin keyspace; name one with -k"));
    }
    let settings = keyspace.settings();
    if settings.ack() == AckLevel::All {
        context.report_delivered_ack(AckLevel::All);
    } else if appends || settings.async_lag.as_ref().is_none_or(|lag| std_duration(lag).is_zero()) {
        context.report_delivered_ack(AckLevel::Quorum);
    }
    Ok(keyspace)
}

/// Spreads the keys over the values of a list keyspace, unless `prefix` selects one.
fn key_prefixes(keyspace: &MapKeyspace, prefix: String) -> Vec<String> {
    let values = keyspace.partitions.iter().flat_map(|partition| &partition.values);
    let listed: Vec<String> = values.map(|value| format!("{value}/")).collect();
    if listed.is_empty() || listed.iter().any(|value| prefix.starts_with(value)) {
        return vec![prefix];
    }
    listed.into_iter().map(|value| value + &prefix).collect()
}

fn failed(error: quorate_loadgen::BenchError) -> Failure {
    let message = error.to_string();
    match error {
        quorate_loadgen::BenchError::Preload(error) => Failure { message, ..Failure::from(error) },
        quorate_loadgen::BenchError::Worker(_) => Failure::new(Exit::Bug, message),
    }
}

fn exit(report: &LoadReport) -> Exit {
    let failed: u64 = report.operations().map(|(_, operation)| operation.failed()).sum();
    match (report.put.unknown, failed) {
        (1.., _) => Exit::Unknown,
        _ if report.ended_early => Exit::Interrupted,
        (0, 0) => Exit::Done,
        (0, _) => Exit::Unavailable,
    }
}

fn print(
    context: &mut Context,
    plan: &LoadPlan,
    connections: u32,
    report: &LoadReport,
) -> Result<()> {
    match context.output.format_or(Format::Table) {
        Format::Json => {
            for (name, operation) in report.operations() {
                context.output.json(&json(name, operation, plan, connections, report))?;
            }
        }
        Format::Raw | Format::Tsv => {
            for (name, operation) in report.operations() {
                let latency = operation.latencies.summary();
                let times = [latency.p50, latency.p90, latency.p99, latency.p999, latency.max];
                let mut cells = vec![
                    name.to_owned(),
                    operation.succeeded().to_string(),
                    format!("{:.1}", report.rate(operation)),
                    operation.failed().to_string(),
                ];
                cells.extend(times.map(|time| time.as_micros().to_string()));
                context.output.line(cells.join("\t"))?;
            }
        }
        Format::Table => {
            let mut table = Table::new(&COLUMNS);
            for (name, operation) in report.operations() {
                let latency = operation.latencies.summary();
                let times = [latency.p50, latency.p90, latency.p99, latency.p999, latency.max];
                let mut cells = vec![
                    name.to_owned(),
                    describe::count(operation.succeeded()),
                    describe::count(report.rate(operation) as u64),
                    describe::count(operation.failed()),
                ];
                cells.extend(times.map(duration::show));
                let severity =
                    if operation.failed() > 0 { Severity::Warning } else { Severity::Plain };
                table.row(severity, cells);
            }
            context.output.table(&table)?;
            let load = match plan.rate {
                None => plural(plan.clients.into(), "client"),
                Some(rate) => format!("{} started per second", plural(rate.into(), "operation")),
            };
            let data = match plan.kind {
                OperationMix::Transfer => plural(plan.keys, "account"),
                _ if plan.crdt.is_some_and(|it| it.kind.is_counter()) => {
                    plural(plan.keys, "counter")
                }
                _ => format!("values of {}", plural(plan.value_size as u64, "byte")),
            };
            note(format!(
                "{load} on {}, {}, {data}",
                plural(connections.into(), "connection"),
                duration::show(report.elapsed),
            ));
            for (name, operation) in report.operations() {
                for (reason, count) in &operation.failures {
                    let sentence = operation.messages.get(reason).map_or("", String::as_str);
                    note(format!("{name}: {count} failed with {reason}, first: {sentence}"));
                }
                if operation.unknown > 0 {
                    note(format!(
                        "{name}: {} of the failures have an unknown outcome",
                        operation.unknown
                    ));
                }
                if operation.late > 0 {
                    note(format!(
                        "{name}: {} completed after the measurement ended",
                        operation.late
                    ));
                }
            }
            if report.skipped > 0 {
                note(format!("{} skipped: too many in flight", report.skipped));
            }
        }
    }
    Ok(())
}

fn json(
    name: &str,
    operation: &OperationReport,
    plan: &LoadPlan,
    connections: u32,
    report: &LoadReport,
) -> Value {
    let latency = operation.latencies.summary();
    let micros = |time: Duration| time.as_micros() as u64;
    let failures = operation
        .failures
        .iter()
        .fold(Object::new(), |object, (reason, count)| object.with(reason, *count));
    let first_failures = operation
        .messages
        .iter()
        .fold(Object::new(), |object, (reason, message)| object.with(reason, message.as_str()));
    Object::new()
        .with("operation", name)
        .with("count", operation.succeeded())
        .with("per_second", report.rate(operation))
        .with("failed", operation.failed())
        .with("unknown", operation.unknown)
        .with("failures", failures)
        .with("first_failures", first_failures)
        .with("late", operation.late)
        .with("skipped", report.skipped)
        .with("rate", plan.rate)
        .with("elapsed_ms", report.elapsed.as_millis() as u64)
        .with("clients", plan.clients)
        .with("connections", connections)
        .with("value_size", plan.value_size)
        .with("keys", plan.keys)
        .with(
            "latency_us",
            Object::new()
                .with("mean", micros(latency.mean))
                .with("p50", micros(latency.p50))
                .with("p90", micros(latency.p90))
                .with("p99", micros(latency.p99))
                .with("p99_9", micros(latency.p999))
                .with("max", micros(latency.max)),
        )
        .into()
}
