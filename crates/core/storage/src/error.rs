//! Storage errors and their classification.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_util::pinned::Shown;

/// The result of a storage operation.
pub type Result<T, E = StorageError> = std::result::Result<T, E>;

/// A storage error, which names the affected file or record.
///
/// Cloning is cheap, so that every waiter can get the same failure.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StorageError {
    /// A call to the operating system failed.
    #[error("cannot {action} {}: {source}", path.shown())]
    Io {
        /// The action, as a verb: "create", "sync".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: Arc<io::Error>,
    },
    /// The database rejected or failed an operation.
    #[error("the storage database failed to {action}: {message}")]
    Database {
        /// The operation, as a verb.
        action: &'static str,
        /// sled's error message.
        message: String,
    },
    /// A sync failed or [hung](crate::SyncMonitor::hanging). It is never retried, because after a
    /// failed fsync the kernel may treat unwritten pages as clean.
    #[error("a write could not be made durable ({stage} of {}): {message}", path.shown())]
    SyncFailed {
        /// Which step of the sync failed: "flush", "fdatasync", "fsync" or "write".
        stage: &'static str,
        /// The file that was being synced.
        path: PathBuf,
        /// The underlying error message.
        message: String,
    },
    /// An earlier failure poisoned the database; nothing is written until the process is restarted.
    #[error("storage is closed after an earlier failure: {first}")]
    Poisoned {
        /// The message of the first error.
        first: Arc<str>,
    },
    /// Another process has the directory open.
    #[error("the data directory {} is in use by another process", path.shown())]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// The database panicked while it opened the directory: its files are damaged.
    #[error("the storage database panicked while opening {}: {message}", path.shown())]
    OpenPanicked {
        /// The directory.
        path: PathBuf,
        /// The message of the panic.
        message: String,
    },
    /// The database put a page into a separate file, which it never syncs. The sizes allowed here
    /// cannot cause that, so such a file means that the directory cannot be trusted.
    #[error("unexpected blob file {}: the database never syncs it", path.shown())]
    BlobFile {
        /// The file.
        path: PathBuf,
    },
    /// A format version that this build does not know: it was written by a newer build.
    #[error("{what} has format {found}, but this build knows only formats up to {known}")]
    NewerFormat {
        /// The record that was read.
        what: String,
        /// The version it carries.
        found: u8,
        /// The newest version known here.
        known: u8,
    },
    /// A record is missing, broken or out of order where it must not be.
    #[error("damaged: {what}")]
    Damaged {
        /// What is wrong, naming the file or the sequence.
        what: String,
    },
    /// A block of a table cannot be read. The other blocks are unaffected.
    #[error("damaged: {what}")]
    Unreadable {
        /// What is wrong, naming the file.
        what: String,
    },
    /// A call failed without harming stored data, for example for lack of file descriptors. The
    /// operation may be repeated.
    #[error("cannot {action} {}: {source}", path.shown())]
    Transient {
        /// The action, as a verb.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Arc<io::Error>,
    },
    /// The log of this directory was written by the other backend.
    #[error(
        "the log of {} is kept in {recorded}, but it was opened as {asked}; \
         start with --log-store {recorded}, or move it with `kvnode migrate-log`", path.shown()
    )]
    WrongBackend {
        /// The data directory.
        path: PathBuf,
        /// The backend the directory was created with.
        recorded: &'static str,
        /// The backend that was asked for.
        asked: &'static str,
    },
    /// An item exceeds its size limit; nothing was written.
    #[error("{what} is {len} bytes long, more than the limit of {limit}")]
    TooLarge {
        /// The item that is too long.
        what: &'static str,
        /// Its length in bytes.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
    /// The request is not valid; nothing was written.
    #[error("invalid storage request: {what}")]
    Invalid {
        /// What is wrong with the request.
        what: String,
    },
    /// The shard has reached its limit of pins; one of them has to be released first.
    #[error("more than {limit} {what} of one shard at a time")]
    TooManyPins {
        /// The kind of pins: "scans", "snapshots".
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// The read's [`ReadInterest`](crate::ReadInterest) was dropped.
    #[error("the read was interrupted, because its request has ended")]
    Interrupted,
    /// A snapshot from another node cannot be used; the state is unchanged.
    #[error("the snapshot {what}")]
    BadSnapshot {
        /// The problem, phrased to follow "the snapshot".
        what: String,
    },
}

impl StorageError {
    /// Creates an I/O error for `path`. `action` is a verb.
    pub fn io(action: &'static str, path: &Path, source: impl Into<io::Error>) -> Self {
        Self::Io { action, path: path.to_owned(), source: Arc::new(source.into()) }
    }

    /// Creates a corruption error. `what` names the record and the problem.
    pub fn damaged(what: impl Into<String>) -> Self {
        Self::Damaged { what: what.into() }
    }

    /// Returns whether this process can no longer use the database. Other errors affect one request
    /// or one record, and the caller determines which replica that concerns.
    #[must_use]
    pub fn is_fatal(&self) -> bool {
        !matches!(
            self,
            Self::TooLarge { .. }
                | Self::Invalid { .. }
                | Self::TooManyPins { .. }
                | Self::Interrupted
                | Self::BadSnapshot { .. }
                | Self::Damaged { .. }
                | Self::Unreadable { .. }
                | Self::Transient { .. }
                | Self::NewerFormat { .. }
        )
    }

    /// Returns whether stored data is corrupt.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Damaged { .. }
                | Self::Unreadable { .. }
                | Self::BlobFile { .. }
                | Self::OpenPanicked { .. }
        )
    }

    /// Returns whether the operation may succeed if it is repeated, with no repair in between.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Transient { .. } | Self::TooManyPins { .. } | Self::Interrupted)
    }

    /// Returns whether a sync failed or hung, for which a node has a dedicated exit code.
    #[must_use]
    pub fn is_sync_failure(&self) -> bool {
        matches!(self, Self::SyncFailed { .. })
    }
}

/// Fails with [`StorageError::TooLarge`] if `len` exceeds `limit`.
pub(crate) fn check_len(what: &'static str, len: usize, limit: usize) -> Result<()> {
    if len > limit { Err(StorageError::TooLarge { what, len, limit }) } else { Ok(()) }
}
