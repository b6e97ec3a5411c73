//! `kvnode inspect`: reports the contents of a stopped node's data directory.

mod text;

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use quorate_node::inspect::{CopyPlace, Inspection, Source, read};
use quorate_node::{Fatal, log};
use tokio::signal::unix::{SignalKind, signal};

/// The conventional exit code after SIGINT.
const INTERRUPTED: u8 = 130;

/// The arguments of `kvnode inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// Data directory of a stopped node; it is copied and never modified
    #[arg(long, value_name = "DIR")]
    #[arg(value_parser = quorate_config::path_parser())]
    data_dir: PathBuf,
    /// Output format
    #[arg(short, long, value_name = "FORMAT", default_value = "text")]
    output: OutputFormat,
    /// Print the committed entries of one or all shards instead, as JSON lines without keys or
    /// values
    #[arg(long, value_name = "SHARD", num_args = 0..=1, conflicts_with = "output")]
    #[expect(clippy::option_option, reason = "both the flag and its value are optional")]
    entries: Option<Option<u64>>,
    /// Directory for the temporary copy [default: TMPDIR, or else the parent of the data directory]
    #[arg(long, value_name = "DIR")]
    #[arg(value_parser = quorate_config::path_parser())]
    copy_dir: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum OutputFormat {
    /// Human-readable text
    Text,
    /// One JSON object
    Json,
}

/// Inspects the directory and prints the report. Returns exit code 0, or 1 if it found damage.
///
/// # Errors
/// The path is not a stopped node's data directory, or cannot be copied.
pub fn run(args: InspectArgs) -> Result<u8, Fatal> {
    let source = Source::open(&args.data_dir)?;
    let scratch = CopyPlace::new(&source, args.copy_dir.as_deref())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Fatal::Bug(format!("cannot start the runtime: {error}")))?;
    let copied = scratch.path().to_owned();
    let code = runtime.block_on(async {
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut terminate = listen(SignalKind::terminate())?;
        let work = tokio::task::spawn_blocking(move || inspect(source, &copied, &args));
        tokio::select! {
            done = work => done.map_err(|error| Fatal::Bug(error.to_string()))?,
            _ = interrupt.recv() => Ok(INTERRUPTED),
            _ = terminate.recv() => Ok(INTERRUPTED),
        }
    });
    // After a signal, abandon the blocking task instead of waiting for it.
    runtime.shutdown_background();
    scratch.remove();
    code
}

fn listen(kind: SignalKind) -> Result<tokio::signal::unix::Signal, Fatal> {
    signal(kind).map_err(|error| Fatal::Bug(format!("cannot listen for signals: {error}")))
}

fn inspect(source: Source, copy: &Path, args: &InspectArgs) -> Result<u8, Fatal> {
    let mut inspection = read(source, copy)?;
    let Some(shard) = args.entries else {
        let text = match args.output {
            OutputFormat::Text => text::render(&inspection),
            OutputFormat::Json => {
                let line = serde_json::to_string(&inspection);
                line.map_err(|error| Fatal::Bug(error.to_string()))? + "\n"
            }
        };
        // A closed pipe is not an error.
        let _ = io::stdout().lock().write_all(text.as_bytes());
        return Ok(inspection.code());
    };
    if let Some(wanted) = shard
        && inspection.shards().all(|present| present != wanted)
    {
        let present: Vec<String> = inspection.shards().map(|shard| shard.to_string()).collect();
        report_problems(&inspection);
        return Err(Fatal::Usage(format!(
            "{} has no replica of shard {wanted}; available shards: {} (--entries)",
            args.data_dir.display(),
            if present.is_empty() { "none".to_owned() } else { present.join(", ") }
        )));
    }
    let mut out = BufWriter::new(io::stdout().lock());
    let printed = inspection.entries(shard, |line| -> io::Result<()> {
        serde_json::to_writer(&mut out, line)?;
        out.write_all(b"\n")
    });
    // A closed pipe is not an error.
    let _ = printed.and_then(|()| out.flush());
    report_problems(&inspection);
    Ok(inspection.code())
}

/// Prints the problems to standard error, to keep them apart from the entries.
fn report_problems(inspection: &Inspection) {
    for problem in &inspection.report.problems {
        log::line(&format!("kvnode: {}", text::problem(problem)));
    }
    log::flush();
}
