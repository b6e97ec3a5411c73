//! Errors, classified by what the caller can do about them.

use quorate_client::api::{Outcome, Reason};
use quorate_client::{Detail, Error as ClientError};

/// The error of a transfer.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// Changes are gone, so the keys must be copied again.
    #[error(
        "keyspace {keyspace} no longer has the changes that are needed: their hold has ended, or \
         they exceeded its --retention-bytes"
    )]
    Compacted {
        /// The name.
        keyspace: String,
    },
    /// A keyspace has neither a retention nor a hold.
    #[error("keyspace {keyspace} does not record changes: it has no hold and no --retention")]
    NotRecording {
        /// The name.
        keyspace: String,
    },
    /// A keyspace is missing, or its name now belongs to another.
    #[error("keyspace {} does not exist, or was dropped and recreated", .keyspace.escape_debug())]
    KeyspaceGone {
        /// The name.
        keyspace: String,
    },
    /// The cluster's history is not the expected one.
    #[error("the cluster is another one, or has undergone a rollback or a forced recovery")]
    HistoryChanged,
    /// Another client has changed the mode epoch.
    #[error("another command has taken over keyspace {keyspace}, or has changed its mode")]
    Fenced {
        /// The name.
        keyspace: String,
    },
    /// An existing keyspace cannot hold the source's keys.
    #[error("keyspace {keyspace} cannot hold the source's keys: {reason}")]
    Incompatible {
        /// The name.
        keyspace: String,
        /// The difference.
        reason: String,
    },
    /// The source's required labels cannot be met.
    #[error("keyspace {keyspace} cannot be placed like the source: {reason}")]
    Placement {
        /// The name.
        keyspace: String,
        /// The labels that cannot be met.
        reason: String,
    },
    /// A transient failure lasted too long.
    #[error(transparent)]
    Unavailable(ClientError),
    /// A request failed permanently.
    #[error(transparent)]
    Client(ClientError),
}

/// The result of a transfer.
pub type Result<T, E = Error> = std::result::Result<T, E>;

impl From<ClientError> for Error {
    fn from(error: ClientError) -> Error {
        match error.reason() {
            Some(Reason::TokenForeign) => Error::HistoryChanged,
            _ if is_transient(&error) => Error::Unavailable(error),
            _ => Error::Client(error),
        }
    }
}

/// Returns whether an idempotent request may succeed if it is repeated.
#[must_use]
pub fn is_transient(error: &ClientError) -> bool {
    match error.reason() {
        Some(Reason::WrongShard | Reason::ReplicaDamaged) => true,
        Some(Reason::Internal) => false,
        _ => matches!(error, ClientError::NotApplied(_) | ClientError::Unknown { .. }),
    }
}

/// Creates a transient error for a wait that has not ended yet.
pub(crate) fn stalled(message: String) -> ClientError {
    ClientError::NotApplied(detail(Reason::ReadTimeout, message))
}

pub(crate) fn detail(reason: Reason, message: String) -> Box<Detail> {
    Box::new(Detail {
        code: reason.code(),
        reason: Some(reason),
        message,
        outcome: Outcome::Unspecified,
        shard: 0,
        leader_node_id: 0,
        retry_after: None,
        request_id: String::new(),
        field: String::new(),
        limit: 0,
        config_key: String::new(),
        log_time: 0,
    })
}
