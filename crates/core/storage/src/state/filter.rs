//! A Bloom filter over the keys of a tree's row versions, which avoids disk reads for absent rows.
//!
//! Every write looks up the old row, and for a new key that disk read would dominate its cost. The
//! filter is kept only in memory and starts at 4 bytes per row.
//!
//! It is built once failed lookups have cost as much as scanning all keys, and rebuilt by the same
//! rule when it becomes too small. Each checkpoint does part of the scan. A checkpoint adds its
//! rows before it is published, so the filter has no false negatives.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;

use super::bloom::{Bloom, KeyHash};
use super::versions;
use crate::database::Tree;
use crate::error::Result;
use crate::keys::RowKey;

/// Rows per word in a new filter. At four times as many, the false positive rate is 3%.
const ROWS_PER_WORD: u64 = 2;
/// A lookup costs as much as reading this many rows of a tree in order, or this many bytes.
const ROWS_PER_LOOKUP: u64 = 16;
const BYTES_PER_LOOKUP: u64 = 32 << 10;
/// A checkpoint reads this many keys for each row that it writes, which takes about as long.
const KEYS_PER_WRITE: usize = 8;

/// A filter under construction. The scan resumes at the tree key `from`.
#[derive(Debug)]
struct PartialFilter {
    bloom: Bloom,
    from: Vec<u8>,
}

/// The filter of one tree. Only its checkpoints change it, one at a time.
#[derive(Debug, Default)]
pub(crate) struct KeyFilter {
    complete: ArcSwapOption<Bloom>,
    next: Mutex<Option<PartialFilter>>,
    /// Lookups in the tree that found nothing, since the last filter was completed.
    misses: AtomicU64,
}

impl KeyFilter {
    /// Returns whether the tree certainly does not have the row at the published checkpoint.
    pub(crate) fn excludes(&self, key: &RowKey) -> bool {
        self.complete.load().as_ref().is_some_and(|bloom| !bloom.may_contain(KeyHash::of(key)))
    }

    /// Counts a lookup in the tree that found nothing.
    pub(crate) fn missed(&self) {
        self.misses.fetch_add(1, Ordering::Relaxed);
    }

    /// Adds a row that a checkpoint writes.
    pub(crate) fn add(&self, key: &RowKey) {
        self.complete.load().iter().for_each(|bloom| bloom.add(KeyHash::of(key)));
        self.next.lock().iter().for_each(|next| next.bloom.add(KeyHash::of(key)));
    }

    /// Advances the construction of a new filter, if one is due, in proportion to the checkpoint's
    /// `writes`. `rows` and `bytes` are the size of the tree after that checkpoint.
    pub(crate) fn fill(&self, tree: &Tree, rows: u64, bytes: u64, writes: usize) -> Result<()> {
        let cost = rows / ROWS_PER_LOOKUP + bytes / BYTES_PER_LOOKUP;
        let is_due = self.misses.load(Ordering::Relaxed) > cost;
        let begin = || PartialFilter { bloom: Bloom::new(rows, ROWS_PER_WORD), from: Vec::new() };
        let mut next = self.next.lock();
        let Some(PartialFilter { bloom, mut from }) = next.take().or_else(|| is_due.then(begin))
        else {
            return Ok(());
        };
        let mut read = 0;
        while read < writes * KEYS_PER_WRITE {
            let (page, rest) = versions::key_page(tree, &from)?;
            for key in &page {
                bloom.add(KeyHash::of(&versions::row_of_key(key)?));
            }
            let Some(rest) = rest else {
                self.complete.store(Some(Arc::new(bloom)));
                self.misses.store(0, Ordering::Relaxed);
                return Ok(());
            };
            (from, read) = (rest, read + page.len());
        }
        *next = Some(PartialFilter { bloom, from });
        Ok(())
    }
}
