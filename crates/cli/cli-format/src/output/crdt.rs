//! Output of the commands of CRDT keyspaces, and of `explain`.

use std::io;

use bytes::Bytes;
use serde_json::{Value, json};

use super::Output;
use super::json::Object;
use crate::output::encoding::escape;
use crate::output::format::{Encodings, Format};
use crate::output::view::node_names;
use crate::output::wire::{Coordination, CrdtEntry, CrdtType, CrdtValue, ExplainResponse, Receipt};

/// A key with one page of its entries.
pub struct CrdtPage<'a> {
    /// The type of the keyspace.
    pub kind: CrdtType,
    /// The key and its contents.
    pub value: &'a CrdtValue,
    /// The receipt of the read.
    pub receipt: Option<&'a Receipt>,
    /// How to encode keys and values.
    pub encodings: Encodings,
}

/// Returns whether a key has any content.
pub fn is_present(value: &CrdtValue) -> bool {
    value.counter.is_some() || !value.entries.is_empty()
}

/// Returns each member of a set, and each value of a register or map.
pub fn items(value: &CrdtValue) -> impl Iterator<Item = (&CrdtEntry, Option<&Bytes>)> {
    let entries = value.entries.iter();
    entries.flat_map(|it| (0..it.values.len().max(1)).map(move |at| (it, it.values.get(at))))
}

impl CrdtPage<'_> {
    /// Returns one line for each item, with `separator` between a field and its value.
    fn lines(&self, separator: &str) -> impl Iterator<Item = String> {
        let number = self.value.counter.iter().map(|counter| counter.decimal.clone());
        number.chain(items(self.value).map(move |(entry, value)| {
            let parts = Some(&entry.member).filter(|it| !it.is_empty()).into_iter().chain(value);
            Vec::from_iter(parts.map(|it| self.encodings.value_encoding.field(it))).join(separator)
        }))
    }

    fn json(&self) -> Value {
        let entries = items(self.value).map(|(entry, value)| {
            let object = match value {
                None => Object::new().with_bytes("member", &entry.member),
                Some(it) if entry.member.is_empty() => Object::new().with_bytes("value", it),
                Some(it) => {
                    Object::new().with_bytes("field", &entry.member).with_bytes("value", it)
                }
            };
            object.with_context(&entry.context)
        });
        Object::new()
            .with_bytes("key", &self.value.key)
            .with("found", is_present(self.value))
            .with("type", self.kind.name())
            .with_counter(self.value.counter.as_ref())
            .with_some("entries", (!self.kind.is_counter()).then(|| Value::from_iter(entries)))
            .with_some("more", self.value.more.then_some(true))
            .with("sealed", self.value.sealed)
            .with_receipt(self.receipt)
            .into()
    }
}

impl Output {
    /// Prints the content of a key: one escaped line per item, or one JSON object.
    pub fn crdt_page(&mut self, page: &CrdtPage<'_>, default: Format) -> io::Result<()> {
        let key = page.encodings.key_encoding.field(&page.value.key);
        match self.format_or(default) {
            Format::Json => self.json(&page.json()),
            Format::Raw => page.lines("\t").try_for_each(|line| self.line(line)),
            Format::Tsv => page.lines("\t").try_for_each(|it| self.line(format!("{key}\t{it}"))),
            Format::Table => page.lines(" = ").try_for_each(|it| self.entry("VALUE", &key, &it)),
        }
    }

    /// Prints a key without its content.
    pub fn crdt_key(&mut self, key: &[u8], encodings: &Encodings) -> io::Result<()> {
        match self.format_or(Format::Tsv) {
            Format::Json => self.json(&Object::new().with_bytes("key", key).into()),
            Format::Table => self.entry("", &encodings.key_encoding.field(key), ""),
            Format::Raw | Format::Tsv => self.line(encodings.key_encoding.field(key)),
        }
    }

    /// Prints the result of a command for an encoded key.
    pub fn crdt_result(&mut self, key: &str, text: &str, object: Object) -> io::Result<()> {
        match self.format_or(Format::Raw) {
            Format::Json => self.json(&object.into()),
            Format::Raw => self.line(text),
            Format::Tsv | Format::Table => self.entry("RESULT", key, text),
        }
    }

    /// Prints `explain`.
    pub fn explanation(&mut self, it: &ExplainResponse) -> io::Result<()> {
        let (name, verdict) = match it.coordination() {
            Coordination::None => ("none", "does not coordinate"),
            Coordination::Requested => ("requested", "coordinates as requested"),
            Coordination::Escrow => ("escrow", "may coordinate"),
            Coordination::Majority => ("majority", "coordinates"),
            Coordination::AllWriters => ("all_writers", "coordinates"),
            Coordination::Unspecified => ("unknown", "may coordinate"),
        };
        let format = self.format_or(Format::Raw);
        if format == Format::Json {
            return self.json(&json!({
                "type": it.crdt_type().name(),
                "coordination": name,
                "reason": it.reason,
                "finality": it.finality,
                "shard": it.shard,
                "node_ids": it.nodes,
                "needed": it.needed,
                "unreachable_node_ids": it.unreachable,
                "available": it.available,
                "node_id": it.node_id,
            }));
        }
        let shard =
            if it.shard == 0 { "one of the shards".into() } else { format!("shard {}", it.shard) };
        let mut now =
            format!("{} through n{}", if it.available { "yes" } else { "no" }, it.node_id);
        if !it.unreachable.is_empty() {
            now = format!("{now}, which cannot reach {}", node_names(&it.unreachable));
        }
        let facts = [
            (verdict, escape(it.reason.as_bytes())),
            ("needs", format!("{} of {} for {shard}", it.needed, node_names(&it.nodes))),
            ("result", escape(it.finality.as_bytes())),
            ("available", now),
        ];
        let separator = if format == Format::Tsv { "\t" } else { ": " };
        let mut facts = facts.iter().filter(|(_, text)| !text.is_empty());
        facts.try_for_each(|(name, text)| self.line(format!("{name}{separator}{text}")))
    }
}
