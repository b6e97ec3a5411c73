//! JSON output. Field names follow the `.proto` files and are a stable interface.
//!
//! Integers are numbers and ids are hexadecimal. Bytes are strings if they are valid UTF-8, and
//! otherwise go into a field with the suffix `_base64`. Cuts and lease ids are decimal strings,
//! because they exceed the 53 bits that many JSON parsers keep.

use std::time::Duration;

use quorate_util::json::bytes_field;
use serde_json::{Map, Value};

use crate::output::wire::{self, AckLevel, ReadLevel, std_duration};

/// An object whose fields keep the order in which they were added.
#[derive(Default)]
pub struct Object(Map<String, Value>);

impl Object {
    /// Creates an empty object.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a field.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.0.insert(name.to_owned(), value.into());
        self
    }

    /// Adds a field if there is a value.
    #[must_use]
    pub fn with_some(self, name: &str, value: Option<impl Into<Value>>) -> Self {
        match value {
            Some(value) => self.with(name, value),
            None => self,
        }
    }

    /// Adds bytes: as `name` if they are UTF-8, else as `name_base64`.
    #[must_use]
    pub fn with_bytes(self, name: &str, bytes: &[u8]) -> Self {
        let (name, text) = bytes_field(name, bytes);
        self.with(&name, text)
    }

    /// Adds the version of a record: its revision, the revision that created the key, and the log
    /// time.
    #[must_use]
    pub fn with_version(self, revision: u64, create_revision: u64, log_time: u64) -> Self {
        self.with("revision", revision)
            .with("create_revision", create_revision)
            .with_log_time(log_time)
    }

    /// Adds a log time as its physical and logical parts.
    #[must_use]
    pub fn with_log_time(self, log_time: u64) -> Self {
        self.with("log_time_ms", log_time >> 16).with("log_time_logical", log_time & 0xffff)
    }

    /// Adds the time at which a key expires, unless it is 0.
    #[must_use]
    pub fn with_deadline(self, expires_at_ms: u64) -> Self {
        self.with_some("expires_at_ms", (expires_at_ms != 0).then_some(expires_at_ms))
    }

    /// Adds the id of a lease, unless it is 0.
    #[must_use]
    pub fn with_lease(self, id: u64) -> Self {
        self.with_some("lease_id", (id != 0).then(|| id.to_string()))
    }

    /// Adds a log time in the form that `--at` and `--after` accept.
    #[must_use]
    pub fn with_time(self, time: u64) -> Self {
        self.with("time", time.to_string())
    }

    /// Adds a CRDT counter. `number` is null beyond 64 bits, and the other fields are exact.
    #[must_use]
    pub fn with_counter(self, counter: Option<&wire::CounterValue>) -> Self {
        let Some(counter) = counter else { return self };
        self.with("value", &*counter.decimal)
            .with("number", counter.value)
            .with("increments", &*counter.increments)
            .with("decrements", &*counter.decrements)
    }

    /// Adds a causal context, unless it is empty.
    #[must_use]
    pub fn with_context(self, context: &[u8]) -> Self {
        self.with_some("context", (!context.is_empty()).then(|| hex::encode(context)))
    }

    /// Adds the receipt of a response, if there is one.
    #[must_use]
    pub fn with_receipt(self, receipt: Option<&wire::Receipt>) -> Self {
        self.with_some("receipt", receipt.map(crate::output::json::receipt))
    }
}

impl From<Object> for Value {
    fn from(object: Object) -> Value {
        Value::Object(object.0)
    }
}

/// Converts a receipt. `age_bound_ms` is rounded up, so that it remains an upper bound.
pub fn receipt(receipt: &wire::Receipt) -> Value {
    let ack = ack(receipt.ack());
    let object = Object::new()
        .with("level", level(receipt.level))
        .with("shard", receipt.shard)
        .with("term", receipt.term)
        .with("index", receipt.index)
        .with("node_id", receipt.node_id)
        .with("map_epoch", receipt.map_epoch)
        .with("history", hex::encode(&receipt.history))
        .with_some(
            "age_bound_ms",
            receipt.age_bound.as_ref().map(|age| millis_up(std_duration(age))),
        )
        .with("leader_node_id", receipt.leader_node_id)
        .with_some("ack", ack)
        .with_some("copies", ack.map(|_| receipt.copies))
        .with_some("replicas", ack.map(|_| receipt.replicas))
        .with_some(
            "uncommitted_for_ms",
            receipt.uncommitted_for.as_ref().map(|age| millis_up(std_duration(age))),
        );
    if receipt.level() == ReadLevel::Snapshot {
        return object.with_time(receipt.log_time).into();
    }
    if !is_crdt(receipt) {
        return object.into();
    }
    object
        .with("copies", receipt.copies)
        .with("replicas", receipt.replicas)
        .with("consulted", receipt.consulted)
        .with("unsettled", receipt.unsettled)
        .with("final", receipt.is_final)
        .with("exact", receipt.exact)
        .with("settled", receipt.settled)
        .into()
}

/// Returns whether a receipt is from a CRDT keyspace.
pub fn is_crdt(receipt: &wire::Receipt) -> bool {
    receipt.level() == ReadLevel::Eventual && receipt.ack() != AckLevel::Leader
}

/// Converts a key's previous value.
pub fn stored_value(stored: &wire::StoredValue) -> Value {
    let object = if stored.value_omitted {
        Object::new().with("value_omitted", true)
    } else {
        Object::new().with_bytes("value", &stored.value)
    };
    object.with_version(stored.revision, stored.create_revision, stored.log_time).into()
}

/// Returns the name of a read level.
pub fn level(level: i32) -> &'static str {
    match ReadLevel::try_from(level) {
        Ok(ReadLevel::Unspecified) | Err(_) => "unknown",
        Ok(level) => level.row().name,
    }
}

/// Returns the name of an acknowledgement level, as `--ack` accepts it.
pub fn ack(level: AckLevel) -> Option<&'static str> {
    match level {
        AckLevel::Unspecified => None,
        AckLevel::Leader => Some("leader"),
        AckLevel::Quorum => Some("quorum"),
        AckLevel::All => Some("all"),
    }
}

/// Converts a duration to milliseconds, rounding up.
pub fn millis_up(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}
