//! Ranges of rows, and the pages in which scans read them.

use std::ops::{Bound, Range};

use bytes::Bytes;

use crate::keys::RowKey;

/// The maximum number of rows in one page of a scan, except the later pages of tables.
pub(crate) const PAGE_ROWS: usize = 64;
/// The maximum number of bytes in one page of a scan before its last row.
pub(crate) const PAGE_BYTES: usize = 128 << 10;
/// The maximum number of stored entries that one page visits, including those that it skips.
pub(crate) const PAGE_ENTRIES: usize = 1024;

/// A page of a scan: rows, and the range of the next page.
#[derive(Debug, Default)]
pub(crate) struct Page {
    /// Rows in scan order; `None` is a row that is deleted here.
    pub(crate) rows: Vec<(RowKey, Option<Bytes>)>,
    /// The rest of the range, if any.
    pub(crate) rest: Option<RowSpan>,
}

/// A range of row keys.
#[derive(Clone, Debug)]
pub(crate) struct RowSpan {
    pub(crate) low: Bound<RowKey>,
    /// The first row after the range; `None` means unbounded.
    pub(crate) high: Option<RowKey>,
}

impl RowSpan {
    /// Creates the range `[low, high)`.
    pub(crate) fn new(low: RowKey, high: Option<RowKey>) -> RowSpan {
        RowSpan { low: Bound::Included(low), high }
    }

    /// Returns the unbounded range.
    pub(crate) fn everything() -> RowSpan {
        RowSpan { low: Bound::Unbounded, high: None }
    }

    /// Returns whether no key can be in it.
    pub(crate) fn is_empty(&self) -> bool {
        match (&self.low, &self.high) {
            (Bound::Included(low) | Bound::Excluded(low), Some(high)) => low >= high,
            _ => false,
        }
    }

    /// Returns the bounds for a `range` call, which panics if the span [is empty](Self::is_empty).
    pub(crate) fn bounds(&self) -> (Bound<&RowKey>, Bound<&RowKey>) {
        (self.low.as_ref(), self.high.as_ref().map_or(Bound::Unbounded, Bound::Excluded))
    }

    /// Returns whether `key` is at or after the start.
    pub(crate) fn starts_by(&self, key: &RowKey) -> bool {
        match &self.low {
            Bound::Included(low) => low <= key,
            Bound::Excluded(low) => low < key,
            Bound::Unbounded => true,
        }
    }

    /// Returns whether `key` is before the end.
    pub(crate) fn ends_after(&self, key: &RowKey) -> bool {
        self.high.as_ref().is_none_or(|high| key < high)
    }

    /// Returns the positions of the parts of a sorted list that may overlap the range. A part holds
    /// the keys from its `start` to the next one, and the first also those before.
    pub(crate) fn overlapping<T>(&self, parts: &[T], start: impl Fn(&T) -> &[u8]) -> Range<usize> {
        let first = match &self.low {
            Bound::Included(low) | Bound::Excluded(low) => position_of(parts, low, &start),
            Bound::Unbounded => 0,
        };
        let before = |high: &RowKey| parts.partition_point(|it| start(it) < high.as_bytes());
        first..self.high.as_ref().map_or(parts.len(), before).max(first + 1).min(parts.len())
    }

    /// Returns the rest of the range after a row, in scan order.
    pub(crate) fn after(&self, last: RowKey, reverse: bool) -> Option<RowSpan> {
        let rest = if reverse {
            RowSpan { low: self.low.clone(), high: Some(last) }
        } else {
            RowSpan { low: Bound::Excluded(last), high: self.high.clone() }
        };
        (!rest.is_empty()).then_some(rest)
    }
}

/// Returns the position of the part that holds `key`; see [`RowSpan::overlapping`].
pub(crate) fn position_of<T>(parts: &[T], key: &RowKey, start: impl Fn(&T) -> &[u8]) -> usize {
    parts.partition_point(|part| start(part) <= key.as_bytes()).saturating_sub(1)
}
