//! Scan pages and the key ranges that they cover.

use std::collections::HashSet;

use crate::indexed::{IndexedHistory, KeyHistory};
use crate::operation::Operation;
use crate::request::Scan;

/// A scan page that received a response.
pub(super) struct Page<'h> {
    /// The operation's index.
    pub(super) number: usize,
    pub(super) operation: &'h Operation,
    scan: &'h Scan,
    /// The keys returned.
    pub(super) keys: HashSet<&'h str>,
    /// The last key covered, or `None` for the final page.
    last: Option<&'h str>,
}

/// Returns all pages of a history in invocation order.
pub(super) fn pages<'h>(view: &IndexedHistory<'h>) -> Vec<Page<'h>> {
    let operations =
        view.history.operations.iter().enumerate().filter(|(_, it)| !it.is_transaction());
    let pages = operations.filter_map(|(number, operation)| {
        let (scan, answer) = (operation.request.scan.as_ref()?, operation.answer()?);
        let keys: HashSet<&str> = answer.rows().map(|row| row.key.as_str()).collect();
        // An empty page that is not the last covers no keys.
        let last = answer.more.then(|| keys.iter().max().copied().unwrap_or_default());
        Some(Page { number, operation, scan, keys, last })
    });
    pages.collect()
}

/// The number of neighbouring keys that a search can skip at once.
const BLOCK: usize = 256;

/// The keys that pages may have to return, each with the time or revision since which it exists.
///
/// A page at the end of a stream covers every key that is appended later. Visiting those keys for
/// each page would take quadratic time, so a search skips the blocks that hold no older key.
pub(super) struct KnownKeys<'h> {
    /// Sorted by key.
    keys: Vec<(&'h str, u64)>,
    /// The lowest time or revision in each block.
    earliest: Vec<u64>,
}

impl<'h> KnownKeys<'h> {
    /// Collects the keys for which `since` has a value.
    pub(super) fn of(
        view: &IndexedHistory<'h>,
        since: impl Fn(&KeyHistory<'h>) -> Option<u64>,
    ) -> KnownKeys<'h> {
        let keys: Vec<(&str, u64)> =
            view.keys.iter().filter_map(|(name, key)| Some((*name, since(key)?))).collect();
        let earliest = keys.chunks(BLOCK).filter_map(|block| block.iter().map(|it| it.1).min());
        KnownKeys { earliest: earliest.collect(), keys }
    }

    /// Returns the keys in the page's range that existed at `by` and that it did not return.
    pub(super) fn missing_from(&self, page: &Page, by: u64) -> impl Iterator<Item = &'h str> {
        let (prefix, after) = (page.scan.prefix.as_str(), page.scan.after.as_deref());
        let start = self.keys.partition_point(|(name, _)| *name < prefix || Some(*name) <= after);
        let covered = self.keys[start..].partition_point(|(name, _)| {
            name.starts_with(prefix) && page.last.is_none_or(|last| *name <= last)
        });
        let end = start + covered;
        (start / BLOCK..end.div_ceil(BLOCK))
            .filter(move |block| self.earliest[*block] <= by)
            .flat_map(move |it| &self.keys[start.max(it * BLOCK)..end.min((it + 1) * BLOCK)])
            .filter(move |(name, since)| *since <= by && !page.keys.contains(name))
            .map(|(name, _)| *name)
    }
}
