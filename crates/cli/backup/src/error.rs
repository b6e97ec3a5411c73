//! Errors, and which of them another attempt can overcome.

use quorate_archive::Error as ArchiveError;
use quorate_client::api::Reason;

use crate::transfer::Error as TransferError;

/// The result of a backup, restore or mirror command.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The failure of a backup, restore or mirror command.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options do not fit the cluster or the backup.
    #[error("{0}")]
    Invalid(String),
    /// The state of a keyspace excludes the operation.
    #[error("{0}")]
    Refused(String),
    /// The cluster changed or stalled during a copy.
    #[error("{0}")]
    Aborted(String),
    /// The caller stopped the operation.
    #[error("interrupted")]
    Interrupted,
    /// A restore failed after it had begun to change the cluster.
    #[error("{0}")]
    Unfinished(Box<Error>),
    /// The backup's location failed.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The cluster of a backup or restore failed.
    #[error(transparent)]
    Cluster(#[from] TransferError),
    /// A request to a mirror's source failed.
    #[error("source: {0}")]
    Source(TransferError),
    /// A request to a mirror's standby failed.
    #[error("standby: {0}")]
    Standby(TransferError),
    /// Someone else has raised a mode epoch of the standby.
    #[error("another mirror, a switchover or a promotion has taken over the standby")]
    Fenced,
}

impl From<quorate_client::Error> for Error {
    fn from(error: quorate_client::Error) -> Error {
        Error::Cluster(error.into())
    }
}

impl Error {
    /// Returns the keyspace whose change history no longer reaches back far enough.
    pub(crate) fn lost_history(&self) -> Option<&str> {
        use TransferError::{Compacted, NotRecording};
        match self {
            Error::Cluster(Compacted { keyspace } | NotRecording { keyspace }) => Some(keyspace),
            _ => None,
        }
    }

    /// Returns whether a concurrent change caused this, so that a new attempt may succeed at once.
    pub(crate) fn is_conflict(&self) -> bool {
        use TransferError::{Client, Fenced, HistoryChanged, KeyspaceGone};
        match self {
            Error::Aborted(_)
            | Error::Archive(ArchiveError::Conflict(_))
            | Error::Cluster(KeyspaceGone { .. } | Fenced { .. } | HistoryChanged) => true,
            Error::Cluster(Client(error)) => matches!(
                error.detail().reason,
                Some(Reason::BadKeyspace | Reason::WrongMode | Reason::NotRecording)
            ),
            _ => self.lost_history().is_some(),
        }
    }
}
