//! Decides whose shortage of disk space limits a shard's history. A trim affects every replica, so
//! a node's limit counts only if a majority depends on that node.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::map::voters;
use quorate_proto::v1::{ClusterMap, DiskLevel, MapReplica};
use quorate_raft::{GroupId, NodeId};
use quorate_router::members::MemberHints;
use tokio::time::Instant;

/// How long a node that is down still counts as having space, so that a restart costs no history.
const RESTART_GRACE: Duration = Duration::from_secs(30);

/// How often the hard limits are worked out, which visits every group.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// The bytes of history that a shard's disks allow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Room {
    /// The limit on what is kept beyond a configured retention.
    pub soft: Option<u64>,
    /// The limit on all of it.
    pub hard: Option<u64>,
}

/// When a voter has space, from worst to best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HasSpace {
    Never,
    WithLimit(u64),
    Always,
}

/// Caches the hard limits of the nodes that some group needs for its majority.
#[derive(Default)]
pub(super) struct DiskLimits {
    needed: Mutex<Option<(Instant, BTreeMap<u64, u64>)>>,
}

impl DiskLimits {
    /// Returns the room of a shard that the local node, `leader`, leads.
    pub fn room(
        &self,
        hints: &MemberHints,
        map: &ClusterMap,
        leader: NodeId,
        shard: GroupId,
    ) -> Room {
        if !hints.has_tight_disk() {
            return Room::default();
        }
        let shortage = |node| hints.disk_shortage(node).unwrap_or_default();
        // Such a follower would receive a trim only after it has got space in another way.
        let is_stopped = |node| node != leader && shortage(node).level() == DiskLevel::Critical;
        let soft = |node| match shortage(node).soft_history_limit {
            Some(limit) if !is_stopped(node) => HasSpace::WithLimit(limit),
            _ => HasSpace::Always,
        };
        let hard = |node| match shortage(node).hard_history_limit {
            Some(_) if is_stopped(node) => HasSpace::Never,
            Some(limit) => HasSpace::WithLimit(limit),
            None if shortage(node).full_without_history => HasSpace::Never,
            None if hints.is_down_for(node, RESTART_GRACE) => HasSpace::Never,
            None => HasSpace::Always,
        };
        let mut cached = self.needed.lock();
        cached.take_if(|(at, _)| at.elapsed() >= REFRESH_INTERVAL);
        // One shard's history can fill a disk that another group needs.
        let (_, limits) = cached.get_or_insert_with(|| {
            (Instant::now(), map.groups().flat_map(|(_, it)| needed(it, hard)).collect())
        });
        let replicas = map.replicas_of(shard.0);
        Room {
            soft: needed(replicas, soft).into_iter().map(|(_, limit)| limit).min(),
            hard: replicas.iter().filter_map(|it| limits.get(&it.node_id).copied()).min(),
        }
    }
}

/// Returns the nodes and limits of the majority that has the most space, or nothing if no limits
/// would give a majority space.
fn needed(replicas: &[MapReplica], has_space: impl Fn(NodeId) -> HasSpace) -> Vec<(u64, u64)> {
    let nodes = voters(replicas).map(|it| (Reverse(has_space(NodeId(it.node_id))), it.node_id));
    let (mut nodes, mut limits) = (Vec::from_iter(nodes), Vec::new());
    nodes.sort_unstable();
    nodes.truncate(nodes.len() / 2 + 1);
    for (Reverse(space), node) in nodes {
        match space {
            HasSpace::Never => return Vec::new(),
            HasSpace::WithLimit(limit) => limits.push((node, limit)),
            HasSpace::Always => {}
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use quorate_proto::limits::RETENTION_BYTES_DEFAULT;
    use quorate_proto::raft::v1::{DiskShortage, GossipRecord};
    use quorate_proto::v1::{MapShard, MemberState};

    use self::Node::{Down, Fine, Full, Low, Older, Stopped};
    use super::*;

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Node {
        Fine,
        /// Has this soft and hard limit.
        Low(u64),
        Full,
        Stopped,
        Down,
        Older,
    }

    fn hints(nodes: &[Node]) -> MemberHints {
        let records = (1..).zip(nodes).map(|(node_id, node)| {
            let shortage = |level: DiskLevel, limit: Option<u64>| DiskShortage {
                level: level.into(),
                soft_history_limit: limit,
                hard_history_limit: limit,
                full_without_history: limit.is_none(),
            };
            let disk_shortage = match *node {
                Low(limit) => Some(shortage(DiskLevel::Low, Some(limit))),
                Full => Some(shortage(DiskLevel::Low, None)),
                Stopped => Some(shortage(DiskLevel::Critical, Some(0))),
                Fine | Down | Older => None,
            };
            let state = if *node == Down { MemberState::Down } else { MemberState::Alive };
            let (state, disk_tight) = (state.into(), !matches!(node, Fine | Down));
            GossipRecord { node_id, state, disk_tight, disk_shortage, ..Default::default() }
        });
        let hints = MemberHints::default();
        hints.publish(&Vec::from_iter(records));
        hints
    }

    /// Returns the room of a shard on nodes 1 to 3, of which the first leads.
    fn room(hints: &MemberHints, meta: [u64; 3]) -> Room {
        let on = |nodes: [u64; 3]| {
            nodes.map(|node_id| MapReplica { node_id, ..Default::default() }).to_vec()
        };
        let shards = vec![MapShard { id: 1, replicas: on([1, 2, 3]), ..Default::default() }];
        let map = ClusterMap { shards, meta_replicas: on(meta), ..Default::default() };
        DiskLimits::default().room(hints, &map, NodeId(1), GroupId(1))
    }

    #[test]
    fn a_limit_counts_only_if_it_gives_a_majority_space() {
        for (nodes, soft, hard) in [
            ([Low(5), Fine, Fine], None, None),
            ([Fine, Low(5), Fine], None, None),
            ([Fine, Older, Fine], None, None),
            ([Fine, Older, Older], Some(RETENTION_BYTES_DEFAULT), None),
            ([Fine, Low(5), Low(9)], Some(9), Some(9)),
            ([Low(7), Low(5), Low(9)], Some(7), Some(7)),
            ([Fine, Low(5), Full], None, Some(5)),
            ([Fine, Low(5), Stopped], None, Some(5)),
            ([Low(5), Full, Full], None, None),
            ([Fine, Stopped, Stopped], None, None),
        ] {
            assert_eq!(room(&hints(&nodes), [1, 2, 3]), Room { soft, hard }, "{nodes:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_costs_no_history_but_a_longer_outage_can() {
        let hints = hints(&[Fine, Low(5), Down]);
        assert_eq!(room(&hints, [1, 2, 3]), Room::default());
        tokio::time::advance(RESTART_GRACE).await;
        assert_eq!(room(&hints, [1, 2, 3]).hard, Some(5));
    }

    #[test]
    fn a_history_does_not_cost_another_group_its_majority() {
        let hints = hints(&[Fine, Fine, Low(5), Full, Fine]);
        assert_eq!([[1, 4, 5], [3, 4, 5]].map(|meta| room(&hints, meta).hard), [None, Some(5)]);
    }
}
