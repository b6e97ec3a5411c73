//! The order in which waiters get a lock. It affects only fairness: apply decides who holds it.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// How long a waiter keeps its place between two calls.
pub(super) const LINGER: Duration = Duration::from_millis(500);

/// The leases that wait for one lock.
#[derive(Default)]
pub(super) struct Queue {
    /// Keyed by lease.
    numbers: BTreeMap<u64, u64>,
    /// Keyed by a number that grows in order of arrival.
    places: BTreeMap<u64, Place>,
}

struct Place {
    lease: u64,
    calls: usize,
    kept_until: Instant,
}

impl Place {
    fn is_taken(&self, now: Instant) -> bool {
        self.calls > 0 || now < self.kept_until
    }
}

impl Queue {
    /// Adds a call, at its lease's place if it has one.
    pub fn enter(&mut self, lease: u64, now: Instant) {
        let last = self.places.last_key_value().map_or(0, |(number, _)| *number);
        let number = *self.numbers.entry(lease).or_insert(last + 1);
        self.places.entry(number).or_insert(Place { lease, calls: 0, kept_until: now }).calls += 1;
    }

    /// Removes a call, and keeps its place for another if it `may_return`.
    pub fn leave(&mut self, lease: u64, may_return: bool, now: Instant) {
        let Some(&number) = self.numbers.get(&lease) else { return };
        let Some(place) = self.places.get_mut(&number) else { return };
        place.calls -= 1;
        place.kept_until = if may_return { now + LINGER } else { now };
        if !place.is_taken(now) {
            self.numbers.remove(&lease);
            self.places.remove(&number);
        }
    }

    /// Whether nobody is ahead of the lease at the time `at`, if no waiter returns until then.
    pub fn is_first(&self, lease: u64, at: Instant) -> bool {
        self.places.values().find(|place| place.is_taken(at)).is_none_or(|it| it.lease == lease)
    }

    /// Drops the places of waiters that have not returned, and returns whether there were any.
    pub fn prune(&mut self, now: Instant) -> bool {
        let before = self.places.len();
        self.places.retain(|_, place| place.is_taken(now));
        self.numbers.retain(|_, number| self.places.contains_key(number));
        self.places.len() < before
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
        leases.iter().for_each(|lease| queue.enter(*lease, now));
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

    #[test]
    fn the_calls_of_one_lease_share_a_place() {
        let (mut queue, now) = queue_of(&[9, 3, 9]);
        queue.leave(9, false, now);
        assert!(queue.is_first(9, now));
        queue.leave(9, false, now);
        assert!(queue.is_first(3, now));
        queue.leave(3, false, now);
        assert!(queue.is_empty() && queue.numbers.is_empty());
    }
}
