//! Scan pages and the key ranges that they cover.

use std::collections::HashSet;
use std::ops::Bound;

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

impl<'h> Page<'h> {
    /// Returns the known keys in the page's range that it did not return.
    pub(super) fn without<'v>(
        &'v self,
        view: &'v IndexedHistory<'h>,
    ) -> impl Iterator<Item = (&'h str, &'v KeyHistory<'h>)> {
        let from = match &self.scan.after {
            Some(after) => Bound::Excluded(after.as_str()),
            None => Bound::Included(self.scan.prefix.as_str()),
        };
        let after = view.keys.range::<str, _>((from, Bound::Unbounded));
        let spoken_of = after.take_while(|(name, _)| {
            name.starts_with(&self.scan.prefix) && self.last.is_none_or(|last| **name <= last)
        });
        let absent = spoken_of.filter(|(name, _)| !self.keys.contains(*name));
        absent.map(|(name, key)| (*name, key))
    }
}
