//! Builds and validates the Hello that opens each stream.

use quorate_proto::ids::{ClusterId, Incarnation};
use quorate_proto::raft::v1 as wire;
use quorate_proto::version::{VERSION, build};
use quorate_raft::NodeId;

use super::peer_marks::StartId;
use super::{LinkKind, PeerTarget, TransportState, peer_auth};

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The timeout for a handshake. It is long, because starting again only adds to the load of a busy
/// peer. HTTP/2 pings detect a dead one.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The oldest supported version of the peer protocol.
pub const WIRE_VERSION_MIN: u32 = 2;
/// The newest supported version of the peer protocol.
pub const WIRE_VERSION_MAX: u32 = 2;

/// A peer's validated Hello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHello {
    /// The peer.
    pub node: NodeId,
    /// The incarnation of its data directory.
    pub incarnation: Incarnation,
    /// How many processes have started on that directory.
    pub boot_counter: u64,
    /// The id of its process.
    pub start: StartId,
    /// The sequence number of its last synced log record, or 0.
    pub log_sequence: u64,
    /// The uptime of its process, or zero if not reported.
    pub uptime: Duration,
    /// The epoch of its cluster map, or 0 if it has none.
    pub map_epoch: u64,
    /// The oldest and newest protocol versions that it supports.
    pub wire_versions: (u32, u32),
    /// The feature level of its binary.
    pub feature_version: u32,
    /// Whether it keeps the cluster version from rising.
    pub holds_cluster_version: bool,
    /// The version and build of its binary, for display.
    pub build: String,
    /// Its advertised address for peers.
    pub peer_address: String,
    /// Its advertised address for clients.
    pub client_address: String,
    /// Its name; empty = none.
    pub name: String,
    /// Its locality labels.
    pub labels: BTreeMap<String, String>,
    /// The URLs of its etcd listeners, by keyspace.
    pub etcd_urls: BTreeMap<String, String>,
}

pub(super) fn lane_to_wire(lane: LinkKind) -> wire::Lane {
    match lane {
        LinkKind::Control => wire::Lane::Control,
        LinkKind::Bulk => wire::Lane::Bulk,
    }
}

impl TransportState {
    /// Builds this node's Hello for `to`.
    pub(super) fn hello(
        &self,
        to: NodeId,
        to_incarnation: Incarnation,
        lane: wire::Lane,
    ) -> wire::Hello {
        let local = &self.local;
        wire::Hello {
            cluster_id: local.cluster_id.to_bytes().to_vec().into(),
            from_node: local.node.0,
            from_incarnation: local.incarnation.to_bytes().to_vec().into(),
            to_node: to.0,
            to_incarnation: to_incarnation.to_bytes().to_vec().into(),
            wire_version_min: WIRE_VERSION_MIN,
            wire_version_max: WIRE_VERSION_MAX,
            feature_version: local.feature_level,
            holds_cluster_version: self.config.holds_cluster_version,
            build: format!("{VERSION} {}", build()),
            lane: lane.into(),
            map_epoch: self.map_epoch.load(Ordering::Relaxed),
            peer_address: self.config.peer_address.clone(),
            client_address: self.config.client_address.clone(),
            boot_counter: local.boot_counter,
            start_id: self.start.0,
            log_sequence: self.inbound.log_sequence(),
            uptime_ms: self.created_at.elapsed().as_millis() as u64,
            name: self.config.name.clone(),
            labels: self.config.labels.clone(),
            etcd_urls: self.config.etcd_urls.clone(),
            nonce: peer_auth::nonce(),
            accepts_repeats: true,
        }
    }

    /// Checks the wire versions of a Hello. Unlike the other checks, this precedes authentication.
    ///
    /// # Errors
    /// The two nodes have no version in common.
    pub(super) fn check_versions(&self, hello: &wire::Hello) -> Result<(), String> {
        let (least, most) = (hello.wire_version_min, hello.wire_version_max);
        if least > WIRE_VERSION_MAX || most < WIRE_VERSION_MIN {
            return Err(format!(
                "node {} speaks wire versions {least} to {most}, node {} speaks \
                 {WIRE_VERSION_MIN} to {WIRE_VERSION_MAX}",
                hello.from_node, self.local.node.0
            ));
        }
        Ok(())
    }

    /// Validates a peer's Hello. `target` is this node's record of the sender, if it has one.
    ///
    /// # Errors
    /// A description of the mismatch, worded so that either side can log it.
    pub(super) fn check_hello(
        &self,
        hello: &wire::Hello,
        target: Option<&PeerTarget>,
    ) -> Result<PeerHello, String> {
        let local = &self.local;
        let peer = hello.from_node;
        let cluster = ClusterId::from_bytes(&hello.cluster_id)
            .ok_or_else(|| format!("node {peer} sent no cluster id"))?;
        if cluster != local.cluster_id {
            return Err(format!(
                "node {peer} belongs to cluster {cluster}, node {} to cluster {} ({})",
                local.node.0, local.cluster_id, local.cluster_name
            ));
        }
        if hello.to_node != local.node.0 {
            return Err(format!(
                "node {peer} expects node {}, but this is node {}",
                hello.to_node, local.node.0
            ));
        }
        if !hello.to_incarnation.is_empty()
            && Incarnation::from_bytes(&hello.to_incarnation) != Some(local.incarnation)
        {
            return Err(format!(
                "node {peer} expects another data directory at node {}, which has incarnation {}",
                local.node.0, local.incarnation
            ));
        }
        let target = target.ok_or_else(|| {
            format!("node {peer} is not a member that node {} knows", local.node.0)
        })?;
        let incarnation = Incarnation::from_bytes(&hello.from_incarnation)
            .ok_or_else(|| format!("node {peer} sent no incarnation"))?;
        if incarnation != target.incarnation {
            return Err(format!(
                "node {peer} has the data directory of incarnation {incarnation}, but node {} \
                 expects incarnation {}",
                local.node.0, target.incarnation
            ));
        }
        let (level, least) = (hello.feature_version, self.cluster_version.load(Ordering::Relaxed));
        if level < least {
            return Err(format!(
                "node {peer} runs an older binary, of format level {level}, but the cluster has \
                 version {least}; start node {peer} with the same binary as the other nodes"
            ));
        }
        if hello.start_id == 0 {
            return Err(format!("node {peer} sent no start id"));
        }
        Ok(PeerHello {
            node: NodeId(peer),
            incarnation,
            boot_counter: hello.boot_counter,
            start: StartId(hello.start_id),
            log_sequence: hello.log_sequence,
            uptime: Duration::from_millis(hello.uptime_ms),
            map_epoch: hello.map_epoch,
            wire_versions: (hello.wire_version_min, hello.wire_version_max),
            feature_version: hello.feature_version,
            holds_cluster_version: hello.holds_cluster_version,
            build: hello.build.clone(),
            peer_address: hello.peer_address.clone(),
            client_address: hello.client_address.clone(),
            name: hello.name.clone(),
            labels: hello.labels.clone(),
            etcd_urls: hello.etcd_urls.clone(),
        })
    }
}
