//! A node-wide, size-bounded cache of rows in sled.
//!
//! It serves rows that are in no delta layer. It is never stale because of the conditional insert
//! in [`ValueCache::put`]; see [`view`](super::view).

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::mem;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::keys::RowKey;

/// The number of independently locked stripes.
const STRIPES: usize = 16;
/// The overhead of an entry in bytes: table slot and the headers of two buffers.
const ENTRY_OVERHEAD: u64 = 160;
/// A larger record is cached only if a generation can hold [`RECORDS_MIN`] of its size, so that one
/// record cannot evict too much.
const SHORT_RECORD_BYTES: u64 = 64 << 10;
const RECORDS_MIN: u64 = 8;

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

type CachedRows = HashMap<(CacheId, RowKey), Option<Bytes>>;

/// A two-generation approximation of LRU. Hits move to `young`. When `young` exceeds half of the
/// stripe's capacity, it replaces `old`.
#[derive(Debug, Default)]
struct Stripe {
    young: CachedRows,
    old: CachedRows,
    young_bytes: u64,
    old_bytes: u64,
}

/// The row cache.
#[derive(Debug)]
pub(crate) struct ValueCache {
    stripes: Vec<Mutex<Stripe>>,
    hasher: RandomState,
    /// Half of the bytes a stripe may hold.
    half: u64,
    used: AtomicU64,
}

impl ValueCache {
    pub(crate) fn new(bytes: u64) -> ValueCache {
        ValueCache {
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            hasher: RandomState::new(),
            half: bytes / STRIPES as u64 / 2,
            used: AtomicU64::new(0),
        }
    }

    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns whether less than a quarter of it is used.
    pub(crate) fn is_mostly_empty(&self) -> bool {
        self.used() < self.half * STRIPES as u64 / 2
    }

    /// Returns the cached row: `Some(None)` is a row known to be absent.
    pub(crate) fn get(&self, id: CacheId, key: &RowKey) -> Option<Option<Bytes>> {
        // The pair must be owned to look it up.
        let pair = (id, key.clone());
        let mut stripe = self.stripe(&pair).lock();
        if let Some(record) = stripe.young.get(&pair) {
            return Some(record.clone());
        }
        let record = stripe.old.remove(&pair)?;
        let cost = cost(key, record.as_ref());
        stripe.old_bytes -= cost;
        stripe.young_bytes += cost;
        stripe.young.insert(pair, record.clone());
        self.rotate(&mut stripe);
        Some(record)
    }

    /// Caches the record of a row if `is_current` holds, which is checked under the row's cache
    /// lock.
    pub(crate) fn put(
        &self,
        id: CacheId,
        key: &RowKey,
        record: Option<&Bytes>,
        is_current: impl FnOnce() -> bool,
    ) {
        let pair = (id, key.clone());
        let mut stripe = self.stripe(&pair).lock();
        if !is_current() {
            return;
        }
        self.forget(&mut stripe, &pair);
        let cost = cost(key, record);
        if self.half == 0 || cost > SHORT_RECORD_BYTES.max(self.half / RECORDS_MIN) {
            return;
        }
        stripe.young.insert(pair, record.cloned());
        stripe.young_bytes += cost;
        self.used.fetch_add(cost, Ordering::Relaxed);
        self.rotate(&mut stripe);
    }

    /// Drops a row, if it is cached.
    pub(crate) fn remove(&self, id: CacheId, key: &RowKey) {
        let pair = (id, key.clone());
        self.forget(&mut self.stripe(&pair).lock(), &pair);
    }

    fn forget(&self, stripe: &mut Stripe, pair: &(CacheId, RowKey)) {
        if let Some(record) = stripe.young.remove(pair) {
            let cost = cost(&pair.1, record.as_ref());
            stripe.young_bytes -= cost;
            self.used.fetch_sub(cost, Ordering::Relaxed);
        }
        if let Some(record) = stripe.old.remove(pair) {
            let cost = cost(&pair.1, record.as_ref());
            stripe.old_bytes -= cost;
            self.used.fetch_sub(cost, Ordering::Relaxed);
        }
    }

    fn rotate(&self, stripe: &mut Stripe) {
        if stripe.young_bytes > self.half {
            self.used.fetch_sub(stripe.old_bytes, Ordering::Relaxed);
            stripe.old = mem::take(&mut stripe.young);
            stripe.old_bytes = mem::take(&mut stripe.young_bytes);
        }
    }

    fn stripe(&self, pair: &(CacheId, RowKey)) -> &Mutex<Stripe> {
        &self.stripes[(self.hasher.hash_one(pair) >> 32) as usize % STRIPES]
    }
}

fn cost(key: &RowKey, record: Option<&Bytes>) -> u64 {
    (key.as_bytes().len() + record.map_or(0, Bytes::len)) as u64 + ENTRY_OVERHEAD
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::RowKind;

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
            // A generation may exceed its half by the last row.
            assert!(cache.used() <= (256 << 10) + 16 * 300, "{} bytes", cache.used());
        }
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
}
