//! `expire`: sets or removes the deadline of a key.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use quorate_cli_format::records::batch::NEVER;

use super::write::{
    WriteOutput, fenced, impl_write_output, print_stored, report_write, single_write,
};
use crate::cli::lease::FenceArgs;
use crate::cli::{Encodings, Format, WriteArgs};
use crate::context::Context;
use crate::duration;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::wire::ExpireResponse;

/// Arguments of `expire`.
#[derive(Debug, Args)]
pub struct ExpireArgs {
    /// Key whose deadline to change
    pub key: OsString,

    /// Time until the key is deleted, such as 30 (seconds) or 5m, or "never" for no deadline
    #[arg(value_name = "DURATION", value_parser = parse_lifetime)]
    #[arg(allow_negative_numbers = true)]
    lifetime: Lifetime,

    /// Change nothing if the key has a deadline or a lease
    #[arg(long)]
    keep_ttl: bool,

    /// Write only if the key is at revision N
    #[arg(long, value_name = "N")]
    if_revision: Option<u64>,

    #[command(flatten)]
    pub encodings: Encodings,

    #[command(flatten)]
    pub write: WriteArgs,

    #[command(flatten)]
    pub fence: FenceArgs,
}

/// A TTL, or none. clap would treat a bare `Option` as an optional argument.
#[derive(Clone, Copy, Debug)]
struct Lifetime(Option<Duration>);

fn parse_lifetime(text: &str) -> Result<Lifetime, String> {
    if text == NEVER {
        return Ok(Lifetime(None));
    }
    let ttl = duration::parse_ttl(text).map_err(|error| format!("{error}; or use {NEVER}"))?;
    Ok(Lifetime(Some(ttl)))
}

impl_write_output!(ExpireResponse);

pub async fn run(context: &mut Context, args: ExpireArgs) -> Result<Exit> {
    let encodings = args.encodings;
    let key = encodings.key(&args.key).map_err(Failure::usage)?;
    let mut call = context.client.expire(key.clone(), args.lifetime.0);
    if args.keep_ttl {
        call = call.keep_ttl();
    }
    if let Some(revision) = args.if_revision {
        call = call.if_revision(revision);
    }
    let call = fenced!(call, args.fence.decode(encodings.key_encoding)?);
    let response = single_write!(context, call, |response| response.applied && response.found)?;
    let written = WriteOutput::from(response);
    if written.found || context.output.format_or(Format::Raw) == Format::Json {
        print_stored(&mut context.output, &key, &written, &encodings)?;
    }
    let exit = report_write(context, &written);
    if written.applied && !written.found {
        context.explain(format!("there is no key {}", encodings.key_encoding.field(&key)));
        return Ok(Exit::No);
    }
    Ok(exit)
}
