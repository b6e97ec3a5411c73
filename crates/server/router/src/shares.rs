//! Keeps one user from holding all of a fixed resource.
//!
//! A request beyond its user's share waits for [`Slots`], and is refused by [`Shares`]. Requests
//! without a user have no share: those of the node itself, and all while authentication is off.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use quorate_proto::v1::{Failure, Reason};
use quorate_state_machine::command::PrincipalTag;
use quorate_storage::ReadInterest;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::outcome::retry_after;

/// The principal of a request, if it has one.
pub type User = Option<PrincipalTag>;

/// A number of threads or streams. One user holds or queues for at most three quarters of them,
/// rounded up, and its further requests wait in a queue of their own. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Slots {
    all: Arc<Semaphore>,
    per_user: usize,
    users: Arc<Registry<PrincipalTag, Semaphore>>,
}

/// One of [`Slots`], released on drop.
#[derive(Debug)]
pub struct Slot {
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

impl Slots {
    /// Creates `count` free slots.
    #[must_use]
    pub fn new(count: usize) -> Self {
        let all = Arc::new(Semaphore::new(count));
        Self { all, per_user: count - count / 4, users: Arc::default() }
    }

    /// Waits for a slot.
    pub async fn acquire(&self, user: User) -> Slot {
        // The semaphores are never closed.
        let own = match user.map(|user| self.users.get(user, || Semaphore::new(self.per_user))) {
            Some(own) => own.acquire_owned().await.ok(),
            None => None,
        };
        Slot { _permits: [self.all.clone().acquire_owned().await.ok(), own] }
    }

    /// The number of free slots.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn available_permits(&self) -> usize {
        self.all.available_permits()
    }
}

impl Slot {
    /// Runs `read` on a blocking thread. Dropping the future interrupts its pinned reads. Returns
    /// `None` if the runtime shuts down first.
    pub async fn run<T: Send + 'static>(
        self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let interest = ReadInterest::default();
        let read = interest.bind(move || {
            // A call to the disk can outlive the request, so the thread owns the slot.
            let _slot = self;
            read()
        });
        tokio::task::spawn_blocking(read).await.ok()
    }
}

/// What each user holds of a resource. The resource enforces its total limit itself.
#[derive(Debug, Default)]
pub struct Shares(Mutex<Holdings>);

#[derive(Debug, Default)]
struct Holdings {
    total: u64,
    by_user: BTreeMap<PrincipalTag, u64>,
}

/// An amount that a user holds, released on drop.
#[derive(Debug, Default)]
pub struct Share {
    holder: Option<(Arc<Shares>, PrincipalTag)>,
    amount: u64,
}

impl Shares {
    /// Returns an empty share.
    #[must_use]
    pub fn of(self: &Arc<Self>, user: User) -> Share {
        Share { holder: user.map(|user| (self.clone(), user)), amount: 0 }
    }

    /// Takes `amount` of `limit`. `what` names the resource in the plural, and its setting.
    ///
    /// # Errors
    /// OVERLOADED if the share cannot [grow](Share::grow) by that much.
    pub fn take(
        self: &Arc<Self>,
        user: User,
        amount: usize,
        limit: usize,
        what: &str,
    ) -> Result<Share, Failure> {
        let (mut share, limit) = (self.of(user), limit as u64);
        if share.grow(amount as u64, limit) {
            return Ok(share);
        }
        let message = format!(
            "this user has reached its share of the {limit} {what}, which is three quarters of \
             what other users leave; retry later, or use another node"
        );
        Err(retry_after(Failure { limit, ..Failure::of(Reason::Overloaded, message) }, 1_000))
    }
}

impl Share {
    /// Adds `amount`, and returns `true`, if the user holds nothing yet or stays within three
    /// quarters of what the other users leave of `limit`.
    pub fn grow(&mut self, amount: u64, limit: u64) -> bool {
        let Some((shares, user)) = self.holder.as_ref().filter(|_| amount > 0) else { return true };
        let Holdings { total, by_user } = &mut *shares.0.lock();
        let own = by_user.entry(*user).or_default();
        let left = limit.saturating_sub(*total - *own);
        let fits = *own == 0 || *own + amount <= left - left.div_ceil(4);
        if fits {
            *own += amount;
            *total += amount;
            self.amount += amount;
        }
        fits
    }

    /// Releases up to `amount`.
    pub fn shrink(&mut self, amount: u64) {
        let amount = amount.min(self.amount);
        let Some((shares, user)) = self.holder.as_ref().filter(|_| amount > 0) else { return };
        let Holdings { total, by_user } = &mut *shares.0.lock();
        let own = by_user.entry(*user).or_default();
        *own -= amount;
        *total -= amount;
        self.amount -= amount;
        if *own == 0 {
            by_user.remove(user);
        }
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.shrink(self.amount);
    }
}

/// Values that exist only while they are in use.
#[derive(Debug)]
pub(crate) struct Registry<K, V>(Mutex<Entries<K, V>>);

#[derive(Debug)]
struct Entries<K, V> {
    values: BTreeMap<K, Weak<V>>,
    /// The length at which dropped values are next removed. With many shards almost every write
    /// creates a value, so that must not visit all the others each time.
    sweep_at: usize,
}

impl<K, V> Default for Registry<K, V> {
    fn default() -> Self {
        Self(Mutex::new(Entries { values: BTreeMap::new(), sweep_at: 0 }))
    }
}

impl<K: Ord, V> Registry<K, V> {
    pub(crate) fn get(&self, key: K, create: impl FnOnce() -> V) -> Arc<V> {
        let Entries { values, sweep_at } = &mut *self.0.lock();
        values.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            if values.len() >= *sweep_at {
                values.retain(|_, value| value.strong_count() > 0);
                *sweep_at = 2 * values.len();
            }
            let value = Arc::new(create());
            values.insert(key, Arc::downgrade(&value));
            value
        })
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use futures::FutureExt;

    use super::*;

    const ADA: User = Some([1; 16]);
    const BOB: User = Some([2; 16]);

    #[test]
    fn one_user_leaves_a_quarter_of_the_slots() {
        let slots = Slots::new(8);
        let all = |user| from_fn(|| slots.acquire(user).now_or_never()).collect::<Vec<_>>();
        assert_eq!(all(None).len(), 8);
        assert_eq!([ADA, BOB].map(all).each_ref().map(Vec::len), [6, 2]);
        assert_eq!(all(BOB).len(), 6);
    }

    #[test]
    fn another_user_passes_the_queue_of_the_first() {
        let slots = Slots::new(1);
        let held = slots.acquire(ADA).now_or_never().unwrap();
        let [mut ada, mut bob] = [ADA, BOB].map(|user| Box::pin(slots.acquire(user)));
        assert!((&mut ada).now_or_never().is_none() && (&mut bob).now_or_never().is_none());
        drop(held);
        assert!((&mut ada).now_or_never().is_none());
        assert!(bob.now_or_never().is_some() && ada.now_or_never().is_some());
    }

    #[test]
    fn each_user_leaves_a_quarter_of_what_it_finds() {
        let shares = Arc::<Shares>::default();
        let all = |user| -> Vec<_> {
            (0..64).map_while(|_| shares.take(user, 1, 64, "scans").ok()).collect()
        };
        let held = [ADA, BOB, Some([3; 16]), Some([4; 16]), None].map(all);
        assert_eq!(held.each_ref().map(Vec::len), [48, 12, 3, 1, 64]);
        drop(held);
        assert!(shares.0.lock().by_user.is_empty());
        assert_eq!(all(BOB).len(), 48);
    }
}
