//! The rows of a shard's tree at one checkpoint, in either layout.
//!
//! A tree holds [row versions](super::versions) or [tables](super::tables). While it is converted
//! it holds both: the rows before a boundary are in tables, and each checkpoint may advance it.

use std::ops::{Bound, Range};
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use bytes::Bytes;

use super::counts::RowCounts;
use super::generation::Generation;
use super::header::ShardHeader;
use super::page::{PAGE_ROWS, Page, RowSpan};
use super::tables::{StoredPartition, TableSet, Written, block};
use super::versions;
use crate::codec;
use crate::database::{LeafWriter, Tree};
use crate::error::{Result, StorageError};
use crate::keys::{RowKey, RowKind};
use crate::space::DiskLevel;

/// The payload of the last block that a checkpoint writes, to which its header points.
#[derive(Encode, BorrowDecode)]
struct Manifest<'a> {
    boundary: Option<&'a [u8]>,
    partitions: Vec<StoredPartition>,
}

/// The rows of a checkpoint.
#[derive(Clone, Debug)]
pub(crate) struct StoredRows {
    pub(crate) generation: Arc<Generation>,
    /// The checkpoint whose row versions are read.
    pub(crate) number: u64,
    /// The first key that is stored in row versions; `None` if all rows are in tables.
    pub(crate) boundary: Option<RowKey>,
    pub(crate) tables: Arc<TableSet>,
    /// The leaves of the manifest, after which the tree has none. Empty if there is no manifest.
    pub(crate) manifest: Range<u64>,
    /// Why no row can be read, if the manifest or an index cannot.
    pub(crate) unreadable: Option<String>,
}

impl StoredRows {
    /// Returns the rows of a tree that holds only row versions.
    pub(crate) fn of_versions(generation: Arc<Generation>, number: u64) -> StoredRows {
        let boundary = Some(RowKey::new(RowKind::ALL[0], 0, b""));
        let (tables, manifest) = Default::default();
        StoredRows { generation, number, boundary, tables, manifest, unreadable: None }
    }

    /// Returns rows of which every read fails.
    pub(crate) fn unreadable(generation: Arc<Generation>, number: u64, why: String) -> StoredRows {
        let rows = Self::of_versions(generation, number);
        StoredRows { boundary: None, unreadable: Some(why), ..rows }
    }

    /// Fails if the rows are [unreadable](StoredRows::unreadable).
    pub(crate) fn check_readable(&self) -> Result<()> {
        self.unreadable.clone().map_or(Ok(()), |what| Err(StorageError::Unreadable { what }))
    }

    /// Removes what a checkpoint after this one has written, which must not have been committed.
    pub(crate) fn remove_unfinished(&self, has_versions: bool) -> Result<()> {
        self.tree().remove_leaves(Some(self.manifest.end..u64::MAX))?;
        if has_versions && self.boundary.is_some() {
            let removed = versions::remove_above(self.tree(), self.number)?;
            self.tree().database().sync()?;
            tracing::info!(removed, "checkpoint: removed the versions of an unfinished one");
        }
        Ok(())
    }

    /// Reads the manifest that `header` points to, and the indexes of its tables.
    pub(crate) fn open(generation: Arc<Generation>, header: &ShardHeader) -> Result<StoredRows> {
        let number = header.number;
        let Some(first) = header.manifest else { return Ok(Self::of_versions(generation, number)) };
        let (payload, end) = block::read(&generation.tree, first)?;
        let manifest: Manifest = codec::decode_body(&payload, "the manifest of a checkpoint")?;
        let tables = Arc::new(TableSet::open(&generation.tree, manifest.partitions)?);
        let boundary = manifest.boundary.map(block::row_key).transpose()?;
        let manifest = first..end;
        Ok(StoredRows { generation, number, boundary, tables, manifest, unreadable: None })
    }

    /// Returns the rows of the manifest at leaf `first` of the same tree, as far as their tables
    /// can be [scavenged](TableSet::scavenge).
    pub(crate) fn at_manifest(&self, first: u64) -> Result<StoredRows> {
        let (payload, end) = block::read(self.tree(), first)?;
        let manifest: Manifest = codec::decode_body(&payload, "the manifest of a checkpoint")?;
        let tables = Arc::new(TableSet::scavenge(self.tree(), manifest.partitions)?);
        let boundary = manifest.boundary.map(block::row_key).transpose()?;
        Ok(StoredRows { boundary, tables, manifest: first..end, ..self.clone() })
    }

    /// Writes the manifest of new tables, which hold the rows before `boundary`.
    pub(crate) fn with_tables(&self, new: Written, boundary: Option<RowKey>) -> Result<StoredRows> {
        let partitions = new.tables.to_stored();
        let manifest = Manifest { boundary: boundary.as_ref().map(RowKey::as_bytes), partitions };
        let mut payload = Vec::new();
        codec::encode_body(&mut payload, &manifest)?;
        let mut leaves = LeafWriter::new(self.tree().clone(), new.next_leaf);
        let first = block::write(&mut leaves, block::FORMAT, &payload)?;
        leaves.flush()?;
        let (tables, manifest) = (Arc::new(new.tables), first..leaves.position());
        Ok(StoredRows { boundary, tables, manifest, ..self.clone() })
    }

    pub(crate) fn tree(&self) -> &Tree {
        &self.generation.tree
    }

    /// Returns the value of [`ShardHeader::manifest`].
    pub(crate) fn manifest_leaf(&self) -> Option<u64> {
        (!self.manifest.is_empty()).then_some(self.manifest.start)
    }

    pub(crate) fn is_in_tables(&self, key: &RowKey) -> bool {
        self.boundary.as_ref().is_none_or(|boundary| key < boundary)
    }

    /// Returns whether a checkpoint may convert row versions, which needs additional disk space.
    pub(crate) fn can_convert(&self) -> bool {
        let database = self.tree().database();
        self.boundary.is_some()
            && database.are_tables_enabled()
            && database.disk().level() == DiskLevel::Ok
    }

    /// See [`ShardReader::needs_compaction`](super::ShardReader::needs_compaction).
    pub(crate) fn needs_compaction(&self) -> bool {
        // Before the first checkpoint there is no row.
        self.number > 0 && self.can_convert() || self.tables.needs_rewrite(self.tree())
    }

    /// Estimates the bytes that the checkpoint takes in sled, given the `counts` of its header.
    pub(crate) fn bytes(&self, counts: RowCounts) -> u64 {
        let in_versions = counts.total_bytes().saturating_sub(self.tables.live_bytes());
        self.tables.bytes_in_sled() + in_versions
    }

    /// Returns the ranges before the manifest that no table uses.
    pub(crate) fn unused_leaves(&self) -> Vec<Range<u64>> {
        let mut used: Vec<Range<u64>> = self.tables.leaves().collect();
        used.push(self.manifest.clone());
        used.sort_by_key(|leaves| leaves.start);
        let ends = [0].into_iter().chain(used.iter().map(|leaves| leaves.end));
        ends.zip(&used).map(|(end, next)| end..next.start).filter(|gap| !gap.is_empty()).collect()
    }

    /// Returns whether the row is certainly absent. Never waits for the disk.
    pub(crate) fn excludes(&self, key: &RowKey) -> bool {
        if self.is_in_tables(key) {
            self.unreadable.is_none() && self.tables.excludes(key)
        } else {
            self.generation.filter.excludes(key)
        }
    }

    pub(crate) fn read(&self, key: &RowKey) -> Result<Option<Bytes>> {
        self.check_readable()?;
        if self.is_in_tables(key) {
            self.tables.read(self.tree(), key)
        } else {
            Ok(versions::read(self.tree(), key, self.number)?.flatten())
        }
    }

    /// Returns the next rows of `span`. A page does not cross the boundary.
    pub(crate) fn page(&self, span: &RowSpan, reverse: bool) -> Result<Page> {
        self.page_of(PAGE_ROWS, span, reverse)
    }

    /// Like [`StoredRows::page`], with up to `rows_max` rows from tables.
    pub(crate) fn page_of(&self, rows_max: usize, span: &RowSpan, reverse: bool) -> Result<Page> {
        self.check_readable()?;
        let of_tables = |span| self.tables.page(self.tree(), span, reverse, rows_max);
        let of_versions = |span| versions::page(self.tree(), span, self.number, reverse);
        let Some(boundary) = self.boundary.as_ref().filter(|key| span.ends_after(key)) else {
            return of_tables(span);
        };
        let before = RowSpan { low: span.low.clone(), high: Some(boundary.clone()) };
        if before.is_empty() || self.manifest.is_empty() {
            return of_versions(span);
        }
        let after = RowSpan { low: Bound::Included(boundary.clone()), high: span.high.clone() };
        let Page { rows, rest } = if reverse { of_versions(&after) } else { of_tables(&before) }?;
        let rest = match (rest, reverse) {
            (Some(rest), false) => RowSpan { high: after.high, ..rest },
            (Some(rest), true) => RowSpan { low: before.low, ..rest },
            (None, false) => after,
            (None, true) => before,
        };
        Ok(Page { rows, rest: Some(rest) })
    }
}
