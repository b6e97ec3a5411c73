//! Measures how long repeated work currently takes, such as a sync or a probe of a queue.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Work that takes this long is slow.
const SLOW: Duration = Duration::from_millis(250);
/// How long slow work is remembered, which exceeds the longest election timeout that it causes.
const SLOW_MEMORY: Duration = Duration::from_secs(10);

/// The durations of recent work and of that in flight.
#[derive(Debug, Default)]
pub struct WorkTimer(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    /// When each measurement in flight started.
    running: Vec<Instant>,
    /// The longest one that ended since the last sample.
    longest: Duration,
    last: Duration,
    last_ended: Option<Instant>,
    slow_ended: Option<Instant>,
}

/// A measurement that ends when it is dropped.
pub(crate) struct Timing(Arc<Mutex<State>>, Instant);

impl Drop for Timing {
    fn drop(&mut self) {
        self.0.lock().finish(self.1, Instant::now());
    }
}

impl WorkTimer {
    /// Starts a measurement that another thread may end.
    pub(crate) fn start(&self) -> Timing {
        let started = Instant::now();
        self.0.lock().running.push(started);
        Timing(Arc::clone(&self.0), started)
    }

    /// Runs and measures `work`.
    pub fn time<T>(&self, work: impl FnOnce() -> T) -> T {
        let _timing = self.start();
        work()
    }

    /// Returns the longest of the last duration, those in flight, and those since the last call.
    pub fn sample(&self) -> Duration {
        self.0.lock().sample(Instant::now())
    }

    /// Returns whether the work is slow, or recently was.
    #[must_use]
    pub fn was_slow(&self) -> bool {
        self.0.lock().was_slow(Instant::now())
    }

    /// Returns whether no work has run for `period`.
    #[must_use]
    pub fn is_idle_for(&self, period: Duration) -> bool {
        let state = self.0.lock();
        state.running.is_empty() && state.last_ended.is_none_or(|at| at.elapsed() >= period)
    }
}

impl State {
    fn finish(&mut self, started: Instant, now: Instant) {
        self.running.retain(|it| *it != started);
        (self.last, self.last_ended) = (now - started, Some(now));
        self.longest = self.longest.max(self.last);
        if self.last >= SLOW {
            self.slow_ended = Some(now);
        }
    }

    fn was_slow(&self, now: Instant) -> bool {
        self.slow_ended.is_some_and(|ended| now - ended < SLOW_MEMORY)
            || self.running.iter().any(|started| now - *started >= SLOW)
    }

    fn sample(&mut self, now: Instant) -> Duration {
        let ended = std::mem::take(&mut self.longest).max(self.last);
        self.running.iter().map(|started| now - *started).fold(ended, Duration::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sync_counts_from_its_start_until_a_later_one_has_ended() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut state = State { running: vec![start], ..State::default() };
        assert_eq!(state.sample(at(2)).as_secs(), 2);
        state.finish(start, at(3));
        assert_eq!([4, 9].map(|now| state.sample(at(now)).as_secs()), [3, 3]);
        state.finish(at(10), at(15));
        state.finish(at(15), at(16));
        assert_eq!([16, 17].map(|now| state.sample(at(now)).as_secs()), [5, 1]);
    }

    #[test]
    fn a_slow_sync_is_remembered_beyond_fast_ones() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let mut state = State { running: vec![start], ..State::default() };
        assert_eq!([249, 250].map(|now| state.was_slow(at(now))), [false, true]);
        state.finish(start, at(1_000));
        state.finish(at(2_000), at(2_001));
        assert_eq!([10_999, 11_000].map(|now| state.was_slow(at(now))), [true, false]);
    }
}
