//! Tracks the writes that a leader acknowledged before they committed.
//!
//! A leader never overwrites its own log, so a committed index of its term proves that all its
//! earlier entries are committed. One range of indexes per shard and term is therefore enough,
//! however many writes there are.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::limits::SHARDS_MAX;
use quorate_proto::v1::Receipt;

/// The maximum number of ranges. A client that never flushes gains one with every election.
const RANGES_MAX: usize = 2 * SHARDS_MAX as usize;

/// The writes of this client that one leader acknowledged early, between two log indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteRange {
    /// The shard.
    pub shard: u64,
    /// The leader's term.
    pub term: u64,
    /// The first index, inclusive.
    pub first_index: u64,
    /// The last index, inclusive.
    pub last_index: u64,
}

impl WriteRange {
    /// Returns whether `receipt` comes from the same shard and term.
    pub(crate) fn shares_term(&self, receipt: &Receipt) -> bool {
        (self.shard, self.term) == (receipt.shard, receipt.term)
    }
}

/// Writes that are not known to be committed, and a key with which to reach their shard.
#[derive(Clone, Debug)]
pub(crate) struct Unconfirmed {
    pub range: WriteRange,
    /// A forced recovery starts a new history, in which terms and indexes may repeat.
    pub history: Bytes,
    pub keyspace: String,
    pub key: Bytes,
}

/// The unconfirmed writes of a client.
#[derive(Debug, Default)]
pub(crate) struct EarlyWrites {
    /// Keyed by shard and term.
    ranges: Mutex<BTreeMap<(u64, u64), Unconfirmed>>,
    /// Spares the lock for clients that never write asynchronously.
    in_use: AtomicBool,
    /// Whether a write went untracked because of [`RANGES_MAX`].
    overflowed: AtomicBool,
}

impl EarlyWrites {
    /// Records a write that was acknowledged early.
    pub fn record(&self, keyspace: &str, key: &[u8], receipt: &Receipt) {
        let Receipt { shard, term, index, .. } = *receipt;
        self.in_use.store(true, Ordering::Relaxed);
        let mut ranges = self.ranges.lock();
        let is_full = ranges.len() >= RANGES_MAX;
        match ranges.entry((shard, term)) {
            Entry::Occupied(entry) => {
                let range = &mut entry.into_mut().range;
                range.first_index = range.first_index.min(index);
                range.last_index = range.last_index.max(index);
            }
            Entry::Vacant(_) if is_full => self.overflowed.store(true, Ordering::Relaxed),
            Entry::Vacant(entry) => {
                entry.insert(Unconfirmed {
                    range: WriteRange { shard, term, first_index: index, last_index: index },
                    history: Bytes::copy_from_slice(&receipt.history),
                    keyspace: keyspace.to_owned(),
                    key: Bytes::copy_from_slice(key),
                });
            }
        }
    }

    /// Forgets the writes that the receipt of a read or of a committed write covers.
    pub fn confirm(&self, receipt: &Receipt) {
        if self.in_use.load(Ordering::Relaxed)
            && let Entry::Occupied(mut entry) =
                self.ranges.lock().entry((receipt.shard, receipt.term))
            && entry.get().history == receipt.history
        {
            let range = &mut entry.get_mut().range;
            if receipt.index >= range.last_index {
                entry.remove();
            } else {
                range.first_index = range.first_index.max(receipt.index + 1);
            }
        }
    }

    /// Forgets a range that was reported as possibly lost, unless a late response has extended it.
    pub fn forget(&self, reported: &WriteRange) {
        if let Entry::Occupied(entry) = self.ranges.lock().entry((reported.shard, reported.term))
            && entry.get().range.first_index >= reported.first_index
            && entry.get().range.last_index <= reported.last_index
        {
            entry.remove();
        }
    }

    pub fn unconfirmed(&self) -> Vec<Unconfirmed> {
        self.ranges.lock().values().cloned().collect()
    }

    /// Returns whether a write went untracked since the last call.
    pub fn take_overflow(&self) -> bool {
        self.overflowed.swap(false, Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn receipt(term: u64, index: u64) -> Receipt {
        Receipt { shard: 1, term, index, ..Receipt::default() }
    }

    #[test]
    fn only_a_receipt_of_the_same_term_confirms_writes() {
        let writes = EarlyWrites::default();
        for index in [7, 9, 5] {
            writes.record("", b"k", &receipt(2, index));
        }
        let after = |term, index| {
            writes.confirm(&receipt(term, index));
            writes.unconfirmed().pop().map(|it| it.range.first_index..=it.range.last_index)
        };
        writes.confirm(&Receipt { history: "recovered".into(), ..receipt(2, 100) });
        assert_eq!(after(3, 100), Some(5..=9));
        assert_eq!(after(2, 8), Some(9..=9));
        assert_eq!(after(2, 9), None);
    }

    #[test]
    fn memory_is_bounded_and_the_overflow_is_reported() {
        let writes = EarlyWrites::default();
        for term in 0..=RANGES_MAX as u64 {
            assert!(!writes.take_overflow());
            writes.record("", b"k", &receipt(term, 1));
        }
        assert_eq!(writes.unconfirmed().len(), RANGES_MAX);
        assert!(writes.take_overflow());
    }
}
