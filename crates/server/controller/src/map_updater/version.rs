//! Computes the cluster version: the highest feature level that every node supports.
//!
//! The version is stored in the map and never decreases. New formats are gated on it, so an upgrade
//! can be rolled back while any node is still old. Once it has risen, peers reject an older binary,
//! and that binary exits if it finds the version in its own map.

use std::collections::BTreeMap;
use std::time::Instant;

use quorate_proto::ids::Incarnation;
use quorate_proto::v1::MapNode;
use quorate_proto::version::feature_level;
use quorate_raft::NodeId;
use quorate_transport::PeerHello;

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
}
