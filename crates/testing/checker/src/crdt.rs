//! Operations on CRDT keyspaces, as recorded in a history.
//!
//! A key has at most [`SLOTS`] updates. Each takes its own *slot*, which it leaves in the data so
//! that a read shows which updates it reflects:
//!
//! | Type | The slot is |
//! |---|---|
//! | Counters | A base-4 digit of the [`amount`], so an update that counts twice shows as a 2 |
//! | Sets | A *marker*: a further member that the same update adds, and that is never removed |
//! | Registers | The value |

use std::fmt;

use serde::{Deserialize, Serialize};

/// The maximum number of updates of a key.
pub const SLOTS: u8 = 24;

/// The reason of an `info` event for an update that was applied, but has fewer copies than asked.
pub const APPLIED: &str = "applied";

/// The reason of a `fail` event for a request that asks for more writers than its shard has.
pub const TOO_FEW_WRITERS: &str = "too few writers";

/// The kind of the fault event that marks the disks of the nodes in `restarts` as lost.
pub const DISK_LOSS: &str = "disk-loss";

/// How long a node in a partition may fail every update before it counts as unavailable.
pub const UNAVAILABLE_NS: u64 = 20_000_000_000;

/// Returns what an update adds to a counter. The weight dominates, so that subtractions compete.
#[must_use]
pub fn amount(slot: u8, weight: i8) -> i64 {
    (i64::from(weight) << (2 * SLOTS)) + (i64::from(weight.signum()) << (2 * slot))
}

/// The type of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CrdtKind {
    /// A counter with increments and decrements.
    Counter,
    /// A counter that never falls below zero.
    Bounded,
    /// An add-wins set.
    Set,
    /// A multi-value register.
    Register,
    /// A last-writer-wins register.
    Lww,
}

/// What an update does. A register has the single member 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// Adds the [`amount`] of this weight to a counter.
    Count(i8),
    /// Adds this member to a set, or writes a register.
    Write(u8),
    /// Removes this member, or a register's value.
    Remove(u8),
}

/// What a request does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum CrdtAction {
    /// Changes the key.
    Update {
        /// The slot.
        slot: u8,
        /// The change.
        change: Change,
        /// Whether it has the context from the process's previous operation on the key.
        context: bool,
    },
    /// Reads the key.
    Read,
    /// Reads the key at one replica, after all faults and updates have ended and settled.
    LastRead,
    /// Asks whether a counter's increments add up to this.
    AtLeast(u64),
    /// Seals the key.
    Seal,
}

/// The replicas that a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Demand {
    /// Any one.
    One,
    /// Any two.
    Two,
    /// More than half of the writers.
    Majority,
    /// Every writer.
    All,
    /// For updates: the Raft log.
    Settled,
    /// For reads: an exact read.
    Exact,
}

/// A request to a CRDT keyspace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CrdtRequest {
    /// The key.
    pub key: String,
    /// The action.
    #[serde(rename = "do")]
    pub action: CrdtAction,
    /// The node that it is sent to, or `None` if the client chooses.
    pub node: Option<u64>,
    /// Its `copies` or `reads`.
    pub demand: Demand,
    /// If set, it passes `seen` from the process's earlier requests that have the same number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<u64>,
}

/// What a response shows of its key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Shown {
    /// The response has no content.
    #[default]
    Nothing,
    /// A counter.
    Counter {
        /// The sum of its increments.
        increments: u64,
        /// The sum of its decrements.
        decrements: u64,
    },
    /// A set.
    Set {
        /// Its members, in order.
        members: Vec<u8>,
        /// The slots of its markers, in order.
        markers: Vec<u8>,
    },
    /// The values of a register, in order.
    Values(Vec<u8>),
    /// Whether the threshold is reached.
    Reached(bool),
}

/// A response from a CRDT keyspace, with the claims of its receipt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CrdtResponse {
    /// The content.
    pub shown: Shown,
    /// The shard.
    pub shard: u64,
    /// The node of the serving replica.
    pub node: u64,
    /// The epoch of that node's map.
    pub epoch: u64,
    /// The number of writers of the shard.
    pub writers: u32,
    /// How many of them hold the update, or were consulted for the read.
    pub involved: u32,
    /// Whether the update is committed in the Raft log.
    pub settled: bool,
    /// Whether the read includes every update that was acknowledged before it.
    pub exact: bool,
    /// Whether the content can never change.
    pub is_final: bool,
}

impl CrdtRequest {
    /// Returns the slot and the change of an update.
    #[must_use]
    pub fn update(&self) -> Option<(u8, Change)> {
        match self.action {
            CrdtAction::Update { slot, change, .. } => Some((slot, change)),
            _ => None,
        }
    }
}

impl fmt::Display for CrdtRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        match self.action {
            CrdtAction::Update { slot, change, context } => {
                let context = if context { " with context" } else { "" };
                write!(f, "update {slot} of {key}, {change:?}{context}")
            }
            CrdtAction::Read => write!(f, "read {key}"),
            CrdtAction::LastRead => write!(f, "last read of {key}"),
            CrdtAction::AtLeast(threshold) => write!(f, "is {key} at least {threshold:#x}"),
            CrdtAction::Seal => write!(f, "seal {key}"),
        }?;
        let node = self.node.map(|node| format!(", via n{node}")).unwrap_or_default();
        let session = self.session.map(|number| format!(", session {number}")).unwrap_or_default();
        write!(f, " ({:?}{node}{session})", self.demand)
    }
}

impl fmt::Display for CrdtResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.shown {
            Shown::Nothing => f.write_str("ok"),
            Shown::Counter { increments, decrements } => {
                write!(f, "{increments:#x} - {decrements:#x}")
            }
            Shown::Set { members, markers } => write!(f, "{members:?} after updates {markers:?}"),
            Shown::Values(values) => write!(f, "{values:?}"),
            Shown::Reached(reached) => write!(f, "{reached}"),
        }?;
        write!(f, " at n{}, {} of {} writers", self.node, self.involved, self.writers)?;
        let claims = [(self.settled, "settled"), (self.exact, "exact"), (self.is_final, "final")];
        claims.iter().filter(|(is_made, _)| *is_made).try_for_each(|(_, it)| write!(f, ", {it}"))
    }
}
