//! Causal sessions, which pass the `seen` value of each response to later requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Each concurrent request leaves one `seen` value, and the next request can carry only 64.
const IN_FLIGHT_MAX: usize = 32;

/// Gives read-your-writes and monotonic reads within each shard, also across a failover.
///
/// This costs availability: a request fails with `TOKEN_AHEAD` if no reachable replica has the
/// updates that the session has seen. Clones share one session, which runs at most 32 threshold
/// queries and 32 other requests at a time. See [`Crdt::causal`](super::Crdt::causal).
#[derive(Clone, Debug)]
pub struct CausalSession {
    seen: Arc<Mutex<BTreeMap<u64, Vec<Bytes>>>>,
    permits: Arc<Semaphore>,
    /// Separate, so that threshold queries cannot block the update that they wait for.
    threshold_permits: Arc<Semaphore>,
}

impl Default for CausalSession {
    fn default() -> Self {
        let permits = || Arc::new(Semaphore::new(IN_FLIGHT_MAX));
        CausalSession { seen: Arc::default(), permits: permits(), threshold_permits: permits() }
    }
}

impl CausalSession {
    /// Returns the session's `seen` values, each with its shard.
    #[must_use]
    pub fn seen(&self) -> Vec<(u64, Bytes)> {
        let seen = self.seen.lock();
        seen.iter().flat_map(|(shard, all)| all.iter().map(|it| (*shard, it.clone()))).collect()
    }

    /// Adds a value from another session's [`seen`](Self::seen).
    pub fn absorb(&self, shard: u64, seen: Bytes) {
        self.advance(shard, &[], seen);
    }

    pub(super) fn seen_in(&self, shards: impl IntoIterator<Item = u64>) -> Vec<Bytes> {
        let seen = self.seen.lock();
        shards.into_iter().filter_map(|shard| seen.get(&shard)).flatten().cloned().collect()
    }

    /// Replaces the values that a request `sent` with that of its response, which includes them.
    pub(super) fn advance(&self, shard: u64, sent: &[Bytes], received: Bytes) {
        if !received.is_empty() {
            let mut seen = self.seen.lock();
            let values = seen.entry(shard).or_default();
            values.retain(|value| *value != received && !sent.contains(value));
            values.push(received);
        }
    }

    pub(super) async fn permit(&self, is_threshold: bool) -> Option<SemaphorePermit<'_>> {
        let permits = if is_threshold { &self.threshold_permits } else { &self.permits };
        permits.acquire().await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_responses_are_kept_until_a_request_includes_them() {
        let session = CausalSession::default();
        session.absorb(1, "a".into());
        session.absorb(2, "other".into());
        let sent = session.seen_in([1]);
        session.advance(1, &sent, "ab".into());
        session.advance(1, &sent, "ac".into());
        assert_eq!(session.seen_in([1]), ["ab", "ac"]);
        session.advance(1, &session.seen_in([1]), "abc".into());
        assert_eq!(session.seen(), [(1, "abc".into()), (2, "other".into())]);
    }
}
