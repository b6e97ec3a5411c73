//! Whether threads wait for a processor, as threads that can wait themselves find out.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

/// From this average wait on, in microseconds, processors are short. Where one is free, giving way
/// takes less than one; where none is, another thread runs for hundreds.
const SHORT_MICROS: u64 = 50;

/// The processors of this machine. On busy ones it pays to do more at a time, and costs no latency:
/// what would have been done earlier would have waited anyway.
#[derive(Debug, Default)]
pub(super) struct Processors {
    /// How long those that gave way were away, on average, in 1/8 microseconds.
    waited: AtomicU64,
}

impl Processors {
    /// Lets threads run that are ready, if there are more of them than processors.
    pub(super) fn give_way(&self) {
        let began = Instant::now();
        thread::yield_now();
        self.observe(began.elapsed().as_micros() as u64);
    }

    /// Counts a wait, in microseconds. Of two threads at once one may be lost.
    pub(super) fn observe(&self, micros: u64) {
        let waited = self.waited.load(Ordering::Relaxed);
        self.waited.store(waited - waited / 8 + micros, Ordering::Relaxed);
    }

    /// Whether threads have waited for a processor of late.
    pub(super) fn are_short(&self) -> bool {
        self.waited.load(Ordering::Relaxed) >= 8 * SHORT_MICROS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_are_short_while_threads_wait_for_them() {
        let processors = Processors::default();
        let after = |waits: &[u64]| {
            waits.iter().for_each(|micros| processors.observe(*micros));
            processors.are_short()
        };
        assert!(!after(&[1; 100]));
        assert!(!after(&[300]), "one wait says nothing");
        assert!(after(&[300; 8]));
        assert!(!after(&[0; 30]));
    }
}
