//! The retry budget: a token bucket that limits retries to a fraction of a client's calls, so that
//! they cannot amplify an overload.

use std::time::Instant;

use parking_lot::Mutex;

/// Tokens earned per call: one retry for every ten calls.
const PER_CALL: f64 = 0.1;
/// Tokens earned per second, so that a client with little traffic can still retry.
const PER_SECOND: f64 = 10.0;
/// The bucket's capacity, which bounds the burst of retries when an overload begins.
const RETRIES_MAX: f64 = 100.0;
/// The initial number of tokens.
const RETRIES_INITIAL: f64 = 10.0;

/// A token bucket of retries, shared by all calls of a client.
#[derive(Debug)]
pub(crate) struct RetryBudget(Mutex<Bucket>);

#[derive(Debug)]
struct Bucket {
    retries: f64,
    at: Instant,
}

impl RetryBudget {
    pub fn new() -> Self {
        RetryBudget(Mutex::new(Bucket { retries: RETRIES_INITIAL, at: Instant::now() }))
    }

    /// Records a new call. Its first attempt is free.
    pub fn record_call(&self) {
        let mut state = self.0.lock();
        state.retries = (state.retries + PER_CALL).min(RETRIES_MAX);
    }

    /// Takes one retry from the budget. Returns `false` if the budget is exhausted.
    #[must_use]
    pub fn take(&self) -> bool {
        self.take_at(Instant::now())
    }

    fn take_at(&self, now: Instant) -> bool {
        let mut state = self.0.lock();
        let passed = now.saturating_duration_since(state.at).as_secs_f64();
        state.at = now;
        state.retries = (state.retries + passed * PER_SECOND).min(RETRIES_MAX);
        let enough = state.retries >= 1.0;
        if enough {
            state.retries -= 1.0;
        }
        enough
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// How many retries can be taken at this time.
    fn left(budget: &RetryBudget, at: Instant) -> usize {
        std::iter::repeat_with(|| budget.take_at(at)).take_while(|taken| *taken).count()
    }

    #[test]
    fn one_retry_for_ten_calls_and_a_few_for_the_time() {
        let budget = RetryBudget::new();
        let started = budget.0.lock().at;
        assert_eq!(left(&budget, started), 10, "single calls retry at once");
        (0..105).for_each(|_| budget.record_call());
        assert_eq!(left(&budget, started), 10);
        assert_eq!(left(&budget, started + Duration::from_millis(1_060)), 11);
        (0..100_000).for_each(|_| budget.record_call());
        let later = started + Duration::from_secs(3_600);
        assert_eq!(left(&budget, later), 100, "nothing is saved up for an overload");
    }
}
