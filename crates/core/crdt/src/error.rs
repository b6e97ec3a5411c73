//! Errors for bytes that do not decode, and for requests that exceed a limit.

use quorate_proto::v1::{Failure, Reason};
use thiserror::Error;

/// A row, update or command that no correct node produces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("{0}")]
pub struct Malformed(pub &'static str);

pub(crate) fn require(holds: bool, otherwise: &'static str) -> Result<(), Malformed> {
    if holds { Ok(()) } else { Err(Malformed(otherwise)) }
}

/// Creates a failure that names a field of the request.
pub(crate) fn invalid(reason: Reason, field: &str, message: impl Into<String>) -> Failure {
    Failure { field: field.to_owned(), ..Failure::of(reason, message) }
}

/// Fails with `reason` if `field` has more than `limit` of `unit`.
pub(crate) fn at_most(
    reason: Reason,
    field: &str,
    count: usize,
    limit: usize,
    unit: &str,
) -> Result<(), Failure> {
    if count <= limit {
        return Ok(());
    }
    let message = format!("`{field}` has {count} {unit}; the limit in a CRDT keyspace is {limit}");
    Err(Failure { limit: limit as u64, ..invalid(reason, field, message) })
}
