//! Patches: what a checkpoint needs to rewrite a partition that has unreadable blocks.
//!
//! Value rows never change, and the row that owns one has its hash. The owners therefore tell
//! exactly which values a partition must hold, and a copy from any replica can be verified.
//!
//! Other rows cannot be copied, because replicas are at different indexes. Their unreadable blocks
//! can only be dropped, which is right if the remaining rows have the digest of the header.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::TableSet;
use super::block::Cell;
use super::partition::Partition;
use super::salvage::Piece;
use super::table::BlockSet;
use crate::database::Tree;
use crate::error::{Result, StorageError};
use crate::keys::{RowKey, RowKind};
use crate::state::bloom::KeyHash;
use crate::state::delta::RowWrite;
use crate::state::digest::row_hash;
use crate::state::page::{RowSpan, position_of};

/// Returns the key and the [hash](row_hash) of the value row that a row owns.
pub type OwnedValue = fn(&RowKey, &[u8]) -> Option<(RowKey, u128)>;

/// The repair of one partition.
#[derive(Debug)]
pub struct Patch {
    /// The number of the tree.
    pub(crate) generation: u64,
    /// The first leaf of the partition's oldest table, which no checkpoint merges meanwhile.
    oldest: u64,
    /// The blocks to drop.
    pub(super) skipped: BlockSet,
    /// The values that are missing, with their hashes.
    wanted: BTreeMap<RowKey, u128>,
    /// The values that were supplied, and tombstones for those that nothing owns.
    rows: BTreeMap<RowKey, Option<Bytes>>,
}

impl Patch {
    /// Returns the keys of the value rows that it lacks.
    pub fn wanted(&self) -> impl Iterator<Item = &RowKey> {
        self.wanted.keys()
    }

    /// Adds a wanted value. Returns `false`, and ignores it, unless it has the expected hash.
    pub fn supply(&mut self, key: &RowKey, value: Bytes) -> bool {
        let is_right = self.wanted.get(key) == Some(&row_hash(key, &value));
        if is_right {
            self.wanted.remove(key);
            self.rows.insert(key.clone(), Some(value));
        }
        is_right
    }

    pub(super) fn repairs(&self, partition: &Partition) -> bool {
        partition.tables.last().is_some_and(|table| table.leaves.start == self.oldest)
    }

    /// Returns the writes of a checkpoint together with the patch's rows, or `None` if a value
    /// that it lacks is still needed. Values may have been deleted since the patch was made.
    pub(super) fn under(
        &self,
        writes: &[RowWrite],
        partition: &Partition,
        tree: &Tree,
    ) -> Result<Option<Vec<RowWrite>>> {
        let mut rows: BTreeMap<&RowKey, Option<Bytes>> =
            writes.iter().map(|write| (&write.key, write.record.clone())).collect();
        for key in self.wanted.keys() {
            if !rows.contains_key(key) && !partition.has_deleted(tree, key)? {
                return Ok(None);
            }
        }
        for (key, record) in &self.rows {
            if !rows.contains_key(key) && !partition.has_deleted(tree, key)? {
                rows.insert(key, record.clone());
            }
        }
        let write = |(key, record)| RowWrite { key: RowKey::clone(key), record, replaces: None };
        Ok(Some(rows.into_iter().map(write).collect()))
    }
}

impl Partition {
    /// The first partition also takes the keys before its start, so it may have others too.
    fn has_only_values(&self) -> bool {
        self.tables.iter().all(|table| table.first_key()[0] == RowKind::Value as u8)
    }

    /// Returns whether a readable block has a tombstone for a value row.
    fn has_deleted(&self, tree: &Tree, key: &RowKey) -> Result<bool> {
        let hash = KeyHash::of(key);
        for table in self.tables.iter().filter(|table| table.may_contain(hash)) {
            match table.get(tree, key) {
                Ok(Some(Cell::Tombstone)) => return Ok(true),
                Ok(_) | Err(StorageError::Unreadable { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }
}

/// A damaged partition of values.
struct DamagedValues {
    patch: Patch,
    /// The values that can be read, and that no owner has claimed yet.
    unclaimed: BTreeSet<RowKey>,
}

impl TableSet {
    /// Reads the damaged partitions again, and returns a patch for each that is still damaged.
    /// Returns `None` if rows are lost that no patch can bring back. `digest` is that of all rows.
    pub(crate) fn examine(
        &self,
        tree: &Tree,
        (generation, digest): (u64, u128),
        owned_value: OwnedValue,
    ) -> Result<Option<Vec<Patch>>> {
        let everything = RowSpan::everything();
        let patch = |partition: &Partition, skipped, rows| {
            let oldest = partition.tables.last().map_or(0, |table| table.leaves.start);
            Patch { generation, oldest, skipped, wanted: BTreeMap::new(), rows }
        };
        let (mut values, mut has_damaged_rows) = (BTreeMap::new(), false);
        for (at, partition) in self.partitions.iter().enumerate() {
            if partition.unmergeable() == 0 {
                continue;
            }
            let (mut unclaimed, mut unreadable) = (BTreeSet::new(), BTreeMap::new());
            let skipped = partition.salvage(tree, &everything, &mut |piece| {
                match piece {
                    Piece::Row(key, _) | Piece::Doubtful(key, _) => drop(unclaimed.insert(key)),
                    Piece::Unreadable(key) => drop(unreadable.insert(key, None)),
                    Piece::Gap { .. } => {}
                }
                Ok(())
            })?;
            if skipped.is_empty() && unreadable.is_empty() {
                partition.tables.iter().for_each(|table| table.clear_damage());
            } else if partition.has_only_values() {
                let patch = patch(partition, skipped, unreadable);
                values.insert(at, DamagedValues { patch, unclaimed });
            } else {
                has_damaged_rows = true;
            }
        }
        if values.is_empty() && !has_damaged_rows {
            return Ok(Some(Vec::new()));
        }

        // The owners stand in for their values, which are most of a large shard.
        let (mut patches, mut sum) = (Vec::new(), 0_u128);
        for partition in self.partitions.iter().filter(|partition| !partition.has_only_values()) {
            let mut has_unreadable = false;
            let skipped = partition.salvage(tree, &everything, &mut |piece| {
                has_unreadable |= matches!(piece, Piece::Unreadable(_));
                let (Piece::Row(key, record) | Piece::Doubtful(key, record)) = piece else {
                    return Ok(());
                };
                sum = sum.wrapping_add(row_hash(&key, &record));
                let is_owner = matches!(key.kind(), RowKind::User | RowKind::Change);
                if let Some((value, hash)) = is_owner.then(|| owned_value(&key, &record)).flatten()
                {
                    let at = position_of(&self.partitions, &value, Partition::start);
                    if self.partitions[at].has_only_values() {
                        sum = sum.wrapping_add(hash);
                    }
                    if let Some(damaged) = values.get_mut(&at)
                        && !damaged.unclaimed.remove(&value)
                    {
                        damaged.patch.rows.remove(&value);
                        damaged.patch.wanted.insert(value, hash);
                    }
                }
                Ok(())
            })?;
            if has_unreadable {
                return Ok(None);
            }
            if !skipped.is_empty() {
                patches.push(patch(partition, skipped, BTreeMap::new()));
            }
        }
        for DamagedValues { mut patch, unclaimed } in values.into_values() {
            // Their tombstones were in the blocks that are dropped.
            patch.rows.extend(unclaimed.into_iter().map(|key| (key, None)));
            patches.push(patch);
        }
        Ok((sum == digest).then_some(patches))
    }
}
