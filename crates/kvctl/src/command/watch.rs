//! `watch`: prints the changes of a key, prefix or range.

use std::ffi::OsString;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use quorate_client::Watcher;

use self::resume::ResumeFile;
use super::decode;
use crate::cli::Encodings;
use crate::cli::history::{NOW, parse_time};
use crate::cli::range::RangeArgs;
use crate::context::Context;
use crate::duration;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::history::EventPrinter;

mod resume;

/// Arguments of `watch`.
#[derive(Debug, Args)]
#[command(after_help = "\
Each change is one line: put or delete, the key and the value. The watch continues through failures
without gaps or duplicates. A start in the past needs a --retention; see kvctl keyspace alter.
TIME is a cut, an RFC 3339 time, a duration ago such as 5m, or now.")]
pub struct WatchKeysArgs {
    #[command(flatten)]
    range: RangeArgs,

    /// Only the key that equals PREFIX
    #[arg(long, requires = "any_prefix", conflicts_with_all = ["start", "end"])]
    exact: bool,

    /// Start with the changes after TIME
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "now")]
    after: u64,

    /// Fail if a rollback has discarded MARK, which kvctl cut -o json prints
    #[arg(long, value_name = "MARK")]
    history_mark: Option<u64>,

    /// Exit after the last change up to TIME
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<u64>,

    /// Order the changes of all shards by time; otherwise only those of each key are ordered
    #[arg(long)]
    ordered: bool,

    /// Also print the previous value
    #[arg(long)]
    previous: bool,

    /// Print the time up to which the output is complete, at least every DURATION (default 1s)
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "1s")]
    #[arg(value_parser = duration::parse_positive)]
    progress: Option<Duration>,

    /// Keep the position in FILE; if it has one, continue from there instead of --after
    #[arg(long, value_name = "FILE")]
    resume_file: Option<PathBuf>,

    #[command(flatten)]
    encodings: Encodings,
}

pub async fn run(context: &mut Context, args: WatchKeysArgs) -> Result<Exit> {
    context.run_indefinitely();
    let mut file = ResumeFile::open(args.resume_file.as_deref())?;
    let started = context.wait_for("the watch", start(context, &args, file.token())).await;
    let mut watcher = started.map_err(|failure| file.advise(failure))?;
    // Saved at once, so that a restart misses nothing and an unwritable file is noticed.
    file.advance(watcher.resume_token().clone());
    file.save()?;
    let followed = follow(context, &args, &mut watcher, &mut file).await;
    file.save()?;
    followed.map_err(|failure| file.advise(failure))
}

async fn start(context: &Context, args: &WatchKeysArgs, token: Bytes) -> Result<Watcher> {
    let key = |key: &Option<OsString>| {
        decode(args.encodings.key_encoding, key.as_deref().unwrap_or_default())
    };
    let starts_now = args.after == NOW && token.is_empty();
    let start = if token.is_empty() { args.after } else { NOW };
    let watch = context.client.watch().after(args.after).resume(token);
    let watch = watch.history_mark(args.history_mark.unwrap_or(0));
    let mut watch = match args.range.prefix() {
        Some(exact) if args.exact => watch.key(args.encodings.key(exact).map_err(Failure::usage)?),
        Some(prefix) => watch.prefix(decode(args.encodings.key_encoding, prefix)?),
        None => watch.start(key(&args.range.start)?).end(key(&args.range.end)?),
    };
    if let Some(time) = args.until {
        // The cut of an idle keyspace is as old as its last entry, so it can precede the start.
        let end = if time == NOW { context.client.cut().await?.time.max(start) } else { time };
        watch = watch.until(end);
    }
    if args.ordered {
        watch = watch.ordered();
    }
    if args.previous {
        watch = watch.previous();
    }
    if let Some(interval) = args.progress {
        watch = watch.progress_interval(interval);
    }
    if let Some(outage) = context.global.timeout {
        watch = watch.give_up_after(outage);
    }
    let watcher = watch.await?;
    if starts_now && args.until.is_some_and(|until| until != NOW && until <= watcher.progress()) {
        context.remark("--until precedes the start of the watch; a duration means that long ago");
    }
    Ok(watcher)
}

async fn follow(
    context: &mut Context,
    args: &WatchKeysArgs,
    watcher: &mut Watcher,
    file: &mut ResumeFile<'_>,
) -> Result<Exit> {
    if context.global.verbose {
        context.report_cut("watching after", watcher.progress());
    }
    let printer = EventPrinter { encodings: args.encodings, previous: args.previous };
    let mut end = pin!(context.interrupt.clone().end_of_stream());
    let (output, mut progress) = (&mut context.output, 0);
    loop {
        if args.progress.is_some() && watcher.progress() > progress {
            progress = watcher.progress();
            printer.progress(output, progress)?;
        }
        // The saved position must never be ahead of the output.
        output.flush()?;
        file.advance(watcher.resume_token().clone());
        tokio::select! {
            biased;
            exit = &mut end => return Ok(exit),
            () = file.due() => file.save()?,
            batch = watcher.next_batch() => {
                let Some(batch) = batch? else { return Ok(Exit::Done) };
                batch.events.iter().try_for_each(|event| printer.event(output, event))?;
            }
        }
    }
}
