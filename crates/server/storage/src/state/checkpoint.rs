//! Checkpointing: writes a frozen layer to the tree as new versions, and commits them by inserting
//! the header.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_bugs::Bug;
use quorate_raft::{GroupId, Index, LogId};

use super::delta::Layer;
use super::garbage::Garbage;
use super::gc;
use super::generation::Generation;
use super::header::ShardHeader;
use super::intent::header_key;
use super::versions;
use super::view::SharedShard;
use crate::error::Result;

/// A frozen layer to be written to the tree, on any thread. Neither apply nor readers wait for it.
#[derive(Debug)]
#[must_use = "a frozen layer stays in memory until its checkpoint is written"]
pub struct CheckpointJob {
    pub(crate) shared: Arc<SharedShard>,
    pub(crate) generation: Arc<Generation>,
    pub(crate) layer: Arc<Layer>,
    /// The header of the new checkpoint.
    pub(crate) header: ShardHeader,
}

/// A checkpoint that has been written; see [`ShardStore::finish`](super::ShardStore::finish).
#[derive(Debug)]
#[must_use = "a checkpoint counts once the store has finished it"]
pub struct FinishedCheckpoint {
    /// The durable header; `None` if an install has replaced the tree meanwhile.
    pub(crate) header: Option<ShardHeader>,
    /// The rows of which versions were written.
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
    /// worth of superseded versions exist.
    ///
    /// # Errors
    /// A write error, which poisons the database, or corruption.
    pub fn run(mut self) -> Result<FinishedCheckpoint> {
        gc::collect(&self.shared)?;
        let garbage = self.write_versions()?;
        // Verify after writing: a row corrupted in memory before then has a valid checksum on disk.
        self.layer.audit()?;
        let bugs = self.shared.database.bugs();
        let applied = || Index(self.shared.applied.load(Ordering::Acquire));
        if bugs.when(Bug::ReplayBeginsTooLate, || applied() > self.header.applied().index) {
            self.header.applied_state.applied.index = applied();
        }
        // An install that finished first has replaced this checkpoint's tree.
        let generations = self.shared.generations.lock();
        if generations.durable != self.header.generation {
            return Ok(FinishedCheckpoint { header: None, garbage: Garbage::default() });
        }
        let key = header_key(self.shared.group);
        self.shared.headers.insert(&key, &self.header.encode()?)?;
        self.shared.database.sync()?;
        drop(generations);
        Ok(FinishedCheckpoint { header: Some(self.header), garbage })
    }

    fn write_versions(&self) -> Result<Garbage> {
        let mut garbage = Garbage::default();
        let rows = self.layer.read();
        if rows.len() == 0 {
            return Ok(garbage);
        }
        let (Generation { tree, cache_id, filter, .. }, number) =
            (&*self.generation, self.header.number);
        let counts = self.header.applied_state.counts;
        filter.fill(tree, counts.rows, counts.total_bytes(), rows.len())?;
        self.shared.write_intent(&self.header)?;
        self.shared.database.sync()?;
        let cache = self.shared.budget.cache();
        let bugs = self.shared.database.bugs();
        for (key, record, is_new) in rows.all() {
            let newest = || self.shared.view.load().active.read().newest(key).cloned();
            let is_newer = bugs.when(Bug::ReplayAppliesTwice, || newest().is_some());
            let newer = if is_newer { newest() } else { None };
            let record = newer.as_ref().map_or(record, Option::as_ref);
            if record.is_some()
                || (versions::exists(tree, key)? && !bugs.is(Bug::CheckpointLosesRemoval))
            {
                versions::write(tree, key, number, record.map(|record| &record[..]))?;
                let bytes = key.as_bytes().len() + record.map_or(0, |record| record.len());
                self.shared.occupied.add(bytes as u64);
                filter.add(key);
                // A new row creates no garbage that is not already listed.
                if !is_new || record.is_none() {
                    garbage.note(key.clone());
                }
            }
            // The cache must be current before the frozen layer is dropped (see `view`). A bulk
            // load of new rows must not evict the working set.
            if is_new && !cache.is_mostly_empty() {
                cache.remove(*cache_id, key);
            } else {
                cache.put(*cache_id, key, record, || true);
            }
        }
        // The header may only reference durable versions.
        self.shared.database.sync()?;
        Ok(garbage)
    }
}
