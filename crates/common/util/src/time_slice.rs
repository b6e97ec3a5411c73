//! Short time slices for long computations that share their cores with latency-sensitive threads.
//!
//! A thread that wakes while all cores are busy can wait for milliseconds, and a request wakes many
//! in turn. A lower priority would avoid that too, but it starves the computation on a saturated
//! machine, even while it holds a lock.

use std::time::{Duration, Instant};

/// A fraction of the kernel's time slice, and far more than the cost of a yield on an idle core.
const LENGTH: Duration = Duration::from_micros(250);

/// The time until a computation next offers its core to other threads.
#[derive(Debug)]
pub struct TimeSlice {
    end: Instant,
}

impl TimeSlice {
    /// Begins a slice.
    #[must_use]
    pub fn begin() -> TimeSlice {
        TimeSlice { end: Instant::now() + LENGTH }
    }

    /// If the slice has ended, lets waiting threads run, and begins another. Call it without locks.
    pub fn yield_if_over(&mut self) {
        if Instant::now() >= self.end {
            std::thread::yield_now();
            *self = TimeSlice::begin();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slice_that_has_ended_is_replaced() {
        let now = Instant::now();
        let later = now + Duration::from_secs(3_600);
        let mut slices = [now, later].map(|end| TimeSlice { end });
        slices.iter_mut().for_each(TimeSlice::yield_if_over);
        assert!(slices[0].end >= now + LENGTH);
        assert_eq!(slices[1].end, later);
    }
}
