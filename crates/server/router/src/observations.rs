//! A cache of shard leaders and unreachable nodes, learned from forwarded requests.
//!
//! A node without a replica of a shard does not observe its elections. Without this cache it would
//! always try the replicas in map order, even if the first one is down.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::limits::SHARDS_MAX;
use quorate_proto::v1::{Failure, Receipt};
use quorate_raft::NodeId;
use tokio::time::Instant;

/// How long an unreachable node is tried last.
const UNREACHABLE_TTL: Duration = Duration::from_secs(5);
/// A request that times out sooner than this does not mark the node as unreachable.
const TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// Splits and merges keep retiring shards, so a table starts again once it has this many.
const ENTRIES_MAX: usize = 2 * SHARDS_MAX as usize;

/// The last known leaders and unreachable nodes. Bounded by the limits of shards and nodes.
#[derive(Debug, Default)]
pub struct LeaderCache {
    /// Keyed by shard id.
    leaders: Mutex<BTreeMap<u64, NodeId>>,
    /// Unreachable nodes, with the time at which each entry expires.
    unreachable: Mutex<BTreeMap<NodeId, Instant>>,
    /// The shards whose leader was missed by the last guess.
    searches: Mutex<BTreeMap<u64, Search>>,
}

/// The progress of the search for a shard's leader among its replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Search {
    /// Counts through the replicas. The likeliest may respond and yet know no leader.
    turn: usize,
    /// Whether the last replica named a leader, which is now the likeliest.
    has_hint: bool,
}

impl Search {
    /// Picks one of `replicas`, which are ordered by likelihood.
    pub fn pick(self, replicas: &[NodeId]) -> Option<NodeId> {
        let turn = if self.has_hint { 0 } else { self.turn };
        Some(replicas[turn.checked_rem(replicas.len())?])
    }
}

impl LeaderCache {
    /// The last known leader of a shard.
    #[must_use]
    pub fn leader(&self, shard: u64) -> Option<NodeId> {
        self.leaders.lock().get(&shard).copied()
    }

    /// Whether a node recently failed to respond.
    #[must_use]
    pub fn is_unreachable(&self, node: NodeId) -> bool {
        self.unreachable.lock().get(&node).is_some_and(|until| Instant::now() < *until)
    }

    /// Records a successful response, whose receipt may name the leader.
    pub fn record_success(&self, node: NodeId, receipt: Option<&Receipt>) {
        self.unreachable.lock().remove(&node);
        if let Some(receipt) = receipt {
            self.learn(receipt.shard, receipt.leader_node_id);
        }
    }

    /// Records an error response, which may name the leader.
    pub(crate) fn record_failure(&self, node: NodeId, failure: &Failure) {
        self.unreachable.lock().remove(&node);
        self.learn(failure.shard, failure.leader_node_id);
    }

    /// Records that a node could not be reached (`None`) or did not respond within `waited`.
    pub(crate) fn record_unreachable(&self, node: NodeId, waited: Option<Duration>) {
        if waited.is_none_or(|waited| waited >= TIMEOUT_MIN) {
            self.unreachable.lock().insert(node, Instant::now() + UNREACHABLE_TTL);
        }
    }

    pub(crate) fn search(&self, shard: u64) -> Search {
        self.searches.lock().get(&shard).copied().unwrap_or_default()
    }

    /// Records that `node` has served a call as the leader of a shard.
    pub(crate) fn record_hit(&self, shard: u64, node: NodeId) {
        self.searches.lock().remove(&shard);
        self.learn(shard, node.0);
    }

    /// Records that the node which `search` picked was not the leader, or did not respond.
    pub(crate) fn record_miss(&self, shard: u64, search: Search, named_leader: bool) {
        let mut searches = self.searches.lock();
        let now = with_room(&mut searches).entry(shard).or_default();
        // Concurrent calls advance the search once, so that they skip no replica.
        if *now == search {
            *now = match named_leader && !search.has_hint {
                true => Search { has_hint: true, ..search },
                false => Search { turn: search.turn.wrapping_add(1), has_hint: false },
            };
        }
    }

    fn learn(&self, shard: u64, leader: u64) {
        if shard != 0 && leader != 0 {
            with_room(&mut self.leaders.lock()).insert(shard, NodeId(leader));
        }
    }
}

fn with_room<T>(by_shard: &mut BTreeMap<u64, T>) -> &mut BTreeMap<u64, T> {
    if by_shard.len() >= ENTRIES_MAX {
        by_shard.clear();
    }
    by_shard
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(3);

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_remembered_for_a_while_or_until_it_answers() {
        let cache = LeaderCache::default();
        assert!(!cache.is_unreachable(NODE));
        cache.record_unreachable(NODE, Some(TIMEOUT_MIN / 2));
        assert!(!cache.is_unreachable(NODE), "it had too little time");
        for answers in [false, true] {
            cache.record_unreachable(NODE, answers.then_some(TIMEOUT_MIN));
            assert!(cache.is_unreachable(NODE) && !cache.is_unreachable(NodeId(4)));
            match answers {
                true => cache.record_success(NODE, None),
                false => tokio::time::advance(UNREACHABLE_TTL).await,
            }
            assert!(!cache.is_unreachable(NODE));
        }
    }

    #[test]
    fn retired_shards_do_not_accumulate() {
        let cache = LeaderCache::default();
        for shard in 1..=3 * ENTRIES_MAX as u64 {
            cache.record_hit(shard, NODE);
            cache.record_miss(shard, Search::default(), false);
            assert_eq!(cache.leader(shard), Some(NODE));
        }
        assert!(cache.leaders.lock().len().max(cache.searches.lock().len()) <= ENTRIES_MAX);
    }

    #[test]
    fn the_leader_is_learned_from_receipts_and_failures() {
        let cache = LeaderCache::default();
        let receipt = Receipt { shard: 2, leader_node_id: 4, ..Receipt::default() };
        cache.record_success(NODE, Some(&receipt));
        cache.record_failure(NODE, &Failure { shard: 5, leader_node_id: 6, ..Failure::default() });
        cache.record_failure(NODE, &Failure { shard: 2, ..Failure::default() });
        let leaders = [2, 5, 7].map(|shard| cache.leader(shard));
        assert_eq!(leaders, [Some(NodeId(4)), Some(NodeId(6)), None]);
    }
}
