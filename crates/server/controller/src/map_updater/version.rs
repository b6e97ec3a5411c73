//! Computes the cluster version: the highest feature level that every node supports.
//!
//! The version is stored in the map and never decreases. New formats are gated on it, so an upgrade
//! can be rolled back while any node is still old or has `--hold-cluster-version`. Once it has
//! risen, peers reject an older binary, and that binary exits if it finds the version in its map.

use std::collections::BTreeMap;
use std::time::Instant;

use quorate_proto::ids::Incarnation;
use quorate_proto::v1::{ClusterMap, MapNode};
use quorate_proto::version::{HOLDABLE_LEVEL, feature_level};
use quorate_raft::NodeId;
use quorate_transport::PeerHello;

/// Returns the version that `map` should have. `own_hold` is the setting of the node `own`.
///
/// A hold is not stored: its node blocks the rise while it is disconnected, like any other.
pub(super) fn next_version(
    map: &ClusterMap,
    own: NodeId,
    own_hold: bool,
    connected: &BTreeMap<NodeId, (PeerHello, Instant)>,
) -> u32 {
    let holds = |node: &MapNode| match connected.get(&NodeId(node.id)) {
        _ if node.id == own.0 => own_hold,
        peer => peer.is_some_and(|(hello, _)| hello.holds_cluster_version),
    };
    let is_held = map.nodes.iter().filter(|node| !node.is_gone()).any(holds);
    if is_held && map.cluster_version >= HOLDABLE_LEVEL {
        return map.cluster_version;
    }
    map.cluster_version.max(min_feature_level(&map.nodes, own, connected))
}

/// Returns the lowest feature level among `nodes`, or 0 if one is disconnected, because it may
/// return with an older binary.
pub(super) fn min_feature_level(
    nodes: &[MapNode],
    own: NodeId,
    connected: &BTreeMap<NodeId, (PeerHello, Instant)>,
) -> u32 {
    let level_of = |node: &MapNode| match connected.get(&NodeId(node.id)) {
        _ if node.id == own.0 => feature_level(),
        Some((hello, _))
            if Incarnation::from_bytes(&node.incarnation) == Some(hello.incarnation) =>
        {
            hello.feature_version
        }
        _ => 0,
    };
    nodes.iter().filter(|node| !node.is_gone()).map(level_of).min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_proto::v1::MapNodeState;
    use quorate_proto::version::FEATURE_LEVEL;
    use quorate_transport::StartId;

    use super::*;

    fn node(id: u64) -> MapNode {
        MapNode { id, incarnation: vec![id as u8; 16].into(), ..MapNode::default() }
    }

    /// A peer of this level; `directory` is the node whose incarnation it has.
    fn peer(id: u64, directory: u64, feature_version: u32) -> (NodeId, (PeerHello, Instant)) {
        let hello = PeerHello {
            node: NodeId(id),
            incarnation: Incarnation::from_bytes(&[directory as u8; 16]).unwrap(),
            boot_counter: 1,
            start: StartId(id),
            log_sequence: 0,
            uptime: Duration::ZERO,
            map_epoch: 1,
            wire_versions: (2, 2),
            feature_version,
            holds_cluster_version: false,
            build: String::new(),
            peer_address: String::new(),
            client_address: String::new(),
            name: String::new(),
            labels: BTreeMap::new(),
            etcd_urls: BTreeMap::new(),
        };
        (NodeId(id), (hello, Instant::now()))
    }

    #[test]
    fn the_version_is_what_every_node_of_the_map_announces_now() {
        let nodes = [node(1), node(2), node(3)];
        let level =
            |peers: &[_]| min_feature_level(&nodes, NodeId(1), &peers.iter().cloned().collect());
        let newer = FEATURE_LEVEL + 1;
        assert_eq!(level(&[peer(2, 2, newer), peer(3, 3, newer)]), FEATURE_LEVEL, "its own");
        assert_eq!(level(&[peer(2, 2, newer), peer(3, 3, 1)]), 1, "one node is old");
        assert_eq!(level(&[peer(2, 2, newer)]), 0, "node 3 may be anything");
        assert_eq!(level(&[peer(2, 2, newer), peer(3, 9, newer)]), 0, "another directory");
        assert_eq!(level(&[peer(2, 2, newer), peer(3, 3, newer), peer(4, 4, 1)]), FEATURE_LEVEL);
    }

    #[test]
    fn any_member_holds_the_version_unless_the_cluster_is_being_founded() {
        let next = |cluster_version, holder: u64| {
            let removed = MapNode { state: MapNodeState::Removed.into(), ..node(3) };
            let nodes = vec![node(1), node(2), removed];
            let map = ClusterMap { cluster_version, nodes, ..ClusterMap::default() };
            let mut peers = BTreeMap::from([2, 3].map(|id| peer(id, id, FEATURE_LEVEL)));
            for (id, (hello, _)) in &mut peers {
                hello.holds_cluster_version = id.0 == holder;
            }
            next_version(&map, NodeId(1), holder == 1, &peers)
        };
        for old in [HOLDABLE_LEVEL, FEATURE_LEVEL - 1] {
            assert_eq!([1, 2].map(|holder| next(old, holder)), [old; 2]);
            assert_eq!(next(old, 3), FEATURE_LEVEL, "node 3 is no member");
        }
        assert_eq!(next(1, 1), FEATURE_LEVEL, "a founder was unreachable at first");
    }
}
