//! A token bucket for rate limiting.
//!
//! The balance may go negative, so that a caller can charge a cost that is known only afterwards
//! or that exceeds the capacity. Tokens can also be refunded. The caller supplies the clock and
//! any locking.

use std::time::{Duration, Instant};

/// A balance of tokens that refills at a given rate, up to a capacity.
#[derive(Clone, Copy, Debug)]
pub struct TokenBucket {
    /// Tokens added per second.
    rate: f64,
    capacity: f64,
    tokens: f64,
    refilled_at: Instant,
}

impl TokenBucket {
    /// Creates a full bucket. `rate` is in tokens per second, and must be positive.
    #[must_use]
    pub fn full(rate: f64, capacity: f64, now: Instant) -> Self {
        Self { rate, capacity, tokens: capacity, refilled_at: now }
    }

    /// Creates an empty bucket. `capacity` may be infinite.
    #[must_use]
    pub fn empty(rate: f64, capacity: f64, now: Instant) -> Self {
        Self { rate, capacity, tokens: 0.0, refilled_at: now }
    }

    /// Changes the rate, including for the time that has passed since the last refill.
    pub fn set_rate(&mut self, rate: f64) {
        self.rate = rate;
    }

    /// Refills the bucket and returns its balance. A `now` before the last refill adds nothing.
    #[inline]
    pub fn balance(&mut self, now: Instant) -> f64 {
        let gained = now.saturating_duration_since(self.refilled_at).as_secs_f64() * self.rate;
        self.tokens = (self.tokens + gained).min(self.capacity);
        self.refilled_at = self.refilled_at.max(now);
        self.tokens
    }

    /// Takes `tokens`, even if that leaves a debt. A negative amount is a refund.
    #[inline]
    pub fn take(&mut self, tokens: f64, now: Instant) {
        self.tokens = self.balance(now) - tokens;
    }

    /// Takes one token if it is available, and returns whether it was.
    #[inline]
    pub fn try_take(&mut self, now: Instant) -> bool {
        let is_available = self.balance(now) >= 1.0;
        if is_available {
            self.tokens -= 1.0;
        }
        is_available
    }

    /// Returns the time until the balance reaches `tokens`, or `None` if it already has.
    #[inline]
    pub fn time_until(&mut self, tokens: f64, now: Instant) -> Option<Duration> {
        let missing = tokens - self.balance(now);
        (missing > 0.0).then(|| Duration::from_secs_f64(missing / self.rate))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn allows_a_burst_and_refills_up_to_the_capacity() {
        let start = Instant::now();
        let mut bucket = TokenBucket::full(1.0, 50.0, start);
        let taken = [0, 3, 1_000]
            .map(|seconds| (0..100).filter(|_| bucket.try_take(start + seconds * SECOND)).count());
        assert_eq!(taken, [50, 3, 50]);
    }

    #[test]
    fn debt_is_repaid_by_waiting() {
        let now = Instant::now();
        let mut bucket = TokenBucket::full(100.0, 10.0, now);
        bucket.take(200.0, now);
        assert_eq!(bucket.time_until(0.0, now), Some(Duration::from_millis(1_900)));
        assert_eq!(bucket.time_until(10.0, now), Some(2 * SECOND));
        assert_eq!(bucket.time_until(10.0, now + 2 * SECOND), None);
    }

    #[test]
    fn refunds_do_not_exceed_the_capacity() {
        let now = Instant::now();
        let mut bucket = TokenBucket::full(1.0, 10.0, now);
        bucket.take(2.0, now);
        bucket.take(-1.0, now);
        assert_eq!(bucket.balance(now), 9.0);
        bucket.take(-5.0, now);
        assert_eq!(bucket.balance(now), 10.0);
    }

    #[test]
    fn out_of_order_times_are_credited_once() {
        let start = Instant::now();
        let mut bucket = TokenBucket::empty(1.0, 10.0, start);
        assert_eq!([2, 1, 3].map(|at| bucket.balance(start + at * SECOND)), [2.0, 2.0, 3.0]);
    }

    #[test]
    fn a_new_rate_applies_from_the_last_refill() {
        let start = Instant::now();
        let mut bucket = TokenBucket::empty(1.0, f64::INFINITY, start);
        assert_eq!(bucket.balance(start + SECOND), 1.0);
        bucket.set_rate(100.0);
        assert_eq!(bucket.balance(start + 2 * SECOND), 101.0);
    }
}
