//! The peers that this node should connect to, and those that are connected.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;
use quorate_proto::ids::Incarnation;
use quorate_proto::v1::ClusterMap;
use quorate_raft::NodeId;
use quorate_transport::{PeerHello, PeerTarget, PeerTargets};
use tokio::sync::watch;

/// The connected peers and what they announced in their handshakes.
#[derive(Debug, Default)]
pub struct ConnectedPeers {
    hellos: Mutex<BTreeMap<NodeId, (PeerHello, Instant)>>,
    changed: watch::Sender<()>,
}

impl ConnectedPeers {
    /// Records that `node` has connected.
    pub fn insert(&self, node: NodeId, hello: PeerHello) {
        self.hellos.lock().insert(node, (hello, Instant::now()));
        self.changed.send_replace(());
    }

    /// Records that `node` has disconnected.
    pub fn remove(&self, node: NodeId) {
        self.hellos.lock().remove(&node);
        self.changed.send_replace(());
    }

    /// Returns each peer's latest hello and the time at which it connected.
    pub(crate) fn connected(&self) -> BTreeMap<NodeId, (PeerHello, Instant)> {
        self.hellos.lock().clone()
    }

    /// Returns a receiver that is notified when a peer connects or disconnects.
    pub fn watch(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

/// Returns the nodes to dial. Skips those without an address, which a removed node may lack.
#[must_use]
pub fn peer_targets(map: &ClusterMap) -> PeerTargets {
    map.nodes
        .iter()
        .filter(|node| !node.peer_address.is_empty())
        .filter_map(|node| {
            let incarnation = Incarnation::from_bytes(&node.incarnation)?;
            Some((NodeId(node.id), PeerTarget { address: node.peer_address.clone(), incarnation }))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{MapNode, MapNodeState};

    use super::*;

    #[test]
    fn a_node_without_an_address_is_not_dialled() {
        let node = |id: u64, address: &str| MapNode {
            id,
            peer_address: address.to_owned(),
            incarnation: vec![id as u8; 16].into(),
            ..MapNode::default()
        };
        let removed = MapNode { state: MapNodeState::Removed.into(), ..node(2, "") };
        let nodes = vec![node(1, "n1:7411"), removed, node(3, "n3:7411")];
        let peers = peer_targets(&ClusterMap { nodes, ..ClusterMap::default() });
        assert_eq!(peers.into_keys().collect::<Vec<_>>(), [NodeId(1), NodeId(3)]);
    }
}
