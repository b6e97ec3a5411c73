//! Group commit for the database, and the limit on unsynced writes.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Condvar, Mutex};

use super::Database;
use super::call::describe;
use crate::crash;
use crate::error::{Result, StorageError};

/// The maximum bytes inserted or removed between two syncs, across all threads.
pub const UNSYNCED_BYTES_MAX: u64 = 512 << 10;

/// Coordinates the syncs of one database and counts unsynced bytes.
#[derive(Default)]
pub(super) struct GroupCommit {
    /// Total bytes reserved by writers. `inserted <= reserved`.
    reserved: AtomicU64,
    /// Total bytes of completed writes. `durable <= inserted`.
    pub(super) inserted: AtomicU64,
    /// Value of `inserted` when the last completed sync began.
    pub(super) durable: AtomicU64,
    state: Mutex<SyncProgress>,
    done: Condvar,
}

/// Syncs are numbered from 1 and run one at a time.
#[derive(Default)]
struct SyncProgress {
    started: u64,
    completed: u64,
    is_running: bool,
}

#[cfg(test)]
impl GroupCommit {
    /// Returns the number of completed syncs.
    pub(super) fn completed(&self) -> u64 {
        self.state.lock().completed
    }
}

impl Database {
    /// Makes all completed inserts and removes durable. Callers that arrive while a sync is running
    /// share the next one.
    ///
    /// # Errors
    /// [`StorageError::SyncFailed`] for the caller that ran the sync, and
    /// [`StorageError::Poisoned`] for the others. A failed sync is never retried.
    pub fn sync(&self) -> Result<()> {
        let result = self.run_or_await_sync();
        self.reclaim_memory();
        result
    }

    fn run_or_await_sync(&self) -> Result<()> {
        let group_commit = &self.0.group_commit;
        let mut state = group_commit.state.lock();
        // A running sync may have missed this caller's writes, so wait for the next one.
        let target = state.started + 1;
        loop {
            self.check_poisoned()?;
            if state.completed >= target {
                return Ok(());
            }
            if state.is_running {
                group_commit.done.wait(&mut state);
                continue;
            }
            state.started += 1;
            state.is_running = true;
            drop(state);
            let result = self.flush_and_sync();
            state = group_commit.state.lock();
            state.is_running = false;
            if result.is_ok() {
                state.completed = state.started;
            }
            group_commit.done.notify_all();
            result?;
        }
    }

    fn flush_and_sync(&self) -> Result<()> {
        let inner = &*self.0;
        let inserted = inner.group_commit.inserted.load(Ordering::SeqCst);
        crash::point("barrier.flush");
        let has_writes = inserted > inner.group_commit.durable.load(Ordering::SeqCst);
        let flush = || {
            inner.tree_list.copy(&inner.db);
            if has_writes {
                inner.capacity.update(&inner.db, &inner.disk);
            }
            let sync_mark = has_writes.then(|| inner.sync_mark.advance(&inner.db)).flatten();
            inner.db.flush().map(|_| sync_mark)
        };
        let sync_mark = inner.syncs.watched("flush", &inner.file_path, flush).map_err(|error| {
            self.fail(StorageError::SyncFailed {
                stage: "flush",
                path: inner.file_path.clone(),
                message: describe(&error),
            })
        })?;
        crash::point("barrier.sync");
        inner.syncs.data(&inner.file_path, &inner.file).map_err(|error| {
            self.fail(StorageError::SyncFailed {
                stage: "fdatasync",
                path: inner.file_path.clone(),
                message: error.to_string(),
            })
        })?;
        crash::point("barrier.done");
        if let Some(record) = sync_mark {
            inner.syncs.watched("write", &inner.dir, || inner.sync_mark.publish(&record));
        }
        inner.group_commit.durable.fetch_max(inserted, Ordering::SeqCst);
        self.refresh_space_or_warn();
        Ok(())
    }

    /// Reserves `bytes` for a write, syncing first if that would exceed [`UNSYNCED_BYTES_MAX`].
    pub(super) fn reserve(&self, bytes: u64) -> Result<()> {
        debug_assert!(bytes <= UNSYNCED_BYTES_MAX);
        self.check_poisoned()?;
        let group_commit = &self.0.group_commit;
        loop {
            let reserved = group_commit.reserved.fetch_add(bytes, Ordering::SeqCst) + bytes;
            let open = reserved.saturating_sub(group_commit.durable.load(Ordering::SeqCst));
            if open <= UNSYNCED_BYTES_MAX {
                return Ok(());
            }
            group_commit.reserved.fetch_sub(bytes, Ordering::SeqCst);
            self.sync()?;
        }
    }

    /// Counts a completed write. Failed writes count too, or their reservation would leak.
    pub(super) fn written(&self, bytes: u64) {
        self.0.writes.fetch_add(1, Ordering::Relaxed);
        self.0.group_commit.inserted.fetch_add(bytes, Ordering::SeqCst);
    }

    /// Frees replaced pages and buffers that no reader can still see.
    ///
    /// sled's epoch-based reclamation runs only at a thread's 64th replacement and 128th operation,
    /// so an idle thread can retain 8 MiB segment buffers indefinitely. This flushes the calling
    /// thread's garbage, which is freed within two or three calls from any thread. A call takes
    /// about a microsecond.
    pub fn reclaim_memory(&self) {
        sled::pin().flush();
    }
}
