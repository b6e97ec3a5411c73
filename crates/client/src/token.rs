//! The client's session token: the highest log index it has seen in each shard. Session reads send
//! it to get read-your-writes and monotonic reads.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_proto::v1::{ClusterMap, SessionToken, SessionTokenPart};

/// The merged session tokens of all responses.
#[derive(Debug, Default)]
pub(crate) struct TokenTracker {
    seen: Mutex<SessionToken>,
    /// At least `seen.log_time`. Every write reads it without the lock.
    log_time: AtomicU64,
}

impl TokenTracker {
    /// Merges the token of a response. A token from a different history is ignored: the cluster may
    /// have lost data, so session reads must fail until [`TokenTracker::reset`] is called.
    pub fn merge(&self, token: &SessionToken) {
        let mut seen = self.seen.lock();
        if seen.merge(token).is_err() {
            tracing::warn!(
                "session token: cluster history changed; session reads fail until it is reset"
            );
        }
        self.observe_time(seen.log_time);
    }

    /// Orders later writes after `time`.
    pub fn observe_time(&self, time: u64) {
        self.log_time.fetch_max(time, Ordering::Relaxed);
    }

    /// Returns the greatest log time seen, or 0.
    pub fn log_time(&self) -> u64 {
        self.log_time.load(Ordering::Relaxed)
    }

    /// Drops the entries of shards that have been split, merged or dropped since the map `old`.
    pub fn follow(&self, old: &ClusterMap, map: &ClusterMap) {
        let mut seen = self.seen.lock();
        if seen.history != map.history {
            return;
        }
        seen.follow(map);
        // A keyspace that a partial map lacks may only be hidden.
        if !map.partial {
            let dropped = old.keyspace_shards.iter().filter(|s| map.keyspace(s.keyspace).is_none());
            let dropped: HashSet<u64> = dropped.map(|shard| shard.id).collect();
            seen.parts.retain(|part| !dropped.contains(&part.shard));
        }
    }

    pub fn get(&self) -> SessionToken {
        self.seen.lock().clone()
    }

    /// Returns the token reduced to `shard`, or `None` if that shard has not been seen. If the
    /// token is newer than `map_epoch`, returns all of it, as the shard may have been split or
    /// merged.
    pub fn of_shard(&self, shard: u64, map_epoch: u64) -> Option<SessionToken> {
        let seen = self.seen.lock();
        if seen.map_epoch > map_epoch {
            return Some(seen.clone());
        }
        let index = seen.index_of(shard);
        (index != 0).then(|| SessionToken {
            cluster_id: seen.cluster_id.clone(),
            history: seen.history.clone(),
            map_epoch: seen.map_epoch,
            parts: vec![SessionTokenPart { shard, index }],
            log_time: seen.log_time,
        })
    }

    pub fn reset(&self) {
        let mut seen = self.seen.lock();
        *seen = SessionToken::default();
        self.log_time.store(0, Ordering::Relaxed);
    }
}
