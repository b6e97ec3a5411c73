//! An operation: an invocation paired with its completion.

use std::fmt;

use serde::Serialize;

use crate::ack::EarlyEntry;
use crate::level::Level;
use crate::request::Request;
use crate::response::{Receipt, Response};

/// The completion time of an operation that never completed.
pub const NEVER: u64 = u64::MAX;

/// How an operation completed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It received a response, which may report a failed condition.
    Ok(Response),
    /// It was not applied and never will be. Holds the error.
    Fail(String),
    /// It is indeterminate: it may have been applied, or may still be. Holds the error.
    Info(String),
}

/// The outcome of an indeterminate write according to the committed log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Decision {
    /// It was applied at this index, which is also its revision, at some time after its invocation.
    Applied(u64),
    /// It was not applied, and never will be.
    NotApplied,
}

/// One operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Operation {
    /// The process, which is a session with one operation in flight at a time.
    pub process: u64,
    /// The invocation time, in nanoseconds since the start of the run.
    pub begun: u64,
    /// The time at which the client got the outcome or gave up, or [`NEVER`].
    pub ended: u64,
    /// The request.
    pub request: Request,
    /// The outcome that the client saw.
    pub outcome: Outcome,
    /// The write id, as `SESSION/SEQUENCE` with the session in hexadecimal.
    pub write: Option<String>,
    /// The outcome found by [`History::resolve`](crate::History::resolve). It is not saved with the
    /// history, because the client did not see it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decision: Option<Decision>,
}

impl Operation {
    /// Returns the response, if any.
    #[must_use]
    pub fn answer(&self) -> Option<&Response> {
        match &self.outcome {
            Outcome::Ok(answer) => Some(answer),
            Outcome::Fail(_) | Outcome::Info(_) => None,
        }
    }

    /// Returns the receipts of the response.
    pub fn receipts(&self) -> impl Iterator<Item = &Receipt> {
        self.answer()
            .into_iter()
            .flat_map(|answer| &answer.parts)
            .filter_map(|p| p.receipt.as_ref())
    }

    /// Whether the request contains a write.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.request.writes()
    }

    /// Whether the request is a transaction over any shards.
    pub(crate) fn is_transaction(&self) -> bool {
        self.request.transaction.is_some()
    }

    /// Returns the entry of a write that was acknowledged before it was committed.
    pub(crate) fn early(&self) -> Option<EarlyEntry> {
        self.answer()?.early
    }

    /// Whether the client cannot tell if the request takes effect.
    pub(crate) fn is_indeterminate(&self) -> bool {
        matches!(self.outcome, Outcome::Info(_)) || self.early().is_some()
    }

    /// Whether the response is a snapshot of each shard at its receipt's index, as for scan pages,
    /// writes and transactions. Other reads may see each key at a different, later index.
    pub(crate) fn is_snapshot(&self) -> bool {
        let parts = self.answer().map_or(0, |answer| answer.parts.len());
        let is_transaction = self.request.steps.len() > 1 && parts == 1;
        let is_page = self.request.scan.as_ref().is_some_and(|scan| !scan.joined);
        is_page || self.writes() || is_transaction
    }

    /// Returns the weakest level delivered, or the requested level if there is no receipt.
    #[must_use]
    pub fn level(&self) -> Level {
        let weak = self.receipts().map(|receipt| receipt.level).find(|level| !level.is_strong());
        let any = self.receipts().next().map(|receipt| receipt.level);
        weak.or(any).unwrap_or(self.request.level)
    }
}

/// Formats nanoseconds as milliseconds.
fn milliseconds(time: u64) -> String {
    format!("{}.{:03}", time / 1_000_000, time / 1000 % 1000)
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let begun = milliseconds(self.begun);
        write!(f, "process {}, from {begun} ", self.process)?;
        match self.ended {
            NEVER => f.write_str("ms on")?,
            ended => write!(f, "to {} ms", milliseconds(ended))?,
        }
        write!(f, ": {} → ", self.request)?;
        match &self.outcome {
            Outcome::Ok(answer) => write!(f, "{answer}"),
            Outcome::Fail(reason) => write!(f, "not applied ({reason})"),
            Outcome::Info(reason) => write!(f, "unknown ({reason})"),
        }?;
        match self.decision {
            None => Ok(()),
            Some(Decision::Applied(index)) => write!(f, ", applied by entry {index}"),
            Some(Decision::NotApplied) => f.write_str(", not applied, as the log shows"),
        }
    }
}
