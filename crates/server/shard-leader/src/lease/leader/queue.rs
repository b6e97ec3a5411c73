//! The order in which waiters get a lock. It affects only fairness: apply decides who holds it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a waiter keeps its place between two calls.
pub(super) const LINGER: Duration = Duration::from_millis(500);

/// For this long after a waiter has not returned, a free lock does not wait for absent ones. Under
/// overload, the first place always belongs to a waiter that has just given up.
const SKIP_ABSENT_FOR: Duration = Duration::from_secs(10);

/// The leases that wait for one lock.
#[derive(Default)]
pub(super) struct Queue {
    /// Keyed by lease.
    numbers: BTreeMap<u64, u64>,
    /// Keyed by a number that grows in order of arrival.
    places: BTreeMap<u64, Place>,
    /// The numbers of the places that have calls. Under overload, hundreds ahead of them have none.
    present: BTreeSet<u64>,
    skips_absent_until: Option<Instant>,
}

struct Place {
    lease: u64,
    calls: usize,
    kept_until: Instant,
    wake: Arc<Notify>,
}

impl Place {
    fn is_taken(&self, now: Instant) -> bool {
        self.calls > 0 || now < self.kept_until
    }
}

impl Queue {
    /// Adds a call, at its lease's place if it has one. Returns what wakes the calls there.
    pub fn enter(&mut self, lease: u64, now: Instant) -> Arc<Notify> {
        let last = self.places.last_key_value().map_or(0, |(number, _)| *number);
        let number = *self.numbers.entry(lease).or_insert(last + 1);
        let new = || Place { lease, calls: 0, kept_until: now, wake: Arc::default() };
        let place = self.places.entry(number).or_insert_with(new);
        place.calls += 1;
        self.present.insert(number);
        place.wake.clone()
    }

    /// Removes a call, and keeps its place for another if it `may_return`.
    pub fn leave(&mut self, lease: u64, may_return: bool, now: Instant) {
        let Some(&number) = self.numbers.get(&lease) else { return };
        let Some(place) = self.places.get_mut(&number) else { return };
        place.calls -= 1;
        if place.calls == 0 {
            self.present.remove(&number);
        }
        place.kept_until = if may_return { now + LINGER } else { now };
        if !place.is_taken(now) {
            self.numbers.remove(&lease);
            self.places.remove(&number);
        }
    }

    /// Whether nobody is ahead of the lease at the time `at`, if no waiter returns until then.
    pub fn is_first(&self, lease: u64, at: Instant) -> bool {
        self.first(at).is_none_or(|place| place.lease == lease)
    }

    fn first(&self, at: Instant) -> Option<&Place> {
        if self.skips_absent_until.is_some_and(|until| at < until) {
            return self.places.get(self.present.first()?);
        }
        self.places.values().find(|it| it.is_taken(at))
    }

    /// Wakes only the calls that may take the lock, so that a long queue does not slow it down.
    pub fn wake_first(&self, now: Instant) {
        if let Some(place) = self.first(now) {
            place.wake.notify_waiters();
        }
    }

    pub fn wake_all(&self) {
        self.places.values().for_each(|place| place.wake.notify_waiters());
    }

    /// Drops the places of waiters that have not returned, and returns whether there were any.
    pub fn prune(&mut self, now: Instant) -> bool {
        let before = self.places.len();
        self.places.retain(|_, place| place.is_taken(now));
        let has_dropped = self.places.len() < before;
        if has_dropped {
            self.numbers.retain(|_, number| self.places.contains_key(number));
            self.skips_absent_until = Some(now + SKIP_ABSENT_FOR);
        }
        has_dropped
    }

    /// The waiting leases, in order.
    pub fn leases(&self) -> impl ExactSizeIterator<Item = u64> {
        self.places.values().map(|place| place.lease)
    }

    pub fn is_empty(&self) -> bool {
        self.places.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue_of(leases: &[u64]) -> (Queue, Instant) {
        let (mut queue, now) = (Queue::default(), Instant::now());
        for lease in leases {
            queue.enter(*lease, now);
        }
        (queue, now)
    }

    #[test]
    fn a_waiter_keeps_its_place_only_briefly() {
        let (mut queue, now) = queue_of(&[9, 3]);
        queue.leave(9, true, now);
        assert!(!queue.prune(now) && !queue.is_first(3, now));
        queue.enter(9, now);
        assert!(queue.is_first(9, now + LINGER));
        queue.leave(9, true, now);
        assert!(queue.prune(now + LINGER));
        queue.enter(9, now + LINGER);
        assert!(queue.is_first(3, now + LINGER));
    }

    /// Each step brings five waiters, who give up after a second, and has time for one holder.
    #[test]
    fn waiters_that_give_up_do_not_keep_an_overloaded_lock_free() {
        let ((mut queue, start), mut taken) = (queue_of(&[]), 0);
        let mut waiting = BTreeSet::new();
        for step in 0..200 {
            let now = start + Duration::from_millis(100 * step);
            for lease in 5 * step..5 * (step + 1) {
                queue.enter(lease, now);
                waiting.insert(lease);
                if lease >= 50 && waiting.remove(&(lease - 50)) {
                    queue.leave(lease - 50, true, now);
                }
            }
            queue.prune(now);
            if queue.is_first(*waiting.first().unwrap(), now) {
                queue.leave(waiting.pop_first().unwrap(), false, now);
                taken += 1;
            }
        }
        assert!(taken >= 195, "{taken}");
    }

    #[test]
    fn only_the_first_waiter_is_woken() {
        let (mut queue, now) = queue_of(&[]);
        let wakes = [9, 3].map(|lease| queue.enter(lease, now));
        let mut waits = wakes.each_ref().map(|wake| Box::pin(wake.notified()));
        queue.wake_first(now);
        assert_eq!(waits.each_mut().map(|it| it.as_mut().enable()), [true, false]);
        queue.wake_all();
        assert!(waits[1].as_mut().enable());
    }

    #[test]
    fn the_calls_of_one_lease_share_a_place() {
        let (mut queue, now) = queue_of(&[9, 3, 9]);
        queue.leave(9, false, now);
        assert!(queue.is_first(9, now));
        queue.leave(9, false, now);
        assert!(queue.is_first(3, now));
        queue.leave(3, false, now);
        assert!(queue.is_empty() && queue.numbers.is_empty() && queue.present.is_empty());
    }
}
