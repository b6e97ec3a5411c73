//! Range scans, which merge the delta layers and the tree at a pinned index.

use std::collections::VecDeque;
use std::iter::FusedIterator;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;

use super::delta::Layer;
use super::interrupt;
use super::page::{PAGE_ENTRIES, PAGE_ROWS, Page, RowSpan};
use super::scan_pin::ScanPin;
use super::skips::SKIPS_MIN;
use crate::error::Result;
use crate::keys::{RowKey, RowKind};

/// The rows of one kind and keyspace whose user keys are in `[start, end)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// The kind of the rows.
    pub kind: RowKind,
    /// Their keyspace.
    pub keyspace: u32,
    /// The first user key; empty means from the first key of the keyspace.
    pub start: Bytes,
    /// The first user key after the range; `None` means through the last key of the keyspace.
    pub end: Option<Bytes>,
}

impl ScanRange {
    pub(super) fn span(&self) -> RowSpan {
        let low = RowKey::new(self.kind, self.keyspace, &self.start);
        let high = match &self.end {
            Some(end) => RowKey::new(self.kind, self.keyspace, end),
            None => RowKey::after_keyspace(self.kind, self.keyspace),
        };
        RowSpan::new(low, Some(high))
    }
}

/// One source, read a page at a time, so that a scan uses little memory and locks briefly.
#[derive(Debug)]
struct Source {
    /// `None` is the tree.
    layer: Option<Arc<Layer>>,
    buffer: VecDeque<(RowKey, Option<Bytes>)>,
    /// The part of the range that has not been read yet.
    rest: Option<RowSpan>,
    /// The most rows in the tree's next page. Each page reads a block of every table again, so
    /// pages grow as the scan proves to be long.
    rows_max: usize,
}

impl Source {
    /// Reads pages until there is a row in the buffer or the range has ended.
    fn fill(&mut self, pin: &ScanPin, reverse: bool) -> Result<()> {
        while self.buffer.is_empty() {
            let Some(span) = self.rest.take() else { return Ok(()) };
            interrupt::check()?;
            let page = self.page(pin, &span, reverse)?;
            self.buffer.extend(page.rows);
            self.rest = page.rest;
            self.rows_max = PAGE_ENTRIES.min(2 * self.rows_max);
        }
        Ok(())
    }

    fn page(&self, pin: &ScanPin, span: &RowSpan, reverse: bool) -> Result<Page> {
        match &self.layer {
            Some(layer) => Ok(layer.read().page(span, pin.index().0, reverse)),
            None => pin.view().stored.page_of(self.rows_max, span, reverse),
        }
    }
}

/// An iterator over a range at a pinned index, forwards or in reverse. It holds the pin and at most
/// one page per source, and ends after an error.
#[derive(Debug)]
pub struct Scan {
    pin: ScanPin,
    reverse: bool,
    /// In the order of precedence.
    sources: Vec<Source>,
    /// The deleted rows since the last live one that are not counted as skips yet.
    uncounted: u64,
}

impl Scan {
    pub(super) fn new(pin: ScanPin, range: &ScanRange, reverse: bool) -> Scan {
        Scan::over(pin, &range.span(), reverse)
    }

    pub(super) fn over(pin: ScanPin, span: &RowSpan, reverse: bool) -> Scan {
        let source = |layer| Source {
            layer,
            buffer: VecDeque::new(),
            rest: Some(span.clone()),
            rows_max: PAGE_ROWS,
        };
        let sources = pin.view().layers().cloned().map(Some).chain([None]).map(source).collect();
        Scan { pin, reverse, sources, uncounted: 0 }
    }

    /// Returns the pin, to look up other rows at the same index.
    #[must_use]
    pub fn pin(&self) -> &ScanPin {
        &self.pin
    }

    /// Returns the next row of any source, which may be a deleted one.
    fn merge_next(&mut self) -> Result<Option<(RowKey, Option<Bytes>)>> {
        for source in &mut self.sources {
            source.fill(&self.pin, self.reverse)?;
        }
        let heads = self.sources.iter().enumerate();
        let keys = heads.filter_map(|(at, source)| Some((at, &source.buffer.front()?.0)));
        // The first source that has the row decides its record; the others are skipped.
        let next = keys.min_by(|(_, a), (_, b)| if self.reverse { b.cmp(a) } else { a.cmp(b) });
        let Some((first, _)) = next else { return Ok(None) };
        let row = self.sources[first].buffer.pop_front();
        let mut hides_stored = false;
        for later in &mut self.sources[first + 1..] {
            if later.buffer.front().map(|(key, _)| key) == row.as_ref().map(|(key, _)| key) {
                later.buffer.pop_front();
                hides_stored = later.layer.is_none();
            }
        }
        match &row {
            Some((key, None)) => self.count_skip(first, key, hides_stored),
            _ => self.uncounted = 0,
        }
        Ok(row)
    }

    /// Counts a tombstone of the source at `position`. The last of a batch stands for all of it.
    fn count_skip(&mut self, position: usize, key: &RowKey, hides_stored: bool) {
        self.uncounted += 1;
        if self.uncounted < SKIPS_MIN {
            return;
        }
        let (skips, stored) = (mem::take(&mut self.uncounted), &self.pin.view().stored);
        if let Some(layer) = &self.sources[position].layer {
            layer.skips.add(stored.tree().database(), skips);
        }
        if hides_stored && stored.is_in_tables(key) {
            stored.tables.add_skips(stored.tree(), key, skips);
        }
    }

    fn step(&mut self) -> Result<Option<(RowKey, Bytes)>> {
        while let Some((key, record)) = self.merge_next()? {
            if let Some(record) = record {
                return Ok(Some((key, record)));
            }
        }
        Ok(None)
    }
}

impl Iterator for Scan {
    type Item = Result<(RowKey, Bytes)>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step();
        if !matches!(step, Ok(Some(_))) {
            for source in &mut self.sources {
                source.buffer.clear();
                source.rest = None;
            }
        }
        step.transpose()
    }
}

impl FusedIterator for Scan {}

impl ScanPin {
    /// Returns all rows of a kind, of all keyspaces, in order.
    #[must_use]
    pub fn rows(&self, kind: RowKind) -> Scan {
        let span = RowSpan::new(RowKey::new(kind, 0, b""), Some(RowKey::after_kind(kind)));
        Scan::over(self.clone(), &span, false)
    }

    /// Returns the rows of a range at the pinned index, in byte order, or from the end if
    /// `reverse`. Each step may block on the disk.
    #[must_use]
    pub fn scan(&self, range: &ScanRange, reverse: bool) -> Scan {
        Scan::new(self.clone(), range, reverse)
    }

    /// Returns the number of rows in a range. It is much faster than a scan, because it reads only
    /// the keys near the ends of the range. It may block on the disk.
    ///
    /// # Errors
    /// A failed or interrupted read, or [`Damaged`](crate::StorageError::Damaged).
    pub fn count(&self, range: &ScanRange) -> Result<u64> {
        let (span, stored) = (range.span(), &self.view().stored);
        stored.check_readable()?;
        if stored.boundary.is_some() || span.is_empty() {
            return self.scan(range, false).try_fold(0, |count, row| row.map(|_| count + 1));
        }
        let (database, index) = (stored.tree().database(), self.index().0);
        let added = self.view().layers().map(|layer| layer.added_rows(database, &span, index));
        Ok(stored.tables.count(stored.tree(), &span)?.saturating_add_signed(added.sum()))
    }
}
