//! `batch`: applies several operations to one shard atomically.

use std::io;
use std::path::PathBuf;

use clap::Args;
use quorate_cli_format::records::batch::operations;
use quorate_cli_format::records::ttl::month_notices;

use super::write::{fenced, single_write};
use crate::cli::lease::{FenceArgs, LeaseArgs};
use crate::cli::{Format, WriteArgs};
use crate::context::Context;
use crate::encoding::{Encoding, escape};
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::json::{self, Object};
use crate::wire::batch_operation::Action;
use crate::wire::{BatchOperation, BatchResponse, BatchResult};

/// Arguments of `batch`.
#[derive(Debug, Args)]
#[command(after_help = "\
Each line is one operation, a JSON object:
  {\"op\": \"put\", \"key\": K, \"value\": V}
  {\"op\": \"delete\", \"key\": K}                (or \"del\")
  {\"op\": \"increment\", \"key\": K, \"by\": N}    (or \"incr\"; without by: 1)
  {\"op\": \"expire\", \"key\": K, \"ttl\": T}    (such as \"30s\", or \"never\")
  {\"op\": \"check\", \"key\": K, CONDITION}
  {\"op\": \"get\", \"key\": K}
All writes take a CONDITION too: \"if_absent\": true, \"if_revision\": N or
\"if_value\": V. Instead of key, value and if_value: key_base64, value_base64, if_value_base64.
With \"ttl\": \"30s\" or \"lease_id\": \"ID\", put and increment make the key expire.
With \"keep_ttl\": true, a key keeps any deadline or lease that it has.")]
pub struct BatchArgs {
    /// File with the operations, or - for standard input
    #[arg(default_value = "-")]
    pub file: PathBuf,

    #[command(flatten)]
    pub write: WriteArgs,

    #[command(flatten)]
    pub lease: LeaseArgs,

    #[command(flatten)]
    pub fence: FenceArgs,
}

pub async fn run(context: &mut Context, args: BatchArgs) -> Result<Exit> {
    let mut operations = operations(&context.input).map_err(Failure::usage)?;
    month_notices(&context.input).iter().for_each(|notice| context.remark(notice));
    let mut call = fenced!(context.client.batch(), args.fence.decode(Encoding::Utf8)?);
    for operation in &mut operations {
        args.lease.attach(operation);
        call = call.operation(operation.clone());
    }
    let response = single_write!(context, call)?;
    print(context, &operations, &response)?;
    context.report_receipts(&response.receipt);
    if response.applied {
        return Ok(Exit::Done);
    }
    for (operation, result) in operations.iter().zip(&response.results) {
        if !result.condition_held {
            let key = escape(&operation.key);
            context.explain(match result.found {
                true => format!("not applied: {key} is at revision {}", result.revision),
                false => format!("not applied: {key} is absent"),
            });
        }
    }
    Ok(Exit::No)
}

/// Prints the results, one line per operation, in order.
fn print(
    context: &mut Context,
    operations: &[BatchOperation],
    response: &BatchResponse,
) -> io::Result<()> {
    let output = &mut context.output;
    let format = output.format_or(Format::Tsv);
    for (operation, result) in operations.iter().zip(&response.results) {
        match format {
            Format::Json => {
                let object = result_json(operation, result, response.applied)
                    .with("replayed", response.replayed)
                    .with_receipt(response.receipt.as_ref());
                output.json(&object.into())?;
            }
            _ => {
                let shown = match &operation.action {
                    Some(Action::Get(_)) if result.found => Encoding::Utf8.field(&result.value),
                    Some(Action::Increment(_)) if response.applied => result.number.to_string(),
                    Some(Action::Get(_)) | None => continue,
                    Some(_) => result.revision.to_string(),
                };
                output.entry("RESULT", &Encoding::Utf8.field(&operation.key), &shown)?;
            }
        }
    }
    Ok(())
}

/// Converts the result of one operation to JSON.
pub fn result_json(operation: &BatchOperation, result: &BatchResult, applied: bool) -> Object {
    let op = operation.key_action().map_or("none", |action| action.name());
    let is_get = operation.returns_value();
    let mut object = Object::new()
        .with("op", op)
        .with_bytes("key", &operation.key)
        .with("applied", applied)
        .with("condition_held", result.condition_held)
        .with("found", result.found);
    if is_get && result.value_omitted {
        object = object.with("value_omitted", true);
    } else if is_get && result.found {
        object = object.with_bytes("value", &result.value);
    }
    if op == "increment" && applied {
        object = object.with("number", result.number);
    }
    object
        .with_version(result.revision, result.create_revision, result.log_time)
        .with_some("previous", result.previous.as_ref().map(json::stored_value))
        .with_deadline(result.expires_at_ms)
        .with_lease(result.lease_id)
}
