//! The layout of a shard's rows from cluster version 5 on: a log-structured merge tree in sled.
//!
//! sled reads and rewrites a page for each row that changes in place. Here a checkpoint instead
//! appends the changed rows as sorted, immutable *tables*, many rows to a page. The rows are
//! divided by key into *partitions* of a few megabytes, and tables are merged within a partition.
//! No merge is therefore large, in time or in disk space.
//!
//! A [`TableSet`] is the list of partitions at one checkpoint. The next checkpoint shares all
//! tables that it does not merge.
//!
//! From cluster version 7, the rows of a large table of values are in a [file](mod@file).

pub(crate) mod block;
mod file;
mod frame;
mod partition;
pub(crate) mod patch;
mod plan;
pub(crate) mod salvage;
mod scavenge;
mod table;
mod writer;

use std::collections::BTreeSet;
use std::ops::{Bound, Range};
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use bytes::Bytes;

use self::partition::{Merge, Partition};
use self::patch::Patch;
use self::plan::{PartitionSizes, Policy};
pub(crate) use self::table::Table;
pub(crate) use self::writer::PartitionWriter;
use super::bloom::KeyHash;
use super::delta::RowWrite;
use super::interrupt;
use super::page::{PAGE_BYTES, PAGE_ENTRIES, Page, RowSpan, position_of};
use crate::database::Tree;
use crate::error::Result;
use crate::keys::RowKey;

/// The stored form of a partition.
#[derive(Debug, Encode, BorrowDecode)]
pub(crate) struct StoredPartition {
    live_bytes: u64,
    /// The first leaf of each table and of its index, newest table first.
    tables: Vec<(u64, u64)>,
}

/// The tables of a tree at one checkpoint.
#[derive(Debug, Default)]
pub(crate) struct TableSet {
    /// In key order.
    partitions: Vec<Partition>,
}

/// The result of writing tables. They are readable, and durable after the next sync.
#[derive(Debug, Default)]
pub(crate) struct Written {
    pub(crate) tables: TableSet,
    /// The tables that the new set replaces.
    pub(crate) retired: Vec<Arc<Table>>,
    /// The size of the rows that the new tables have in sled.
    pub(crate) bytes: u64,
    /// The first unused leaf.
    pub(crate) next_leaf: u64,
}

impl Written {
    pub(crate) fn by(mut writer: PartitionWriter) -> Result<Written> {
        writer.close()?;
        writer.leaves.flush()?;
        if writer.has_written_files {
            writer.leaves.tree().database().sync_file_names()?;
        }
        Ok(Written {
            next_leaf: writer.leaves.position(),
            tables: TableSet { partitions: writer.partitions },
            retired: writer.retired,
            bytes: writer.written_bytes,
        })
    }
}

impl TableSet {
    /// Reads the indexes of all tables.
    pub(crate) fn open(tree: &Tree, stored: Vec<StoredPartition>) -> Result<TableSet> {
        let open = |StoredPartition { live_bytes, tables }| {
            let open = |(first, index)| Table::open(tree, first, index).map(Arc::new);
            Ok(Partition::new(tables.into_iter().map(open).collect::<Result<_>>()?, live_bytes))
        };
        Ok(TableSet { partitions: stored.into_iter().map(open).collect::<Result<_>>()? })
    }

    pub(crate) fn to_stored(&self) -> Vec<StoredPartition> {
        let stored = |partition: &Partition| StoredPartition {
            live_bytes: partition.live_bytes,
            tables: partition.tables.iter().map(|it| (it.leaves.start, it.index_leaf)).collect(),
        };
        self.partitions.iter().map(stored).collect()
    }

    /// Writes the set that results from sorted `writes`, from `next_leaf` on.
    pub(crate) fn update(
        &self,
        tree: &Tree,
        next_leaf: u64,
        writes: &[RowWrite],
        patch: Option<&Patch>,
    ) -> Result<Written> {
        let mut writer = PartitionWriter::new(tree, next_leaf);
        writer.update(&self.partitions, writes, patch)?;
        Written::by(writer)
    }

    /// Returns whether an update without writes would drop garbage or move values.
    pub(crate) fn needs_rewrite(&self, tree: &Tree) -> bool {
        let policy = Policy::current(tree.database());
        self.partitions.iter().any(|it| policy.rewrites(&PartitionSizes::of(it)))
    }

    /// Counts skips in the partition of `key`, whose rows a layer has deleted.
    pub(crate) fn add_skips(&self, tree: &Tree, key: &RowKey, skips: u64) {
        let position = position_of(&self.partitions, key, Partition::start);
        if let Some(partition) = self.partitions.get(position) {
            partition.skips.add(tree.database(), skips);
        }
    }

    /// Returns the skips of the partitions that an update would rewrite because of them.
    pub(crate) fn removable_skips(&self, tree: &Tree) -> u64 {
        let policy = Policy::current(tree.database());
        let skipped = self.partitions.iter().filter(|it| it.skips.get() > 0);
        let sizes = skipped.map(PartitionSizes::of);
        sizes.filter(|it| it.is_slow_to_read() && policy.can_rewrite(it)).map(|it| it.skips).sum()
    }

    pub(crate) fn live_bytes(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.live_bytes).sum()
    }

    fn tables(&self) -> impl Iterator<Item = &Arc<Table>> {
        self.partitions.iter().flat_map(|partition| &partition.tables)
    }

    /// Returns why a block of one of the tables could not be read.
    pub(crate) fn damage(&self) -> Option<String> {
        self.tables().find_map(|table| table.damage())
    }

    /// Returns the size of the rows that newer ones replace or delete, and of the tombstones.
    pub(crate) fn garbage_bytes(&self) -> u64 {
        self.tables().map(|table| table.bytes).sum::<u64>().saturating_sub(self.live_bytes())
    }

    /// Returns the size of the rows that are not in files, live or not.
    pub(crate) fn bytes_in_sled(&self) -> u64 {
        self.tables().filter(|table| !table.has_file()).map(|table| table.bytes).sum()
    }

    /// Returns the leaves of each table.
    pub(crate) fn leaves(&self) -> impl Iterator<Item = Range<u64>> {
        self.tables().map(|table| table.leaves.clone())
    }

    /// Removes the tree's files that belong to none of the tables.
    pub(crate) fn remove_other_files(&self, tree: &Tree) -> Result<()> {
        let with_files = self.tables().filter(|table| table.has_file());
        let used: BTreeSet<u64> = with_files.map(|table| table.leaves.start).collect();
        let mut unused = tree.files_in(0..u64::MAX).into_iter().filter(|it| !used.contains(it));
        unused.try_for_each(|leaf| tree.remove_file(leaf))
    }

    /// Returns the tables that may have a row, newest first.
    fn candidates(&self, key: &RowKey) -> impl Iterator<Item = &Arc<Table>> {
        let partition = self.partitions.get(position_of(&self.partitions, key, Partition::start));
        let hash = KeyHash::of(key);
        partition.into_iter().flat_map(|it| &it.tables).filter(move |it| it.may_contain(hash))
    }

    /// Returns whether the row is certainly absent. Never waits for the disk.
    pub(crate) fn excludes(&self, key: &RowKey) -> bool {
        self.candidates(key).next().is_none()
    }

    pub(crate) fn read(&self, tree: &Tree, key: &RowKey) -> Result<Option<Bytes>> {
        for table in self.candidates(key) {
            if let Some(cell) = table.get(tree, key)? {
                return cell.into_record(tree);
            }
        }
        Ok(None)
    }

    /// Returns the number of rows in `span`.
    pub(crate) fn count(&self, tree: &Tree, span: &RowSpan) -> Result<u64> {
        let partitions = &self.partitions[span.overlapping(&self.partitions, Partition::start)];
        partitions.iter().enumerate().try_fold(0, |count, (at, partition)| {
            interrupt::check()?;
            let low = if at == 0 { span.low.clone() } else { Bound::Unbounded };
            let high = span.high.clone().filter(|_| at + 1 == partitions.len());
            Ok(count + partition.count(tree, &RowSpan { low, high })?)
        })
    }

    /// Returns the next rows of `span`, at most `rows_max`.
    pub(crate) fn page(
        &self,
        tree: &Tree,
        span: &RowSpan,
        reverse: bool,
        rows_max: usize,
    ) -> Result<Page> {
        let mut page = Page::default();
        let (mut bytes, mut visited) = (0, 0);
        let mut rest = self.partitions[span.overlapping(&self.partitions, Partition::start)].iter();
        while let Some(partition) = if reverse { rest.next_back() } else { rest.next() } {
            let mut merge = Merge::new(tree, &partition.tables, span, reverse);
            let (mut tombstones, mut live) = (0, 0);
            while let Some((key, cell)) = merge.next_row()? {
                visited += 1;
                if let Some(record) = cell.into_record(tree)? {
                    live += 1;
                    bytes += key.as_bytes().len() + record.len();
                    page.rows.push((key.clone(), Some(record)));
                } else {
                    tombstones += 1;
                }
                if page.rows.len() >= rows_max || bytes >= PAGE_BYTES || visited >= PAGE_ENTRIES {
                    partition.count_skips(tree, tombstones, live);
                    page.rest = span.after(key, reverse);
                    return Ok(page);
                }
            }
            partition.count_skips(tree, tombstones, live);
        }
        Ok(page)
    }
}
