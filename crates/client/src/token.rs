//! The client's session token: the highest log index it has seen in each shard. Session reads send
//! it to get read-your-writes and monotonic reads.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use quorate_proto::v1::{ClusterMap, SessionToken, SessionTokenPart};

use crate::router::Router;

/// The merged session tokens of all responses.
#[derive(Debug, Default)]
pub(crate) struct TokenTracker {
    seen: Mutex<SessionToken>,
    /// At least `seen.log_time`. Every write reads it without the lock.
    log_time: AtomicU64,
    /// The greatest history mark seen, which may not be known to descend from that in `seen`.
    newest_mark: AtomicU64,
}

impl TokenTracker {
    /// Merges the token of a response. A token from a different history is ignored: the cluster may
    /// have lost data, so session reads must fail until [`TokenTracker::reset`] is called.
    pub fn merge(&self, token: &SessionToken, router: &Router) {
        let mut seen = self.seen.lock();
        let mark = seen.history_mark;
        if seen.merge(token).is_err() {
            tracing::warn!(
                "session token: cluster history changed; session reads fail until it is reset"
            );
        } else if mark != 0 && mark != token.history_mark {
            let table = router.table();
            self.newest_mark.fetch_max(token.history_mark, Ordering::Relaxed);
            seen.history_mark =
                if table.map.rules_out(token.history_mark) { token.history_mark } else { mark };
            self.advance_mark(&mut seen, &table.map);
        }
        self.observe_time(seen.log_time);
    }

    /// Replaces the token's mark only with a descendant, so that no response hides a rollback.
    fn advance_mark(&self, seen: &mut SessionToken, map: &ClusterMap) {
        let newest = self.newest_mark.load(Ordering::Relaxed);
        if map.descends_from(seen.history_mark) && map.descends_from(newest) {
            seen.history_mark = seen.history_mark.max(newest);
        }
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
        self.advance_mark(&mut seen, map);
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
            history_mark: seen.history_mark,
        })
    }

    pub fn reset(&self) {
        let mut seen = self.seen.lock();
        *seen = SessionToken::default();
        self.newest_mark.store(0, Ordering::Relaxed);
        self.log_time.store(0, Ordering::Relaxed);
    }
}
