//! A partition: the tables that hold one range of a shard's rows.

mod sections;

use std::sync::{Arc, OnceLock};

use self::sections::Sections;
use super::block::Cell;
use super::table::{BlockSet, Cursor, KeyCursor, Table};
use crate::database::Tree;
use crate::error::Result;
use crate::keys::{RowKey, RowKind};
use crate::state::page::RowSpan;
use crate::state::skips::SkipCount;

/// The tables of the keys from [`Partition::start`] to the start of the next partition. The first
/// partition also has those before its start.
#[derive(Clone, Debug, Default)]
pub(super) struct Partition {
    /// Newest first. The oldest has no tombstones.
    pub(super) tables: Vec<Arc<Table>>,
    /// The size of the rows that no newer table replaces or deletes.
    pub(super) live_bytes: u64,
    pub(super) sections: OnceLock<Sections>,
    /// The skips since it was last rewritten.
    pub(super) skips: SkipCount,
}

impl Partition {
    pub(super) fn new(tables: Vec<Arc<Table>>, live_bytes: u64) -> Partition {
        Partition { tables, live_bytes, sections: OnceLock::new(), skips: SkipCount::default() }
    }

    /// Returns the first key of its oldest table.
    pub(super) fn start(&self) -> &[u8] {
        self.tables.last().map_or(&[], |table| table.first_key())
    }

    /// Returns whether it has only value rows.
    pub(super) fn has_values(&self) -> bool {
        self.start().first() == Some(&(RowKind::Value as u8))
    }

    /// Returns the number of its oldest tables that cannot be merged: the newest damaged one, and
    /// all below it.
    pub(super) fn unmergeable(&self) -> usize {
        self.tables.iter().skip_while(|table| table.damage().is_none()).count()
    }

    /// Returns whether `key` is after all its rows and tombstones.
    pub(super) fn ends_before(&self, key: &RowKey) -> bool {
        self.tables.iter().all(|table| table.last_key < *key)
    }

    /// Counts the tombstones that a read has met, as far as they outnumber the live rows.
    pub(super) fn count_skips(&self, tree: &Tree, tombstones: u64, live: u64) {
        self.skips.add(tree.database(), tombstones.saturating_sub(live));
    }

    /// Visits the keys of its live rows in `span`, in order.
    pub(super) fn visit_keys(
        &self,
        tree: &Tree,
        span: &RowSpan,
        visit: &mut impl FnMut(&[u8]) -> Result<()>,
    ) -> Result<()> {
        let mut cursors: Vec<_> = self.tables.iter().map(|table| table.keys(span)).collect();
        cursors.iter_mut().try_for_each(|cursor| cursor.advance(tree))?;
        let (mut key, mut tombstones, mut live) = (Vec::new(), 0, 0);
        // Of equal keys, the first is the newest.
        while let Some((next, is_tombstone)) =
            cursors.iter().filter_map(KeyCursor::current).min_by_key(|(key, _)| *key)
        {
            next.clone_into(&mut key);
            if is_tombstone {
                tombstones += 1;
            } else {
                live += 1;
                visit(&key)?;
            }
            for cursor in &mut cursors {
                if cursor.current().is_some_and(|(here, _)| here == key) {
                    cursor.advance(tree)?;
                }
            }
        }
        self.count_skips(tree, tombstones, live);
        Ok(())
    }
}

/// Merges tables in scan order. For each key it returns the cell of the newest table.
pub(super) struct Merge<'a> {
    tree: &'a Tree,
    /// Newest first.
    cursors: Vec<Cursor<'a>>,
    reverse: bool,
}

impl<'a> Merge<'a> {
    /// Merges the rows in `span` of `tables`, which are ordered newest first.
    pub(super) fn new(
        tree: &'a Tree,
        tables: &'a [Arc<Table>],
        span: &'a RowSpan,
        reverse: bool,
    ) -> Merge<'a> {
        static NONE: BlockSet = BlockSet::new();
        let cursors = tables.iter().map(|table| table.cursor(span, reverse, &NONE)).collect();
        Merge { tree, cursors, reverse }
    }

    /// Like [`Merge::new`], in ascending order and as if the blocks `skipped` were empty.
    pub(super) fn skipping(
        tree: &'a Tree,
        tables: &'a [Arc<Table>],
        span: &'a RowSpan,
        skipped: &'a BlockSet,
    ) -> Merge<'a> {
        let cursors = tables.iter().map(|table| table.cursor(span, false, skipped)).collect();
        Merge { tree, cursors, reverse: false }
    }

    /// Returns the next row, or `None` at the end.
    pub(super) fn next_row(&mut self) -> Result<Option<(RowKey, Cell<'a>)>> {
        Ok(self.next_with_table()?.map(|(_, row)| row))
    }

    /// Like [`Merge::next_row`], with the position of the row's table.
    #[inline]
    pub(super) fn next_with_table(&mut self) -> Result<Option<(usize, (RowKey, Cell<'a>))>> {
        self.cursors.iter_mut().try_for_each(|cursor| cursor.fill(self.tree))?;
        let keys = self.cursors.iter().enumerate().filter_map(|(at, it)| Some((at, it.key()?)));
        // Of equal keys, this returns the first.
        let next = keys.min_by(|(_, a), (_, b)| if self.reverse { b.cmp(a) } else { a.cmp(b) });
        let Some((newest, _)) = next else { return Ok(None) };
        let row = self.cursors[newest].pop();
        for older in &mut self.cursors[newest + 1..] {
            if older.key() == row.as_ref().map(|(key, _)| key) {
                older.pop();
            }
        }
        Ok(row.map(|row| (newest, row)))
    }
}
