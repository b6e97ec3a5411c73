//! `put`: stores a value, optionally under a condition.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};

use super::write::{
    condition_from_flags, impl_write_output, print_stored, report_write, store, value_from,
};
use crate::cli::crdt::{HEADING, ReplaceArgs};
use crate::cli::lease::{FenceArgs, LeaseArgs};
use crate::cli::{Encodings, WriteArgs};
use crate::context::Context;
use crate::duration;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::wire::PutResponse;

/// Arguments of `put`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("content").required(true).args(["value", "stdin", "file"]))]
#[command(override_usage = "kvctl put [OPTIONS] <KEY> <VALUE|--stdin|--file FILE>")]
pub struct PutArgs {
    /// Key to write
    pub key: OsString,

    /// Value to store; if it looks like an option, put -- before it
    #[arg(allow_hyphen_values = true)]
    pub value: Option<OsString>,

    /// Read the value from standard input
    #[arg(long)]
    pub stdin: bool,

    /// Read the value from FILE
    #[arg(long, value_name = "FILE")]
    pub file: Option<PathBuf>,

    /// Write only if the key is absent
    #[arg(long, conflicts_with = "if_revision")]
    pub if_absent: bool,

    /// Write only if the key is present
    #[arg(long, conflicts_with_all = ["if_absent", "if_revision"])]
    pub if_present: bool,

    /// Write only if the key is at revision N (0: absent)
    #[arg(long, value_name = "N")]
    pub if_revision: Option<u64>,

    /// Delete the key after this time, such as 30 (seconds) or 5m [default: no deadline]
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

    /// Field of the map to write
    #[arg(long, value_name = "FIELD", help_heading = HEADING)]
    pub field: Option<OsString>,

    #[command(flatten)]
    pub crdt: ReplaceArgs,
}

impl_write_output!(PutResponse);

pub async fn run(context: &mut Context, args: PutArgs) -> Result<Exit> {
    let encodings = args.encodings;
    let key = encodings.key(&args.key).map_err(Failure::usage)?;
    let value = value_from(context, args.value.as_deref(), &encodings)?;
    let mut call = context.client.put(key.clone(), value);
    if let Some(condition) = condition_from_flags(args.if_absent, args.if_revision) {
        call = call.condition(condition).return_previous();
    }
    if args.if_present {
        call = call.if_present();
    }
    let written = store!(context, call, args);
    print_stored(&mut context.output, &key, &written, &encodings)?;
    Ok(report_write(context, &written))
}
