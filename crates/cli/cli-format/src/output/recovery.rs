//! Output of `shard recover`.

use std::io;

use serde_json::{Value, json};

use super::Output;
use super::describe;
use super::table::{Align, Column, Severity, Table};
use crate::output::encoding::escape;
use crate::output::format::Format;
use crate::output::wire::{ShapeReport, ShardRecovery};

const COLUMNS: [Column; 6] = [
    Column("SHARD", Align::Left),
    Column("KEYSPACE", Align::Left),
    Column("KEPT ON", Align::Left),
    Column("LAST ENTRY", Align::Right),
    Column("KEYS", Align::Right),
    Column("MAY BE LOST", Align::Left),
];

impl Output {
    /// Prints what a recovery keeps of each shard, and what may be lost.
    pub fn recoveries(&mut self, report: &ShapeReport, is_dry: bool) -> io::Result<()> {
        let (sentence, shards) = (escape(report.sentence.as_bytes()), &report.recoveries);
        match self.format_or(Format::Table) {
            Format::Json => {
                let shards = Vec::from_iter(shards.iter().map(to_json));
                return self
                    .json(&json!({ "message": sentence, "dry_run": is_dry, "shards": shards }));
            }
            Format::Raw | Format::Tsv => {
                super::note(&sentence);
                shards.iter().try_for_each(|it| self.line(cells(it).join("\t")))?;
            }
            Format::Table => {
                self.line(format!("{}{sentence}", if is_dry { "dry run: " } else { "" }))?;
                if !shards.is_empty() {
                    let mut table = Table::new(&COLUMNS);
                    shards.iter().for_each(|it| table.row(Severity::Plain, cells(it)));
                    self.line("")?;
                    self.table(&table)?;
                }
            }
        }
        self.flush()?;
        for ShardRecovery { shard, warnings, .. } in shards {
            for warning in warnings {
                super::note(format!("warning: shard {shard}: {}", escape(warning.as_bytes())));
            }
        }
        Ok(())
    }
}

fn kept_until(it: &ShardRecovery) -> Option<String> {
    // The entries before a shard's first command have no wall time.
    Some(it.kept_until >> 16).filter(|ms| *ms != 0).map(describe::time)
}

fn cells(it: &ShardRecovery) -> Vec<String> {
    vec![
        it.shard.to_string(),
        escape(it.keyspace.as_bytes()),
        format!("n{}", it.node_id),
        it.last_index.to_string(),
        it.keys.to_string(),
        kept_until(it).map_or("ALL WRITES".to_owned(), |time| format!("writes after {time}")),
    ]
}

fn to_json(it: &ShardRecovery) -> Value {
    json!({
        "shard": it.shard,
        "keyspace": it.keyspace,
        "node_id": it.node_id,
        "last_index": it.last_index,
        "keys": it.keys,
        "kept_until": kept_until(it),
        "copy_node_ids": it.copy_node_ids,
        "warnings": it.warnings,
    })
}
