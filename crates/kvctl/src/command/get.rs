//! `get`: reads one or more keys.

use std::ffi::OsString;
use std::io;

use bytes::Bytes;
use clap::Args;
use serde_json::Value;

use super::report_item;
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
    pub encodings: Encodings,
}

pub async fn run(context: &mut Context, args: GetArgs) -> Result<Exit> {
    let with = args.encodings;
    let keys: Vec<Bytes> =
        args.keys.iter().map(|key| with.key(key).map_err(Failure::usage)).collect::<Result<_>>()?;
    if let [key] = &keys[..] {
        let got = context.wait_for("an answer to the read", read(context, key.clone())).await?;
        context.report_receipts(&got.receipt);
        print_single(&mut context.output, key, &got, &with)?;
        return Ok(report_absent(context, key, got.found));
    }
    let mut call = context.client.multi_get(keys.clone()).level(context.level());
    if let Some(staleness) = context.global.max_staleness {
        call = call.max_staleness(staleness);
    }
    let answers = context.wait_for("an answer to the read", call.into_future()).await;
    let mut exit = Exit::Done;
    for (key, answer) in keys.iter().zip(answers) {
        match answer.map_err(Failure::from) {
            Ok(got) => {
                context.report_receipts(&got.receipt);
                print_item(&mut context.output, key, &got, &with)?;
                exit = exit.and(report_absent(context, key, got.found));
            }
            Err(failure) => {
                exit = exit.and(failure.exit);
                report_item(context, key, &failure, None);
            }
        }
    }
    Ok(exit)
}

/// Reads a key at the `--consistency` level.
async fn read(context: &Context, key: Bytes) -> Result<GetResponse> {
    let mut get = context.client.get(key).level(context.level());
    if let Some(staleness) = context.global.max_staleness {
        get = get.max_staleness(staleness);
    }
    Ok(get.await?)
}

fn report_absent(context: &Context, key: &[u8], found: bool) -> Exit {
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
    got: &GetResponse,
    with: &Encodings,
) -> io::Result<()> {
    match output.format_or(Format::Raw) {
        Format::Json => output.json(&got_json(key, got)),
        _ if !got.found => Ok(()),
        Format::Raw => {
            output.bytes(&with.value_encoding.encode(&got.value))?;
            if output.terminal { output.bytes(b"\n") } else { Ok(()) }
        }
        Format::Tsv | Format::Table => output.pair(key, &got.value, with),
    }
}

/// Prints one result of a multi-key read.
pub fn print_item(
    output: &mut Output,
    key: &[u8],
    got: &GetResponse,
    with: &Encodings,
) -> io::Result<()> {
    match output.format_or(Format::Tsv) {
        Format::Json => output.json(&got_json(key, got)),
        _ if !got.found => Ok(()),
        Format::Raw => {
            output.bytes(&with.value_encoding.encode(&got.value))?;
            output.bytes(b"\n")
        }
        Format::Tsv | Format::Table => output.pair(key, &got.value, with),
    }
}

fn got_json(key: &[u8], got: &GetResponse) -> Value {
    let object = Object::new().with_bytes("key", key).with("found", got.found);
    let object = match got.found {
        true => object.with_bytes("value", &got.value).with_version(
            got.revision,
            got.create_revision,
            got.log_time,
        ),
        false => object,
    };
    object.with_receipt(got.receipt.as_ref()).into()
}
