//! The node-wide memory budget for deltas and the row cache.

use std::sync::atomic::{AtomicU64, Ordering};

use quorate_raft::{QuotaUsage, SMALL_BYTES};
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

use super::cache::ValueCache;

/// How much of the delta budget is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeltaLevel {
    /// Below the limit.
    Ok,
    /// At the limit: checkpoints are due, and new proposals wait.
    Full,
    /// At twice the limit: apply pauses, and committed entries wait in the log.
    Double,
}

/// The change in a layer's size, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SizeChange {
    /// The total, including overhead.
    pub(crate) all: i64,
    /// Records of more than [`SMALL_BYTES`].
    pub(crate) large: i64,
}

/// The node-wide delta budget and row cache.
///
/// Each layer charges its bytes here, including overhead, until its last reader drops it.
#[derive(Debug)]
pub struct DeltaBudget {
    limit: u64,
    used: AtomicU64,
    /// The part of `used` that is records of more than [`SMALL_BYTES`].
    large: AtomicU64,
    released: Notify,
    half_used: Notify,
    cache: ValueCache,
}

impl DeltaBudget {
    /// The default limit of the deltas, in bytes.
    pub const DEFAULT_LIMIT: u64 = 64 << 20;

    /// Creates a budget of `limit` bytes for deltas, and half as much for the cache of tree rows.
    #[must_use]
    pub fn new(limit: u64) -> DeltaBudget {
        DeltaBudget::with_cache(limit, limit / 2)
    }

    /// Creates a budget of `limit` bytes for deltas and of `cache` bytes for the cache of tree
    /// rows.
    #[must_use]
    pub fn with_cache(limit: u64, cache: u64) -> DeltaBudget {
        let (used, large) = (AtomicU64::new(0), AtomicU64::new(0));
        let (released, half_used) = (Notify::new(), Notify::new());
        DeltaBudget { limit, used, large, released, half_used, cache: ValueCache::new(cache) }
    }

    /// Returns the bytes that deltas hold now.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Returns the bytes that deltas may hold before proposals must wait.
    #[must_use]
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Returns how full the deltas are.
    #[must_use]
    pub fn level(&self) -> DeltaLevel {
        match self.used() {
            used if used >= self.limit.saturating_mul(2) => DeltaLevel::Double,
            used if used >= self.limit => DeltaLevel::Full,
            _ => DeltaLevel::Ok,
        }
    }

    /// Returns whether a write of `bytes` is admitted while `ahead` bytes of large writes are in
    /// flight.
    ///
    /// Large writes may use three quarters of the limit. The last quarter stays available to small
    /// ones even if large writes from other leaders, which a follower cannot refuse, have used
    /// more. [`DeltaLevel::Double`] bounds the excess.
    #[must_use]
    pub fn has_room(&self, bytes: u64, ahead: u64) -> bool {
        let ahead = if bytes > SMALL_BYTES { ahead } else { 0 };
        let large = self.large.load(Ordering::Relaxed);
        QuotaUsage { all: self.used() + ahead, large: large + ahead }.has_room(bytes, self.limit)
    }

    /// Resolves when memory is next released. Call it before checking for room, so that a release
    /// in between is not missed.
    pub fn released(&self) -> Notified<'_> {
        self.released.notified()
    }

    /// Waits until half of the budget is used, from where writes are throttled.
    pub async fn wait_until_half_used(&self) {
        loop {
            let reached = self.half_used.notified();
            if self.used() >= self.limit / 2 {
                return;
            }
            reached.await;
        }
    }

    /// Returns the bytes that the cache of tree rows holds now.
    #[must_use]
    pub fn cache_used(&self) -> u64 {
        self.cache.used()
    }

    pub(crate) fn cache(&self) -> &ValueCache {
        &self.cache
    }

    /// Counts the growth of a layer.
    pub(crate) fn grow(&self, grown: SizeChange) {
        let before = add(&self.used, grown.all);
        add(&self.large, grown.large);
        if grown.all < 0 || grown.large < 0 {
            self.released.notify_waiters();
        }
        let half = self.limit / 2;
        if before < half && before.saturating_add_signed(grown.all) >= half {
            self.half_used.notify_waiters();
        }
    }
}

/// Changes a count, and returns its previous value.
fn add(count: &AtomicU64, by: i64) -> u64 {
    if by >= 0 {
        return count.fetch_add(by.unsigned_abs(), Ordering::Relaxed);
    }
    let before = count.fetch_sub(by.unsigned_abs(), Ordering::Relaxed);
    assert!(before >= by.unsigned_abs(), "{by} bytes returned of {before} taken");
    before
}

impl Default for DeltaBudget {
    fn default() -> DeltaBudget {
        DeltaBudget::new(DeltaBudget::DEFAULT_LIMIT)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Waker};

    use super::*;

    fn is_ready(future: Pin<&mut impl Future>) -> bool {
        future.poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn waiters_learn_of_a_release_and_of_a_half_used_budget() {
        let budget = DeltaBudget::new(100);
        let mut released = pin!(budget.released());
        let mut half_used = pin!(budget.wait_until_half_used());
        budget.grow(SizeChange { all: 49, large: 0 });
        assert!(!is_ready(half_used.as_mut()));
        budget.grow(SizeChange { all: 1, large: 0 });
        assert!(is_ready(half_used.as_mut()) && !is_ready(released.as_mut()));
        budget.grow(SizeChange { all: -1, large: 0 });
        assert!(is_ready(released.as_mut()));
    }

    #[test]
    fn levels_begin_at_the_limit_and_at_twice_the_limit() {
        let budget = DeltaBudget::new(100);
        let small = |all| budget.grow(SizeChange { all, large: 0 });
        small(99);
        assert_eq!(budget.level(), DeltaLevel::Ok);
        small(1);
        assert_eq!(budget.level(), DeltaLevel::Full);
        small(99);
        assert_eq!(budget.level(), DeltaLevel::Full);
        small(1);
        assert_eq!(budget.level(), DeltaLevel::Double);
        small(-200);
        assert_eq!((budget.used(), budget.level()), (0, DeltaLevel::Ok));
    }

    #[test]
    fn a_quarter_is_for_small_writes_whatever_large_ones_fill() {
        let (budget, large) = (DeltaBudget::new(100), SMALL_BYTES + 1);
        budget.grow(SizeChange { all: 60, large: 60 });
        assert!(budget.has_room(large, 14), "the last one may exceed its part");
        assert!(!budget.has_room(large, 15), "what is on its way counts");
        assert!(budget.has_room(1, 15));
        budget.grow(SizeChange { all: 90, large: 90 });
        assert!(budget.has_room(1, 0), "no small one is in it yet");
        budget.grow(SizeChange { all: 25, large: 0 });
        assert!(!budget.has_room(1, 0));
        budget.grow(SizeChange { all: -150, large: -150 });
        assert!(budget.has_room(1, 0) && budget.has_room(large, 0));
        budget.grow(SizeChange { all: 75, large: 0 });
        assert!(!budget.has_room(1, 0), "small ones have no more than all of it");
    }
}
