//! When a shard's leader next reads each of its leases, to see whether it is overdue.
//!
//! Renewals only raise deadlines, so they need not be reported here. A lease that turns out to
//! have been renewed is added again with its new deadline.

use std::collections::BTreeSet;

/// Stands for the absence of a deadline.
pub(super) const NEVER: u64 = u64::MAX;

/// Later deadlines are left in the rows. This also bounds how long a revoked lease takes memory.
const HORIZON_MS: u64 = 60_000;

/// Each lease is in `near` no later than its deadline, or a load is due before its deadline,
/// unless a running pass has taken it.
pub(super) struct Deadlines {
    /// Deadlines and ids.
    near: BTreeSet<(u64, u64)>,
    /// When all leases must be read from the rows.
    load_at_ms: u64,
}

impl Deadlines {
    pub fn new() -> Self {
        Self { near: BTreeSet::new(), load_at_ms: NEVER }
    }

    /// Adds leases, given their deadlines and ids.
    pub fn add(&mut self, leases: impl IntoIterator<Item = (u64, u64)>, now_ms: u64) {
        for (deadline_ms, id) in leases {
            if deadline_ms.saturating_sub(now_ms) <= HORIZON_MS {
                self.near.insert((deadline_ms, id));
            } else {
                // Loads are thus at least half of the horizon apart.
                self.load_at_ms = self.load_at_ms.min(deadline_ms - HORIZON_MS / 2);
            }
        }
    }

    /// Returns when there is work next, or [`NEVER`].
    pub fn next_ms(&self) -> u64 {
        self.near.first().map_or(NEVER, |first| first.0).min(self.load_at_ms)
    }

    pub fn request_load(&mut self) {
        self.load_at_ms = 0;
    }

    /// Returns whether a load is due. If so, the caller must add every lease, or request another.
    pub fn start_load(&mut self, now_ms: u64) -> bool {
        let is_due = self.load_at_ms <= now_ms;
        if is_due {
            *self = Self::new();
        }
        is_due
    }

    /// Removes up to `limit` leases that may be overdue. The caller must add those that are still
    /// alive, or request a load.
    pub fn take_due(&mut self, now_ms: u64, limit: usize) -> Vec<u64> {
        let count = self.near.range(..=(now_ms, u64::MAX)).take(limit).count();
        (0..count).filter_map(|_| self.near.pop_first()).map(|(_, id)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_lease_is_due_at_its_deadline_and_loads_are_rare() {
        let leases = Vec::from_iter((1..=100).map(|id| (id * HORIZON_MS / 20, id)));
        let (mut deadlines, mut loads) = (Deadlines::new(), 0);
        deadlines.request_load();
        let mut due = Vec::new();
        while deadlines.next_ms() != NEVER {
            let now_ms = deadlines.next_ms();
            if deadlines.start_load(now_ms) {
                deadlines.add(leases[due.len()..].iter().copied(), now_ms);
                loads += 1;
            }
            assert!(deadlines.near.len() <= 21);
            due.extend(deadlines.take_due(now_ms, 9).into_iter().map(|id| (now_ms, id)));
        }
        assert_eq!(due, leases);
        assert!(loads <= 10, "{loads} loads");
    }

    #[test]
    fn leases_beyond_the_limit_stay_due() {
        let mut deadlines = Deadlines::new();
        deadlines.add([(5, 1), (0, 2), (5, 3), (6, 4)], 5);
        assert_eq!(deadlines.take_due(5, 2), [2, 1]);
        assert_eq!(deadlines.take_due(5, 2), [3]);
        assert_eq!(deadlines.next_ms(), 6);
    }
}
