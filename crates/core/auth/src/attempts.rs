//! Throttles password guessing per user and per address, in a fixed amount of memory.

use std::hash::{BuildHasher, Hash, RandomState};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use quorate_util::token_bucket::TokenBucket;
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard, Semaphore};

/// The burst of failed attempts allowed before the rate applies.
const BURST: f64 = 10.0;
const PER_SECOND: f64 = 1.0;
/// Users and addresses are mapped to this many buckets by a randomly keyed hash.
const BUCKETS: usize = 1 << 14;

/// Addresses are mapped to this many queues, which take turns.
const QUEUES: usize = 32;
/// The attempts that wait in one queue: what can be hashed within the longest deadline.
pub(crate) const WAITING_MAX: usize = 1_024;

/// Runs one attempt at a time. Each thus knows all earlier failures: concurrent guesses gain
/// nothing, and concurrent logins with the right password all succeed.
pub(crate) struct LoginQueue {
    hasher: RandomState,
    queues: [(Semaphore, Mutex<()>); QUEUES],
    throttle: Mutex<Option<LoginThrottle>>,
}

impl Default for LoginQueue {
    fn default() -> Self {
        let queues = std::array::from_fn(|_| (Semaphore::new(WAITING_MAX), Mutex::default()));
        Self { hasher: RandomState::new(), queues, throttle: Mutex::default() }
    }
}

impl LoginQueue {
    /// Locks the state of the caller's queue, in order of arrival. `None` if its queue is full.
    pub async fn lock(
        &self,
        address: Option<IpAddr>,
    ) -> Option<MappedMutexGuard<'_, LoginThrottle>> {
        let (places, head) = &self.queues[self.hasher.hash_one(network(address)) as usize % QUEUES];
        let (_place, _head) = (places.try_acquire().ok()?, head.lock().await);
        let new = || LoginThrottle::new(Instant::now());
        Some(MutexGuard::map(self.throttle.lock().await, |it| it.get_or_insert_with(new)))
    }
}

/// One caller often controls a whole IPv6 /64.
fn network(address: Option<IpAddr>) -> Option<u128> {
    address.map(|address| match address.to_canonical() {
        IpAddr::V4(address) => u128::from(address.to_bits()),
        IpAddr::V6(address) => address.to_bits() >> 64 << 64,
    })
}

/// Limits failed login attempts.
pub(crate) struct LoginThrottle {
    hasher: RandomState,
    buckets: Vec<TokenBucket>,
    /// Hashes of the (user, address) pairs that have logged in. They bypass the user's bucket, so
    /// that an attacker cannot lock the user out.
    known_pairs: Vec<u64>,
}

/// An attempt in progress.
#[derive(Debug)]
pub(crate) struct LoginAttempt {
    buckets: Vec<usize>,
    pair: u64,
}

impl LoginThrottle {
    pub fn new(now: Instant) -> Self {
        let buckets = vec![TokenBucket::full(PER_SECOND, BURST, now); BUCKETS];
        Self { hasher: RandomState::new(), buckets, known_pairs: vec![0; BUCKETS] }
    }

    /// Starts an attempt, or returns how long the caller must wait.
    pub fn begin(
        &mut self,
        user: &str,
        address: Option<IpAddr>,
        now: Instant,
    ) -> Result<LoginAttempt, Duration> {
        let network = network(address);
        let pair = self.hasher.hash_one((user, network));
        let mut buckets = vec![self.bucket_index(network)];
        if self.known_pairs[pair as usize % BUCKETS] != pair {
            buckets.push(self.bucket_index(user));
        }
        let waits = buckets.iter().filter_map(|at| self.buckets[*at].time_until(1.0, now));
        if let Some(wait) = waits.max() {
            return Err(wait);
        }
        Ok(LoginAttempt { buckets, pair })
    }

    /// Counts an attempt towards the limits.
    pub fn charge(&mut self, attempt: &LoginAttempt, now: Instant) {
        attempt.buckets.iter().for_each(|at| self.buckets[*at].take(1.0, now));
    }

    /// Remembers the address of a successful attempt.
    pub fn succeeded(&mut self, attempt: &LoginAttempt) {
        self.known_pairs[attempt.pair as usize % BUCKETS] = attempt.pair;
    }

    fn bucket_index(&self, of: impl Hash) -> usize {
        self.hasher.hash_one(of) as usize % BUCKETS
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u8) -> Option<IpAddr> {
        Some([10, 0, 0, last].into())
    }

    #[test]
    fn guesses_are_slow_for_a_user_and_for_an_address_and_lock_no_user_out() {
        let now = Instant::now();
        let mut attempts = LoginThrottle::new(now);
        for _ in 0..100 {
            let right = attempts.begin("ada", address(1), now).unwrap();
            attempts.succeeded(&right);
        }
        let mut guess = |user: &str, from, now| {
            attempts.begin(user, from, now).map(|wrong| attempts.charge(&wrong, now))
        };
        let of_user = (2..100).filter(|at| guess("ada", address(*at), now).is_ok());
        // Fewer if an address shares the bucket of the user.
        assert!((9..=11).contains(&of_user.count()));
        assert!(guess("ada", address(1), now).is_ok(), "she was here before");
        let users = (0..100).map(|number| format!("user-{number}"));
        let of_address = users.filter(|user| guess(user, address(200), now).is_ok());
        assert!((9..=11).contains(&of_address.count()));
        let wait = guess("bob", address(200), now).unwrap_err();
        assert!(guess("bob", address(200), now + wait).is_ok());
    }
}
