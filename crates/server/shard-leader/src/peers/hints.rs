//! Guesses the leaders of shards whose elections this node does not observe.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_raft::NodeId;

/// The node to try next for each shard.
#[derive(Default)]
pub(super) struct LeaderHints(Mutex<BTreeMap<u64, NodeId>>);

impl LeaderHints {
    /// Picks one of the shard's `replicas`, or returns `None` if there are none.
    pub fn guess(&self, shard: u64, replicas: &[NodeId]) -> Option<Guess<'_>> {
        let mut hints = self.0.lock();
        let at = replicas.iter().position(|node| hints.get(&shard) == Some(node)).unwrap_or(0);
        let node = *replicas.get(at)?;
        hints.insert(shard, node);
        Some(Guess { hints: self, shard, node, next: replicas[(at + 1) % replicas.len()] })
    }
}

/// A guess in use. It moves the hint on when it is dropped, because a call to a paused node ends
/// only by being cancelled.
pub(super) struct Guess<'a> {
    hints: &'a LeaderHints,
    shard: u64,
    pub node: NodeId,
    next: NodeId,
}

impl Guess<'_> {
    /// Records the leader that the response revealed.
    pub fn learn(mut self, leader: NodeId) {
        self.next = leader;
    }
}

impl Drop for Guess<'_> {
    fn drop(&mut self) {
        let mut hints = self.hints.0.lock();
        // Another call may have found the leader meanwhile.
        if let Some(hint) = hints.get_mut(&self.shard).filter(|hint| **hint == self.node) {
            *hint = self.next;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REPLICAS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    #[test]
    fn unanswered_calls_try_the_replicas_in_turn() {
        let hints = LeaderHints::default();
        assert_eq!([(); 4].map(|()| hints.guess(7, &REPLICAS).unwrap().node.0), [1, 2, 3, 1]);
        assert!(hints.guess(7, &[]).is_none());
    }

    #[test]
    fn a_late_failure_does_not_replace_a_known_leader() {
        let hints = LeaderHints::default();
        let slow = hints.guess(7, &REPLICAS);
        hints.guess(7, &REPLICAS).unwrap().learn(NodeId(3));
        drop(slow);
        assert_eq!(hints.guess(7, &REPLICAS).unwrap().node, NodeId(3));
    }
}
