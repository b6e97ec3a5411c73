//! `incr`: adds to an integer.

use std::ffi::OsString;
use std::io;
use std::time::Duration;

use clap::Args;

use super::write::{WriteOutput, impl_write_output, report_write, store};
use crate::cli::crdt::UpdateArgs;
use crate::cli::lease::{FenceArgs, LeaseArgs};
use crate::cli::{Encodings, Format, WriteArgs};
use crate::context::Context;
use crate::duration;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::Output;
use crate::wire::IncrementResponse;

/// Arguments of `incr`.
#[derive(Debug, Args)]
pub struct IncrArgs {
    /// Key to increment
    pub key: OsString,

    /// Number to add; may be negative
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    pub by: i64,

    /// Delete the key after this time, such as 30 (seconds) or 5m [default: keep its deadline]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ttl)]
    #[arg(allow_negative_numbers = true)]
    #[arg(conflicts_with = "lease")]
    pub ttl: Option<Duration>,

    /// Keep the key's deadline or lease; --ttl then applies only if it has neither
    #[arg(long, conflicts_with = "lease")]
    pub keep_ttl: bool,

    #[command(flatten)]
    pub encodings: Encodings,

    #[command(flatten)]
    pub write: WriteArgs,

    #[command(flatten)]
    pub lease: LeaseArgs,

    #[command(flatten)]
    pub fence: FenceArgs,

    #[command(flatten)]
    pub crdt: UpdateArgs,
}

impl_write_output!(IncrementResponse, |response| response.applied.then_some(response.number));

pub async fn run(context: &mut Context, args: IncrArgs) -> Result<Exit> {
    let key = args.encodings.key(&args.key).map_err(Failure::usage)?;
    let call = context.client.increment(key.clone(), args.by);
    let written = store!(context, call, args);
    print_sum(&mut context.output, &key, &written, &args.encodings)?;
    Ok(report_write(context, &written))
}

/// Prints the new value of the counter.
pub fn print_sum(
    output: &mut Output,
    key: &[u8],
    result: &WriteOutput,
    encodings: &Encodings,
) -> io::Result<()> {
    let number = result.number.unwrap_or_default().to_string();
    match output.format_or(Format::Raw) {
        Format::Json => output.json(&result.json(key)),
        Format::Raw => output.line(number),
        Format::Tsv | Format::Table => {
            output.entry("NUMBER", &encodings.key_encoding.field(key), &number)
        }
    }
}
