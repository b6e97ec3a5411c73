//! Counts the rows in a range without reading most of them.
//!
//! The first large count divides a partition into *sections* and counts the rows of each. Later
//! ones read only the sections at the ends of their range. The counts are kept in memory, and
//! checkpoints carry them forward until the partition is rewritten.

use std::ops::Bound;
use std::sync::Arc;

use super::Partition;
use crate::database::Tree;
use crate::error::Result;
use crate::keys::RowKey;
use crate::state::delta::RowWrite;
use crate::state::page::RowSpan;
use crate::state::tables::block;

/// The rows of a new section.
const SECTION_ROWS: u64 = 128;
/// A partition is divided again once a section has grown beyond this.
const SECTION_ROWS_MAX: u64 = 16 * SECTION_ROWS;
/// A range with at most this many blocks does not justify reading its whole partition.
const FEW_BLOCKS: usize = 16;

/// The sections of a partition.
#[derive(Clone, Debug)]
pub(crate) struct Sections {
    /// The first key of each section but the first.
    starts: Arc<[RowKey]>,
    /// The live rows of each section.
    rows: Vec<u64>,
}

impl Sections {
    fn read(partition: &Partition, tree: &Tree) -> Result<Sections> {
        let (mut starts, mut rows) = (Vec::new(), vec![0]);
        partition.visit_keys(tree, &RowSpan::everything(), &mut |key| {
            if rows[starts.len()] == SECTION_ROWS {
                starts.push(block::row_key(key)?);
                rows.push(0);
            }
            rows[starts.len()] += 1;
            Ok(())
        })?;
        Ok(Sections { starts: starts.into(), rows })
    }

    fn position_of(&self, key: &RowKey) -> usize {
        self.starts.partition_point(|start| start <= key)
    }

    /// Returns the sections after a checkpoint's `writes`, unless one has become too long.
    pub(crate) fn after(&self, writes: &[RowWrite]) -> Option<Sections> {
        let mut next = self.clone();
        for write in writes.iter().filter(|it| it.record.is_some() != it.replaces.is_some()) {
            let rows = &mut next.rows[self.position_of(&write.key)];
            *rows = rows.checked_add_signed(if write.record.is_some() { 1 } else { -1 })?;
        }
        next.rows.iter().all(|rows| *rows <= SECTION_ROWS_MAX).then_some(next)
    }
}

impl Partition {
    /// Returns the number of its live rows in `span`. An unbounded end needs no read.
    pub(crate) fn count(&self, tree: &Tree, span: &RowSpan) -> Result<u64> {
        let read = |span: &RowSpan| {
            let mut count = 0;
            self.visit_keys(tree, span, &mut |_| {
                count += 1;
                Ok(())
            })?;
            Ok(count)
        };
        let blocks = || self.tables.iter().map(|it| it.block_count(span)).sum::<usize>();
        let sections = match self.sections.get() {
            Some(sections) => sections,
            None if blocks() <= FEW_BLOCKS => return read(span),
            None => {
                let sections = Sections::read(self, tree)?;
                self.sections.get_or_init(|| sections)
            }
        };
        // The sections `first..end` are wholly within the range.
        let first = match &span.low {
            Bound::Included(low) | Bound::Excluded(low) => sections.position_of(low) + 1,
            Bound::Unbounded => 0,
        };
        let end = span.high.as_ref().map_or(sections.rows.len(), |it| sections.position_of(it));
        if first >= end {
            return read(span);
        }
        let mut count = sections.rows[first..end].iter().sum();
        if let Some(start) = sections.starts[..first].last() {
            count += read(&RowSpan { low: span.low.clone(), high: Some(start.clone()) })?;
        }
        if let Some(start) = sections.starts.get(end - 1) {
            count += read(&RowSpan::new(start.clone(), span.high.clone()))?;
        }
        Ok(count)
    }
}
