//! Output of `txns` in each format.

use std::io;
use std::time::Duration;

use serde_json::{Value, json};

use super::json::{Object, millis_up};
use super::table::{Align, Column, Severity, Table};
use super::{Output, describe};
use crate::output::duration::format_rounded;
use crate::output::encoding::escape;
use crate::output::format::Format;
use crate::output::wire::{
    ListTransactionsResponse, PreparedTransaction, TxnIntent, TxnWaiter, std_duration,
};

const HEADINGS: [&str; 9] =
    ["ID", "KEYSPACE", "STATE", "AGE", "COORDINATOR", "SHARDS", "INTENTS", "WAITERS", "ANCHOR"];

impl Output {
    /// Prints prepared transactions. A table is followed by the waiting requests and, if `detailed`
    /// is set, the intents.
    pub fn transactions(
        &mut self,
        list: &ListTransactionsResponse,
        detailed: bool,
    ) -> io::Result<()> {
        let all = &list.transactions;
        match self.format_or(Format::Table) {
            Format::Json => self.json(&json!({
                "transactions": Value::from_iter(all.iter().map(transaction_json)),
                "unreachable_shards": list.unreachable_shards,
                "more": list.more,
            })),
            Format::Raw | Format::Tsv => all.iter().try_for_each(|txn| {
                self.line(cells(txn, millis_up(age(txn)).to_string()).join("\t"))
            }),
            Format::Table if all.is_empty() => Ok(()),
            Format::Table => {
                let mut table = Table::new(&HEADINGS.map(|heading| Column(heading, Align::Left)));
                for txn in all {
                    table.row(Severity::Plain, cells(txn, format_rounded(age(txn))));
                }
                self.table(&table)?;
                all.iter().try_for_each(|txn| self.transaction_details(txn, detailed))
            }
        }
    }

    fn transaction_details(&mut self, txn: &PreparedTransaction, intents: bool) -> io::Result<()> {
        if intents || !txn.waiters.is_empty() {
            self.line(format!("\n{}", hex::encode(&txn.id)))?;
        }
        for intent in txn.intents.iter().filter(|_| intents) {
            let mode = if intent.exclusive { "exclusive" } else { "shared" };
            let keys = intent.range.as_ref().map_or_else(|| key(&intent.key), describe::range);
            self.line(format!("  holds {keys} ({mode}) in shard {}", intent.shard))?;
        }
        txn.waiters.iter().try_for_each(|waiter| {
            let (kind, node) = (escape(waiter.kind.as_bytes()), waiter.node_id);
            let (time, key) = (format_rounded(waited(waiter)), key(&waiter.key));
            self.line(format!("  a {kind} on n{node} has waited {time} for {key}"))
        })
    }
}

/// Nodes omit the keys that the caller may not read.
fn key(key: &[u8]) -> String {
    if key.is_empty() { "(hidden)".into() } else { escape(key) }
}

fn age(txn: &PreparedTransaction) -> Duration {
    std_duration(&txn.age.unwrap_or_default())
}

fn waited(waiter: &TxnWaiter) -> Duration {
    std_duration(&waiter.waited.unwrap_or_default())
}

fn cells(txn: &PreparedTransaction, age: String) -> Vec<String> {
    vec![
        hex::encode(&txn.id),
        escape(txn.keyspace.as_bytes()),
        if txn.committed { "committed" } else { "prepared" }.into(),
        age,
        txn.coordinator_shard.to_string(),
        txn.shards.iter().map(u64::to_string).collect::<Vec<_>>().join(","),
        txn.intent_count.to_string(),
        txn.waiter_count.to_string(),
        key(&txn.anchor),
    ]
}

fn transaction_json(txn: &PreparedTransaction) -> Object {
    Object::new()
        .with("id", hex::encode(&txn.id))
        .with("keyspace", txn.keyspace.as_str())
        .with_bytes("anchor", &txn.anchor)
        .with("coordinator_shard", txn.coordinator_shard)
        .with("coordinator_term", txn.coordinator_term)
        .with("age_ms", millis_up(age(txn)))
        .with("committed", txn.committed)
        .with("shards", &txn.shards[..])
        .with("intent_count", txn.intent_count)
        .with("intents", Value::from_iter(txn.intents.iter().map(intent_json)))
        .with("waiter_count", txn.waiter_count)
        .with("waiters", Value::from_iter(txn.waiters.iter().map(waiter_json)))
}

fn intent_json(intent: &TxnIntent) -> Object {
    let object = match &intent.range {
        Some(range) => {
            Object::new().with_bytes("start", &range.start).with_bytes("end", &range.end)
        }
        None => Object::new().with_bytes("key", &intent.key),
    };
    object.with("exclusive", intent.exclusive).with("shard", intent.shard)
}

fn waiter_json(waiter: &TxnWaiter) -> Object {
    Object::new()
        .with("kind", waiter.kind.as_str())
        .with_bytes("key", &waiter.key)
        .with("node_id", waiter.node_id)
        .with("waited_ms", millis_up(waited(waiter)))
}
