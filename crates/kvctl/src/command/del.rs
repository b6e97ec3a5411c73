//! `del`: deletes the given keys, or all keys with a prefix.

use std::ffi::OsString;
use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use bytes::Bytes;
use clap::{ArgGroup, Args};
use futures::stream::{self, StreamExt as _};

use super::write::{
    WriteOutput, condition_from_flags, fenced, impl_write_output, print_conflict, report_write,
    single_write,
};
use super::{decode, report_item, retry};
use crate::cli::crdt::{HEADING, ReplaceArgs};
use crate::cli::lease::{Fence, FenceArgs};
use crate::cli::{Encodings, Format, WriteArgs};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::Output;
use crate::output::describe::plural;
use crate::wire::{Condition, DeleteResponse, ReadLevel};

/// The maximum number of concurrent deletes.
const CONCURRENCY: usize = 64;

/// Arguments of `del`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["keys", "prefix"]))]
#[command(override_usage = "kvctl del [OPTIONS] <KEY...|--prefix PREFIX>")]
pub struct DelArgs {
    /// Keys to delete
    #[arg(value_name = "KEY")]
    pub keys: Vec<OsString>,

    /// Delete all keys that begin with PREFIX, which may be empty; counts them first, and asks for
    /// confirmation on a terminal
    #[arg(long, value_name = "PREFIX", conflicts_with_all = ["if_absent", "if_revision"])]
    pub prefix: Option<OsString>,

    /// Do not ask for confirmation
    #[arg(short, long, requires = "prefix")]
    pub yes: bool,

    /// Succeed only if the key is absent; deletes nothing
    #[arg(long, conflicts_with = "if_revision")]
    pub if_absent: bool,

    /// Delete only if the key is at revision N
    #[arg(long, value_name = "N")]
    pub if_revision: Option<u64>,

    #[command(flatten)]
    pub encodings: Encodings,

    #[command(flatten)]
    pub write: WriteArgs,

    #[command(flatten)]
    pub fence: FenceArgs,

    /// Remove only this field of a map
    #[arg(long, value_name = "FIELD", help_heading = HEADING, conflicts_with = "prefix")]
    pub field: Option<OsString>,

    #[command(flatten)]
    pub crdt: ReplaceArgs,
}

impl_write_output!(DeleteResponse);

pub async fn run(context: &mut Context, args: DelArgs) -> Result<Exit> {
    let encodings = args.encodings;
    let fence = args.fence.decode(encodings.key_encoding)?;
    if let Some(prefix) = &args.prefix {
        // An empty prefix is valid: every key begins with it.
        let prefix = decode(encodings.key_encoding, prefix)?;
        return del_prefix(context, prefix, args.yes, fence, &encodings).await;
    }
    let keys = encodings.keys(&args.keys).map_err(Failure::usage)?;
    let condition = condition_from_flags(args.if_absent, args.if_revision);
    if let [key] = &keys[..] {
        let mut call = fenced!(context.client.delete(key.clone()), fence);
        if let Some(condition) = condition {
            call = call.condition(condition).return_previous();
        }
        let written: WriteOutput = single_write!(context, call)?.into();
        print_deleted(&mut context.output, key, &written, &encodings)?;
        if written.applied {
            print_count(context, u64::from(written.removed()))?;
        }
        return Ok(report_write(context, &written));
    }
    let (removed, exit) = remove(context, stream::iter(keys), condition, fence, &encodings).await?;
    print_count(context, removed)?;
    Ok(exit)
}

/// Deletes all keys with a prefix, after printing their number and, on a terminal, asking for
/// confirmation.
async fn del_prefix(
    context: &mut Context,
    prefix: Bytes,
    confirmed: bool,
    fence: Option<Fence>,
    encodings: &Encodings,
) -> Result<Exit> {
    // The keyspace's default level might miss recent keys.
    let level = context.global.level().unwrap_or(ReadLevel::Linearizable);
    let scan = context.client.scan().level(level).prefix(prefix.clone());
    let count = context.wait_for("the number of keys", scan.count()).await?;
    if !confirm_prefix(context, REMOVE, &prefix, count, confirmed, encodings).await? {
        return Ok(Exit::No);
    }
    let rows = context.client.scan().level(level).prefix(prefix).keys_only().rows();
    let failed = std::sync::Mutex::new(None);
    let keys = rows.into_stream().filter_map(|row| {
        let key = match row {
            Ok(row) => Some(row.key),
            Err(error) => {
                // The stream ends here; its error is reported after the keys received before it.
                *failed.lock().unwrap_or_else(std::sync::PoisonError::into_inner) = Some(error);
                None
            }
        };
        std::future::ready(key)
    });
    let (removed, exit) = remove(context, keys, None, fence, encodings).await?;
    print_count(context, removed)?;
    match failed.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner) {
        Some(error) => {
            let failure = Failure::from(error);
            let exit = exit.and(failure.exit);
            Err(Failure { exit, ..failure })
        }
        None => Ok(exit),
    }
}

/// The forms of the verb with which a command announces what it does to a prefix.
pub struct Verb {
    pub imperative: &'static str,
    pub present: &'static str,
    pub progressive: &'static str,
    pub past: &'static str,
}

pub const REMOVE: Verb =
    Verb { imperative: "Remove", present: "removes", progressive: "removing", past: "removed" };

/// Announces a change of `count` keys. Returns false if the user declines it.
pub async fn confirm_prefix(
    context: &Context,
    Verb { imperative, present, progressive, past }: Verb,
    prefix: &[u8],
    count: u64,
    confirmed: bool,
    encodings: &Encodings,
) -> Result<bool> {
    let mut what = describe_keys(count, &encodings.key_encoding.field(prefix));
    if let Some(keyspace) = &context.global.keyspace {
        what = format!("{what} (keyspace {keyspace})");
    }
    let asks = io::stdin().is_terminal() && io::stderr().is_terminal();
    if prefix.is_empty() && !confirmed && !asks {
        return Err(Failure::usage(format!(
            "an empty prefix means every key, {what}; --yes {present} them"
        )));
    }
    if count > 0 && !confirmed && asks {
        let asked =
            tokio::task::spawn_blocking(move || confirm(&format!("{imperative} {what}? [y/N] ")))
                .await;
        if !asked.unwrap_or(false) {
            context.remark(format!("nothing was {past}"));
            return Ok(false);
        }
    } else {
        context.remark(format!("{progressive} {what}"));
    }
    Ok(true)
}

/// Describes the keys to change, such as `2 keys that begin with a/`.
fn describe_keys(count: u64, prefix: &str) -> String {
    let keys = plural(count, "key");
    let begin = if count == 1 { "begins" } else { "begin" };
    match prefix {
        "" => format!("{keys} in all"),
        _ => format!("{keys} that {begin} with {prefix}"),
    }
}

/// Deletes keys concurrently. Returns how many existed, and the most severe exit code.
async fn remove(
    context: &mut Context,
    keys: impl stream::Stream<Item = Bytes>,
    condition: Option<Condition>,
    fence: Option<Fence>,
    encodings: &Encodings,
) -> Result<(u64, Exit)> {
    let client = context.client.clone();
    let interrupt = context.interrupt.clone();
    let responses = keys.map(|key| {
        let mut call = fenced!(client.delete(key.clone()), fence.clone());
        if let Some(condition) = &condition {
            call = call.condition(condition.clone()).return_previous();
        }
        let in_flight = interrupt.write_in_flight();
        async move {
            let response = call.await;
            drop(in_flight);
            (key, response)
        }
    });
    let mut responses = std::pin::pin!(responses.buffered(CONCURRENCY));
    let (mut removed, mut exit) = (0, Exit::Done);
    while let Some((key, response)) = context.wait_for("a response", responses.next()).await {
        match response {
            Ok(response) => {
                let written = WriteOutput::from(response);
                removed += u64::from(written.removed());
                if written.applied {
                    context.record_applied(None);
                }
                print_deleted(&mut context.output, &key, &written, encodings)?;
                exit = exit.and(report_write(context, &written));
            }
            Err(error) => {
                let failure = Failure::from(error);
                exit = exit.and(failure.exit);
                let words = context.global.command_line();
                let retry_command = failure.write().map(|write| {
                    retry::delete_line(&words, &context.global, encodings.key_encoding, &key, write)
                });
                report_item(context, &key, &failure, retry_command.as_deref());
            }
        }
    }
    Ok((removed, exit))
}

/// Asks a yes-or-no question on the terminal.
pub fn confirm(question: &str) -> bool {
    let _ = write!(io::stderr(), "{question}");
    let mut response = String::new();
    let read = io::stdin().lock().read_line(&mut response);
    read.is_ok() && matches!(response.trim(), "y" | "Y" | "yes")
}

/// Prints the result of deleting one key.
pub fn print_deleted(
    output: &mut Output,
    key: &[u8],
    result: &WriteOutput,
    encodings: &Encodings,
) -> io::Result<()> {
    match output.format_or(Format::Raw) {
        Format::Json => output.json(&result.json(key)),
        format if !result.applied => print_conflict(output, key, result, encodings, format),
        // The number of removed keys is printed once, at the end.
        Format::Raw => Ok(()),
        Format::Tsv | Format::Table => {
            let revision = result.revision.to_string();
            output.entry("REVISION", &encodings.key_encoding.field(key), &revision)
        }
    }
}

/// Prints the number of deleted keys in the raw format, which has no per-key output.
pub fn print_count(context: &mut Context, removed: u64) -> Result<()> {
    if context.output.format_or(Format::Raw) == Format::Raw {
        context.output.line(removed.to_string())?;
    }
    Ok(())
}
