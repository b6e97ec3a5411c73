//! A node-wide, size-bounded cache of rows in sled, and of their [summaries](summary).
//!
//! It serves rows that are in no delta layer. It is never stale because of the conditional insert
//! in [`ValueCache::put`]; see [`view`](super::view).

mod summary;

use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use fnv::FnvBuildHasher;
use indexmap::IndexMap;
use parking_lot::Mutex;

pub use self::summary::HEAD_BYTES;
use self::summary::Summaries;
pub(crate) use self::summary::Summary;
use crate::keys::{RowKey, RowKind};

/// The number of independently locked stripes.
const STRIPES: usize = 16;
/// The overhead of a row in bytes: its slots in the map, and the header of its record.
const ENTRY_OVERHEAD: u64 = 128;
/// A larger record is cached only if a stripe can hold [`RECORDS_MIN`] of its size, so that one
/// record cannot evict too much.
const SHORT_RECORD_BYTES: u64 = 64 << 10;
const RECORDS_MIN: u64 = 16;
/// Summaries may take this fraction of the cache. Rows have whatever they leave.
const SUMMARY_DIVISOR: u64 = 3;

/// Identifies the tree that a cached row belongs to. Unique within the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct CacheId(u64);

impl CacheId {
    /// Returns an id under which nothing is cached yet.
    pub(crate) fn unused() -> CacheId {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        CacheId(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

/// Takes the place of a row's tree and key. It is 128 bits of SipHash under a secret of the
/// process, so keys collide neither by chance nor by a client's choice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Fingerprint(u64, u64);

#[derive(Debug)]
struct CachedRow {
    /// `None` is a row that is known to be absent.
    record: Option<Bytes>,
    /// Whether it was read since the hand last passed it.
    is_referenced: bool,
}

/// A part of the cache. It evicts rows with the CLOCK algorithm.
#[derive(Debug)]
struct Stripe {
    rows: IndexMap<Fingerprint, CachedRow, FnvBuildHasher>,
    /// The position of the next candidate for eviction.
    hand: usize,
    row_bytes: u64,
    summaries: Summaries,
}

impl Stripe {
    /// Replaces a row with `new` or drops it, and evicts what no longer fits in `capacity` bytes.
    fn set(&mut self, print: Fingerprint, new: Option<Option<&Bytes>>, capacity: u64) {
        let old = self.rows.swap_remove(&print);
        self.row_bytes -= old.as_ref().map_or(0, |old| cost(old.record.as_ref()));
        let cost_max = SHORT_RECORD_BYTES.max(capacity / RECORDS_MIN);
        let new = new.filter(|record| capacity > 0 && cost(*record) <= cost_max);
        self.row_bytes += new.map_or(0, cost);
        while self.row_bytes + self.summaries.bytes() > capacity && !self.rows.is_empty() {
            self.advance_hand();
        }
        if let Some(record) = new {
            let is_referenced = old.is_some_and(|old| old.is_referenced);
            self.rows.insert(print, CachedRow { record: record.cloned(), is_referenced });
        }
        // The slots of many short rows would otherwise stay when a few long ones replace them.
        if self.rows.capacity() > 8 * self.rows.len().max(128) {
            self.rows.shrink_to_fit();
        }
    }

    /// Evicts the row at the hand, unless it is referenced. The newest row takes its place, and so
    /// is the last that the hand reaches again.
    fn advance_hand(&mut self) {
        let at = if self.hand < self.rows.len() { self.hand } else { 0 };
        self.hand = at + 1;
        if !std::mem::take(&mut self.rows[at].is_referenced)
            && let Some((_, row)) = self.rows.swap_remove_index(at)
        {
            self.row_bytes -= cost(row.record.as_ref());
        }
    }
}

/// The row cache.
#[derive(Debug)]
pub(crate) struct ValueCache {
    stripes: Vec<Mutex<Stripe>>,
    hasher: RandomState,
    /// The bytes that a stripe may hold.
    stripe_bytes: u64,
    row_bytes: AtomicU64,
}

impl ValueCache {
    pub(crate) fn new(bytes: u64) -> ValueCache {
        let stripe_bytes = bytes / STRIPES as u64;
        let stripe = |_| {
            let summaries = Summaries::new(stripe_bytes / SUMMARY_DIVISOR);
            Mutex::new(Stripe { rows: IndexMap::default(), hand: 0, row_bytes: 0, summaries })
        };
        ValueCache {
            stripes: (0..STRIPES).map(stripe).collect(),
            hasher: RandomState::new(),
            stripe_bytes,
            row_bytes: AtomicU64::new(0),
        }
    }

    /// Returns the bytes of its rows, without the summaries.
    pub(crate) fn used(&self) -> u64 {
        self.row_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether rows take less than a quarter of it.
    pub(crate) fn is_mostly_empty(&self) -> bool {
        self.used() < self.stripe_bytes * STRIPES as u64 / 4
    }

    /// Returns the cached row: `Some(None)` is a row known to be absent.
    pub(crate) fn get(&self, id: CacheId, key: &RowKey) -> Option<Option<Bytes>> {
        let (print, stripe) = self.locate(id, key);
        let mut stripe = stripe.lock();
        let row = stripe.rows.get_mut(&print)?;
        row.is_referenced = true;
        Some(row.record.clone())
    }

    /// Returns the summary that the last checkpoint of a row has left, unless it was evicted.
    pub(crate) fn summary(&self, id: CacheId, key: &RowKey) -> Option<Summary> {
        let (print, stripe) = self.locate(id, key);
        stripe.lock().summaries.get(print)
    }

    /// Caches a row that was read, if `is_current` holds, which is checked under the row's cache
    /// lock.
    pub(crate) fn put(
        &self,
        id: CacheId,
        key: &RowKey,
        record: Option<&Bytes>,
        is_current: impl FnOnce() -> bool,
    ) {
        let (print, stripe) = self.locate(id, key);
        let mut stripe = stripe.lock();
        if is_current() {
            self.set(&mut stripe, print, Some(record));
        }
    }

    /// Replaces all that is cached of a row that a checkpoint writes. A `row` or a `summary` of
    /// `None` drops the old one.
    pub(crate) fn replace(
        &self,
        id: CacheId,
        key: &RowKey,
        row: Option<Option<&Bytes>>,
        summary: Option<Summary>,
    ) {
        let (print, stripe) = self.locate(id, key);
        let mut stripe = stripe.lock();
        match summary {
            Some(summary) => stripe.summaries.insert(print, summary),
            None if key.kind() == RowKind::User => stripe.summaries.remove(print),
            None => {}
        }
        self.set(&mut stripe, print, row);
    }

    fn set(&self, stripe: &mut Stripe, print: Fingerprint, new: Option<Option<&Bytes>>) {
        let before = stripe.row_bytes;
        stripe.set(print, new, self.stripe_bytes);
        self.row_bytes.fetch_add(stripe.row_bytes.wrapping_sub(before), Ordering::Relaxed);
    }

    fn locate(&self, id: CacheId, key: &RowKey) -> (Fingerprint, &Mutex<Stripe>) {
        let mut hasher = self.hasher.build_hasher();
        (id, key).hash(&mut hasher);
        let first = hasher.finish();
        hasher.write_u8(0);
        let second = hasher.finish();
        (Fingerprint(first, second), &self.stripes[(second >> 32) as usize % STRIPES])
    }
}

fn cost(record: Option<&Bytes>) -> u64 {
    record.map_or(0, Bytes::len) as u64 + ENTRY_OVERHEAD
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::digest::Digest;

    fn key(n: u32) -> RowKey {
        RowKey::new(RowKind::User, 0, &n.to_be_bytes())
    }

    #[test]
    fn it_holds_at_most_its_bytes_and_keeps_used_rows() {
        let cache = ValueCache::new(256 << 10);
        let id = CacheId::unused();
        let record = Bytes::from(vec![7; 100]);
        for n in 0..10_000 {
            cache.put(id, &key(n), Some(&record), || true);
            assert_eq!(cache.get(id, &key(0)), Some(Some(record.clone())), "row 0 after {n}");
            assert!(cache.used() <= 256 << 10, "{} bytes", cache.used());
        }
        assert!(cache.used() > 250 << 10, "{} bytes", cache.used());
        assert_eq!(cache.get(id, &key(1)), None);
        assert_eq!(cache.get(CacheId::unused(), &key(0)), None);
    }

    #[test]
    fn a_put_replaces_and_a_stale_put_does_nothing() {
        let cache = ValueCache::new(1 << 20);
        let id = CacheId::unused();
        cache.put(id, &key(1), Some(&Bytes::from_static(b"a")), || true);
        cache.put(id, &key(1), None, || true);
        assert_eq!(cache.get(id, &key(1)), Some(None));
        cache.put(id, &key(1), Some(&Bytes::from_static(b"b")), || false);
        assert_eq!(cache.get(id, &key(1)), Some(None));
    }

    #[test]
    fn a_record_too_long_to_cache_still_drops_the_cached_one() {
        let cache = ValueCache::new(64 << 20);
        let id = CacheId::unused();
        cache.put(id, &key(1), Some(&Bytes::from(vec![0; 255 << 10])), || true);
        assert!(cache.get(id, &key(1)).is_some());
        cache.put(id, &key(1), Some(&Bytes::from(vec![0; 256 << 10])), || true);
        assert_eq!(cache.get(id, &key(1)), None);
        assert_eq!(cache.used(), 0);
    }

    #[test]
    fn summaries_outlast_their_rows_and_share_the_bytes_with_them() {
        const BYTES: u64 = 3 << 20;
        let (cache, id) = (ValueCache::new(BYTES), CacheId::unused());
        let record = Bytes::from(vec![7; 1_000]);
        let write = |numbers: std::ops::Range<u32>| {
            for key in numbers.map(key) {
                let summary = Summary::of(&key, &record, &mut Digest::default());
                cache.replace(id, &key, Some(Some(&record)), summary);
            }
        };
        let summarized = |end| (0..end).filter(|n| cache.summary(id, &key(*n)).is_some()).count();
        // There is room for 16,384 summaries, and for fewer than 3,000 rows.
        write(0..10_000);
        assert!(summarized(10_000) > 9_600, "{}", summarized(10_000));
        assert!(cache.summary(CacheId::unused(), &key(0)).is_none());
        write(10_000..40_000);
        assert!((16_000..=16_384).contains(&summarized(40_000)), "{}", summarized(40_000));
        assert!(cache.used() <= BYTES / 3 * 2, "{} bytes", cache.used());
    }
}
