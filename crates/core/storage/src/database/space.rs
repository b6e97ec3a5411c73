//! Disk usage and compaction of the database file.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::open::SEGMENT_BYTES;
use super::{Database, SLED_VALUE_BYTES_MAX, Tree};
use crate::crash;
use crate::error::{Result, StorageError};
use crate::space::{Disk, Space};

/// The scratch tree that [`Database::compact`] writes to trigger page moves.
const COLLECT_TREE: &[u8] = b"collect";
/// The number of writes to a page after which the database rewrites it, and then moves one other
/// page out of a mostly dead segment.
const WRITES_PER_PAGE: u64 = 10;
/// Bytes of such a move that count towards [`UNSYNCED_BYTES_MAX`].
const MOVED_PAGE_BYTES: u64 = 8 << 10;
/// Estimates the number of pages from the file's length. A removed page keeps a marker in the file.
const FILE_BYTES_PER_PAGE: u64 = 8 << 10;

impl Database {
    /// Returns the size of the database's files in bytes, including value files.
    ///
    /// # Errors
    /// The size cannot be read.
    pub fn disk_bytes(&self) -> Result<u64> {
        let sled = self.0.db.size_on_disk().map_err(|error| StorageError::Database {
            action: "report its size",
            message: error.to_string(),
        })?;
        Ok(sled + self.value_file_bytes())
    }

    /// Returns the size of all value files.
    #[must_use]
    pub fn value_file_bytes(&self) -> u64 {
        self.0.files.bytes()
    }

    /// Returns the state of the disk's reserve, as of a recent sync.
    #[must_use]
    pub fn disk(&self) -> &Arc<Disk> {
        &self.0.disk
    }

    /// Opens [`COLLECT_TREE`], or a substitute if its page is unreadable.
    fn scratch_tree(&self) -> Result<Tree> {
        let mut name = COLLECT_TREE.to_vec();
        loop {
            let tree = self.tree(&name)?;
            match tree.get(b"") {
                Err(StorageError::Damaged { .. }) => name.push(b'+'),
                result => return result.map(|_| tree),
            }
        }
    }

    /// Compacts the file by moving up to `pages` pages out of mostly dead segments. Returns the
    /// number moved, which is smaller if nothing can be left to move.
    ///
    /// sled moves one page per page that it rewrites. That is too slow for many small pages, and
    /// the file grows to ten times its live data. Its background thread is disabled, because it
    /// would bypass the limit on unsynced writes.
    ///
    /// # Errors
    /// A database error, which poisons it.
    pub fn compact(&self, pages: u64) -> Result<u64> {
        let tree = self.scratch_tree()?;
        for page in 0..pages {
            let number = self.0.collected.load(Ordering::Relaxed);
            // There are at most as many fragments as writes.
            if number >= self.0.writes.load(Ordering::Relaxed) {
                return Ok(page);
            }
            self.reserve(MOVED_PAGE_BYTES)?;
            crash::point("database.collect");
            let written = (0..WRITES_PER_PAGE).try_for_each(|write| {
                let value = (number * WRITES_PER_PAGE + write).to_be_bytes();
                let insert = || tree.insert_raw(&value);
                self.write("insert a value into", COLLECT_TREE, insert).map(drop)
            });
            written?;
            crash::point("database.collected");
            self.0.group_commit.inserted.fetch_add(MOVED_PAGE_BYTES, Ordering::SeqCst);
            self.0.collected.fetch_add(1, Ordering::Relaxed);
        }
        Ok(pages)
    }

    /// Moves pages like [`Database::compact`] while writing one segment of filler, and returns the
    /// file's length. When a segment fills up in a mostly free file, sled drains the last used
    /// segment and truncates the free ones after it, so repeated calls shrink the file.
    ///
    /// Compact between the calls. sled drains the first segments first, and those are then the
    /// filler, so the same few pages would move again and again while the last segments wait.
    ///
    /// # Errors
    /// A database error, which poisons it.
    pub fn shrink(&self) -> Result<u64> {
        let tree = self.scratch_tree()?;
        let mut value = [0; SLED_VALUE_BYTES_MAX];
        for write in 0..(SEGMENT_BYTES / SLED_VALUE_BYTES_MAX) as u64 {
            // sled skips writes that do not change the value.
            value[..8].copy_from_slice(&write.to_be_bytes());
            let bytes = value.len() as u64 + MOVED_PAGE_BYTES;
            self.reserve(bytes)?;
            self.write("insert a value into", COLLECT_TREE, || tree.insert_raw(&value))?;
            self.0.group_commit.inserted.fetch_add(bytes, Ordering::SeqCst);
        }
        self.sync()?;
        let file = self.0.file.metadata();
        let file = file.map_err(|error| StorageError::io("inspect", &self.0.file_path, error))?;
        let pages = self.0.collected.load(Ordering::Relaxed) + file.len() / FILE_BYTES_PER_PAGE;
        self.0.writes.fetch_max(pages, Ordering::Relaxed);
        Ok(file.len())
    }

    /// Reads the free space of the file system, as syncs do, and updates [`Database::disk`].
    ///
    /// # Errors
    /// The system call failed.
    pub fn refresh_space(&self) -> Result<Space> {
        let inner = &*self.0;
        let space = (inner.space)(&inner.dir)?;
        let file = inner.file.metadata();
        let file = file.map_err(|error| StorageError::io("inspect", &inner.file_path, error))?;
        inner.disk.update(space, file.len());
        Ok(space)
    }

    /// Calls [`Database::refresh_space`], keeping the previous figures if it fails.
    pub(crate) fn refresh_space_or_warn(&self) {
        if let Err(error) = self.refresh_space() {
            tracing::warn!(%error, "disk: free space unknown");
        }
    }
}
