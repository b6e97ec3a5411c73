//! `get`: reads one or more keys.

use std::ffi::OsString;
use std::io;

use bytes::Bytes;
use clap::Args;
use serde_json::Value;

use super::report_item;
use crate::cli::crdt::{HEADING, ReadArgs};
use crate::cli::history::SnapshotArgs;
use crate::cli::{Encodings, Format};
use crate::context::Context;
use crate::encoding::Encoding;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::Output;
use crate::output::json::Object;
use crate::wire::GetResponse;

/// Arguments of `get`.
#[derive(Debug, Args)]
pub struct GetArgs {
    /// Keys to read; several keys print one line each (key, tab, value)
    #[arg(required = true, value_name = "KEY")]
    pub keys: Vec<OsString>,

    #[command(flatten)]
    pub snapshot: SnapshotArgs,

    #[command(flatten)]
    pub encodings: Encodings,

    /// Read only this field of a map
    #[arg(long, value_name = "FIELD", help_heading = HEADING)]
    pub field: Option<OsString>,

    /// Read only this member of a set
    #[arg(long, value_name = "MEMBER", help_heading = HEADING, conflicts_with = "field")]
    pub member: Option<OsString>,

    #[command(flatten)]
    pub crdt: ReadArgs,
}

pub async fn run(context: &mut Context, args: GetArgs) -> Result<Exit> {
    let encodings = args.encodings;
    let keys = encodings.keys(&args.keys).map_err(Failure::usage)?;
    if let [key] = &keys[..] {
        let response =
            context.wait_for("a response", read(context, key.clone(), args.snapshot)).await?;
        context.report_receipts(&response.receipt);
        context.report_deadline(key, response.expires_at_ms, response.lease_id);
        print_single(&mut context.output, key, &response, &encodings)?;
        return Ok(report_absent(context, key, response.found));
    }
    let mut call = context.client.multi_get(keys.clone());
    if let Some(staleness) = context.global.max_staleness {
        call = call.max_staleness(staleness);
    }
    if let Some(time) = args.snapshot.time() {
        call = call.at(time).history_mark(args.snapshot.mark());
    }
    let responses = context.wait_for("a response", call.into_future()).await;
    let mut exit = Exit::Done;
    for (key, response) in keys.iter().zip(responses) {
        match response.map_err(Failure::from) {
            Ok(response) => {
                context.report_receipts(&response.receipt);
                context.report_deadline(key, response.expires_at_ms, response.lease_id);
                print_item(&mut context.output, key, &response, &encodings)?;
                exit = exit.and(report_absent(context, key, response.found));
            }
            Err(failure) => {
                exit = exit.and(failure.exit);
                report_item(context, key, &failure, None);
            }
        }
    }
    Ok(exit)
}

/// Reads a key at the `--consistency` level, or at a cut.
pub async fn read(context: &Context, key: Bytes, snapshot: SnapshotArgs) -> Result<GetResponse> {
    let mut get = context.client.get(key);
    if let Some(staleness) = context.global.max_staleness {
        get = get.max_staleness(staleness);
    }
    if let Some(time) = snapshot.time() {
        get = get.at(time).history_mark(snapshot.mark());
    }
    Ok(get.await?)
}

pub fn report_absent(context: &Context, key: &[u8], found: bool) -> Exit {
    if found {
        return Exit::Done;
    }
    context.explain(format!("there is no key {}", Encoding::Utf8.field(key)));
    Exit::No
}

/// Prints the result of a single-key read. The raw format adds a newline only on a terminal.
pub fn print_single(
    output: &mut Output,
    key: &[u8],
    response: &GetResponse,
    encodings: &Encodings,
) -> io::Result<()> {
    match output.format_or(Format::Raw) {
        Format::Json => output.json(&response_json(key, response)),
        _ if !response.found => Ok(()),
        Format::Raw => output.bare_value(&response.value, encodings),
        Format::Tsv | Format::Table => output.pair(key, &response.value, encodings),
    }
}

/// Prints one result of a multi-key read.
pub fn print_item(
    output: &mut Output,
    key: &[u8],
    response: &GetResponse,
    encodings: &Encodings,
) -> io::Result<()> {
    match output.format_or(Format::Tsv) {
        Format::Json => output.json(&response_json(key, response)),
        _ if !response.found => Ok(()),
        Format::Raw => {
            output.bytes(&encodings.value_encoding.encode(&response.value))?;
            output.bytes(b"\n")
        }
        Format::Tsv | Format::Table => output.pair(key, &response.value, encodings),
    }
}

fn response_json(key: &[u8], response: &GetResponse) -> Value {
    let object = Object::new().with_bytes("key", key).with("found", response.found);
    let object = match response.found {
        true => object.with_bytes("value", &response.value).with_version(
            response.revision,
            response.create_revision,
            response.log_time,
        ),
        false => object,
    };
    object
        .with_deadline(response.expires_at_ms)
        .with_lease(response.lease_id)
        .with_receipt(response.receipt.as_ref())
        .into()
}
