//! Throttles password guessing per user and per address, in a fixed amount of memory.

use std::hash::{BuildHasher, Hash, RandomState};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use quorate_util::token_bucket::TokenBucket;

/// The burst of failed attempts allowed before the rate applies.
const BURST: f64 = 10.0;
const PER_SECOND: f64 = 1.0;
/// Users and addresses are mapped to this many buckets by a randomly keyed hash.
const BUCKETS: usize = 1 << 14;

/// Limits login attempts. Each counts as failed until it succeeds, so that concurrent guesses gain
/// nothing.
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
        // One caller often controls a whole IPv6 /64.
        let network = address.map(|address| match address.to_canonical() {
            IpAddr::V4(address) => u128::from(address.to_bits()),
            IpAddr::V6(address) => address.to_bits() >> 64 << 64,
        });
        let pair = self.hasher.hash_one((user, network));
        let mut buckets = vec![self.bucket_index(network)];
        if self.known_pairs[pair as usize % BUCKETS] != pair {
            buckets.push(self.bucket_index(user));
        }
        let waits = buckets.iter().filter_map(|at| self.buckets[*at].time_until(1.0, now));
        if let Some(wait) = waits.max() {
            return Err(wait);
        }
        buckets.iter().for_each(|at| self.buckets[*at].take(1.0, now));
        Ok(LoginAttempt { buckets, pair })
    }

    /// Refunds a successful attempt, and remembers its address.
    pub fn succeeded(&mut self, attempt: &LoginAttempt, now: Instant) {
        attempt.buckets.iter().for_each(|at| self.buckets[*at].take(-1.0, now));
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
            attempts.succeeded(&right, now);
        }
        let of_user = (2..100).filter(|at| attempts.begin("ada", address(*at), now).is_ok());
        // Fewer if an address shares the bucket of the user.
        assert!((9..=11).contains(&of_user.count()));
        assert!(attempts.begin("ada", address(1), now).is_ok(), "she was here before");
        let users = (0..100).map(|number| format!("user-{number}"));
        let of_address = users.filter(|user| attempts.begin(user, address(200), now).is_ok());
        assert!((9..=11).contains(&of_address.count()));
        let wait = attempts.begin("bob", address(200), now).unwrap_err();
        assert!(attempts.begin("bob", address(200), now + wait).is_ok());
    }
}
