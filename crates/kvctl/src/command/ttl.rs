//! `ttl`: prints the time until a key expires.

use std::ffi::OsString;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use quorate_cli_format::records::batch::NEVER;

use super::get::{read, report_absent};
use crate::cli::history::SnapshotArgs;
use crate::cli::{Encodings, Format};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::output::json::{Object, millis_up};
use crate::wire::{GetResponse, Reason, std_duration};

/// Arguments of `ttl`.
#[derive(Debug, Args)]
#[command(after_help = "\
The seconds are rounded up, and counted on this machine's clock. For a key with a lease, they are
the time that the lease has left. -v also prints the deadline.")]
pub struct TtlArgs {
    /// Key to look up
    key: OsString,

    #[command(flatten)]
    encodings: Encodings,
}

pub async fn run(context: &mut Context, args: TtlArgs) -> Result<Exit> {
    let key = args.encodings.key(&args.key).map_err(Failure::usage)?;
    let get = read(context, key.clone(), SnapshotArgs::default());
    let response = context.wait_for("a response", get).await?;
    let remaining_ms = remaining(context, &response).await?.map(millis_up);
    context.report_receipts(&response.receipt);
    context.report_deadline(&key, response.expires_at_ms, response.lease_id);
    let shown = remaining_ms.map_or_else(|| NEVER.to_owned(), |ms| ms.div_ceil(1_000).to_string());
    match context.output.format_or(Format::Raw) {
        Format::Json => {
            let object = Object::new()
                .with_bytes("key", &key)
                .with("found", response.found)
                .with_some("remaining_ms", remaining_ms)
                .with_deadline(response.expires_at_ms)
                .with_lease(response.lease_id)
                .with_receipt(response.receipt.as_ref());
            context.output.json(&object.into())?;
        }
        _ if !response.found => {}
        Format::Raw => context.output.line(shown)?,
        Format::Tsv | Format::Table => {
            context.output.entry("TTL", &args.encodings.key_encoding.field(&key), &shown)?;
        }
    }
    Ok(report_absent(context, &key, response.found))
}

/// Returns the time until the key's deadline or the end of its lease, if it has either.
async fn remaining(context: &Context, key: &GetResponse) -> Result<Option<Duration>> {
    if key.lease_id == 0 {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let left = Duration::from_millis(key.expires_at_ms).saturating_sub(now);
        return Ok((key.expires_at_ms != 0).then_some(left));
    }
    let describe = context.client.describe_lease(key.lease_id, false);
    let lease = match context.wait_for("the key's lease", describe).await {
        // The keys of a lease are deleted after it has ended.
        Err(error) if error.detail().reason == Some(Reason::NoLease) => None,
        described => described?.lease,
    };
    let left = lease.and_then(|lease| lease.remaining);
    Ok(Some(left.as_ref().map(std_duration).unwrap_or_default()))
}
