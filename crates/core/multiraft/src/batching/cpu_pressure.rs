//! Detects CPU saturation by timing how long `yield_now` takes to return.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

/// The average yield time, in microseconds, that indicates saturation. A yield takes under one with
/// an idle core and hundreds without.
const HIGH_MICROS: u64 = 50;

/// An estimate of CPU contention. Under saturation, larger batches add no latency, since the work
/// would have waited anyway.
#[derive(Debug, Default)]
pub(crate) struct CpuPressure {
    /// The moving average of the yield time, in units of 1/8 microsecond.
    waited: AtomicU64,
}

impl CpuPressure {
    /// Yields to other runnable threads and records the delay.
    pub(crate) fn yield_now(&self) {
        let started = Instant::now();
        thread::yield_now();
        self.observe(started.elapsed().as_micros() as u64);
    }

    /// Records a yield time. Concurrent samples may be lost.
    pub(crate) fn observe(&self, micros: u64) {
        let waited = self.waited.load(Ordering::Relaxed);
        self.waited.store(waited - waited / 8 + micros, Ordering::Relaxed);
    }

    /// Whether the CPU has recently been saturated.
    pub(crate) fn is_high(&self) -> bool {
        self.waited.load(Ordering::Relaxed) >= 8 * HIGH_MICROS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_are_short_while_threads_wait_for_them() {
        let cpu_pressure = CpuPressure::default();
        let after = |waits: &[u64]| {
            waits.iter().for_each(|micros| cpu_pressure.observe(*micros));
            cpu_pressure.is_high()
        };
        assert!(!after(&[1; 100]));
        assert!(!after(&[300]), "one wait says nothing");
        assert!(after(&[300; 8]));
        assert!(!after(&[0; 30]));
    }
}
