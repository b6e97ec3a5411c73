//! When a shard next asks about each lease that has keys in it.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

/// At most one pending and one running check per lease.
#[derive(Default)]
pub(super) struct Schedule {
    by_lease: BTreeMap<u64, Instant>,
    by_time: BTreeSet<(Instant, u64)>,
    running: BTreeSet<u64>,
}

impl Schedule {
    /// Makes sure that a check of the lease is due no later than `at`.
    pub fn add(&mut self, lease: u64, at: Instant) {
        let due = self.by_lease.entry(lease).or_insert(at);
        self.by_time.remove(&(*due, lease));
        *due = at.min(*due);
        self.by_time.insert((*due, lease));
    }

    /// Whether no check is pending or running.
    pub fn is_empty(&self) -> bool {
        self.by_lease.is_empty() && self.running.is_empty()
    }

    /// Returns up to `limit` due leases. Each must be passed to [`Self::finish`].
    pub fn start(&mut self, now: Instant, limit: usize) -> Vec<u64> {
        let due = self.by_time.range(..=(now, u64::MAX)).map(|(_, lease)| *lease);
        let due: Vec<u64> = due.filter(|it| !self.running.contains(it)).take(limit).collect();
        for &lease in &due {
            if let Some(at) = self.by_lease.remove(&lease) {
                self.by_time.remove(&(at, lease));
            }
            self.running.insert(lease);
        }
        due
    }

    pub fn finish(&mut self, lease: u64, again: Option<Instant>) {
        self.running.remove(&lease);
        if let Some(at) = again {
            self.add(lease, at);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_key_attached_during_a_check_gets_another() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let later = now + Duration::from_secs(9);
        schedule.add(7, later);
        assert!(schedule.start(now, 9).is_empty());
        schedule.add(7, now);
        for verdict in [None, Some(later)] {
            assert_eq!(schedule.start(now, 9), [7]);
            schedule.add(7, now);
            assert!(schedule.start(now, 9).is_empty());
            schedule.finish(7, verdict);
        }
        assert_eq!(schedule.start(now, 9), [7]);
        schedule.finish(7, None);
        assert!(schedule.start(later, 9).is_empty());
    }
}
