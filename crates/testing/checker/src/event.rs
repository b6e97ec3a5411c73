//! The header and events of a history file.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::coordination::Subject;
use crate::crdt::CrdtKind;
use crate::request::Request;
use crate::response::Response;
use crate::step::is_default;

/// The version of the format that this crate writes, and the only one that it reads.
pub const VERSION: u32 = 1;

/// The kind of fault that lasts from the recovery of shards until they have all their voters again.
pub const FEWER_VOTERS: &str = "fewer-voters";

/// The first line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Header {
    /// The version of the format.
    #[serde(rename = "quorate_history")]
    pub version: u32,
    /// The name of the workload.
    pub workload: String,
    /// Free-form metadata, such as the seed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub about: BTreeMap<String, String>,
    /// The coverage required for a valid verdict.
    #[serde(default, skip_serializing_if = "is_default")]
    pub asked: Coverage,
    /// The configured number of voters per shard, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u32>,
    /// The configured loss window in nanoseconds. Without one, no write may be acknowledged early.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub async_lag_ns: Option<u64>,
    /// The type of the keyspace, if it is a CRDT keyspace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crdt: Option<CrdtKind>,
    /// What the workload tests, if that is watches, cuts or locks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<Subject>,
    /// Whether the requests used the etcd API, which has one shard and only ordered watches.
    #[serde(default, skip_serializing_if = "is_default")]
    pub etcd: bool,
}

/// The minimum that a run must exercise for a valid verdict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Coverage {
    /// The minimum number of `ok` operations.
    pub answered: usize,
    /// The kinds of faults that must have been installed at least once.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub faults: Vec<String>,
    /// Whether an early write must have been lost, without which the loss window is untested.
    #[serde(default, skip_serializing_if = "is_default")]
    pub loss: bool,
}

impl Default for Coverage {
    /// Requires one `ok` operation.
    fn default() -> Coverage {
        Coverage { answered: 1, faults: Vec::new(), loss: false }
    }
}

impl Header {
    /// Creates a header for a workload.
    #[must_use]
    pub fn new(workload: impl Into<String>) -> Header {
        let (workload, about) = (workload.into(), BTreeMap::new());
        Header {
            version: VERSION,
            workload,
            about,
            asked: Coverage::default(),
            replicas: None,
            async_lag_ns: None,
            crdt: None,
            subject: None,
            etcd: false,
        }
    }

    /// Sets the required coverage.
    #[must_use]
    pub fn asked(self, answered: usize, faults: impl IntoIterator<Item = &'static str>) -> Header {
        let faults = faults.into_iter().map(str::to_owned).collect();
        Header { asked: Coverage { answered, faults, ..self.asked }, ..self }
    }

    /// Adds a metadata entry.
    #[must_use]
    pub fn about(mut self, name: &str, what: &impl ToString) -> Header {
        self.about.insert(name.to_owned(), what.to_string());
        self
    }
}

/// The state of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultState {
    /// The fault's effect was observed.
    Installed,
    /// The fault could not be injected or had no effect.
    Skipped,
    /// The fault was healed.
    Undone,
}

/// A nemesis event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Fault {
    /// Nanoseconds since the start of the run.
    pub at: u64,
    /// Its kind, such as `kill` or `partition`.
    pub kind: String,
    /// Its target, such as `n1` or `n1 → n2`.
    pub target: String,
    /// Its new state.
    pub state: FaultState,
    /// The nodes whose processes it terminated, losing their volatile state.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restarts: Vec<u64>,
}

/// Which nodes can exchange data, until the next such event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Connectivity {
    /// Nanoseconds since the start of the run.
    pub at: u64,
    /// The running nodes that may hold voters, in groups between which no data passes. Empty if
    /// nothing is known.
    pub sides: Vec<Vec<u64>>,
}

impl Connectivity {
    /// Returns the side of a node, which is empty if the node is not running.
    pub(crate) fn side_of(&self, node: u64) -> &[u64] {
        self.sides.iter().find(|side| side.contains(&node)).map_or(&[], |side| side)
    }
}

/// A line of a history after the header. The operation types are Jepsen's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Event {
    /// A process sends a request.
    Invoke {
        /// Nanoseconds since the start of the run, as in all events.
        at: u64,
        /// The process.
        process: u64,
        /// The request.
        request: Request,
    },
    /// The process receives a response.
    Ok {
        /// The time.
        at: u64,
        /// The process.
        process: u64,
        /// The response.
        answer: Response,
        /// The write id, if the client knows it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        write: Option<String>,
    },
    /// The request was definitely not applied.
    Fail {
        /// The time.
        at: u64,
        /// The process.
        process: u64,
        /// The error.
        reason: String,
    },
    /// The outcome is unknown. The process may continue with another request.
    Info {
        /// The time.
        at: u64,
        /// The process.
        process: u64,
        /// The error.
        reason: String,
        /// The write id, if the client knows it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        write: Option<String>,
    },
    /// A fault changes state.
    Fault(Fault),
    /// Nodes have become unreachable, or are about to be reachable again.
    Connectivity(Connectivity),
}

impl Event {
    /// Returns the time in nanoseconds since the start of the run.
    #[must_use]
    pub fn at(&self) -> u64 {
        match self {
            Event::Invoke { at, .. }
            | Event::Ok { at, .. }
            | Event::Fail { at, .. }
            | Event::Info { at, .. }
            | Event::Fault(Fault { at, .. })
            | Event::Connectivity(Connectivity { at, .. }) => *at,
        }
    }
}
