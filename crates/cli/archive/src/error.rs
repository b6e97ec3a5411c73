//! The error type.

/// The result of an operation on an archive.
pub type Result<T> = std::result::Result<T, Error>;

/// Why an operation on an archive failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// An argument is invalid, missing or ambiguous.
    #[error("{0}")]
    Invalid(String),
    /// The location, the chain or a complete backup does not exist.
    #[error("{0}")]
    NotFound(String),
    /// No chain covers the requested time and keyspaces.
    #[error("{0}")]
    NotCovered(String),
    /// An object is missing or differs from what was written.
    #[error("{object} {problem}")]
    Damaged {
        /// The path within the location.
        object: String,
        /// What is wrong, such as `is missing`.
        problem: String,
    },
    /// A later release wrote the object.
    #[error(
        "{object} has backup format {version}, which this release cannot read; use a newer kvctl"
    )]
    NewerFormat {
        /// The path within the location.
        object: String,
        /// The format version.
        version: u32,
    },
    /// Another process extended or pruned the chain.
    #[error("{0}")]
    Conflict(String),
    /// The store refused the credentials or the access.
    #[error("{0}")]
    Denied(String),
    /// The store refused credentials that can be renewed without a restart.
    #[error("{0}")]
    Expired(String),
    /// The store failed. A write may have taken effect.
    #[error("{0}")]
    Store(String),
}

impl Error {
    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(quorate_proto::escape::controls(message))
    }

    pub(crate) fn damaged(object: &str, problem: impl Into<String>) -> Self {
        Self::Damaged { object: object.to_owned(), problem: problem.into() }
    }

    pub(crate) fn missing(object: &str) -> Self {
        Self::damaged(object, "is missing")
    }
}

impl From<tokio::task::JoinError> for Error {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::Store(format!("a transfer failed: {error}"))
    }
}

/// Moves an error about an object's content to `findings`. Other errors are returned, because they
/// say nothing about the backup.
pub(crate) fn record<T>(result: Result<T>, findings: &mut Vec<Error>) -> Result<Option<T>> {
    match result {
        Err(error @ (Error::Damaged { .. } | Error::NewerFormat { .. })) => {
            findings.push(error);
            Ok(None)
        }
        other => other.map(Some),
    }
}
