//! `txn`: executes a transaction over any keys of a keyspace.

use std::path::PathBuf;

use clap::Args;
use quorate_cli_format::records::ttl::month_notices;
use quorate_cli_format::records::txn::{deletes_with_empty_bound, document};
use quorate_client::txn::CommitResponseExt as _;

use super::write::{fenced, single_write};
use crate::cli::WriteArgs;
use crate::cli::lease::{FenceArgs, LeaseArgs};
use crate::context::Context;
use crate::encoding::Encoding;
use crate::exit::Exit;
use crate::failure::{Failure, Result};

mod results;

const SYNTAX: &str = r#"The input is one JSON object; each of its lists is optional:
  {"if": [COMPARE, ...], "then": [OPERATION, ...], "else": [OPERATION, ...]}
A COMPARE has a subject, one target and optionally a relation:
  subject   "key": K, or a RANGE
  target    "value": V, "number": N, "revision": N, "create_revision": N, "count": N,
            "exists": true or false, "lease_id": "ID" (0: none),
            or "log_time_ms": N with "log_time_logical": N
  relation  "relation": "=" (the default), "!=", "<", "<=", ">" or ">="
An OPERATION is one that kvctl batch takes, or:
  {"op": "scan", RANGE}          also "limit": N; "reverse", "keys_only", "count_only": true
  {"op": "delete_range", RANGE}
  {"op": "txn", "if": [...], "then": [...], "else": [...]}
A RANGE is "prefix": K, or one or both of "start": K and "end": K (exclusive).
For binary data, add _base64 to the names key, value, prefix, start and end."#;

/// Arguments of `txn`.
#[derive(Debug, Args)]
#[command(after_help = SYNTAX)]
pub struct TxnArgs {
    /// File with the transaction, or - for standard input
    #[arg(default_value = "-")]
    pub file: PathBuf,

    /// Allow a delete_range with an empty prefix or bound
    #[arg(short, long)]
    pub yes: bool,

    #[command(flatten)]
    pub write: WriteArgs,

    #[command(flatten)]
    pub lease: LeaseArgs,

    #[command(flatten)]
    pub fence: FenceArgs,
}

pub async fn run(context: &mut Context, args: TxnArgs) -> Result<Exit> {
    let mut program = document(&context.input).map_err(Failure::usage)?;
    month_notices(&context.input).iter().for_each(|notice| context.remark(notice));
    if program.lock_set().ranges.iter().any(|range| range.deletes) {
        super::empty::check(&context.global, super::empty::Scope::Keyspace)?;
    }
    // Unset shell variables leave bounds empty.
    if !args.yes && deletes_with_empty_bound(&context.input) {
        return Err(Failure::usage(
            "a delete_range has an empty prefix or bound, which sets no limit; leave out an open \
             bound, or pass --yes",
        ));
    }
    args.lease.attach_all(&mut program);
    let call = fenced!(context.client.commit(program.clone()), args.fence.decode(Encoding::Utf8)?);
    let response = match program.is_read_only() {
        true => context.wait_for("a response", call.into_future()).await?,
        false => single_write!(context, call)?,
    };
    results::print(context, &program, &response)?;
    context.report_receipts(&response.receipt);
    if response.succeeded() {
        return Ok(Exit::Done);
    }
    if response.applied {
        context.explain("a compare did not hold, so the else branch ran");
    }
    Ok(Exit::No)
}
