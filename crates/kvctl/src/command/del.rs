//! `del`: deletes the given keys, or all keys with a prefix.

use std::ffi::OsString;
use std::io::{self, BufRead as _, IsTerminal as _, Write as _};

use bytes::Bytes;
use clap::{ArgGroup, Args};
use futures::stream::{self, StreamExt as _};

use super::write::{
    Written, condition_from_flags, impl_write_result, print_conflict, report_write, single_write,
};
use super::{decode, report_item, retry};
use crate::cli::{Encodings, Format};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::Output;
use crate::output::describe::plural;
use crate::wire::{Condition, DeleteResponse};

/// The maximum number of concurrent deletes.
const AT_ONCE: usize = 64;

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
}

impl_write_result!(DeleteResponse);

pub async fn run(context: &mut Context, args: DelArgs) -> Result<Exit> {
    let with = args.encodings;
    if let Some(prefix) = &args.prefix {
        // An empty prefix is valid: every key begins with it.
        let prefix = decode(with.key_encoding, prefix)?;
        return del_prefix(context, prefix, args.yes, &with).await;
    }
    let keys: Vec<Bytes> =
        args.keys.iter().map(|key| with.key(key).map_err(Failure::usage)).collect::<Result<_>>()?;
    let condition = condition_from_flags(args.if_absent, args.if_revision);
    if let [key] = &keys[..] {
        let mut call = context.client.delete(key.clone());
        if let Some(condition) = condition {
            call = call.condition(condition).return_previous();
        }
        let written: Written = single_write!(context, "an answer to the delete", call)?.into();
        print_deleted(&mut context.output, key, &written, &with)?;
        if written.applied {
            say_removed(context, u64::from(written.found))?;
        }
        return Ok(report_write(context, &written));
    }
    let (removed, exit) = remove(context, stream::iter(keys), condition, &with).await?;
    say_removed(context, removed)?;
    Ok(exit)
}

/// Deletes all keys with a prefix, after printing their number and, on a terminal, asking for
/// confirmation.
async fn del_prefix(
    context: &mut Context,
    prefix: Bytes,
    confirmed: bool,
    with: &Encodings,
) -> Result<Exit> {
    let scan = context.client.scan().prefix(prefix.clone());
    let count = context.wait_for("the number of keys", scan.count()).await?;
    let what = counted(count, &with.key_encoding.field(&prefix));
    let asks = io::stdin().is_terminal() && io::stderr().is_terminal();
    if prefix.is_empty() && !confirmed && !asks {
        return Err(Failure::usage(format!(
            "an empty prefix means every key, {what}; --yes removes them"
        )));
    }
    if count > 0 && !confirmed && asks {
        let asked =
            tokio::task::spawn_blocking(move || ask(&format!("Remove {what}? [y/N] "))).await;
        if !asked.unwrap_or(false) {
            context.remark("nothing was removed");
            return Ok(Exit::No);
        }
    } else {
        context.remark(format!("removing {what}"));
    }
    let rows = context.client.scan().prefix(prefix).keys_only().rows();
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
    let (removed, exit) = remove(context, keys, None, with).await?;
    say_removed(context, removed)?;
    match failed.into_inner().unwrap_or_else(std::sync::PoisonError::into_inner) {
        Some(error) => {
            let failure = Failure::from(error);
            let exit = exit.and(failure.exit);
            Err(Failure { exit, ..failure })
        }
        None => Ok(exit),
    }
}

/// Describes the keys to delete, such as `2 keys that begin with a/`.
fn counted(count: u64, prefix: &str) -> String {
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
    with: &Encodings,
) -> Result<(u64, Exit)> {
    let client = context.client.clone();
    let interrupt = context.interrupt.clone();
    let answers = keys.map(|key| {
        let mut call = client.delete(key.clone());
        if let Some(condition) = &condition {
            call = call.condition(condition.clone()).return_previous();
        }
        let in_flight = interrupt.write_in_flight();
        async move {
            let answer = call.await;
            drop(in_flight);
            (key, answer)
        }
    });
    let mut answers = std::pin::pin!(answers.buffered(AT_ONCE));
    let (mut removed, mut exit) = (0, Exit::Done);
    while let Some((key, answer)) =
        context.wait_for("an answer to the delete", answers.next()).await
    {
        match answer {
            Ok(answer) => {
                let written = Written::from(answer);
                removed += u64::from(written.applied && written.found);
                if written.applied {
                    context.note_applied(None);
                }
                print_deleted(&mut context.output, &key, &written, with)?;
                exit = exit.and(report_write(context, &written));
            }
            Err(error) => {
                let failure = Failure::from(error);
                exit = exit.and(failure.exit);
                let words: Vec<_> = std::env::args_os().collect();
                let again = failure.write().map(|write| {
                    retry::delete_line(&words, &context.global, with.key_encoding, &key, write)
                });
                report_item(context, &key, &failure, again.as_deref());
            }
        }
    }
    Ok((removed, exit))
}

fn ask(question: &str) -> bool {
    let _ = write!(io::stderr(), "{question}");
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    read.is_ok() && matches!(answer.trim(), "y" | "Y" | "yes")
}

/// Prints the result of deleting one key.
pub fn print_deleted(
    output: &mut Output,
    key: &[u8],
    result: &Written,
    with: &Encodings,
) -> io::Result<()> {
    match output.format_or(Format::Raw) {
        Format::Json => output.json(&result.json(key)),
        format if !result.applied => print_conflict(output, key, result, with, format),
        // The number of removed keys is printed once, at the end.
        Format::Raw => Ok(()),
        Format::Tsv | Format::Table => {
            let revision = result.revision.to_string();
            output.entry("REVISION", &with.key_encoding.field(key), &revision)
        }
    }
}

/// Prints the number of deleted keys in the raw format, which has no per-key output.
fn say_removed(context: &mut Context, removed: u64) -> Result<()> {
    if context.output.format_or(Format::Raw) == Format::Raw {
        context.output.line(removed.to_string())?;
    }
    Ok(())
}
