//! Offline migration of the log between backends.

use std::fs;
use std::path::Path;

use quorate_util::pinned::Shown;

use super::{LogBackend, RecordLog, file_store, log_backend, tree_store};
use crate::crash;
use crate::database::Database;
use crate::error::{Result, StorageError};
use crate::log_mark::LogMark;

/// Statistics of a [`migrate_log`] run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Migrated {
    /// The number of records.
    pub records: u64,
    /// Their total size in bytes.
    pub bytes: u64,
}

/// Moves the log in `dir` to the backend `to`. Returns `None` if it is already there. Sequences are
/// preserved, because peers track this node's durable log position.
///
/// `MARK` switches to the new backend only after the copy is durable, so an interruption is
/// harmless. The next call removes any leftovers.
///
/// # Errors
/// [`StorageError::Invalid`] if there is no log yet, and the errors of [`RecordLog::open`].
pub fn migrate_log(database: &Database, dir: &Path, to: LogBackend) -> Result<Option<Migrated>> {
    let Some(from) = log_backend(dir)? else {
        return Err(StorageError::Invalid { what: format!("{} has no log yet", dir.shown()) });
    };
    if from == to {
        // The switch of `MARK` by an earlier call may have failed to sync.
        if let Some(log_mark) = LogMark::open(dir, database.sync_monitor().clone())? {
            log_mark.into_durable(dir)?;
        }
        remove(to.other(), database, dir)?;
        return Ok(None);
    }
    let (log, _) = RecordLog::open(from, database, dir)?;
    remove(to, database, dir)?;
    let moved = log.copy_to(to, dir)?;
    remove(from, database, dir)?;
    Ok(Some(moved))
}

/// Deletes a backend's data.
fn remove(backend: LogBackend, database: &Database, dir: &Path) -> Result<()> {
    match backend {
        LogBackend::Sled => database.drop_tree(tree_store::TREE),
        LogBackend::File => {
            let files = dir.join(file_store::DIRECTORY);
            crash::point("log.remove_files");
            match fs::remove_dir_all(&files) {
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
                Err(error) => Err(StorageError::io("remove", &files, error)),
                Ok(()) => database.sync_monitor().path(dir),
            }
        }
    }
}

impl RecordLog {
    /// Copies the log to an empty backend and switches `MARK` to it.
    fn copy_to(mut self, to: LogBackend, dir: &Path) -> Result<Migrated> {
        let last = self.last_sequence();
        let mut store = to.open(self.tuning, &self.database, dir)?;
        let mut moved = Migrated { records: 0, bytes: 0 };
        // Recovery expects every record from the durable head on.
        for sequence in self.durable_head..=last {
            let record = self.store.read(sequence)?;
            store.add(sequence, &record)?;
            moved.records += 1;
            moved.bytes += record.len() as u64;
        }
        store.sync()?;
        self.log_mark.set_backend(last, to.number()).map_err(|error| self.database.fail(error))?;
        Ok(moved)
    }
}
