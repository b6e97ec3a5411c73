//! `scan`: prints keys and values in byte order.

use std::ffi::OsStr;

use bytes::Bytes;
use clap::Args;
use quorate_client::Rows;
use serde_json::Value;

use super::decode;
use crate::cli::crdt::ReadArgs;
use crate::cli::history::SnapshotArgs;
use crate::cli::range::RangeArgs;
use crate::cli::{Encodings, Format};
use crate::context::Context;
use crate::exit::Exit;
use crate::failure::Result;
use crate::output::json::Object;
use crate::output::table::{Align, Column, Severity, Table};
use crate::wire::{ScanRow, TxnRange};

/// The number of rows buffered per table, to compute its column widths.
const TABLE_ROWS: usize = 1_000;

/// Arguments of `scan`.
#[derive(Debug, Args)]
pub struct ScanArgs {
    #[command(flatten)]
    pub range: RangeArgs,

    /// Scan in descending order
    #[arg(long)]
    pub reverse: bool,

    /// Stop after N keys
    #[arg(long, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,

    /// Print keys without values
    #[arg(long)]
    pub keys_only: bool,

    /// Print only the number of keys
    #[arg(long, conflicts_with = "keys_only")]
    pub count: bool,

    #[command(flatten)]
    pub snapshot: SnapshotArgs,

    #[command(flatten)]
    pub encodings: Encodings,

    #[command(flatten)]
    pub crdt: ReadArgs,
}

impl ScanArgs {
    /// Returns the lower and the upper bound. An empty one is unbounded.
    pub fn bounds(&self) -> Result<(Bytes, Bytes)> {
        let key =
            |key: Option<&OsStr>| decode(self.encodings.key_encoding, key.unwrap_or_default());
        if self.range.prefix().is_none() {
            return Ok((key(self.range.start.as_deref())?, key(self.range.end.as_deref())?));
        }
        let range = TxnRange::from(quorate_client::txn::prefix(key(self.range.prefix())?));
        Ok((range.start, range.end))
    }
}

pub async fn run(context: &mut Context, args: ScanArgs) -> Result<Exit> {
    let encodings = args.encodings;
    let mut scan = context.client.scan();
    if let Some(staleness) = context.global.max_staleness {
        scan = scan.max_staleness(staleness);
    }
    if let Some(prefix) = args.range.prefix() {
        scan = scan.prefix(decode(encodings.key_encoding, prefix)?);
    }
    if let Some(start) = &args.range.start {
        scan = scan.start(decode(encodings.key_encoding, start)?);
    }
    if let Some(end) = &args.range.end {
        scan = scan.end(decode(encodings.key_encoding, end)?);
    }
    if let Some(time) = args.snapshot.time() {
        scan = scan.at(time).history_mark(args.snapshot.mark());
    }
    if args.reverse {
        scan = scan.reverse();
    }
    if let Some(limit) = args.limit {
        scan = scan.limit(limit);
    }
    if args.count {
        let counted = context.wait_for("the number of keys", scan.count_with_receipts());
        let (count, receipts) = counted.await?;
        match context.output.format_or(Format::Raw) {
            Format::Json => context.output.json(&serde_json::json!({ "count": count }))?,
            _ => context.output.line(count.to_string())?,
        }
        context.report_receipts(&receipts);
        return Ok(Exit::Done);
    }
    if args.keys_only {
        scan = scan.keys_only();
    }
    let mut rows = scan.rows();
    let printed = print(context, &args, &mut rows).await;
    // Rows received before an error are printed.
    context.output.flush()?;
    printed?;
    context.report_receipts(rows.receipts());
    Ok(Exit::Done)
}

async fn print(context: &mut Context, args: &ScanArgs, rows: &mut Rows) -> Result<()> {
    let encodings = &args.encodings;
    let cells = |row: &ScanRow| {
        let mut cells = vec![encodings.key_encoding.field(&row.key)];
        if !args.keys_only {
            cells.push(encodings.value_encoding.field(&row.value));
        }
        cells
    };
    let mut table = new_table(args.keys_only);
    let mut in_table = 0;
    while let Some(row) = context.wait_for("the next rows", rows.next()).await? {
        context.report_deadline(&row.key, row.expires_at_ms, row.lease_id);
        let output = &mut context.output;
        match output.format_or(Format::Tsv) {
            Format::Json => output.json(&row_json(&row, !args.keys_only))?,
            Format::Tsv => output.line(cells(&row).join("\t"))?,
            Format::Raw => {
                let shown = if args.keys_only {
                    encodings.key_encoding.encode(&row.key)
                } else {
                    encodings.value_encoding.encode(&row.value)
                };
                output.bytes(&shown)?;
                output.bytes(b"\n")?;
            }
            Format::Table => {
                let mut cells = cells(&row);
                cells.push(row.revision.to_string());
                table.row(Severity::Plain, cells);
                in_table += 1;
                if in_table == TABLE_ROWS {
                    output.table(&std::mem::replace(&mut table, new_table(args.keys_only)))?;
                    in_table = 0;
                }
            }
        }
    }
    if context.output.format_or(Format::Tsv) == Format::Table && in_table > 0 {
        context.output.table(&table)?;
    }
    Ok(())
}

fn new_table(keys_only: bool) -> Table {
    let mut columns = vec![Column("KEY", Align::Left)];
    if !keys_only {
        columns.push(Column("VALUE", Align::Left));
    }
    columns.push(Column("REVISION", Align::Right));
    Table::new(&columns)
}

/// Converts a row to JSON.
pub fn row_json(row: &ScanRow, with_value: bool) -> Value {
    let object = Object::new().with_bytes("key", &row.key);
    let object = if with_value { object.with_bytes("value", &row.value) } else { object };
    object
        .with_version(row.revision, row.create_revision, row.log_time)
        .with_deadline(row.expires_at_ms)
        .with_lease(row.lease_id)
        .into()
}
