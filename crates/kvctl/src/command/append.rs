//! `append`: stores a value under a new key.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};

use super::write::{WriteOutput, report_write, single_write, value_from};
use crate::cli::{Encodings, Format, WriteArgs};
use crate::context::Context;
use crate::duration;
use crate::exit::Exit;
use crate::failure::Result;

/// Arguments of `append`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("content").required(true).args(["value", "stdin", "file"]))]
#[command(override_usage = "kvctl -k KEYSPACE append [OPTIONS] <VALUE|--stdin|--file FILE>")]
pub struct AppendArgs {
    /// Value to store; if it looks like an option, put -- before it
    #[arg(allow_negative_numbers = true)]
    pub value: Option<OsString>,

    /// Read the value from standard input
    #[arg(long)]
    pub stdin: bool,

    /// Read the value from FILE
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,

    /// Delete the key after this time, such as 30 (seconds) or 5m [default: no deadline]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_ttl)]
    #[arg(allow_negative_numbers = true)]
    pub ttl: Option<Duration>,

    #[command(flatten)]
    pub encodings: Encodings,

    #[command(flatten)]
    pub write: WriteArgs,
}

pub async fn run(context: &mut Context, args: AppendArgs) -> Result<Exit> {
    let mut call =
        context.client.append(value_from(context, args.value.as_deref(), &args.encodings)?);
    if let Some(ttl) = args.ttl {
        call = call.ttl(ttl);
    }
    let response = single_write!(context, call, |_| true)?;
    let written = WriteOutput {
        applied: true,
        revision: response.revision,
        create_revision: response.revision,
        log_time: response.log_time,
        replayed: response.replayed,
        receipt: response.receipt,
        ..WriteOutput::default()
    };
    let (output, key) = (&mut context.output, args.encodings.key_encoding.field(&response.key));
    match output.format_or(Format::Raw) {
        Format::Json => output.json(&written.json(&response.key)),
        Format::Raw => output.line(key),
        Format::Tsv | Format::Table => {
            output.entry("REVISION", &key, &written.revision.to_string())
        }
    }?;
    Ok(report_write(context, &written))
}
