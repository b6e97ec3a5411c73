//! The requests and responses of the workloads for watches, cuts, leases and locks.
//!
//! Every `time` is a log time. Other requests in such a history only add load, and are not checked.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::step::{Step, is_default};

/// The kind of the fault event that encloses a period in which most clocks may be wrong.
pub const WRONG_CLOCKS: &str = "wrong-clocks";

/// The error of a write whose lock is free or has another fence.
pub const FENCED: &str = "FENCED";

/// The error of a request whose lease has ended.
pub const NO_LEASE: &str = "NO_LEASE";

/// The error of a read or watch whose time is no longer in the change history.
pub const COMPACTED: &str = "COMPACTED";

/// What a workload tests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Subject {
    /// Watches. No two puts of a key have the same value.
    Watch,
    /// Cuts. Every write is a transfer, whose additions cancel out.
    Snapshot,
    /// Leases and locks. A write creates a leased key, or is a fenced put of a counter's next
    /// value. A lease takes at most one lock, once.
    Lock,
}

/// One tenure of a lock.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tenure {
    /// The name of the lock.
    pub lock: String,
    /// The holder's fence.
    pub fence: u64,
}

/// An atomic write to any shards.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Write {
    /// Unconditional puts, deletes or additions, of distinct keys.
    pub steps: Vec<Step>,
    /// Whether the puts have a TTL.
    #[serde(skip_serializing_if = "is_default")]
    pub expires: bool,
    /// The lease of the puts.
    #[serde(skip_serializing_if = "is_default")]
    pub lease: Option<u64>,
    /// The tenure outside which the write must not take effect.
    #[serde(skip_serializing_if = "is_default")]
    pub guard: Option<Tenure>,
}

/// The parameters of a watch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Watch {
    /// The prefix of the watched keys.
    pub prefix: String,
    /// The cut after which it starts. The history must have a read of that cut.
    pub after: u64,
    /// Whether all events are ordered, and not only those of each key.
    pub ordered: bool,
    /// Whether events have the previous value.
    pub previous: bool,
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Call {
    /// Writes. Returns the commit `time`, which is 0 for a plain delete of an absent key, and
    /// `rows` with the results of additions.
    Write(Write),
    /// Takes a fresh cut, and returns its `time`.
    Cut,
    /// Takes a strict cut, and returns its `time`.
    StrictCut,
    /// Reads all keys at a fresh cut. Returns its `time` and the `rows`.
    ReadFresh,
    /// Reads all keys at this cut. Returns its `time` and the `rows`.
    ReadAt(u64),
    /// Starts a watch, which replaces the process's previous one.
    Watch(Watch),
    /// Reopens the process's watch with its last token.
    Resume,
    /// Returns the next `events` of the process's watch, and its progress as the `time`.
    Receive,
    /// Reads a key linearizably, and returns it in `rows` if it is present.
    Get(String),
    /// Reads all keys linearizably, and returns the `rows`.
    Scan,
    /// Scans after all other processes have ended and their leases have had time to expire.
    LastScan,
    /// Grants a lease of this many milliseconds, and returns its `id`.
    Grant(u64),
    /// Renews a lease.
    Renew(u64),
    /// Revokes a lease.
    Revoke(u64),
    /// Tries to take a lock. Returns the fence as the `id`, or 0 if another process holds it.
    Acquire {
        /// The name of the lock.
        lock: String,
        /// The lease.
        lease: u64,
    },
    /// Releases a lock.
    Release(Tenure),
}

/// The state of a key from some time on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Version {
    /// The key.
    pub key: String,
    /// The commit time.
    pub time: u64,
    /// The value, or `None` after a deletion.
    pub value: Option<i64>,
}

/// An event of a watch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Change {
    /// The new state.
    pub row: Version,
    /// The previous value, if it was requested and the key existed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub previous: Option<i64>,
    /// Whether the cause was a TTL.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expired: bool,
}

/// A response. Each [`Call`] names the fields that it sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Reply {
    /// A commit time, a cut or the progress of a watch.
    #[serde(skip_serializing_if = "is_default")]
    pub time: u64,
    /// A lease or a fence.
    #[serde(skip_serializing_if = "is_default")]
    pub id: u64,
    /// Present keys. Those of a read are in key order.
    #[serde(skip_serializing_if = "is_default")]
    pub rows: Vec<Version>,
    /// Events, in the order of their arrival.
    #[serde(skip_serializing_if = "is_default")]
    pub events: Vec<Change>,
    /// For a write: whether its keys and its lock span shards.
    #[serde(skip_serializing_if = "is_default")]
    pub cross_shard: bool,
}

impl Reply {
    /// Creates a response that has only a time.
    #[must_use]
    pub fn at(time: u64) -> Reply {
        Reply { time, ..Reply::default() }
    }

    pub(crate) fn row(&self, key: &str) -> Option<&Version> {
        self.rows.iter().find(|row| row.key == key)
    }
}

/// Formats a value as in the history file, so that it can be searched for, but at most its start.
fn abbreviate(value: &impl Serialize, f: &mut fmt::Formatter<'_>) -> fmt::Result {
    const SHOWN: usize = 200;
    let text = serde_json::to_string(value).map_err(|_| fmt::Error)?;
    write!(f, "{text:.SHOWN$}{}", if text.len() > SHOWN { "…" } else { "" })
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        abbreviate(self, f)
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        abbreviate(self, f)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Version { key, time, value: Some(value) } => write!(f, "{key} = {value} at {time}"),
            Version { key, time, value: None } => write!(f, "the deletion of {key} at {time}"),
        }
    }
}
