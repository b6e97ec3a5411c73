//! Spreads the deletion of many keys over time, to protect the latency of other writes.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_util::token_bucket::TokenBucket;

/// The keys of one Tick. Later entries wait while it is applied, so it is small.
pub(super) const TICK_KEYS: usize = 64;

/// The least time between the full Ticks of a shard, which lets other writes pass.
const TICK_SPACING: Duration = Duration::from_millis(1);

/// Unused rate is saved for this long, which covers reading the next page of keys. A longer burst
/// would saturate the CPU when a mass expiry begins.
const BURST_SECONDS: f64 = 0.05;

/// The growth that is put down to intents and decisions, which are counted with the expiry rows.
const GROWTH_TOLERANCE_BYTES: u64 = 8 << 10;

/// How much slower a throttled shard deletes. It never stops, because other writes can keep the
/// delta full indefinitely.
const THROTTLE_FACTOR: usize = 32;

/// How fast a shard may delete a backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pace {
    /// Above the rate, because the backlog would otherwise never shrink.
    Unlimited,
    Normal,
    /// Far below the rate, until checkpoints have caught up.
    Throttled,
}

impl Pace {
    /// Deletions take delta memory until a checkpoint, and bypass admission. Checkpoints start at
    /// half of its limit, so expiry slows down a little above that and leaves the rest to clients.
    pub fn of(is_growing: bool, delta_bytes: u64, delta_limit: u64) -> Self {
        match is_growing {
            true if delta_bytes < delta_limit => Self::Unlimited,
            false if delta_bytes < delta_limit / 8 * 5 => Self::Normal,
            _ => Self::Throttled,
        }
    }
}

/// The rate limit that the shards of a node share.
pub(crate) struct Pacer(Mutex<TokenBucket>);

impl Pacer {
    /// Allows `rate` keys per second.
    pub fn new(rate: u32) -> Self {
        let burst = (f64::from(rate) * BURST_SECONDS).max(TICK_KEYS as f64);
        Self(Mutex::new(TokenBucket::full(rate.into(), burst, Instant::now())))
    }

    /// Returns how long to wait before a Tick of `keys`. A shard with few due keys does not wait.
    pub(super) fn delay(&self, keys: usize, pace: Pace, now: Instant) -> Option<Duration> {
        if keys < TICK_KEYS {
            return None;
        }
        let cost = match pace {
            Pace::Unlimited => return Some(TICK_SPACING),
            Pace::Normal => keys,
            Pace::Throttled => keys * THROTTLE_FACTOR,
        };
        let mut bucket = self.0.lock();
        bucket.take(cost as f64, now);
        bucket.time_until(0.0, now).max(Some(TICK_SPACING))
    }
}

/// Detects that clients add deadlines to a shard faster than a pass removes them.
#[derive(Default)]
pub(super) struct Backlog {
    least_bytes: Option<u64>,
}

impl Backlog {
    /// Takes the current size of the shard's expiry rows.
    pub fn is_growing(&mut self, bytes: u64) -> bool {
        let least = self.least_bytes.map_or(bytes, |least| least.min(bytes));
        self.least_bytes = Some(least);
        bytes - least > GROWTH_TOLERANCE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROW_BYTES: f64 = 32.0;

    /// Returns how many of 100,000 due keys remain after ten seconds, while `inflow` more come due
    /// per second.
    fn remaining(pacer: &Pacer, inflow: f64, delta_percent: u64) -> f64 {
        let (start, mut backlog, mut keys) = (Instant::now(), Backlog::default(), 100_000.0);
        let mut now = start;
        while now < start + Duration::from_secs(10) {
            let pace = Pace::of(backlog.is_growing((keys * ROW_BYTES) as u64), delta_percent, 100);
            let delay = pacer.delay(TICK_KEYS, pace, now).expect("a full Tick waits");
            now += delay;
            keys += inflow * delay.as_secs_f64() - TICK_KEYS as f64;
        }
        keys
    }

    #[test]
    fn a_backlog_is_deleted_at_the_rate_and_delays_no_single_key() {
        let pacer = Pacer::new(1_000);
        assert!((89_800.0..90_000.0).contains(&remaining(&pacer, 0.0, 55)));
        assert_eq!(pacer.delay(1, Pace::Throttled, Instant::now()), None);
    }

    #[test]
    fn expiry_keeps_up_with_writes_above_the_rate() {
        assert!(remaining(&Pacer::new(1_000), 20_000.0, 55) < 102_000.0);
        // Growth is noticed only after a throttled Tick, which takes two seconds here.
        assert!(remaining(&Pacer::new(1_000), 20_000.0, 90) < 143_000.0);
    }

    #[test]
    fn a_backlog_is_deleted_slowly_while_checkpoints_are_behind() {
        assert!((99_500.0..99_800.0).contains(&remaining(&Pacer::new(1_000), 0.0, 70)));
    }
}
