//! Derives the transport's configuration and initial peers from the node's settings.

use std::collections::BTreeMap;

use quorate_config::Config;
use quorate_proto::ids::Incarnation;
use quorate_raft::NodeId;
use quorate_transport::{PeerTarget, PeerTargets, TransportConfig};

/// Returns the peers to dial before there is a map: those in `--initial-cluster`.
#[must_use]
pub(crate) fn initial_targets(
    config: &Config,
    members: &BTreeMap<NodeId, Incarnation>,
) -> PeerTargets {
    let initial_targets = members.iter().filter_map(|(node, incarnation)| {
        let address = config.initial_cluster.get(node)?.to_string();
        Some((*node, PeerTarget { address, incarnation: *incarnation }))
    });
    initial_targets.collect()
}

/// Returns the transport configuration for a cluster of `nodes` nodes.
pub(crate) fn transport_config(config: &Config, nodes: usize) -> TransportConfig {
    let peers = nodes.saturating_sub(1).max(1);
    let own =
        TransportConfig::new(config.advertise.to_string(), config.advertise_client.to_string());
    TransportConfig {
        // Divide the transport's memory share among the peers. A queue should hold the node's
        // window of large writes, because each dropped message makes its leader repeat others.
        bulk_queue_bytes: (config.memory.transport_queue as usize / peers).clamp(2 << 20, 16 << 20),
        name: config.name.clone(),
        labels: config.locality.clone(),
        etcd_urls: config.announced_etcd_urls(),
        holds_cluster_version: config.hold_cluster_version,
        seeds: config.initial_cluster.iter().map(|(node, at)| (*node, at.to_string())).collect(),
        ..own
    }
}
