//! The error type of `kvbench`.

use std::io;
use std::time::Duration;

/// An error that aborts the benchmark.
#[derive(Debug, thiserror::Error)]
pub(super) enum KvbenchError {
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// The process received a termination signal.
    #[error("interrupted; the servers were stopped and their data was deleted")]
    Interrupted,
    /// An I/O operation failed.
    #[error("{what}: {error}")]
    Io {
        /// The context, in the form "cannot …".
        what: String,
        error: io::Error,
    },
    /// A server exited unexpectedly.
    #[error("node {node} of {store} exited unexpectedly ({how}); the end of its log:\n{log}")]
    Exited {
        store: &'static str,
        /// The one-based node number.
        node: usize,
        /// The exit status.
        how: String,
        /// The tail of the node's log.
        log: String,
    },
    /// A cluster did not become ready.
    #[error(
        "{store} is not ready after {} s: node {node} {why}; the end of its log:\n{log}",
        timeout.as_secs()
    )]
    NotReady {
        store: &'static str,
        /// The one-based number of a node that is not ready.
        node: usize,
        why: String,
        timeout: Duration,
        /// The tail of the node's log.
        log: String,
    },
    /// The results miss these gates.
    #[error("missed gates:\n{}", .0.join("\n"))]
    Gates(Vec<String>),
    /// A trial produced no result.
    #[error("{trial}: {why}")]
    Trial {
        /// The trial's name: its store, workload and number of clients.
        trial: String,
        why: String,
    },
}

impl KvbenchError {
    /// Returns a function that adds context to an I/O error, for `map_err`.
    pub(super) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> KvbenchError {
        let what = what.into();
        move |error| KvbenchError::Io { what, error }
    }

    /// Returns the process exit code.
    pub(super) fn code(&self) -> u8 {
        match self {
            KvbenchError::Usage(_) => 2,
            KvbenchError::Gates(_) => 3,
            KvbenchError::Interrupted => 130,
            _ => 1,
        }
    }
}
