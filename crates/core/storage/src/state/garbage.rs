//! The rows, tables and trees that await garbage collection.

use std::mem;
use std::ops::Range;
use std::sync::Arc;

use super::generation::Generation;
use super::tables::Table;
use crate::keys::RowKey;

/// Rows to be cleaned are listed up to this many bytes; beyond that the whole tree is swept.
const LISTED_BYTES_MAX: usize = 4 << 20;

/// The work of the next garbage collection.
#[derive(Debug, Default)]
pub(crate) struct Garbage {
    /// Rows that have, or had, more than one version.
    pub(super) rows: Vec<RowKey>,
    bytes: usize,
    /// Any row may have more than one version: the whole tree must be swept.
    pub(super) sweep: bool,
    /// There may be versions of rows that are now in tables.
    pub(super) converted: bool,
    /// Tables that were merged into others; they may still have readers.
    pub(super) tables: Vec<Arc<Table>>,
    /// Leaves that nothing reads.
    pub(super) leaves: Vec<Range<u64>>,
    /// Trees that an install has replaced; they may still have readers.
    pub(super) retired: Vec<Arc<Generation>>,
}

impl Garbage {
    /// Adds a row of which a new version was written.
    pub(crate) fn note(&mut self, key: RowKey) {
        self.bytes += key.as_bytes().len() + mem::size_of::<RowKey>();
        if self.sweep || self.bytes > LISTED_BYTES_MAX {
            self.sweep_all();
        } else {
            self.rows.push(key);
        }
    }

    /// Makes the next garbage collection sweep the whole tree.
    pub(crate) fn sweep_all(&mut self) {
        self.sweep = true;
        self.rows = Vec::new();
        self.bytes = 0;
    }

    /// Returns the garbage of a tree that is no longer in use.
    pub(crate) fn of_tree(generation: Arc<Generation>) -> Garbage {
        Garbage { retired: vec![generation], ..Garbage::default() }
    }

    /// Returns the size of the merged tables, and of the files of replaced trees.
    pub(crate) fn waiting_bytes(&self) -> u64 {
        let of_trees = self.retired.iter().map(|generation| generation.tree.file_bytes());
        self.tables.iter().map(|table| table.bytes).chain(of_trees).sum()
    }

    pub(crate) fn merge(&mut self, other: Garbage) {
        if other.sweep {
            self.sweep_all();
        }
        other.rows.into_iter().for_each(|row| self.note(row));
        self.converted |= other.converted;
        self.tables.extend(other.tables);
        self.leaves.extend(other.leaves);
        self.retired.extend(other.retired);
    }

    /// Drops everything inside the current tree, which is no longer in use.
    pub(crate) fn forget_contents(&mut self) {
        *self = Garbage { retired: mem::take(&mut self.retired), ..Garbage::default() };
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rows.is_empty()
            && !(self.sweep || self.converted)
            && self.tables.is_empty()
            && self.leaves.is_empty()
            && self.retired.is_empty()
    }
}
