//! Writes the tables of a checkpoint.

use std::sync::{Arc, OnceLock};

use super::block;
use super::partition::{Merge, Partition};
use super::patch::Patch;
use super::plan::{PartitionSizes, Policy};
use super::table::{BlockSet, Table, TableWriter};
use crate::database::{LeafWriter, Tree};
use crate::error::Result;
use crate::keys::{RowKey, RowKind};
use crate::state::delta::RowWrite;
use crate::state::page::RowSpan;

/// Produces a list of partitions in key order.
#[derive(Debug)]
pub(crate) struct PartitionWriter {
    tree: Tree,
    pub(super) leaves: LeafWriter,
    policy: Policy,
    /// The only table of the new partition that is being written.
    open: Option<TableWriter>,
    pub(super) partitions: Vec<Partition>,
    /// The tables that were merged into new ones.
    pub(super) retired: Vec<Arc<Table>>,
    /// The size of the rows that the finished tables have in sled.
    pub(super) written_bytes: u64,
    pub(super) has_written_files: bool,
}

impl PartitionWriter {
    /// Creates a writer for a tree that has no leaves from `next_leaf` on.
    pub(crate) fn new(tree: &Tree, next_leaf: u64) -> PartitionWriter {
        PartitionWriter {
            tree: tree.clone(),
            leaves: LeafWriter::new(tree.clone(), next_leaf),
            policy: Policy::current(tree.database()),
            open: None,
            partitions: Vec::new(),
            retired: Vec::new(),
            written_bytes: 0,
            has_written_files: false,
        }
    }

    /// Appends a row to new partitions. Its key must be greater than all before.
    pub(crate) fn push(&mut self, key: &RowKey, record: &[u8]) -> Result<()> {
        self.push_and_cut(key, record, self.policy.partition_bytes)
    }

    /// Like [`PartitionWriter::push`], and ends the partition once it has `cut_bytes`.
    fn push_and_cut(&mut self, key: &RowKey, record: &[u8], cut_bytes: u64) -> Result<()> {
        // Kinds change at different rates, so a rewrite for one should not copy another.
        let is_worth_a_cut = |open: &TableWriter| {
            key.kind() == RowKind::Value || open.bytes >= self.policy.small_bytes()
        };
        if self.open.as_ref().is_some_and(|open| open.changes_kind(key) && is_worth_a_cut(open)) {
            self.close()?;
        }
        let begin = || begin_table(&self.leaves, &self.policy);
        let table = self.open.get_or_insert_with(begin);
        table.push(&mut self.leaves, key, Some(record))?;
        if table.bytes >= cut_bytes { self.close() } else { Ok(()) }
    }

    /// Ends the new partition that is being written, if any.
    pub(super) fn close(&mut self) -> Result<()> {
        let Some(writer) = self.open.take() else { return Ok(()) };
        let (bytes, table) = (writer.bytes, self.finish_table(writer)?);
        self.partitions.extend(table.map(|table| Partition::new(vec![table], bytes)));
        Ok(())
    }

    fn finish_table(&mut self, writer: TableWriter) -> Result<Option<Arc<Table>>> {
        let Some(table) = writer.finish(&mut self.leaves)? else { return Ok(None) };
        if table.has_file() {
            self.has_written_files = true;
        } else {
            self.written_bytes += table.bytes;
        }
        Ok(Some(Arc::new(table)))
    }

    /// Produces the partitions that result from sorted `writes`, with the merges that are due.
    /// The partition that `patch` repairs is rewritten.
    pub(super) fn update(
        &mut self,
        old: &[Partition],
        writes: &[RowWrite],
        patch: Option<&Patch>,
    ) -> Result<()> {
        let (empty, none) = (Partition::default(), BlockSet::new());
        let parts = divide(old, &empty, writes, self.policy.small_bytes());
        let sizes: Vec<_> = parts.iter().map(|(it, writes)| sizes_after(it, writes)).collect();
        for (at, merged) in self.policy.plan(&sizes).into_iter().enumerate() {
            let (partition, writes) = parts[at];
            let tree = self.tree.clone();
            let patch = patch.filter(|patch| patch.repairs(partition));
            let patched = patch.map(|it| it.under(writes, partition, &tree)).transpose()?.flatten();
            let (merged, writes, skipped) = match patch.zip(patched.as_deref()) {
                Some((patch, writes)) => (partition.tables.len(), writes, &patch.skipped),
                None => (merged, writes, &none),
            };
            let (merged, kept) = partition.tables.split_at(merged);
            self.retired.extend_from_slice(merged);
            if kept.is_empty() {
                let cut_bytes = if sizes[at].is_slow_to_read() {
                    self.policy.small_bytes()
                } else {
                    self.policy.partition_bytes
                };
                // No older table remains, so tombstones have nothing to hide.
                merge(&tree, writes, merged, skipped, |key, record| {
                    record.map_or(Ok(()), |record| self.push_and_cut(key, record, cut_bytes))
                })?;
                continue;
            }
            self.close()?;
            let mut table = begin_table(&self.leaves, &self.policy);
            merge(&tree, writes, merged, &none, |key, it| table.push(&mut self.leaves, key, it))?;
            let tables = self.finish_table(table)?.into_iter().chain(kept.iter().cloned());
            let sections = partition.sections.get().and_then(|it| it.after(writes));
            self.partitions.push(Partition {
                tables: tables.collect(),
                live_bytes: sizes[at].live,
                sections: sections.map(OnceLock::from).unwrap_or_default(),
                skips: partition.skips.clone(),
            });
        }
        Ok(())
    }
}

fn begin_table(leaves: &LeafWriter, policy: &Policy) -> TableWriter {
    TableWriter::new(leaves, policy.block_bytes(), policy.file_bytes_min())
}

/// Assigns sorted `writes` to partitions. If at least `small_bytes` of them follow the last row of
/// a partition, they go to `empty` and so start a new one, which saves merging them later.
/// The first value rows do so at any size, because only a table of values can be a file.
fn divide<'a>(
    old: &'a [Partition],
    empty: &'a Partition,
    mut writes: &'a [RowWrite],
    small_bytes: u64,
) -> Vec<(&'a Partition, &'a [RowWrite])> {
    let mut parts = Vec::with_capacity(old.len() + 1);
    for (at, partition) in old.iter().enumerate() {
        let end = old.get(at + 1).map(Partition::start);
        let is_before = |write: &RowWrite| end.is_none_or(|end| write.key.as_bytes() < end);
        let within;
        (within, writes) = writes.split_at(writes.partition_point(is_before));
        let (inner, appended) =
            within.split_at(within.partition_point(|write| !partition.ends_before(&write.key)));
        let kept = if sizes_after(empty, appended).live >= small_bytes {
            inner.len()
        } else if partition.has_values() {
            within.len()
        } else {
            inner.len() + appended.partition_point(|write| write.key.kind() != RowKind::Value)
        };
        let (kept, apart) = within.split_at(kept);
        parts.push((partition, kept));
        parts.extend((!apart.is_empty()).then_some((empty, apart)));
    }
    if old.is_empty() {
        parts.push((empty, writes));
    }
    parts
}

fn sizes_after(partition: &Partition, writes: &[RowWrite]) -> PartitionSizes {
    let (mut sizes, mut replaced) = (PartitionSizes::of(partition), 0);
    for RowWrite { key, record, replaces } in writes {
        let bytes = block::row_bytes(key, record.as_ref().map_or(0, |record| record.len()));
        sizes.added += bytes;
        sizes.live += if record.is_some() { bytes } else { 0 };
        replaced += replaces.map_or(0, |length| block::row_bytes(key, length as usize));
    }
    sizes.has_values |= partition.tables.is_empty()
        && writes.first().is_some_and(|write| write.key.kind() == RowKind::Value);
    PartitionSizes { live: sizes.live.saturating_sub(replaced), ..sizes }
}

/// Passes the newest record or tombstone of each row to `emit`, in key order.
fn merge(
    tree: &Tree,
    writes: &[RowWrite],
    tables: &[Arc<Table>],
    skipped: &BlockSet,
    mut emit: impl FnMut(&RowKey, Option<&[u8]>) -> Result<()>,
) -> Result<()> {
    let span = RowSpan::everything();
    let mut stored = Merge::skipping(tree, tables, &span, skipped);
    let mut writes = writes.iter().peekable();
    while let Some((key, cell)) = stored.next_row()? {
        let mut is_replaced = false;
        while let Some(write) = writes.next_if(|write| write.key <= key) {
            is_replaced = write.key == key;
            emit(&write.key, write.record.as_deref())?;
        }
        if !is_replaced {
            emit(&key, cell.into_shared(tree)?.as_deref())?;
        }
    }
    writes.try_for_each(|write| emit(&write.key, write.record.as_deref()))
}
