//! Time limits under which slow work still finishes.

use std::time::Duration;

/// The rate of the slowest link that counts as working: half of 0.5 Mbit/s, since links are shared.
const BYTES_PER_SECOND_MIN: u64 = 32 << 10;

/// Returns how long the slowest working link takes to carry `bytes`.
#[must_use]
pub const fn transfer_time(bytes: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1_000) / BYTES_PER_SECOND_MIN)
}

/// The limit for repeated work of unknown size: twice the time of the last attempt, within bounds.
/// It therefore doubles after a timeout, and stays long for as long as the work is slow.
#[derive(Clone, Debug)]
pub struct TimeLimit {
    min: Duration,
    max: Duration,
    next: Duration,
}

impl TimeLimit {
    /// Creates a limit that starts at `min`.
    #[must_use]
    pub const fn new(min: Duration, max: Duration) -> Self {
        Self { min, max, next: min }
    }

    /// Returns the limit for the next attempt.
    #[must_use]
    pub fn get(&self) -> Duration {
        self.next
    }

    /// Records how long an attempt ran, whatever its result.
    pub fn record(&mut self, took: Duration) {
        self.next = took.saturating_mul(2).min(self.max).max(self.min);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_grows_until_the_work_fits_and_shrinks_with_it() {
        let mut limit = TimeLimit::new(Duration::from_secs(1), Duration::from_secs(9));
        let limits = [5, 5, 5, 5, 5, 0, 0].map(|needed| {
            let given = limit.get();
            limit.record(given.min(Duration::from_secs(needed)));
            given.as_secs()
        });
        assert_eq!(limits, [1, 2, 4, 8, 9, 9, 1]);
    }

    #[test]
    fn a_mebibyte_may_take_half_a_minute() {
        assert_eq!(transfer_time(1 << 20), Duration::from_secs(32));
    }
}
