//! `kvharness`: the command line of the fault-injection harness.

mod args;
mod attach;
mod campaign;
mod check;
mod prove;
mod run;
mod summary;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser as _;
use quorate_checker::Verdict;
use quorate_harness::faults::FaultKind;
use quorate_harness::{binaries, namespaces};

use args::{Args, Command, NetworkArg};

/// An error that ends a command without a verdict.
#[derive(Debug, thiserror::Error)]
enum Fatal {
    /// The command cannot be run as given.
    #[error("{0}")]
    Usage(String),
    /// A local I/O operation failed.
    #[error("{what}: {error}")]
    Io {
        /// The failed action, phrased as "cannot …".
        what: String,
        /// The cause.
        error: std::io::Error,
    },
}

impl Fatal {
    /// Returns a function for `map_err` that adds context to an I/O error.
    fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Fatal {
        let what = what.into();
        move |error| Fatal::Io { what, error }
    }
}

/// The exit code for errors. Verdicts use 0 (valid), 1 (violation) and 2 (unknown).
const NO_VERDICT: u8 = 3;

fn main() -> ExitCode {
    let args = Args::try_parse().unwrap_or_else(|error| {
        // Help and version go to standard output, which may be closed; neither is an error.
        let _ = error.print();
        std::process::exit(if error.use_stderr() { i32::from(NO_VERDICT) } else { 0 });
    });
    match start(args) {
        Ok(verdict) => ExitCode::from(verdict.exit_code()),
        Err(fatal) => {
            eprintln!("kvharness: {fatal}");
            ExitCode::from(NO_VERDICT)
        }
    }
}

fn start(args: Args) -> Result<Verdict, Fatal> {
    if let Command::Check(args) = &args.command {
        return check::run(args);
    }
    enter_network(&args.command)?;
    if !matches!(args.command, Command::Attach(_)) {
        let beside = std::env::current_exe().ok().and_then(|exe| exe.parent().map(PathBuf::from));
        binaries::use_directory(&beside.unwrap_or_default()).map_err(Fatal::Usage)?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let runtime = runtime.map_err(Fatal::io("cannot start the runtime"))?;
    runtime.block_on(async {
        tokio::select! {
            verdict = command(args.command) => verdict,
            // Dropping the other branch kills the cluster.
            _ = tokio::signal::ctrl_c() => Err(Fatal::Usage("interrupted; no verdict".into())),
        }
    })
}

/// Moves this process into a private network namespace if the command needs one.
fn enter_network(command: &Command) -> Result<(), Fatal> {
    let needs_it = match command {
        Command::Run(args) => args.network == NetworkArg::Namespaces,
        Command::Campaign(args) => {
            args.faults.kinds.iter().any(|it| matches!(it, FaultKind::Loss | FaultKind::GrayLoss))
        }
        _ => false,
    };
    if !needs_it || namespaces::entered() {
        return Ok(());
    }
    // On success, this re-executes the binary and does not return.
    let Err(why) = namespaces::enter();
    if !matches!(command, Command::Campaign(_)) {
        return Err(Fatal::Usage(why));
    }
    eprintln!("kvharness: skipping the loss fault: {why}");
    Ok(())
}

async fn command(command: Command) -> Result<Verdict, Fatal> {
    match command {
        Command::Run(args) => run::run(&args).await,
        Command::Demo { out } => run::demo(out.as_ref()).await,
        Command::Campaign(args) => campaign::run(&args).await,
        Command::Prove(args) => prove::run(&args).await,
        Command::Attach(args) => attach::run(&args).await,
        Command::Check(_) => unreachable!("it needs no runtime"),
    }
}
