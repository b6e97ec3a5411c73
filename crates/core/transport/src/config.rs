//! What a node tells its transport: the settings, its identity and its peers.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::ids::{ClusterId, Incarnation};
use quorate_raft::NodeId;

use super::peer_auth::PeerCredentials;

/// Transport settings. The defaults are meant to suit every cluster.
#[derive(Clone, Debug)]
pub struct TransportConfig {
    /// The `host:port` advertised to peers in each Hello.
    pub peer_address: String,
    /// The `host:port` for clients, advertised in each Hello.
    pub client_address: String,
    /// This node's name, sent in each Hello; empty = none.
    pub name: String,
    /// This node's locality labels, sent in each Hello.
    pub labels: BTreeMap<String, String>,
    /// The URLs of this node's etcd listeners by keyspace, sent in each Hello.
    pub etcd_urls: BTreeMap<String, String>,
    /// The cluster version known at startup, or 0 (the default). Peers with a lower feature level
    /// are rejected.
    pub cluster_version: u32,
    /// Whether this node keeps the cluster version from rising, sent in each Hello.
    pub holds_cluster_version: bool,
    /// The configured `host:port` of each peer, tried when its last known address fails.
    pub seeds: BTreeMap<NodeId, String>,
    /// The capacity of each peer's bulk outbox, in bytes. Default 8 MiB: eight full appends.
    pub bulk_queue_bytes: usize,
    /// The maximum frame size, in bytes. A single message may exceed it. Default 1 MiB.
    pub frame_bytes_max: usize,
    /// Disconnect a peer that reads frames but acknowledges none for this long. Default 5 s. The
    /// bulk lane adds the time that its oldest frame needs on a slow link.
    pub ack_timeout: Duration,
    /// How long a snapshot transfer may make no progress. Default 15 s.
    pub snapshot_stall_max: Duration,
    /// The delay before redialling after a rejected Hello. Default 5 s.
    pub rejection_backoff: Duration,
    /// The minimum and maximum of the jittered exponential reconnect delay. Default 50 ms to 1 s.
    pub backoff: (Duration, Duration),
}

impl TransportConfig {
    /// Returns the default settings for a node with these advertised addresses.
    pub fn new(peer_address: impl Into<String>, client_address: impl Into<String>) -> Self {
        Self {
            peer_address: peer_address.into(),
            client_address: client_address.into(),
            name: String::new(),
            labels: BTreeMap::new(),
            etcd_urls: BTreeMap::new(),
            cluster_version: 0,
            holds_cluster_version: false,
            seeds: BTreeMap::new(),
            bulk_queue_bytes: 8 * 1024 * 1024,
            frame_bytes_max: 1024 * 1024,
            ack_timeout: Duration::from_secs(5),
            snapshot_stall_max: Duration::from_secs(15),
            rejection_backoff: Duration::from_secs(5),
            backoff: (Duration::from_millis(50), Duration::from_secs(1)),
        }
    }
}

/// A peer's address and expected data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerTarget {
    /// `host:port`. The name is resolved for each connection.
    pub address: String,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
}

/// The peers of a node. An entry for the node itself is ignored.
pub type PeerTargets = BTreeMap<NodeId, PeerTarget>;

/// The identity that this node presents to its peers.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// The node id.
    pub node: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// How many processes have started on that directory, including this one.
    pub boot_counter: u64,
    /// The id of its cluster.
    pub cluster_id: ClusterId,
    /// The cluster's name, for display.
    pub cluster_name: String,
    /// The feature level of its binary.
    pub feature_level: u32,
    /// The credentials with which it authenticates to peers.
    pub credentials: PeerCredentials,
}
