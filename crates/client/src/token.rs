//! Session token of this client: what it has seen, for its session reads.

use parking_lot::Mutex;
use quorate_proto::v1::{ClusterMap, SessionToken, SessionTokenPart};

/// The merged token of all answers.
#[derive(Debug, Default)]
pub(crate) struct Tokens {
    seen: Mutex<SessionToken>,
}

impl Tokens {
    /// Merges the token of an answer. A token of another history is ignored: the cluster may have
    /// lost data, and with the old token session reads fail until [`Tokens::reset`].
    pub fn note(&self, token: &SessionToken) {
        if self.seen.lock().merge(token).is_err() {
            tracing::warn!("token: of another history; session reads fail until it is reset");
        }
    }

    /// Drops the shards that a map shows to have ended.
    pub fn follow(&self, map: &ClusterMap) {
        let mut seen = self.seen.lock();
        if seen.history == map.history {
            seen.follow(map);
        }
    }

    pub fn whole(&self) -> SessionToken {
        self.seen.lock().clone()
    }

    /// The token of one shard only; none while nothing of it was seen. All of it after an answer
    /// from a newer map than that of `map_epoch`: the shard may have been split or merged.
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
        })
    }

    pub fn reset(&self) {
        *self.seen.lock() = SessionToken::default();
    }
}
