//! Responses, as recorded in a history.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ack::{Durability, EarlyEntry};
use crate::coordination::Reply;
use crate::crdt::CrdtResponse;
use crate::level::Level;
use crate::value::{Content, Value};

/// The state of one key after a request was executed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Row {
    /// The key.
    pub key: String,
    /// The revision of the key's last write, which is this request if it was applied. It is 0 for
    /// an absent key, and `None` if not reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// The commit time of that write, if reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_time: Option<u64>,
    /// The key's content.
    #[serde(default, skip_serializing_if = "Content::is_hidden")]
    pub value: Content,
}

impl Row {
    /// A key that has a value at a revision.
    #[must_use]
    pub fn value(key: impl Into<String>, revision: u64, value: impl Into<Value>) -> Row {
        Row { value: Content::Value(value.into()), ..Row::at(key, revision) }
    }

    /// A key at a revision, with its value not reported.
    #[must_use]
    pub fn at(key: impl Into<String>, revision: u64) -> Row {
        Row { key: key.into(), revision: Some(revision), log_time: None, value: Content::Hidden }
    }

    /// Sets the commit time, unless it is 0.
    #[must_use]
    pub fn written_at(self, log_time: u64) -> Row {
        Row { log_time: (log_time > 0).then_some(log_time), ..self }
    }

    /// A key that is absent.
    #[must_use]
    pub fn absent(key: impl Into<String>) -> Row {
        Row { value: Content::Absent, ..Row::at(key, 0) }
    }
}

/// The consistency guarantee that a response claims for one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Receipt {
    /// The level that was delivered.
    pub level: Level,
    /// The shard.
    pub shard: u64,
    /// The term of the entry at `index`; for a read the term of the replica.
    pub term: u64,
    /// The log index that the response reflects: the entry of a write, or the snapshot of a scan or
    /// transaction. A single-key read may reflect a later index.
    pub index: u64,
    /// The node that served the request.
    pub node: u64,
    /// The staleness bound in nanoseconds, or `None` if it is unknown or the level needs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub age_ns: Option<u64>,
}

/// The part of a response that was read atomically from one shard.
///
/// A transaction or scan page has one part per shard. A non-transactional read has one per key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Part {
    /// The receipt, if the client exposes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub receipt: Option<Receipt>,
    /// The rows. In a scan, a key without a row is absent.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub rows: Vec<Row>,
}

/// The response to a request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Response {
    /// Whether all conditions held, and the writes were applied.
    #[serde(default = "yes", skip_serializing_if = "Clone::clone")]
    pub applied: bool,
    /// Whether this is the cached response of an earlier attempt. If so, the rows are from that
    /// attempt and the receipts from this one.
    #[serde(default, skip_serializing_if = "is_false")]
    pub replayed: bool,
    /// For a page of a scan: whether more keys follow after the last row.
    #[serde(default, skip_serializing_if = "is_false")]
    pub more: bool,
    /// For a transaction that writes: whether it committed across shards.
    #[serde(default, skip_serializing_if = "is_false")]
    pub cross_shard: bool,
    /// The atomically read parts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<Part>,
    /// For a write: its durability, if the node reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub durability: Option<Durability>,
    /// For a write that is not committed yet: its entry. Such a response has no parts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub early: Option<EarlyEntry>,
    /// For a flush: the keys of the early writes that it proved committed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub confirmed: Vec<String>,
    /// The whole response, if it comes from a CRDT keyspace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crdt: Option<Box<CrdtResponse>>,
    /// The whole response, if the request is a `call`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reply: Option<Box<Reply>>,
}

fn yes() -> bool {
    true
}

// serde requires this signature.
#[allow(clippy::trivially_copy_pass_by_ref)]
fn is_false(flag: &bool) -> bool {
    !flag
}

impl Default for Response {
    fn default() -> Response {
        Response {
            applied: true,
            replayed: false,
            more: false,
            cross_shard: false,
            parts: Vec::new(),
            durability: None,
            early: None,
            confirmed: Vec::new(),
            crdt: None,
            reply: None,
        }
    }
}

impl From<Reply> for Response {
    fn from(reply: Reply) -> Response {
        Response { reply: Some(Box::new(reply)), ..Response::default() }
    }
}

impl From<CrdtResponse> for Response {
    fn from(response: CrdtResponse) -> Response {
        Response { crdt: Some(Box::new(response)), ..Response::default() }
    }
}

impl Part {
    /// Returns the highest index observed. A row may be newer than the receipt.
    pub(crate) fn seen(&self) -> u64 {
        let rows = self.rows.iter().filter_map(|row| row.revision);
        rows.chain(self.receipt.map(|receipt| receipt.index)).max().unwrap_or_default()
    }
}

impl Response {
    /// Creates a response with one part.
    #[must_use]
    pub fn new(receipt: Option<Receipt>, rows: Vec<Row>) -> Response {
        Response { parts: vec![Part { receipt, rows }], ..Response::default() }
    }

    /// Marks the response as a failed condition. Its rows then show the existing state.
    #[must_use]
    pub fn refused(self) -> Response {
        Response { applied: false, ..self }
    }

    /// All rows.
    pub fn rows(&self) -> impl Iterator<Item = &Row> {
        self.parts.iter().flat_map(|part| &part.rows)
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.key)?;
        if !self.value.is_hidden() {
            write!(f, " = {}", self.value)?;
        }
        match (self.revision, self.log_time) {
            (Some(revision @ 1..), _) => write!(f, " at revision {revision}"),
            (None, Some(time)) => write!(f, " at time {time}"),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// A scan page may have a thousand rows.
        const SHOWN: usize = 8;
        if let Some(reply) = &self.reply {
            return reply.fmt(f);
        }
        if let Some(response) = &self.crdt {
            return response.fmt(f);
        }
        if let Some(EarlyEntry { shard, term, index, .. }) = self.early {
            return write!(f, "uncommitted entry {index} of shard {shard} in term {term}");
        }
        f.write_str(if self.applied { "ok" } else { "condition false" })?;
        for (number, row) in self.rows().take(SHOWN).enumerate() {
            write!(f, "{}{row}", if number == 0 { ": " } else { ", " })?;
        }
        match self.rows().count().saturating_sub(SHOWN) {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}
