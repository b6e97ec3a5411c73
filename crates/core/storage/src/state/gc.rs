//! Garbage collection of merged tables, superseded row versions and trees replaced by a snapshot.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::garbage::Garbage;
use super::generation::Generation;
use super::versions::{self, Piece};
use super::view::{SharedShard, View};
use crate::error::{Result, StorageError};
use crate::keys::{self, RowKey};

/// Collects one shard's garbage. May run concurrently with apply, readers and checkpoints.
#[derive(Debug)]
#[must_use = "a job does nothing until it is run"]
pub struct GcJob {
    pub(crate) shared: Arc<SharedShard>,
}

impl GcJob {
    /// Removes the garbage that no reader still needs. A large replaced tree takes several runs,
    /// so that it does not hold up checkpoints.
    ///
    /// # Errors
    /// A write error, which poisons the database, or corruption.
    pub fn run(self) -> Result<()> {
        collect(&self.shared)
    }
}

/// See [`GcJob::run`].
pub(crate) fn collect(shared: &Arc<SharedShard>) -> Result<()> {
    // An install replaces the tree under this lock, so the garbage is of this view's tree.
    let mut listed = shared.garbage.lock();
    let (mut garbage, view) = (mem::take(&mut *listed), shared.view.load_full());
    shared.is_collecting.store(true, Ordering::Relaxed);
    drop(listed);
    let mut left = Garbage::default();
    for generation in mem::take(&mut garbage.retired) {
        // Apart from this list only views hold it, and no new view of a replaced tree can be made.
        let name = Generation::tree_name(shared.group, generation.number);
        if Arc::strong_count(&generation) > 1 || !shared.database.discard_step(&name)? {
            left.retired.push(generation);
        }
    }
    let tree = view.stored.tree();
    for table in garbage.tables {
        // As for trees, only the views of earlier checkpoints hold it.
        if Arc::strong_count(&table) == 1 {
            garbage.leaves.push(table.leaves.clone());
        } else {
            left.tables.push(table);
        }
    }
    tree.remove_leaves(garbage.leaves)?;
    let mut pass = GcPass::new(shared, &view);
    // An earlier checkpoint may have had the rows in versions.
    left.converted = garbage.converted && pass.pinned.iter().any(|it| *it < view.header.number);
    if garbage.converted && !left.converted {
        match versions::remove_before(tree, view.stored.boundary.as_ref()) {
            // Nothing reads these versions, so an unreadable page only keeps its space.
            Ok(()) | Err(StorageError::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    if garbage.sweep {
        pass.sweep(&mut left)?;
    }
    for row in garbage.rows {
        pass.row(&keys::row_prefix(&row), &mut left)?;
    }
    pass.tombstones()?;
    let mut listed = shared.garbage.lock();
    if !Arc::ptr_eq(&view.stored.generation, &shared.view.load().stored.generation) {
        // An install has replaced the tree, and its leaf numbers mean nothing in the new one.
        left.forget_contents();
    }
    shared.add_garbage(&mut listed, left);
    shared.is_collecting.store(false, Ordering::Relaxed);
    let done = listed.is_empty();
    drop(listed);
    if done {
        shared.occupied.set(view.stored.bytes(view.header.applied_state.counts));
        shared.write_cleaned(&view.header)?;
    }
    Ok(())
}

/// One pass over row versions.
struct GcPass<'a> {
    shared: &'a SharedShard,
    view: &'a View,
    /// The checkpoints that must stay readable, in addition to the published one.
    pinned: Vec<u64>,
    /// The keys of tombstones that this pass makes obsolete.
    obsolete: Vec<Vec<u8>>,
}

impl<'a> GcPass<'a> {
    fn new(shared: &'a SharedShard, view: &'a View) -> GcPass<'a> {
        // A reader that pins from now on pins this checkpoint or a later one.
        let pinned = shared.pins.lock().numbers(view.header.generation);
        GcPass { shared, view, pinned, obsolete: Vec::new() }
    }

    fn row(&mut self, prefix: &[u8], left: &mut Garbage) -> Result<()> {
        let tree = self.view.stored.tree();
        let published = self.view.header.number;
        let mut pieces = versions::row_pieces(tree, prefix)?;
        // A checkpoint may be in progress; its versions are not published yet.
        pieces.retain(|piece| piece.number <= published);
        let Some(newest) = pieces.first() else { return Ok(()) };
        let (newest, obsolete) = (newest.number, newest.tombstone.then(|| newest.key.clone()));
        let kept = self.kept(&pieces);
        // Oldest first, so that at any time the remaining versions include the newest.
        for piece in pieces.iter().rev().filter(|piece| !kept.contains(&piece.number)) {
            tree.remove(&piece.key)?;
        }
        if kept.iter().any(|number| *number != newest) {
            let (plain, _) = keys::unescape(prefix).ok_or_else(|| {
                StorageError::damaged("a row of the state has an unrecognised key")
            })?;
            left.rows.extend(RowKey::from_bytes(&plain));
        } else {
            self.obsolete.extend(obsolete);
        }
        Ok(())
    }

    /// Returns the versions to keep: for the published checkpoint and each pinned one the newest at
    /// or below it.
    fn kept(&self, pieces: &[Piece]) -> Vec<u64> {
        let newest_at = |at: u64| pieces.iter().map(|piece| piece.number).find(|n| *n <= at);
        let wanted = self.pinned.iter().copied().chain([self.view.header.number]);
        wanted.filter_map(newest_at).collect()
    }

    /// Removes obsolete tombstones, after making the removal of the versions below them durable.
    fn tombstones(self) -> Result<()> {
        if !self.obsolete.is_empty() {
            self.shared.database.sync()?;
        }
        for key in self.obsolete {
            self.view.stored.tree().remove(&key)?;
        }
        Ok(())
    }

    fn sweep(&mut self, left: &mut Garbage) -> Result<()> {
        let mut from = Some(Vec::new());
        while let Some(at) = from {
            let (page, next) = versions::key_page(self.view.stored.tree(), &at)?;
            let mut prefixes: Vec<&[u8]> = page.iter().filter_map(|k| keys::prefix_of(k)).collect();
            prefixes.dedup();
            for prefix in prefixes {
                self.row(prefix, left)?;
            }
            from = next;
        }
        Ok(())
    }
}
