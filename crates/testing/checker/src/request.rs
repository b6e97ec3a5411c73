//! Requests, as recorded in a history.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ack::Ack;
use crate::coordination::Call;
use crate::crdt::CrdtRequest;
use crate::level::Level;
use crate::step::{Action, Step, is_default};

/// A scan of the keys with a prefix, in byte order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scan {
    /// The prefix. If empty, it matches all keys.
    pub prefix: String,
    /// The exclusive start: the last key of the previous page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// Whether the result may span several pages. Only a single page is a snapshot of each shard.
    #[serde(default, skip_serializing_if = "is_default")]
    pub joined: bool,
}

/// How a transaction over any shards is executed. The guarantees are the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TxnKind {
    /// The cluster evaluates a program.
    OneShot,
    /// The client reads, and then commits if nothing that it read has changed.
    Interactive,
}

/// A request: steps that are applied atomically, a scan, an append or a flush.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    /// The steps. Empty for the other kinds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<Step>,
    /// The scan, if this is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scan: Option<Scan>,
    /// Makes the steps and then the scan one transaction over any shards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transaction: Option<TxnKind>,
    /// A number to store under a new key of a round-robin keyspace. The response's row has the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub append: Option<i64>,
    /// Whether this waits for the process's early writes to commit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub flush: bool,
    /// The requested acknowledgement level.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ack: Ack,
    /// The requested read level.
    #[serde(default, skip_serializing_if = "is_default")]
    pub level: Level,
    /// The staleness bound of a bounded read, in nanoseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_ns: Option<u64>,
    /// The whole request, if it goes to a CRDT keyspace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crdt: Option<Box<CrdtRequest>>,
    /// The whole request, in a workload for watches, cuts or locks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub call: Option<Box<Call>>,
}

impl Request {
    /// Stores a number under a new key.
    #[must_use]
    pub fn append(value: i64) -> Request {
        Request { append: Some(value), ..Request::default() }
    }

    /// Waits for the process's early writes to commit.
    #[must_use]
    pub fn flush() -> Request {
        Request { flush: true, ..Request::default() }
    }

    /// Whether the request contains a write.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.append.is_some()
            || self.steps.iter().any(|step| step.action != Action::Get)
            || self.crdt.as_ref().is_some_and(|request| request.update().is_some())
            || matches!(self.call.as_deref(), Some(Call::Write(_)))
    }

    /// Makes the request a transaction over any shards.
    #[must_use]
    pub fn in_transaction(self, kind: TxnKind) -> Request {
        Request { transaction: Some(kind), ..self }
    }

    /// Sets the read level.
    #[must_use]
    pub fn at(self, level: Level) -> Request {
        Request { level, ..self }
    }
}

impl From<Step> for Request {
    fn from(step: Step) -> Request {
        Request::from(vec![step])
    }
}

impl From<Vec<Step>> for Request {
    fn from(steps: Vec<Step>) -> Request {
        Request { steps, ..Request::default() }
    }
}

impl From<Scan> for Request {
    fn from(scan: Scan) -> Request {
        Request { scan: Some(scan), ..Request::default() }
    }
}

impl From<Call> for Request {
    fn from(call: Call) -> Request {
        Request { call: Some(Box::new(call)), ..Request::default() }
    }
}

impl From<CrdtRequest> for Request {
    fn from(request: CrdtRequest) -> Request {
        Request { crdt: Some(Box::new(request)), ..Request::default() }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(call) = &self.call {
            return call.fmt(f);
        }
        if let Some(request) = &self.crdt {
            return request.fmt(f);
        }
        for (number, step) in self.steps.iter().enumerate() {
            let separator = if number == 0 { "" } else { ", " };
            write!(f, "{separator}{step}")?;
        }
        if let Some(scan) = &self.scan {
            let separator = if self.steps.is_empty() { "" } else { ", " };
            write!(f, "{separator}scan {:?}", scan.prefix)?;
            if let Some(after) = &scan.after {
                write!(f, " after {after}")?;
            }
            if scan.joined {
                f.write_str(" (pages joined)")?;
            }
        }
        match self.transaction {
            Some(TxnKind::OneShot) => f.write_str(" (one-shot transaction)")?,
            Some(TxnKind::Interactive) => f.write_str(" (interactive transaction)")?,
            None => {}
        }
        if let Some(value) = self.append {
            write!(f, "append {value}")?;
        }
        if self.flush {
            f.write_str("flush")?;
        }
        if self.ack != Ack::Quorum {
            write!(f, " (ack {})", self.ack)?;
        }
        if self.level != Level::Linearizable {
            write!(f, " ({})", self.level)?;
        }
        Ok(())
    }
}
