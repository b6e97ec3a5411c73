//! Errors that stop a replica.

use quorate_crdt::Malformed;
use quorate_storage::StorageError;
use thiserror::Error;

/// Stored bytes that do not decode.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{what} is damaged: {detail}")]
pub struct DecodeError {
    what: &'static str,
    detail: String,
}

impl DecodeError {
    /// Creates an error for the stored item `what`.
    #[must_use]
    pub fn new(what: &'static str, detail: impl Into<String>) -> DecodeError {
        DecodeError { what, detail: detail.into() }
    }
}

/// A failure to apply an entry. The replica must stop without skipping the entry or committing any
/// of its effects.
#[derive(Debug, Error)]
pub enum ApplyError {
    /// The entry was written by a newer version. The data is intact, and a newer binary can apply
    /// it.
    #[error(
        "this version cannot apply the entry at index {index}: {detail}; a newer version is needed"
    )]
    UnknownFeature {
        /// The entry's index.
        index: u64,
        /// The unknown feature.
        detail: String,
    },
    /// The entry or a row that it needs does not decode.
    #[error(transparent)]
    Damaged(#[from] DecodeError),
    /// A row could not be read or written. The error tells whether that affects the whole node.
    #[error(transparent)]
    Storage(#[from] StorageError),
}

impl ApplyError {
    pub(crate) fn unknown(index: u64, detail: impl Into<String>) -> Self {
        Self::UnknownFeature { index, detail: detail.into() }
    }
}

impl From<Malformed> for DecodeError {
    fn from(error: Malformed) -> Self {
        Self::new("the state of a CRDT shard", error.0)
    }
}

impl From<Malformed> for ApplyError {
    fn from(error: Malformed) -> Self {
        Self::Damaged(error.into())
    }
}
