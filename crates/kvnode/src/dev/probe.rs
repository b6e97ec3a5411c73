//! Polls the status of a dev cluster's nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{
    ClusterMap, GetMapRequest, GetStatusRequest, GetStatusResponse, NodePhase, ReplicaRole,
};
use quorate_tls::Dialer;
use tonic::Code;
use tonic::transport::Endpoint;

/// The timeout for probing one node, which is local.
const TIMEOUT: Duration = Duration::from_secs(1);

/// The phase shown for a node that denies the status request because auth is enabled.
pub(super) const AUTH_REQUIRED: &str = "requires authentication";

/// The parts of a node's status that the supervisor shows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NodeSummary {
    /// The node's lifecycle phase.
    pub(super) phase: &'static str,
    /// Whether the node accepts requests.
    pub(super) ready: bool,
    /// The shards that the node leads, excluding the meta group.
    pub(super) leads: BTreeSet<u64>,
    /// The epoch of its map; 0 if it has none.
    map_epoch: u64,
    /// The shards of all keyspaces in its map, except those being created or dropped.
    shards: Vec<u64>,
}

/// Fetches a node's status, or returns `None` if it does not respond.
pub(super) async fn fetch(dialer: &Dialer, node: SocketAddr) -> Option<NodeSummary> {
    let request = async {
        let endpoint = Endpoint::from_shared(format!("http://{node}")).ok()?;
        let mut client = ClusterClient::new(dialer.connect(&endpoint).await.ok()?);
        match client.get_status(GetStatusRequest::default()).await {
            Ok(response) => {
                let map = client.get_map(GetMapRequest::default()).await.ok()?.into_inner().map;
                Some(report(response.get_ref(), &map.unwrap_or_default()))
            }
            Err(it) if matches!(it.code(), Code::Unauthenticated | Code::PermissionDenied) => {
                Some(NodeSummary { phase: AUTH_REQUIRED, ..NodeSummary::default() })
            }
            Err(_) => None,
        }
    };
    tokio::time::timeout(TIMEOUT, request).await.ok().flatten()
}

/// Fetches the status of all nodes concurrently.
pub(super) async fn fetch_all(
    dialer: &Dialer,
    nodes: impl IntoIterator<Item = SocketAddr>,
) -> Vec<Option<NodeSummary>> {
    futures::future::join_all(nodes.into_iter().map(|node| fetch(dialer, node))).await
}

/// Returns how many shards of the newest map have a leader, and how many it has. Splits and merges
/// make the total differ from `--shards`.
pub(super) fn led_shards(reports: &[Option<NodeSummary>]) -> (usize, usize) {
    let reports = || reports.iter().flatten();
    let Some(newest) = reports().max_by_key(|report| report.map_epoch) else { return (0, 0) };
    let is_led = |shard: &&u64| reports().any(|report| report.leads.contains(shard));
    (newest.shards.iter().filter(is_led).count(), newest.shards.len())
}

fn report(status: &GetStatusResponse, map: &ClusterMap) -> NodeSummary {
    let in_service = map.all_shards().filter(|shard| {
        !shard.is_creating() && !map.keyspace(shard.keyspace).is_some_and(|it| it.is_dropping())
    });
    let (map_epoch, shards) = (map.epoch, in_service.map(|shard| shard.id).collect());
    let leads = status
        .replicas
        .iter()
        .filter(|replica| replica.shard != 0 && replica.role() == ReplicaRole::Leader)
        .map(|replica| replica.shard)
        .collect();
    NodeSummary { phase: phase_name(status.phase()), ready: status.ready, leads, map_epoch, shards }
}

const fn phase_name(phase: NodePhase) -> &'static str {
    match phase {
        NodePhase::Unspecified => "unknown",
        NodePhase::Forming => "forming",
        NodePhase::Starting => "starting",
        NodePhase::Ready => "ready",
        NodePhase::Draining => "draining",
        NodePhase::StorageFailed => "storage-failed",
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::v1::{MapShard, ReplicaStatus};

    use super::*;

    fn status(replicas: &[(u64, ReplicaRole)]) -> Option<NodeSummary> {
        let replicas = replicas
            .iter()
            .map(|(shard, role)| ReplicaStatus {
                shard: *shard,
                role: (*role).into(),
                ..ReplicaStatus::default()
            })
            .collect();
        let shards = (1..=4).map(|id| MapShard { id, ..MapShard::default() }).collect();
        let keyspace_shards = vec![MapShard { id: 5, keyspace: 1, ..MapShard::default() }];
        let map = ClusterMap { shards, keyspace_shards, ..ClusterMap::default() };
        Some(report(&GetStatusResponse { replicas, ..GetStatusResponse::default() }, &map))
    }

    #[test]
    fn a_shard_of_any_keyspace_counts_once_and_the_meta_group_not_at_all() {
        use ReplicaRole::{Follower, Leader};
        let reports = [
            status(&[(0, Leader), (1, Leader), (2, Follower), (3, Leader)]),
            None,
            status(&[(0, Follower), (1, Leader), (2, Leader), (3, Follower)]),
        ];
        assert_eq!(led_shards(&reports), (3, 5));
    }
}
