//! Removal of a replica's state. The header is removed first, so that a new replica of the group
//! can be created while the rows are still being deleted.

use std::sync::Weak;

use quorate_bugs::{CrashPoint, crash_point};
use quorate_raft::GroupId;

use super::generation::Generation;
use super::header::ShardHeader;
use super::intent::{HEADERS, header_key, intent_key, orphan_key};
use super::view::SharedShard;
use crate::database::Database;
use crate::error::Result;

/// A weak reference to a shard's store, readers, jobs and installers. The default has none.
#[derive(Debug, Default)]
pub struct OpenHandles(pub(super) Weak<SharedShard>);

impl OpenHandles {
    /// Returns whether all handles have been dropped. No new ones can be created after that.
    #[must_use]
    pub fn all_dropped(&self) -> bool {
        self.0.strong_count() == 0
    }
}

/// A tree that no replica references. Only one thread at a time may detach or delete trees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OrphanTree {
    /// The group of the replica.
    pub group: GroupId,
    pub(super) generation: u64,
}

impl OrphanTree {
    fn key(self) -> Vec<u8> {
        orphan_key(self.group, self.generation)
    }

    /// Durably detaches a group's trees by removing its header. Its [`OpenHandles`] must all be
    /// dropped. Each tree keeps a copy of the header until it is [deleted](OrphanTree::delete).
    ///
    /// # Errors
    /// A database error.
    pub fn detach(database: &Database, group: GroupId) -> Result<()> {
        Self::detach_all(database, &[group])
    }

    /// Like [`OrphanTree::detach`], for several groups that share the syncs.
    ///
    /// # Errors
    /// A database error.
    pub fn detach_all(database: &Database, groups: &[GroupId]) -> Result<()> {
        let (headers, mut marked) = (database.tree(HEADERS)?, Vec::new());
        for &group in groups {
            let Some(header) = headers.get(&header_key(group))? else { continue };
            for generation in Generation::existing(database, group) {
                let key = orphan_key(group, generation);
                if headers.get(&key)?.is_none() {
                    headers.insert(&key, &header)?;
                }
            }
            // A later tree may have the number that the intent names.
            headers.remove(&intent_key(group))?;
            marked.push(group);
        }
        if marked.is_empty() {
            return Ok(());
        }
        database.sync()?;
        crash_point(CrashPoint::ReplicaMarked);
        marked.into_iter().try_for_each(|group| headers.remove(&header_key(group)))?;
        database.sync()
    }

    /// Lists all orphan trees.
    ///
    /// # Errors
    /// A database error.
    pub fn all(database: &Database) -> Result<Vec<OrphanTree>> {
        Self::all_except(database, |_, _| false)
    }

    /// Like [`OrphanTree::all`], but saves the lookups for each group and generation that the
    /// caller knows to be in use.
    ///
    /// # Errors
    /// A database error.
    pub fn all_except(
        database: &Database,
        is_in_use: impl Fn(GroupId, u64) -> bool,
    ) -> Result<Vec<OrphanTree>> {
        let (headers, mut all) = (database.tree(HEADERS)?, Vec::new());
        let names = database.tree_names();
        let trees = names.iter().filter_map(|name| Generation::parse_name(name));
        for (group, generation) in trees.filter(|(group, number)| !is_in_use(*group, *number)) {
            let tree = OrphanTree { group, generation };
            let header = headers.get(&header_key(tree.group))?;
            // After a crash between marking and removing the header, the tree is still in use.
            let mark = headers.get(&tree.key())?.filter(|copy| Some(copy) != header.as_ref());
            all.extend(mark.map(|_| tree));
        }
        Ok(all)
    }

    /// Returns the header with which the tree was detached, unless it is corrupt or the tree never
    /// held a complete state.
    ///
    /// # Errors
    /// A database error.
    pub fn header(self, database: &Database) -> Result<Option<ShardHeader>> {
        let mark = database.tree(HEADERS)?.get(&self.key())?;
        let header = mark.and_then(|bytes| ShardHeader::decode(self.group, &bytes).ok());
        Ok(header.filter(|header| header.generation == self.generation))
    }

    /// Deletes rows while `continues` returns true, and drops the tree once it is empty. Dropping
    /// it directly would make sled load all of it into memory. `from` is the cursor between calls,
    /// which is empty at the start and after completion.
    ///
    /// # Errors
    /// A database error.
    pub fn delete(
        self,
        database: &Database,
        from: &mut Vec<u8>,
        continues: impl Fn() -> bool,
    ) -> Result<()> {
        let name = Generation::tree_name(self.group, self.generation);
        let tree = database.tree(&name)?;
        if !(tree.clear(from, &continues)? && tree.clear_files(&continues)?) {
            return Ok(());
        }
        drop(tree);
        from.clear();
        // Remove the marker first, so that it cannot apply to a later tree with the same name.
        database.tree(HEADERS)?.remove(&self.key())?;
        database.sync()?;
        crash_point(CrashPoint::RowsDeleted);
        database.discard_tree(&name)?;
        tracing::info!(shard = self.group.0, generation = self.generation, "replica: deleted");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use quorate_raft::{Membership, ReplicaId};

    use super::*;
    use crate::database::DatabaseOptions;
    use crate::state::{ShardInit, ShardSpan, ShardStore};

    #[test]
    fn groups_that_are_detached_together_share_two_syncs() {
        let (dir, syncs) = (tempfile::tempdir().unwrap(), Arc::new(AtomicUsize::new(0)));
        let counter = syncs.clone();
        let before_sync = Arc::new(move |_: &Path| {
            counter.fetch_add(1, Ordering::SeqCst);
            Ok(())
        });
        let options = DatabaseOptions { before_sync, ..DatabaseOptions::default() };
        let database = Database::open(dir.path(), options).unwrap();
        for id in [1, 2, 3, 12] {
            let init = ShardInit {
                group: GroupId(id),
                replica: ReplicaId(id),
                membership: Membership::default(),
                span: ShardSpan::ALL,
                shard_epoch: 1,
            };
            drop(ShardStore::create(&database, init, Arc::default()).unwrap());
        }
        assert_eq!(Generation::existing(&database, GroupId(1)), [1], "not those of shard 12");
        let before = syncs.load(Ordering::SeqCst);
        OrphanTree::detach_all(&database, &[GroupId(9)]).unwrap();
        OrphanTree::detach_all(&database, &[1, 9, 2, 3].map(GroupId)).unwrap();
        assert_eq!(syncs.load(Ordering::SeqCst), before + 2);

        let orphans = OrphanTree::all_except(&database, |group, _| group.0 == 2).unwrap();
        assert_eq!(Vec::from_iter(orphans.iter().map(|tree| tree.group.0)), [1, 3]);
        let open = ShardStore::open_all(&database, &Arc::default()).unwrap();
        assert_eq!(Vec::from_iter(open.into_keys()), [GroupId(12)]);
    }
}
