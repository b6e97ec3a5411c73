//! `kvbench` compares Quorate with etcd. It starts a three-node cluster of each in turn, drives
//! both with the same closed loop, and reports the cost per operation.
//!
//! | Module | Purpose |
//! |---|---|
//! | `args` | The command line, whose help describes the method |
//! | `rounds` | The order of measurements |
//! | `testbed` | A fresh cluster and its client connections |
//! | `table` | The full benchmark suite |
//! | `values` | Values of kilobytes through both APIs, and a sweep by value size |
//! | `transactions` | Transfers across shards, compared with puts |
//! | `crdt` | Updates of CRDT keyspaces, compared with puts |
//! | `watch` | Watches, leases and the cost of the change history |
//! | `etcd_api` | Quorate's etcd API, compared with etcd |
//! | `secure` | Puts and gets with TLS and authentication, compared with etcd |
//! | `backup` | Backups, restores and mirrors |
//! | `expiry` | How soon keys and leases expire, and what that costs other writes |
//! | `size` | Throughput, memory, disk and restart time as the data grows |
//! | `scale`, `quota` | Throughput by number of nodes, each with the same CPU quota |
//! | `gray` | Failed requests and latency under a cut link or a slow disk |
//! | `overload` | Throughput by offered load |
//! | `samples` | The times and outcomes of single requests, for those two |
//! | `bulk` | `kvctl load`, compared with `kvctl bench put` |
//! | `load`, `puts`, `kvctl` | The loops that several trials share; running kvctl |
//! | `versus`, `interleave` | Comparing two `kvnode` binaries under alternating load |
//! | `trial` | One measurement in a closed or open loop |
//! | `store` | One trait over the three kinds of client |
//! | `cluster`, `process` | Starting, monitoring and stopping servers |
//! | `noop` | A server that shows the cost of gRPC alone |
//! | `usage`, `http` | CPU, memory and disk usage; scraping metrics |
//! | `stats`, `quantities` | Medians, quartiles and paired ratios |
//! | `report`, `plot` | Text, JSON and SVG output |
//!
//! # Fairness
//!
//! - Both stores run with their defaults and full durability, on one file system, and never at the
//!   same time. Every round uses fresh clusters, so database growth does not carry over.
//! - Bare clients do not route to leaders. In both stores, two of three requests reach a follower,
//!   and the cost of forwarding is included.
//! - Quorate is sharded, as in production, while etcd has one Raft group. `--shards 1` removes that
//!   difference.
//! - CPU time per operation carries over to other machines better than throughput, because the
//!   servers and the load generator compete for the same cores.
//! - Results depend on the disk. Slow syncs dominate latency, and on tmpfs, which causes a warning,
//!   the results are meaningless.

mod args;
mod backup;
mod bulk;
mod cluster;
mod crdt;
mod error;
mod etcd_api;
mod expiry;
mod gray;
mod http;
mod interleave;
mod kvctl;
mod load;
mod noop;
mod overload;
mod plot;
mod process;
mod puts;
mod quantities;
mod quota;
mod report;
mod rounds;
mod samples;
mod scale;
mod secure;
mod size;
mod stats;
mod store;
mod table;
mod testbed;
mod transactions;
mod trial;
mod usage;
mod values;
mod versus;
mod watch;

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::ExitCode;

use clap::Parser as _;
use quorate_harness::namespaces;
use tokio::signal::unix::{SignalKind, signal};

use args::{
    Args, Command, CrdtArgs, GrayArgs, Output, OverloadArgs, ScaleArgs, SizeArgs, TableArgs,
    ValuesArgs,
};
use cluster::ClusterSetup;
use error::KvbenchError;
use report::{BenchReport, MachineInfo};
use table::Summary;
use testbed::plural;

/// Reduces the CPU time that the load generator takes from the servers.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("kvbench: {error}");
            ExitCode::from(error.code())
        }
    }
}

fn run(args: &Args) -> Result<(), KvbenchError> {
    match &args.command {
        None => compare(args),
        Some(Command::Table(args)) => make_table(args),
        Some(Command::Values(args)) => measure_values(args),
        Some(Command::Txn(args)) => {
            let setup = args.common.setup(args.shards, None)?;
            measure_quantities(&setup, args.common.output, transactions::run(args, &setup))
        }
        Some(Command::Watch(args)) => {
            let setup = args.setup()?;
            measure_quantities(&setup, args.common.output, watch::run(args, &setup))
        }
        Some(Command::Etcd(args)) => {
            let setup = args.setup()?;
            measure_quantities(&setup, args.common.output, etcd_api::run(args, &setup))
        }
        Some(Command::Secure(args)) => {
            let setup = args.setup()?;
            measure_quantities(&setup, args.common.output, secure::run(args, &setup))
        }
        Some(Command::Backup(args)) => {
            let setup = args.common.setup(args.shards, None)?;
            measure_quantities(&setup, args.common.output, backup::run(args, &setup))
        }
        Some(Command::Expiry(args)) => {
            let setup = args.common.setup(args.shards, None)?;
            measure_quantities(&setup, args.common.output, expiry::run(args, &setup))
        }
        Some(Command::Load(args)) => {
            let setup = args.common.setup(args.shards, None)?;
            measure_quantities(&setup, args.common.output, bulk::run(args, &setup))
        }
        Some(Command::Size(args)) => measure_sizes(args),
        Some(Command::Scale(args)) => measure_scaling(args),
        Some(Command::Crdt(args)) => measure_crdts(args),
        Some(Command::Gray(args)) => measure_gray_failures(args),
        Some(Command::Overload(args)) => measure_overload(args),
        Some(Command::Noop { listen }) => {
            run_interruptible(noop::serve(*listen, table::VALUE_SIZE))
        }
    }
}

/// Runs `kvbench table`.
fn make_table(args: &TableArgs) -> Result<(), KvbenchError> {
    let (scenarios, scale) = args.scenarios();
    let entrants = args.entrants()?;
    let machine = machine(&entrants[0].setup)?;
    let found = run_interruptible(table::run(&scenarios, &scale, &entrants))?;
    if let Some(file) = &args.plot {
        table::plot(file, &found, &entrants)?;
    }
    let summary = Summary::new(machine, &scenarios, &found, &entrants);
    print(match args.common.output {
        Output::Json => summary.json(),
        Output::Table => Ok(summary.markdown()),
    })
}

/// Runs `kvbench txn`, `watch`, `etcd`, `secure`, `backup`, `expiry` or `load`.
fn measure_quantities(
    setup: &ClusterSetup,
    output: Output,
    run: impl Future<Output = Result<Vec<quantities::Row>, KvbenchError>>,
) -> Result<(), KvbenchError> {
    let machine = machine(setup)?;
    let rows = run_interruptible(run)?;
    print(match output {
        Output::Json => {
            serde_json::to_string(&serde_json::json!({"machine": machine, "rows": rows}))
        }
        Output::Table => Ok(format!("{}\n\n{}", quantities::table(&rows), machine.versions())),
    })
}

/// Runs `kvbench values`.
fn measure_values(args: &ValuesArgs) -> Result<(), KvbenchError> {
    let setup = args.setup()?;
    let machine = machine(&setup)?;
    let columns = run_interruptible(Box::pin(values::run(args, &setup)))?;
    print(match args.common.output {
        Output::Json => {
            serde_json::to_string(&serde_json::json!({"machine": machine, "columns": columns}))
        }
        Output::Table => Ok(values::markdown(&columns, args, &machine)),
    })?;
    args.plot.iter().try_for_each(|file| values::plot(file, &columns, &args.sizes))
}

/// Runs `kvbench size`.
fn measure_sizes(args: &SizeArgs) -> Result<(), KvbenchError> {
    let setup = args.setup()?;
    let machine = machine(&setup)?;
    let points = run_interruptible(size::run(args, &setup))?;
    // The results take long to repeat, so they precede a failure of the plot.
    print(match args.common.output {
        Output::Json => {
            serde_json::to_string(&serde_json::json!({"machine": machine, "points": points}))
        }
        Output::Table => Ok(format!("{}\n\n{}", size::table(&points), machine.versions())),
    })?;
    args.plot.iter().try_for_each(|file| size::plot(file, &points))
}

/// Runs `kvbench scale`.
fn measure_scaling(args: &ScaleArgs) -> Result<(), KvbenchError> {
    let (quota, setup) = (args.quota()?, args.setup()?);
    let machine = machine(&setup)?;
    let report = run_interruptible(Box::pin(scale::run(args, &setup, quota)))?;
    print(match args.common.output {
        Output::Json => serde_json::to_string(&serde_json::json!({
            "machine": machine, "points": report.points, "warnings": report.warnings,
        })),
        Output::Table => {
            Ok(format!("{}\n\n{}; {}", report.table(), args.legend(), machine.versions()))
        }
    })?;
    args.plot.iter().try_for_each(|file| report.plot(file, args.cpu))
}

/// Runs `kvbench crdt`.
fn measure_crdts(args: &CrdtArgs) -> Result<(), KvbenchError> {
    let setup = args.common.setup(args.shards, None)?;
    let machine = machine(&setup)?;
    let mut rows = Vec::new();
    for trial in &args.only {
        for row in run_interruptible(crdt::run(*trial, args, &setup))? {
            match args.common.output {
                Output::Json => eprintln!("{}", row.line()),
                Output::Table => print(Ok(row.line()))?,
            }
            rows.push(row);
        }
    }
    if args.common.output == Output::Json {
        print(serde_json::to_string(&serde_json::json!({"machine": machine, "rows": rows})))?;
    }
    Ok(())
}

/// Runs `kvbench gray`.
fn measure_gray_failures(args: &GrayArgs) -> Result<(), KvbenchError> {
    let setup = args.setup()?;
    if !namespaces::entered() {
        // On success, this executes the binary again and does not return.
        let Err(why) = namespaces::enter();
        return Err(KvbenchError::Usage(why));
    }
    let machine = machine(&setup)?;
    let rows = run_interruptible(gray::run(args, &setup))?;
    print(match args.common.output {
        Output::Json => {
            serde_json::to_string(&serde_json::json!({"machine": machine, "rows": rows}))
        }
        Output::Table => Ok(format!("{}\n\n{}", gray::table(&rows), machine.versions())),
    })?;
    check_gates(gray::missed_gates(&rows))
}

/// Runs `kvbench overload`.
fn measure_overload(args: &OverloadArgs) -> Result<(), KvbenchError> {
    let setup = args.common.setup(args.shards, None)?;
    let machine = machine(&setup)?;
    let loads = run_interruptible(overload::run(args, &setup))?;
    print(match args.common.output {
        Output::Json => {
            serde_json::to_string(&serde_json::json!({"machine": machine, "loads": loads}))
        }
        Output::Table => Ok(format!("{}\n\n{}", overload::tables(&loads), machine.versions())),
    })?;
    args.plot.iter().try_for_each(|file| overload::plot(file, &loads))?;
    check_gates(overload::missed_gates(&loads))
}

fn check_gates(missed: Vec<String>) -> Result<(), KvbenchError> {
    if missed.is_empty() { Ok(()) } else { Err(KvbenchError::Gates(missed)) }
}

/// Runs the comparison specified by the flags.
fn compare(args: &Args) -> Result<(), KvbenchError> {
    let plan = args.plan()?;
    let setup = args.setup()?;
    let machine = machine(&setup)?;
    if let Some(kvnode) = args.versus.clone() {
        let rows = run_interruptible(versus::run(
            &plan,
            &setup,
            &ClusterSetup { kvnode, ..setup.clone() },
        ))?;
        return print(match args.common.output {
            Output::Json => serde_json::to_string(&serde_json::json!({
                "machine": machine, "plan": plan, "rows": rows,
            })),
            Output::Table => Ok(versus::table(&rows)),
        });
    }
    let samples = run_interruptible(rounds::run(&plan, &setup))?;
    let report = BenchReport::new(&machine, &plan, &samples);
    print(match args.common.output {
        Output::Json => report.json(),
        Output::Table => Ok(format!("{}\n\n{}", report.table(), legend(args, &machine))),
    })
}

/// Runs a future to completion, unless a termination signal arrives first.
fn run_interruptible<T>(
    run: impl Future<Output = Result<T, KvbenchError>>,
) -> Result<T, KvbenchError> {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(KvbenchError::io("cannot start the runtime"))?;
    // Stay on the main thread: a `kvnode` is killed when the thread that spawned it exits.
    runtime.block_on(async {
        tokio::select! {
            result = run => result,
            // Dropping the other branch stops the clusters.
            error = interrupted() => Err(error),
        }
    })
}

/// Prints a report.
fn print(report: serde_json::Result<String>) -> Result<(), KvbenchError> {
    let text = report.map_err(std::io::Error::other);
    let text = text.map_err(KvbenchError::io("cannot write the report as JSON"))?;
    let mut out = std::io::stdout().lock();
    let printed = writeln!(out, "{text}").and_then(|()| out.flush());
    printed.map_err(KvbenchError::io("cannot print the report"))
}

/// Waits for a termination signal.
async fn interrupted() -> KvbenchError {
    let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
    let signals: std::io::Result<Vec<_>> = kinds.into_iter().map(signal).collect();
    let mut signals = match signals {
        Ok(signals) => signals,
        Err(error) => return KvbenchError::io("cannot listen for signals")(error),
    };
    std::future::poll_fn(|context| {
        let come = signals.iter_mut().any(|signal| signal.poll_recv(context).is_ready());
        if come { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
    })
    .await;
    KvbenchError::Interrupted
}

/// Describes the machine and the server versions, and prints the [`notes`].
fn machine(setup: &ClusterSetup) -> Result<MachineInfo, KvbenchError> {
    for note in notes(&setup.directory) {
        eprintln!("note: {note}");
    }
    let etcd = setup.etcd.as_ref().map(|etcd| cluster::version(etcd, "--version"));
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    Ok(MachineInfo {
        processors: std::thread::available_parallelism().map_or(0, usize::from),
        load: load.split(' ').next().and_then(|one| one.parse().ok()).unwrap_or_default(),
        kvnode: cluster::version(&setup.kvnode, "version")?,
        etcd: etcd.transpose()?,
        shards: setup.shards,
        log_store: setup.log_store.clone(),
    })
}

/// Returns warnings about conditions that invalidate the results.
fn notes(directory: &Path) -> Vec<String> {
    /// `TMPFS_MAGIC` from statfs(2).
    const TMPFS: u64 = 0x0102_1994;
    let mut notes = Vec::new();
    if cfg!(debug_assertions) {
        notes.push("kvbench is a debug build, so client CPU time is inflated".to_owned());
    }
    if rustix::fs::statfs(directory).is_ok_and(|is| is.f_type as u64 == TMPFS) {
        let place = directory.display();
        notes.push(format!("{place} is on tmpfs, where syncs are free; use another --dir"));
    }
    notes
}

/// Describes the run's parameters, for printing below the table.
fn legend(args: &Args, machine: &MachineInfo) -> String {
    let store = machine.log_store.as_deref().map(|store| format!(", log in {store}"));
    format!(
        "medians over {}; {} and {}; {}{}, {} keys, values of {} bytes, {}; \
         {}; load average before the run {:.2}",
        plural(args.rounds, "round"),
        format_args!("trials of {}", humantime::format_duration(args.duration)),
        format_args!("{} of warm-up", humantime::format_duration(args.warm_up)),
        plural(args.shards, "shard"),
        store.unwrap_or_default(),
        args.keys,
        args.value_size,
        plural(args.total_connections(), "connection"),
        machine.versions(),
        machine.load,
    )
}
