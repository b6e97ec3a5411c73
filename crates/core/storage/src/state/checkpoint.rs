//! Checkpointing: writes a frozen layer to the tree, and commits it by inserting the header.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_raft::{GroupId, LogId};

use super::cache::Summary;
use super::convert::{self, DividedWrites};
use super::delta::{Layer, RowWrite};
use super::digest::Digest;
use super::garbage::Garbage;
use super::gc;
use super::generation::Generation;
use super::header::ShardHeader;
use super::intent::header_key;
use super::stored::StoredRows;
use super::versions;
use super::view::SharedShard;
use crate::error::Result;
use crate::keys::RowKind;

/// A frozen layer to be written to the tree, on any thread. Neither apply nor readers wait for it.
#[derive(Debug)]
#[must_use = "a frozen layer stays in memory until its checkpoint is written"]
pub struct CheckpointJob {
    pub(crate) shared: Arc<SharedShard>,
    /// The rows of the previous checkpoint.
    pub(crate) stored: Arc<StoredRows>,
    pub(crate) layer: Arc<Layer>,
    /// The header of the new checkpoint.
    pub(crate) header: ShardHeader,
    /// About how many bytes of row versions to convert to tables.
    pub(crate) convert_bytes: u64,
}

/// A checkpoint that has been written; see [`ShardStore::finish`](super::ShardStore::finish).
#[derive(Debug)]
#[must_use = "a checkpoint counts once the store has finished it"]
pub struct FinishedCheckpoint {
    /// The durable header and its rows; `None` if an install has replaced the tree meanwhile.
    pub(crate) durable: Option<(ShardHeader, StoredRows)>,
    /// What the checkpoint has superseded.
    pub(crate) garbage: Garbage,
}

impl CheckpointJob {
    /// Returns the shard.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.shared.group
    }

    /// Returns the last entry in the checkpoint.
    #[must_use]
    pub fn applied(&self) -> LogId {
        self.header.applied()
    }

    /// Returns the number of rows to write.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.layer.read().len()
    }

    /// Durably writes the checkpoint. Collects garbage first, so that at most two checkpoints'
    /// worth of it exists.
    ///
    /// # Errors
    /// A write error, which poisons the database, or corruption. After a transient error or an
    /// unreadable block, the checkpoint can be [retried](super::ShardStore::retry_checkpoint).
    pub fn run(mut self) -> Result<FinishedCheckpoint> {
        gc::collect(&self.shared)?;
        if self.shared.has_unfinished.swap(true, Ordering::Relaxed) {
            self.stored.remove_unfinished(true)?;
        }
        let mut garbage = Garbage::default();
        let stored = self.write_rows(&mut garbage)?;
        self.shared.has_unfinished.store(false, Ordering::Relaxed);
        self.header.manifest = stored.manifest_leaf();
        // Verify after writing: a row corrupted in memory before then has a valid checksum on disk.
        self.layer.audit()?;
        // An install that finished first has replaced this checkpoint's tree.
        let generations = self.shared.generations.lock();
        if generations.durable != self.header.generation {
            return Ok(FinishedCheckpoint { durable: None, garbage: Garbage::default() });
        }
        let key = header_key(self.shared.group);
        self.shared.headers.insert(&key, &self.header.encode()?)?;
        self.shared.database.sync()?;
        drop(generations);
        Ok(FinishedCheckpoint { durable: Some((self.header, stored)), garbage })
    }

    /// Durably writes the rows of the new checkpoint.
    fn write_rows(&self, garbage: &mut Garbage) -> Result<StoredRows> {
        let old = &*self.stored;
        let mut stored = StoredRows { number: self.header.number, ..old.clone() };
        let DividedWrites { to_tables, to_versions, boundary } =
            convert::divide(old, self.writes(), self.convert_bytes)?;
        garbage.converted = boundary != old.boundary;
        let patch = self.shared.patch.lock().take();
        let patch = patch.filter(|patch| patch.generation == self.header.generation);
        let writes_tables = garbage.converted
            || !to_tables.is_empty()
            || patch.is_some()
            || old.tables.needs_rewrite(old.tree())
            || old.tables.removable_skips(old.tree()) > 0;
        if !writes_tables && to_versions.is_empty() {
            return Ok(stored);
        }
        self.shared.write_intent(&self.header)?;
        self.write_versions(&to_versions, garbage)?;
        if writes_tables {
            let mut written =
                old.tables.update(old.tree(), old.manifest.end, &to_tables, patch.as_ref())?;
            self.shared.occupied.add(written.bytes);
            garbage.tables.append(&mut written.retired);
            garbage.leaves.extend(Some(old.manifest.clone()).filter(|it| !it.is_empty()));
            stored = stored.with_tables(written, boundary)?;
        }
        // The header may only reference durable rows.
        self.shared.database.sync()?;
        Ok(stored)
    }

    /// Returns the layer's writes that change a row, and brings the cache up to date. That must
    /// precede dropping the frozen layer (see `view`).
    fn writes(&self) -> Vec<RowWrite> {
        let (cache, cache_id) = (self.shared.budget.cache(), self.stored.generation.cache_id);
        let (rows, mut digest) = (self.layer.read(), Digest::default());
        let mut writes = Vec::with_capacity(rows.len());
        for write in rows.writes() {
            // A bulk load of new rows must not evict the working set, nor must the deletion of
            // rows that nothing looks up again.
            let is_useless = match write.replaces {
                None => !cache.is_mostly_empty(),
                Some(_) => {
                    matches!(write.key.kind(), RowKind::Expiry | RowKind::Change | RowKind::Value)
                }
            };
            let (key, record) = (&write.key, write.record.as_ref());
            let summary = record.and_then(|record| Summary::of(key, record, &mut digest));
            cache.replace(cache_id, key, (!is_useless).then_some(record), summary);
            if !write.is_noop() {
                writes.push(write);
            }
        }
        writes
    }

    fn write_versions(&self, writes: &[RowWrite], garbage: &mut Garbage) -> Result<()> {
        if writes.is_empty() {
            return Ok(());
        }
        let Generation { tree, filter, .. } = &*self.stored.generation;
        let counts = self.header.applied_state.counts;
        filter.fill(tree, counts.rows, counts.total_bytes(), writes.len())?;
        // Without a durable intent, a crash would leave versions that nothing removes.
        self.shared.database.sync()?;
        for RowWrite { key, record, replaces } in writes {
            versions::write(tree, key, self.header.number, record.as_deref())?;
            let bytes = key.as_bytes().len() + record.as_ref().map_or(0, |record| record.len());
            self.shared.occupied.add(bytes as u64);
            filter.add(key);
            // A new row creates no garbage that is not already listed.
            if replaces.is_some() {
                garbage.note(key.clone());
            }
        }
        Ok(())
    }
}
