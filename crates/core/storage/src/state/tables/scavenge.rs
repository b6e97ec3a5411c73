//! Opens tables for an offline recovery, although an index or the manifest is unreadable.

use std::sync::Arc;

use super::partition::Partition;
use super::table::Table;
use super::{StoredPartition, TableSet, block};
use crate::database::Tree;
use crate::error::Result;

impl TableSet {
    /// Like [`TableSet::open`], but rebuilds an unreadable index from its table's blocks. A table
    /// in a file is left out instead, so the caller must check each value against its owner.
    pub(crate) fn scavenge(tree: &Tree, stored: Vec<StoredPartition>) -> Result<TableSet> {
        let mut partitions = Vec::new();
        for partition in stored {
            let mut tables = Vec::new();
            for (first, index) in partition.tables {
                tables.push(Arc::new(match Table::open(tree, first, index) {
                    Err(error) if error.is_damage() && first == index => continue,
                    Err(error) if error.is_damage() => Table::reindex(tree, first..index)?,
                    table => table?,
                }));
            }
            if !tables.is_empty() {
                partitions.push(Partition::new(tables, partition.live_bytes));
            }
        }
        Ok(TableSet { partitions })
    }

    /// Returns the tables whose indexes begin at one of the ascending `leaves`, as one partition.
    /// A table that was merged but not yet removed can bring deleted rows back.
    pub(crate) fn of_indexes(tree: &Tree, leaves: &[u64]) -> Result<TableSet> {
        let mut tables = Vec::new();
        for &leaf in leaves.iter().rev() {
            // The first leaf only tells whether the table has a file, and identifies the table.
            let in_leaves = |_| Table::open(tree, leaf.saturating_sub(1), leaf);
            match Table::open(tree, leaf, leaf).or_else(in_leaves) {
                Err(error) if !error.is_fatal() => {}
                table => tables.push(Arc::new(table?)),
            }
        }
        if tables.is_empty() {
            return Err(block::damaged("is missing, and so are all tables"));
        }
        Ok(TableSet { partitions: vec![Partition::new(tables, 0)] })
    }
}
