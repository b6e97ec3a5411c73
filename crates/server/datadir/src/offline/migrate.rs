//! Migrates a stopped node's Raft log to another log store.

use std::path::Path;

use quorate_config::LogStore;
use quorate_process::Fatal;
use quorate_storage::{Database, DatabaseOptions, Migrated, StorageError, log_backend};
use quorate_util::pinned::Shown;

use crate::{OpenFailure, backend_of, open_offline};

/// Migrates the Raft log in the data directory `path`. Returns `None` if it already uses that
/// store. An interruption leaves either the old or the new log in effect.
///
/// # Errors
/// The directory is in use, invalid, damaged or has no log, or disk I/O fails.
pub fn migrate_log(path: &Path, to: LogStore) -> Result<Option<Migrated>, Fatal> {
    // Hold the lock until the migration is complete.
    let (_, dir) = open_offline(path)?;
    let path = dir.path();
    if log_backend(path).map_err(fatal)?.is_none() {
        let path = path.shown();
        return Err(Fatal::Usage(format!(
            "{path} has no Raft log to move: its node has not been in a cluster yet (--data-dir)"
        )));
    }
    let database = Database::open(&path.join("sled"), DatabaseOptions::default()).map_err(fatal)?;
    let moved = quorate_storage::migrate_log(&database, path, backend_of(to)).map_err(fatal);
    dir.check_in_place().and(moved)
}

pub(crate) fn fatal(error: StorageError) -> Fatal {
    match error.into() {
        OpenFailure::Exit(fatal) => fatal,
        OpenFailure::Removed(reason) => reason.into(),
        OpenFailure::StayUp(reason) => Fatal::Storage(reason),
    }
}
