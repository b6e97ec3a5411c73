//! `revert`: returns keys to an earlier time.

use std::ffi::OsString;

use clap::{ArgGroup, Args};
use quorate_backup::revert::{Outcome, Revert, RevertOptions, Target};
use quorate_backup::transfer::KeyRange;

use self::print::Totals;
use super::backup::progress::Progress;
use super::backup::{DRY_RUN, IdentityArgs, S3Args, cluster};
use super::del::{Verb, confirm_prefix};
use super::{decode, report_item};
use crate::cli::Encodings;
use crate::cli::history::{NOW, parse_time};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::describe::plural;

mod print;

const REVERT: Verb =
    Verb { imperative: "Revert", present: "reverts", progressive: "reverting", past: "reverted" };

/// Arguments of `revert`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["key", "prefix"]))]
#[command(mut_arg("identity", |arg| arg.requires("from")))]
#[command(override_usage = "kvctl revert [OPTIONS] <KEY|--prefix PREFIX> --to TIME")]
#[command(after_help = "\
A revert is not atomic. It skips keys with a lease. A key that changes meanwhile is reported and
left alone, with exit code 1. The printed cuts repeat an interrupted revert, or undo one.

Examples:
  kvctl revert account/bob --to 10m
  kvctl revert --prefix account/ --to \"$(cat cut)\" --from /backups/prod --dry-run
  kvctl -k orders revert --prefix '' --to 2031-05-01T12:00:00Z")]
pub struct RevertArgs {
    /// Revert exactly this key
    key: Option<OsString>,

    /// Revert all keys that begin with PREFIX, which may be empty; counts the differences first,
    /// and asks for confirmation on a terminal
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<OsString>,

    /// Return to TIME: a cut, an RFC 3339 time, or a duration ago such as 5m; with --from, now is
    /// the last backup
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    to: u64,

    /// Read that state from the backups in a directory or s3://BUCKET/PREFIX [default: the change
    /// history]
    #[arg(long, value_name = "LOCATION")]
    from: Option<OsString>,

    /// Use this chain; needed for the backup of another cluster
    #[arg(long, value_name = "CHAIN", requires = "from")]
    chain: Option<String>,

    #[command(flatten)]
    identity: IdentityArgs,

    /// Leave alone the keys that changed after TIME, such as the start cut of an earlier run
    #[arg(long, value_name = "TIME", value_parser = parse_time, default_value = "now")]
    start: u64,

    /// Accept a time before an etcd or list keyspace was created, which deletes the selected keys
    #[arg(long, conflicts_with = "from")]
    before_creation: bool,

    /// Print the differences without changing anything: action, key, current and target value
    #[arg(long)]
    dry_run: bool,

    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,

    #[command(flatten)]
    encodings: Encodings,

    #[command(flatten)]
    s3: S3Args,
}

impl RevertArgs {
    fn target(&self) -> Result<Target> {
        match (&self.from, (self.to != NOW).then_some(self.to)) {
            (Some(from), at) => {
                let archive = self.identity.unlock(self.s3.open(from)?)?;
                Ok(Target::Backup { archive, at, chain: self.chain.clone() })
            }
            (None, Some(time)) => Ok(Target::History(time)),
            (None, None) => Err(Failure::usage("--to must be in the past, unless you use --from")),
        }
    }

    /// Adds the remedy for a cut that the change history lacks.
    fn advise(&self, mut failure: Failure) -> Failure {
        if let Some("COMPACTED" | "NOT_RECORDING") = failure.request.as_ref().map(|it| it.reason) {
            if self.from.is_none() {
                failure.message += "; to revert from a backup, use --from";
            }
            if self.start != NOW {
                failure.message += "; without --start, later changes are reverted too";
            }
        }
        failure
    }
}

pub async fn run(context: &mut Context, args: &RevertArgs) -> Result<Exit> {
    let encodings = &args.encodings;
    let prefix = decode(encodings.key_encoding, args.prefix.as_deref().unwrap_or_default())?;
    let range = match &args.key {
        Some(key) => KeyRange::of_key(&encodings.key(key).map_err(Failure::usage)?),
        None => KeyRange::of_prefix(&prefix),
    };
    let options = RevertOptions {
        keyspace: context.client.keyspace_name().to_owned(),
        range,
        target: args.target()?,
        start: (args.start != NOW).then_some(args.start),
        before_creation: args.before_creation,
        dry_run: args.dry_run,
    };
    context.interrupt.defer_first_signal();
    let (progress, stop) = (Progress::new(context.global.output), context.interrupt.first());
    let prepared = Revert::prepare(&cluster(context), &options, &progress, stop).await;
    let mut revert = prepared.map_err(|error| args.advise(error.into()))?;
    progress.end();
    print::plan(context, &revert);
    if args.key.is_some() && revert.differences.counts.leased > 0 {
        let message = "that key has a lease at one of the cuts, so it cannot be reverted";
        return Err(Failure::refused("LEASED", message));
    }
    if args.key.is_some() && revert.differences.counts.writes() == 0 {
        context.explain("that key needs no change; for the keys that start with it, use --prefix");
    }

    if args.dry_run {
        for difference in revert.differences.read() {
            print::difference(&mut context.output, &difference?, encodings)?;
        }
        print::result(&mut context.output, &revert, None)?;
        context.explain(DRY_RUN);
        return Ok(Exit::Done);
    }
    let count = revert.differences.counts.writes();
    let confirmed = args.key.is_some()
        || tokio::select! {
            yes = confirm_prefix(context, REVERT, &prefix, count, args.yes, encodings) => yes?,
            () = context.interrupt.first() => return Err(quorate_backup::Error::Interrupted.into()),
        };
    if confirmed { apply(context, &mut revert, &progress).await } else { Ok(Exit::No) }
}

async fn apply(context: &mut Context, revert: &mut Revert, progress: &Progress) -> Result<Exit> {
    let (mut totals, mut exit) = (Totals::default(), Exit::Done);
    let mut report = |key: &bytes::Bytes, outcome| {
        let failure = match outcome {
            Outcome::Reverted => return totals.reverted += 1,
            Outcome::Changed => {
                totals.changed += 1;
                let message = "changed after the start cut, and was not reverted";
                Failure { exit: Exit::No, ..Failure::refused("CHANGED", message) }
            }
            Outcome::Rejected(error) => {
                totals.rejected += 1;
                Failure { exit: Exit::Refused, ..error.into() }
            }
        };
        exit = exit.and(failure.exit);
        progress.suspend(|| report_item(context, key, &failure, None));
    };
    let result = tokio::select! {
        result = Box::pin(revert.apply(progress, &mut report)) => result.map_err(Failure::from),
        () = context.interrupt.first() => Err(Failure::unknown("interrupted", None)),
    };
    progress.end();
    totals.end = result.map_err(|failure| Failure {
        message: format!(
            "{}; the revert is unfinished after {}, so repeat it with {}",
            failure.message,
            plural(totals.reverted, "key"),
            print::flags(revert.target, revert.start),
        ),
        ..failure
    })?;
    context.record_applied(None);
    let printed = print::result(&mut context.output, revert, Some(&totals));
    if let Some(start) = revert.start.filter(|_| totals.reverted > 0) {
        context.explain(format!(
            "reverted {}; to undo that, use {} without --from",
            plural(totals.reverted, "key"),
            print::flags(start, totals.end),
        ));
    }
    if exit != Exit::Done {
        let keys = plural(totals.changed + totals.rejected, "key");
        return Err(Failure::new(exit, format!("did not revert {keys}")));
    }
    printed?;
    Ok(exit)
}
