//! Moving the Raft log of a node that is stopped to another store.

use std::path::Path;

use quorate_config::LogStore;
use quorate_datadir::{OpenFailure, backend_of, open_offline};
use quorate_process::Fatal;
use quorate_storage::{Database, DatabaseOptions, Migrated, StorageError, log_backend};

/// Moves the Raft log in the data directory `path`; `None` if it is in that store already. After an
/// interruption the node starts as before, or as after.
///
/// # Errors
/// The directory is in use, is none, has no log, or is damaged; a failure of the disk.
pub fn migrate_log(path: &Path, to: LogStore) -> Result<Option<Migrated>, Fatal> {
    // The lock is held until the move is done.
    let (_, _lock) = open_offline(path)?;
    if log_backend(path).map_err(fatal)?.is_none() {
        let path = path.display();
        return Err(Fatal::Usage(format!(
            "{path} has no Raft log to move: its node has not been in a cluster yet (--data-dir)"
        )));
    }
    let database = Database::open(&path.join("sled"), DatabaseOptions::default()).map_err(fatal)?;
    quorate_storage::migrate_log(&database, path, backend_of(to)).map_err(fatal)
}

pub(crate) fn fatal(error: StorageError) -> Fatal {
    match error.into() {
        OpenFailure::Exit(fatal) => fatal,
        OpenFailure::StayUp(why) => Fatal::Storage(why),
    }
}
