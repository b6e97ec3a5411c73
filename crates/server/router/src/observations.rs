//! What this node's own calls have shown about leaders, silent nodes and failing replicas.
//!
//! A node without a replica of a shard does not observe its elections. Without this memory it would
//! always try the replicas in map order, even if the first one is down.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_raft::{GroupId, NodeId};
use tokio::time::Instant;

/// How long a silent node or a replica with a setback is tried last.
const AVOID_FOR: Duration = Duration::from_secs(5);
/// A request that times out sooner than this does not mark the node as silent.
const TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// Why a replica is tried after the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Setback {
    /// It did not serve a call that needs the leader.
    NotLeader,
    /// It failed a request that another replica may serve.
    Failed,
}

/// The last known leaders, and the nodes and replicas to avoid.
#[derive(Debug, Default)]
pub struct Observations {
    leaders: Mutex<BTreeMap<GroupId, NodeId>>,
    /// When each node last failed to respond.
    silent: Mutex<BTreeMap<NodeId, Instant>>,
    setbacks: Mutex<BTreeMap<(GroupId, NodeId, Setback), Instant>>,
}

impl Observations {
    pub(crate) fn leader(&self, shard: GroupId) -> Option<NodeId> {
        self.leaders.lock().get(&shard).copied()
    }

    /// Whether a node recently failed to respond.
    #[must_use]
    pub fn is_silent(&self, node: NodeId) -> bool {
        self.silent.lock().get(&node).is_some_and(is_recent)
    }

    /// When a replica had a recent setback of this kind.
    #[must_use]
    pub fn setback(&self, shard: GroupId, node: NodeId, kind: Setback) -> Option<Instant> {
        self.setbacks.lock().get(&(shard, node, kind)).copied().filter(is_recent)
    }

    /// Records a response, and the leader that it names. An id of 0 names nothing.
    pub fn record_response(&self, node: NodeId, shard: GroupId, leader: u64) {
        self.silent.lock().remove(&node);
        if shard != GroupId::META && leader != 0 {
            self.leaders.lock().insert(shard, NodeId(leader));
        }
    }

    /// Records that a node could not be reached (`None`) or did not respond within `waited`.
    pub(crate) fn record_silence(&self, node: NodeId, waited: Option<Duration>) {
        if waited.is_none_or(|waited| waited >= TIMEOUT_MIN) {
            self.silent.lock().insert(node, Instant::now());
        }
    }

    /// Records that a node has served as the leader of a shard, or that a follower has named it.
    pub(crate) fn record_leader(&self, shard: GroupId, node: NodeId) {
        self.leaders.lock().insert(shard, node);
        self.setbacks.lock().remove(&(shard, node, Setback::NotLeader));
    }

    /// Makes calls prefer the shard's other replicas for a while.
    pub fn record_setback(&self, shard: GroupId, node: NodeId, kind: Setback) {
        self.setbacks.lock().insert((shard, node, kind), Instant::now());
    }

    /// Forgets what has expired, and the leaders of the shards that `exists` rejects.
    pub(crate) fn prune(&self, exists: impl Fn(GroupId) -> bool) {
        self.leaders.lock().retain(|shard, _| exists(*shard));
        self.silent.lock().retain(|_, at| is_recent(at));
        self.setbacks.lock().retain(|_, at| is_recent(at));
    }
}

fn is_recent(at: &Instant) -> bool {
    at.elapsed() < AVOID_FOR
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(3);

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_is_remembered_for_a_while_or_until_it_answers() {
        let seen = Observations::default();
        assert!(!seen.is_silent(NODE));
        seen.record_silence(NODE, Some(TIMEOUT_MIN / 2));
        assert!(!seen.is_silent(NODE), "it had too little time");
        for answers in [false, true] {
            seen.record_silence(NODE, answers.then_some(TIMEOUT_MIN));
            assert!(seen.is_silent(NODE) && !seen.is_silent(NodeId(4)));
            match answers {
                true => seen.record_response(NODE, GroupId::META, 0),
                false => tokio::time::advance(AVOID_FOR).await,
            }
            assert!(!seen.is_silent(NODE));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn removed_shards_and_nodes_do_not_accumulate() {
        let seen = Observations::default();
        for id in 1..=100 {
            seen.record_response(NODE, GroupId(id), NODE.0);
            seen.record_setback(GroupId(id), NODE, Setback::Failed);
            seen.record_silence(NodeId(id), None);
        }
        tokio::time::advance(AVOID_FOR).await;
        seen.prune(|shard| shard == GroupId(7));
        assert_eq!(*seen.leaders.lock(), [(GroupId(7), NODE)].into());
        assert_eq!(seen.silent.lock().len() + seen.setbacks.lock().len(), 0);
    }
}
