//! Reads what is left of tables that have unreadable blocks.

use bytes::Bytes;

use super::TableSet;
use super::partition::{Merge, Partition};
use super::table::BlockSet;
use crate::database::Tree;
use crate::error::{Result, StorageError};
use crate::keys::RowKey;
use crate::state::bloom::KeyHash;
use crate::state::page::RowSpan;

/// A part of a state that may be damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// A live row.
    Row(RowKey, Bytes),
    /// A row that an unreadable block of a newer table may replace or delete.
    Doubtful(RowKey, Bytes),
    /// A row whose record cannot be read.
    Unreadable(RowKey),
    /// An unreadable block may have had rows with these encoded keys.
    Gap {
        /// The first key.
        start: Vec<u8>,
        /// The first key after the range; `None` means unbounded.
        end: Option<Vec<u8>>,
    },
}

impl TableSet {
    /// Visits the rows in `span` in order, and the gaps of each partition before its rows.
    pub(crate) fn salvage(
        &self,
        tree: &Tree,
        span: &RowSpan,
        visit: &mut impl FnMut(Piece) -> Result<()>,
    ) -> Result<()> {
        let partitions = &self.partitions[span.overlapping(&self.partitions, Partition::start)];
        partitions.iter().try_for_each(|partition| partition.salvage(tree, span, visit).map(drop))
    }
}

impl Partition {
    /// Like [`TableSet::salvage`], and returns the blocks of rows that cannot be read.
    pub(super) fn salvage(
        &self,
        tree: &Tree,
        span: &RowSpan,
        visit: &mut impl FnMut(Piece) -> Result<()>,
    ) -> Result<BlockSet> {
        let (mut skipped, mut gaps) = (BlockSet::new(), Vec::new());
        for (at, table) in self.tables.iter().enumerate() {
            for gap in table.gaps(tree, span, &mut skipped)? {
                visit(Piece::Gap { start: gap.start.clone(), end: Some(gap.end.clone()) })?;
                gaps.push((at, gap));
            }
        }
        let mut merge = Merge::skipping(tree, &self.tables, span, &skipped);
        while let Some((table, (key, cell))) = merge.next_with_table()? {
            let is_doubtful = gaps.iter().any(|(newer, gap)| {
                *newer < table
                    && (&gap.start[..]..&gap.end[..]).contains(&key.as_bytes())
                    && self.tables[*newer].may_contain(KeyHash::of(&key))
            });
            match cell.into_record(tree) {
                Ok(None) => {}
                Ok(Some(record)) if is_doubtful => visit(Piece::Doubtful(key, record))?,
                Ok(Some(record)) => visit(Piece::Row(key, record))?,
                Err(StorageError::Unreadable { .. }) => visit(Piece::Unreadable(key))?,
                Err(error) => return Err(error),
            }
        }
        drop(merge);
        Ok(skipped)
    }
}
