//! What gossip says about each node. These are hints: the map decides membership and ownership.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use quorate_gossip::{Faults, SLOW_SYNC_MS, Slowness};
use quorate_proto::limits::RETENTION_BYTES_DEFAULT;
use quorate_proto::map::voters;
use quorate_proto::raft::v1::{DiskShortage, GossipRecord};
use quorate_proto::v1::{DiskLevel, MapReplica, MemberState, MemberStatus, SlowCause};
use quorate_raft::NodeId;
use tokio::time::Instant;

/// The CPU use, in percent, from which a node counts as loaded.
const LOADED_PERCENT: u32 = 80;

/// The latest gossip. It is empty while some node's version does not gossip.
#[derive(Debug, Default)]
pub struct MemberHints {
    hints: ArcSwap<BTreeMap<NodeId, Hint>>,
    has_tight_disk: AtomicBool,
    faults: ArcSwap<Faults>,
    /// How long the direct probes of each node take.
    pub round_trips: Mutex<BTreeMap<NodeId, RoundTrip>>,
}

/// The round-trip time to a node.
#[derive(Clone, Copy, Debug)]
pub struct RoundTrip {
    /// That of the last probe.
    pub last: Duration,
    /// That without queueing. It falls at once, but rises only by a quarter with each probe.
    pub shortest: Duration,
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
        let hints: BTreeMap<_, _> = hints.collect();
        let has_tight_disk = hints.values().any(|hint| hint.record.disk_tight);
        self.hints.store(Arc::new(hints));
        self.has_tight_disk.store(has_tight_disk, Ordering::Relaxed);
    }

    /// Records how long a direct probe took.
    pub fn record_round_trip(&self, node: NodeId, last: Duration) {
        let mut round_trips = self.round_trips.lock();
        let before = round_trips.get(&node).map_or(last, |it| it.shortest);
        let shortest = last.min(before + before / 4 + Duration::from_millis(1));
        round_trips.insert(node, RoundTrip { last, shortest });
    }

    /// Returns the shortest round-trip time to the farthest node that is alive.
    #[must_use]
    pub fn distance(&self) -> Duration {
        let (hints, round_trips) = (self.hints.load(), self.round_trips.lock());
        let is_alive = |node: &NodeId| hints.get(node).is_some_and(|it| it.absent_since.is_none());
        let alive = round_trips.iter().filter(|(node, _)| is_alive(node));
        alive.map(|(_, it)| it.shortest).max().unwrap_or_default()
    }

    /// Returns the shortest round-trip time to a node, or zero if it is unknown.
    #[must_use]
    pub fn distance_to(&self, node: NodeId) -> Duration {
        self.round_trips.lock().get(&node).map(|it| it.shortest).unwrap_or_default()
    }

    /// Replaces the gray failures.
    pub fn publish_faults(&self, faults: Faults) {
        self.faults.store(Arc::new(faults));
    }

    /// Returns the gray failures.
    #[must_use]
    pub fn faults(&self) -> Arc<Faults> {
        self.faults.load_full()
    }

    /// Returns whether a node, which may be this one, is much slower than most others.
    #[must_use]
    pub fn is_slow(&self, node: NodeId) -> bool {
        self.faults.load().is_slow(node.0)
    }

    /// Returns the details of a slow node, or the default for any other.
    #[must_use]
    pub fn slowness(&self, node: NodeId) -> Slowness {
        self.faults.load().slow.get(&node.0).copied().unwrap_or_default()
    }

    /// Ranks a node as healthy (0), recently slow, or slow.
    #[must_use]
    pub fn slowness_rank(&self, node: NodeId) -> u8 {
        let faults = self.faults.load();
        u8::from(faults.was_slow(node.0)) + u8::from(faults.is_slow(node.0))
    }

    /// Returns whether a live node reports syncs that may make its disk count as slow.
    #[must_use]
    pub fn has_long_syncs(&self) -> bool {
        let hints = self.hints.load();
        hints.values().any(|it| it.absent_since.is_none() && it.record.sync_ms >= SLOW_SYNC_MS)
    }

    /// Returns whether this node's link to `peer` is closed or silent in either direction.
    #[must_use]
    pub fn is_link_down(&self, peer: NodeId) -> bool {
        self.faults.load().unreachable.contains(&peer.0)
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

    /// Returns whether any node's disk is close to its reserve. It is cheap enough for every write.
    #[must_use]
    pub fn has_tight_disk(&self) -> bool {
        self.has_tight_disk.load(Ordering::Relaxed)
    }

    /// Returns what a running node needs if its disk is close to its reserve.
    #[must_use]
    pub fn disk_shortage(&self, node: NodeId) -> Option<DiskShortage> {
        let hints = self.hints.load();
        let hint = hints.get(&node).filter(|it| it.record.disk_tight && !self.is_down(node))?;
        // An older node gives no details.
        Some(hint.record.disk_shortage.unwrap_or(DiskShortage {
            soft_history_limit: Some(RETENTION_BYTES_DEFAULT),
            ..DiskShortage::default()
        }))
    }

    /// Returns the level of a node's disk, which is `Ok` unless the node has reported another.
    #[must_use]
    pub fn disk_level(&self, node: NodeId) -> quorate_storage::DiskLevel {
        match self.disk_shortage(node).unwrap_or_default().level() {
            DiskLevel::Unspecified | DiskLevel::Ok => quorate_storage::DiskLevel::Ok,
            DiskLevel::Low => quorate_storage::DiskLevel::Low,
            DiskLevel::Critical => quorate_storage::DiskLevel::Critical,
        }
    }

    /// Returns a follower whose reserve is in use, if the group has no majority without those.
    pub(crate) fn needed_full_disk(
        &self,
        replicas: &[MapReplica],
        leader: NodeId,
    ) -> Option<NodeId> {
        let followers = || voters(replicas).map(|it| NodeId(it.node_id)).filter(|it| *it != leader);
        let is_full = |node: &NodeId| self.disk_level(*node) != quorate_storage::DiskLevel::Ok;
        let lacking = followers().filter(|node| is_full(node) || self.is_down(*node)).count();
        followers().find(is_full).filter(|_| lacking * 2 >= voters(replicas).count())
    }

    /// Returns whether a node is down and was last alive at least `period` ago.
    #[must_use]
    pub fn is_down_for(&self, node: NodeId, period: Duration) -> bool {
        self.is_down(node) && self.allows_repair(node, period)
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
        let (faults, cause) = (self.faults.load(), self.slowness(node).cause);
        let sync = Some(Duration::from_millis(record.sync_ms.into())).filter(|it| !it.is_zero());
        MemberStatus {
            node_id: node.0,
            state: record.state,
            state_for: state_since.elapsed().try_into().ok(),
            map_epoch: record.map_epoch,
            load: record.load,
            free_bytes: record.free_bytes,
            cannot_reach: record.cannot_reach.clone(),
            slow_sync: sync.filter(|_| cause == SlowCause::Syncs).and_then(|it| it.try_into().ok()),
            avoided_by_leaders: faults.avoids(node.0),
            slow_cause: cause.into(),
            faulty_links: faults.faulty_links(node.0).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_follower_matters_only_if_the_majority_needs_it() {
        let replicas = [1, 2, 3].map(|node_id| MapReplica { node_id, ..Default::default() });
        let needed = |full: &[u64], down: &[u64]| {
            let low = DiskShortage { level: DiskLevel::Low.into(), ..Default::default() };
            let hints = MemberHints::default();
            hints.publish(&[1, 2, 3].map(|node_id| {
                let state =
                    if down.contains(&node_id) { MemberState::Down } else { MemberState::Alive };
                let (state, disk_tight) = (state.into(), full.contains(&node_id));
                let disk_shortage = disk_tight.then_some(low);
                GossipRecord { node_id, state, disk_tight, disk_shortage, ..Default::default() }
            }));
            hints.needed_full_disk(&replicas, NodeId(1))
        };
        assert_eq!([needed(&[2], &[]), needed(&[], &[2, 3]), needed(&[2], &[2])], [None; 3]);
        assert_eq!([needed(&[2, 3], &[]), needed(&[2], &[3])], [Some(NodeId(2)); 2]);
    }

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
