//! What gossip says about each node. These are hints: the map decides membership and ownership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use quorate_proto::raft::v1::GossipRecord;
use quorate_proto::v1::{MemberState, MemberStatus};
use quorate_raft::NodeId;
use tokio::time::Instant;

/// The CPU use, in percent, from which a node counts as loaded.
const LOADED_PERCENT: u32 = 80;

/// The latest gossip. It is empty while some node's version does not gossip.
#[derive(Debug, Default)]
pub struct MemberHints {
    hints: ArcSwap<BTreeMap<NodeId, Hint>>,
    /// How long the last direct probe of each node took.
    pub round_trips: Mutex<BTreeMap<NodeId, Duration>>,
}

#[derive(Debug)]
struct Hint {
    record: GossipRecord,
    state_since: Instant,
    /// When the node ceased to be alive; `None` while it is.
    absent_since: Option<Instant>,
}

impl MemberHints {
    /// Replaces all hints. Only one task may call this.
    pub fn publish<'a>(&self, records: impl IntoIterator<Item = &'a GossipRecord>) {
        let (before, now) = (self.hints.load(), Instant::now());
        let hints = records.into_iter().map(|record| {
            let node = NodeId(record.node_id);
            let known = before.get(&node).filter(|it| it.record.incarnation == record.incarnation);
            let unchanged = known.filter(|it| it.record.state == record.state);
            let state_since = unchanged.map_or(now, |it| it.state_since);
            let absent_since = (record.state() != MemberState::Alive)
                .then(|| known.and_then(|it| it.absent_since).unwrap_or(now));
            (node, Hint { record: record.clone(), state_since, absent_since })
        });
        self.hints.store(Arc::new(hints.collect()));
    }

    /// Returns a node's liveness, or `None` if gossip does not cover it.
    #[must_use]
    pub fn state(&self, node: NodeId) -> Option<MemberState> {
        self.hints.load().get(&node).map(|hint| hint.record.state())
    }

    /// Returns whether a node is down or has shut down.
    #[must_use]
    pub fn is_down(&self, node: NodeId) -> bool {
        matches!(self.state(node), Some(MemberState::Down | MemberState::Left))
    }

    /// Returns whether a node is short of CPU.
    #[must_use]
    pub fn is_loaded(&self, node: NodeId) -> bool {
        self.hints.load().get(&node).is_some_and(|hint| hint.record.load >= LOADED_PERCENT)
    }

    /// Returns whether a running node's disk is close to its reserve.
    #[must_use]
    pub fn is_disk_tight(&self, node: NodeId) -> bool {
        self.hints.load().get(&node).is_some_and(|it| it.record.disk_tight) && !self.is_down(node)
    }

    /// Returns whether a node is down and was last alive at least `period` ago. Gossip does not
    /// object to the repair of a node that it does not cover.
    #[must_use]
    pub fn allows_repair(&self, node: NodeId, period: Duration) -> bool {
        self.hints.load().get(&node).is_none_or(|hint| {
            self.is_down(node) && hint.absent_since.is_some_and(|since| since.elapsed() >= period)
        })
    }

    /// Returns the map epoch of a node that is alive.
    #[must_use]
    pub fn map_epoch(&self, node: NodeId) -> Option<u64> {
        let hints = self.hints.load();
        hints.get(&node).filter(|it| it.absent_since.is_none()).map(|it| it.record.map_epoch)
    }

    /// Describes a node for `GetStatus`.
    #[must_use]
    pub fn status(&self, node: NodeId) -> MemberStatus {
        let hints = self.hints.load();
        let Some(Hint { record, state_since, .. }) = hints.get(&node) else {
            return MemberStatus { node_id: node.0, ..MemberStatus::default() };
        };
        MemberStatus {
            node_id: node.0,
            state: record.state,
            state_for: state_since.elapsed().try_into().ok(),
            map_epoch: record.map_epoch,
            load: record.load,
            free_bytes: record.free_bytes,
            cannot_reach: record.cannot_reach.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repair_needs_a_node_that_is_down_and_was_absent_for_the_whole_period() {
        let (hints, period) = (MemberHints::default(), Duration::from_secs(60));
        assert!(hints.allows_repair(NodeId(3), period), "the node does not gossip");
        for (state, at_once, later) in [
            (MemberState::Alive, false, false),
            (MemberState::Suspect, false, false),
            (MemberState::Down, true, true),
            (MemberState::Alive, false, false),
            (MemberState::Left, false, true),
        ] {
            let record = GossipRecord { node_id: 3, state: state.into(), ..Default::default() };
            hints.publish([&record]);
            assert_eq!(hints.allows_repair(NodeId(3), period), at_once, "{state:?}");
            tokio::time::advance(period).await;
            assert_eq!(hints.allows_repair(NodeId(3), period), later, "{state:?}");
        }
    }
}
