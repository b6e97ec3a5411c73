//! Times the leases whose deadline a wrong wall clock has put more than their TTL away.
//!
//! Every renewal changes the deadline. If it stays the same for a whole TTL of the monotonic clock,
//! all that the holder was promised has run out.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_state_machine::CLOCK_SKEW_MAX_MS;
use quorate_state_machine::leases::Lease;
use tokio::time::Instant;

/// Whether the deadline is further from `now_ms` than correct clocks would have set it.
pub(super) fn is_overlong(lease: &Lease, now_ms: u64) -> bool {
    lease.deadline_ms.saturating_sub(now_ms).saturating_sub(lease.ttl_ms) > CLOCK_SKEW_MAX_MS
}

/// The deadline of each lease, and when it may end if it still has that deadline.
#[derive(Default)]
pub(super) struct Timers(BTreeMap<u64, (u64, Instant)>);

impl Timers {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn is_running(&self, lease: &Lease) -> bool {
        self.0.get(&lease.id).is_some_and(|timer| timer.0 == lease.deadline_ms)
    }

    /// Times exactly these leases, which were read before `now`.
    pub fn update(&mut self, leases: &[Lease], now: Instant) {
        let timer = |lease: &Lease| {
            // The holder's clock may run 1% slower.
            let end = now + Duration::from_millis(lease.ttl_ms + lease.ttl_ms / 100);
            let running = self.0.get(&lease.id).filter(|_| self.is_running(lease));
            (lease.id, running.copied().unwrap_or((lease.deadline_ms, end)))
        };
        self.0 = leases.iter().map(timer).collect();
    }

    /// Returns the id and deadline of the leases whose time is up.
    pub fn due(&self, now: Instant) -> impl Iterator<Item = (u64, u64)> {
        self.0.iter().filter(move |(_, timer)| timer.1 <= now).map(|(id, timer)| (*id, timer.0))
    }

    /// Stops the timers of these ids and deadlines.
    pub fn stop(&mut self, deadlines: &BTreeMap<u64, u64>) {
        self.0.retain(|id, timer| deadlines.get(id) != Some(&timer.0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_renewal_restarts_a_timer() {
        let (mut timers, start) = (Timers::default(), Instant::now());
        let after = |seconds| start + Duration::from_secs(seconds);
        let lease = |id, deadline_ms| Lease {
            id,
            ttl_ms: 4_000,
            deadline_ms,
            owner: "".into(),
            extensions: 0,
            is_indexed: false,
        };
        timers.update(&[lease(1, 90_000), lease(2, 90_000), lease(3, 90_000)], start);
        timers.update(&[lease(1, 90_000), lease(2, 90_001)], after(3));
        assert_eq!([4, 5, 7, 8].map(|at| timers.due(after(at)).count()), [0, 1, 1, 2]);
        timers.stop(&[(1, 90_000), (2, 90_000)].into());
        assert_eq!(Vec::from_iter(timers.due(after(8))), [(2, 90_001)]);
    }
}
