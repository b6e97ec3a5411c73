//! The rate at which the snapshots of new replicas are received, all together.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Time that was not used may be made up for this long, as after a barrier.
const BURST: Duration = Duration::from_millis(100);

/// A bound of bytes per second.
#[derive(Debug)]
pub struct Pace {
    bytes_per_second: usize,
    /// When what has passed so far is paid for.
    paid: Mutex<Instant>,
}

impl Pace {
    /// With this rate, which is not 0.
    pub fn new(bytes_per_second: usize) -> Self {
        Self { bytes_per_second, paid: Mutex::new(Instant::now()) }
    }

    /// How long to wait after these bytes.
    pub fn after(&self, bytes: usize, now: Instant) -> Duration {
        let mut paid = self.paid.lock();
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        *paid = now.max(*paid) + cost;
        paid.saturating_duration_since(now + BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn receivers_share_the_rate_and_save_up_little() {
        let pace = Pace::new(1_000);
        let later = Instant::now() + Duration::from_secs(60);
        let waits = [100, 500, 500].map(|bytes| pace.after(bytes, later).as_millis());
        assert_eq!(waits, [0, 500, 1_000]);
    }
}
