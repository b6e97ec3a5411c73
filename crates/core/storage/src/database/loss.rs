//! Detection of durable writes that are missing after a corrupt file was opened or rebuilt.
//!
//! Opening destroys the evidence, so a finding is kept as an empty marker file beside `db`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use super::call::read;
use super::{Database, SyncMonitor};
use crate::codec;
use crate::error::{Result, StorageError};

/// The name of the mark's file, and its key in sled's default tree.
const WATERMARK: &str = "WATERMARK";
const FORMAT: u8 = 1;

/// A way in which the database has lost writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataLoss {
    /// Some of its newest writes are missing, although their sync had completed.
    Tail,
    /// A part in the middle was skipped. After a crash this can be harmless: a segment that was
    /// being reused looks the same.
    Gap,
    /// Only rows of shards are missing or outdated. Their headers, the node's records and the log
    /// are intact.
    Rows,
}

impl DataLoss {
    pub(super) fn marker(self) -> &'static str {
        match self {
            Self::Tail => "LOST_TAIL",
            Self::Gap => "LOST_GAP",
            Self::Rows => "LOST_ROWS",
        }
    }

    /// Returns whether an earlier open of the database in `dir` has found this loss.
    #[must_use]
    pub fn is_recorded(self, dir: &Path) -> bool {
        dir.join(self.marker()).exists()
    }

    pub(super) fn record(self, dir: &Path, syncs: &SyncMonitor) -> Result<()> {
        open_or_create(&dir.join(self.marker()))?;
        syncs.path(dir)
    }
}

fn open_or_create(path: &Path) -> Result<File> {
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path);
    file.map_err(|error| StorageError::io("create", path, error))
}

/// A count of syncs, written to the database before each one and to a file after it. The file is
/// only a lower bound, so it needs no sync, and an unreadable one counts as zero.
pub(super) struct SyncMark {
    file: File,
    count: AtomicU64,
}

impl SyncMark {
    /// Compares the two counts, and records a lost tail.
    pub(super) fn open(db: &sled::Db, dir: &Path, syncs: &SyncMonitor) -> Result<Self> {
        let path = dir.join(WATERMARK);
        let file = open_or_create(&path)?;
        let count = match read("read a value of", &db.name(), || db.get(WATERMARK)) {
            Err(StorageError::Damaged { .. }) => 0,
            value => value?.map_or(0, |bytes| decode(&bytes)),
        };
        if count < Self::published(dir) {
            DataLoss::Tail.record(dir, syncs)?;
            file.set_len(0).map_err(|error| StorageError::io("truncate", &path, error))?;
        }
        Ok(Self { file, count: AtomicU64::new(count) })
    }

    /// Returns the count in the file.
    pub(super) fn published(dir: &Path) -> u64 {
        fs::read(dir.join(WATERMARK)).map_or(0, |bytes| decode(&bytes))
    }

    /// Returns the count among the rows of sled's default tree.
    pub(super) fn count_in(rows: &BTreeMap<Vec<u8>, Vec<u8>>) -> u64 {
        rows.get(WATERMARK.as_bytes()).map_or(0, |bytes| decode(bytes))
    }

    /// Raises the count in the database above `count`, durably after the next sync.
    pub(super) fn continue_from(&self, count: u64, db: &sled::Db) {
        self.count.fetch_max(count, Ordering::Relaxed);
        self.advance(db);
    }

    /// Raises the count in the database, and returns the record to publish once that is durable.
    /// The flush that follows reports a failed disk.
    pub(super) fn advance(&self, db: &sled::Db) -> Option<Vec<u8>> {
        let count = self.count.fetch_add(1, Ordering::Relaxed) + 1;
        let record = codec::encode(FORMAT, &count.to_be_bytes()).ok()?;
        read("insert a value into", &db.name(), || db.insert(WATERMARK, &record[..])).ok()?;
        Some(record)
    }

    pub(super) fn publish(&self, record: &[u8]) {
        if let Err(error) = self.file.write_all_at(record, 0) {
            tracing::warn!(%error, "storage: the sync mark was not written");
        }
    }
}

fn decode(record: &[u8]) -> u64 {
    codec::decode(record, FORMAT, WATERMARK).map_or(0, u64::from_be_bytes)
}

impl Database {
    /// Returns the loss that this or an earlier open has found, until it is cleared. Rows may then
    /// be missing or outdated although every page can be read. The gravest loss is returned.
    #[must_use]
    pub fn loss(&self) -> Option<DataLoss> {
        [DataLoss::Tail, DataLoss::Gap, DataLoss::Rows]
            .into_iter()
            .find(|loss| loss.is_recorded(self.dir()))
    }

    /// Durably records that acknowledged writes are missing, as if the tail were lost.
    ///
    /// # Errors
    /// The marker file cannot be created.
    pub fn record_loss(&self) -> Result<()> {
        DataLoss::Tail.record(self.dir(), self.sync_monitor())
    }

    /// Clears the loss, after every shard has been verified.
    ///
    /// # Errors
    /// A marker file cannot be removed.
    pub fn clear_loss(&self) -> Result<()> {
        while let Some(loss) = self.loss() {
            let path = self.dir().join(loss.marker());
            fs::remove_file(&path).map_err(|error| StorageError::io("remove", &path, error))?;
            self.sync_monitor().path(self.dir())?;
        }
        Ok(())
    }
}
