//! When a shard next asks about each lease that has keys in it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// The longest time between two rounds of checks.
const ROUND_SECONDS_MAX: u64 = 2;

/// How long a lease is assumed to still have keys. Looking for them costs more than a check.
const KEYS_ASSUMED: Duration = Duration::from_secs(30);

/// Returns the time of a check that is due `wait` after `now`. It is brought forward to a round,
/// so that the checks of all shards that count from `epoch` share their requests. The last second
/// before a deadline is exact, because the lease may end then.
pub(super) fn in_round(epoch: Instant, now: Instant, wait: Duration) -> Instant {
    let period = wait.as_secs().min(ROUND_SECONDS_MAX);
    let rounds = (now + wait - epoch).as_secs().checked_div(period);
    rounds.map_or(now + wait, |rounds| epoch + Duration::from_secs(rounds * period))
}

/// At most one pending and one running check per lease.
#[derive(Default)]
pub(super) struct Schedule {
    by_lease: BTreeMap<u64, Instant>,
    by_time: BTreeSet<(Instant, u64)>,
    running: BTreeSet<u64>,
    /// When the shard last looked for the keys of each lease.
    searched: BTreeMap<u64, Instant>,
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

    /// Returns those of the running leases whose keys the caller is to look for.
    pub fn start_search(&mut self, leases: &[u64], now: Instant) -> Vec<u64> {
        let is_due =
            |lease: &u64| self.searched.get(lease).is_none_or(|at| *at + KEYS_ASSUMED <= now);
        let due: Vec<u64> = leases.iter().copied().filter(is_due).collect();
        self.searched.extend(due.iter().map(|lease| (*lease, now)));
        due
    }

    pub fn finish(&mut self, lease: u64, again: Option<Instant>) {
        self.running.remove(&lease);
        match again {
            Some(at) => self.add(lease, at),
            None => _ = self.searched.remove(&lease),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_share_rounds_and_reach_each_deadline_exactly() {
        let (epoch, mut times) = (Instant::now(), BTreeSet::new());
        for deadline_ms in (3_000..7_000).step_by(37) {
            let deadline = epoch + Duration::from_millis(deadline_ms);
            let mut now = epoch + Duration::from_millis(deadline_ms % 700);
            let mut checks = 0;
            while now != deadline {
                let next = in_round(epoch, now, deadline - now);
                assert!(now < next && next <= deadline);
                times.extend((next < deadline).then(|| next - epoch));
                (now, checks) = (next, checks + 1);
            }
            assert!(checks <= 3, "{checks} checks until {deadline_ms}");
        }
        assert_eq!(Vec::from_iter(times), [2, 3, 4, 5, 6].map(Duration::from_secs));
    }

    #[test]
    fn keys_are_searched_at_the_first_check_and_then_rarely() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        assert_eq!(schedule.start_search(&[7, 8], now), [7, 8]);
        schedule.finish(7, Some(now));
        schedule.finish(8, None);
        assert_eq!(schedule.start_search(&[7, 8], now + KEYS_ASSUMED / 2), [8]);
        assert_eq!(schedule.start_search(&[7, 8], now + KEYS_ASSUMED), [7]);
    }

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
