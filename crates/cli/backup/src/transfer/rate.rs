//! A limit on bytes per second.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_util::token_bucket::TokenBucket;
use tokio::time::Instant;

/// An optional limit on bytes per second, which clones share.
#[derive(Clone, Debug, Default)]
pub struct RateLimit(Option<Arc<Limit>>);

#[derive(Debug)]
struct Limit {
    burst: u64,
    bucket: Mutex<TokenBucket>,
}

impl RateLimit {
    /// Creates a limit; 0 = none.
    #[must_use]
    pub fn new(bytes_per_second: u64) -> RateLimit {
        RateLimit((bytes_per_second > 0).then(|| {
            let (burst, now) = (bytes_per_second.div_ceil(4), Instant::now().into_std());
            let bucket = TokenBucket::empty(bytes_per_second as f64, burst as f64, now);
            Arc::new(Limit { burst, bucket: Mutex::new(bucket) })
        }))
    }

    /// Waits until the limit allows `bytes` more.
    pub async fn acquire(&self, bytes: u64) {
        let wait = self.0.as_ref().and_then(|limit| {
            let (mut bucket, now) = (limit.bucket.lock(), Instant::now().into_std());
            bucket.take(bytes as f64, now);
            bucket.time_until(0.0, now)
        });
        if let Some(wait) = wait {
            tokio::time::sleep(wait).await;
        }
    }

    /// Returns the bytes of a quarter of a second.
    pub(crate) fn burst(&self) -> u64 {
        self.0.as_ref().map_or(u64::MAX, |limit| limit.burst)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clones_share_the_rate() {
        let (limit, started) = (RateLimit::new(1_000), Instant::now());
        let clone = limit.clone();
        RateLimit::new(0).acquire(u64::MAX).await;
        tokio::join!(limit.acquire(2_000), clone.acquire(3_000));
        assert_eq!(started.elapsed().as_secs(), 5);
    }
}
