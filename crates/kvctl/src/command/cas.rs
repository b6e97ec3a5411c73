//! `cas`: stores a value only if a condition holds.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;
use std::time::Duration;

use clap::{ArgGroup, Args};

use super::write::{impl_write_output, print_stored, report_write, store};
use crate::cli::lease::{FenceArgs, LeaseArgs};
use crate::cli::{Encodings, WriteArgs};
use crate::context::Context;
use crate::duration;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::wire::CompareAndSetResponse;

/// Arguments of `cas`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("expected").required(true)
    .args(["expect", "absent", "expect_revision"]))]
#[command(override_usage = "kvctl cas [OPTIONS] <KEY> \
    <--expect VALUE|--absent|--expect-revision N> --value VALUE")]
pub struct CasArgs {
    /// Key to write
    pub key: OsString,

    /// The same as --value
    #[arg(value_name = "VALUE", conflicts_with = "value")]
    bare_value: Option<OsString>,

    /// Require the key to have this value
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    pub expect: Option<OsString>,

    /// Require the key to be absent
    #[arg(long)]
    pub absent: bool,

    /// Require the key to be at revision N
    #[arg(long, value_name = "N")]
    pub expect_revision: Option<u64>,

    /// Value to store
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    #[arg(required_unless_present = "bare_value")]
    value: Option<OsString>,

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
}

impl_write_output!(CompareAndSetResponse);

pub async fn run(context: &mut Context, args: CasArgs) -> Result<Exit> {
    let encodings = args.encodings;
    let key = encodings.key(&args.key).map_err(Failure::usage)?;
    let value = args.value.as_deref().or(args.bare_value.as_deref()).unwrap_or_default();
    let value = encodings.value(value.as_bytes()).map_err(Failure::usage)?;
    let call = context.client.compare_and_set(key.clone(), value).return_previous();
    let call = match (&args.expect, args.expect_revision) {
        (Some(expect), _) => {
            call.if_value(encodings.value(expect.as_bytes()).map_err(Failure::usage)?)
        }
        (None, Some(revision)) => call.if_revision(revision),
        (None, None) => call.if_absent(),
    };
    let written = store!(context, call, args);
    print_stored(&mut context.output, &key, &written, &encodings)?;
    Ok(report_write(context, &written))
}
