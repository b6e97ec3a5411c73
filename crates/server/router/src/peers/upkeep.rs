//! Keeps a connection of each pool open to every connected peer.
//!
//! A node can then forward while no new connection can be opened, as during an outage of DNS.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::raft::v1::GetEtcdUrlRequest;
use quorate_proto::raft::v1::etcd_shard_client::EtcdShardClient;
use quorate_raft::{GroupId, NodeId};
use quorate_state_machine::Map;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Request};

use crate::connections::Pool;
use crate::node_context::NodeContext;

/// In a larger cluster, idle connections to all peers would cost too much, so they are kept only
/// between nodes that share a Raft group.
const NODES_MAX: usize = 16;
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A connection that has broken is opened again by the next probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const PRUNE_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until it is dropped.
pub async fn keep_up(node_ctx: Arc<NodeContext>) {
    // When the next probe of each connected peer is due.
    let mut due: BTreeMap<NodeId, Instant> = BTreeMap::new();
    let (mut probes, mut pruned) = (JoinSet::new(), Instant::now());
    loop {
        sleep(CHECK_INTERVAL).await;
        let (Some(map), now) = (node_ctx.map.get(), Instant::now()) else { continue };
        due.retain(|node, _| {
            let is_connected = (node_ctx.is_connected)(*node);
            if !is_connected {
                // After a partition, they would resume only at TCP's next retransmission.
                node_ctx.connections.reconnect(*node);
            }
            is_connected
        });
        while let Some(ended) = probes.try_join_next() {
            if let Ok(Err(node)) = ended {
                due.entry(node).and_modify(|at| *at = now + PROBE_TIMEOUT);
            }
        }
        let members = map.proto().nodes.iter().filter(|it| !it.is_gone());
        let opens_all = members.clone().count() <= NODES_MAX;
        for peer in members {
            let node = NodeId(peer.id);
            let is_due = due.get(&node).is_none_or(|at| *at <= now);
            if is_due && node != node_ctx.node && (node_ctx.is_connected)(node) {
                due.insert(node, now + PROBE_INTERVAL);
                if opens_all || share_a_group(&map, [node_ctx.node, node]) {
                    probes.spawn(probe(node_ctx.clone(), node, peer.peer_address.clone()));
                }
            }
        }
        if now >= pruned + PRUNE_INTERVAL {
            prune(&node_ctx, &map);
            pruned = now;
        }
    }
}

fn share_a_group(map: &Map, nodes: [NodeId; 2]) -> bool {
    let mut groups = map.proto().groups().map(|(_, replicas)| replicas);
    groups.any(|group| nodes.iter().all(|node| group.iter().any(|it| it.node_id == node.0)))
}

/// Makes a call in each pool, because a peer closes a connection that does not authenticate.
async fn probe(node_ctx: Arc<NodeContext>, node: NodeId, address: String) -> Result<(), NodeId> {
    let call = async |pool: Pool| {
        // No other method does so little and is counted in no metric.
        let mut request = Request::new(GetEtcdUrlRequest::default());
        let stream = node_ctx.connections.stream(node, &address, pool, request.metadata_mut());
        let Ok((channel, _stream)) = stream else { return false };
        let response = EtcdShardClient::new(channel).get_etcd_url(request).await;
        response.err().is_none_or(|status| status.code() == Code::Unimplemented)
    };
    let results = timeout(PROBE_TIMEOUT, join_all(Pool::ALL.map(call))).await;
    if results.is_ok_and(|results| !results.contains(&false)) { Ok(()) } else { Err(node) }
}

fn prune(node_ctx: &NodeContext, map: &Map) {
    node_ctx.observations.prune(|shard| shard == GroupId::META || map.shard(shard).is_some());
    // A connected node may be about to enter the map.
    let is_member = |node| map.node(node).is_some_and(|it| !it.is_gone());
    node_ctx.connections.retain(|node| is_member(node) || (node_ctx.is_connected)(node));
}
