//! Linearizable reads of the cluster map.
//!
//! A voter of the meta group publishes each map before it reports the entry as applied. After any
//! linearizable read in that group, the voter's map is therefore current.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt};
use quorate_proto::map::{CHANGES_KNOWN, voters};
use quorate_proto::raft::v1::ReadRecordRequest;
use quorate_proto::raft::v1::records_client::RecordsClient;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{ClusterMap, GetMapRequest};
use quorate_raft::{GroupId, NodeId};
use quorate_state_machine::{Map, map_rules};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::context::RequestContext;
use crate::forward::ConnectionClass;
use crate::node_context::{MapSync, NodeContext};
use crate::read::{Consistency, ReadRoute, ready};

/// The time limit of one sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// A record that does not exist, and is read only as a barrier.
const BARRIER_KEY: &str = "map-barrier";

/// Syncs the map with the meta group. One sync runs at a time and serves all requests that arrived
/// before it began, which bounds the cost of a flood of unknown names.
#[derive(Debug, Default)]
pub struct MetaGroupSync {
    /// When the last successful sync began.
    synced: Mutex<Option<Instant>>,
}

impl MapSync for MetaGroupSync {
    fn sync<'a>(&'a self, node_ctx: &'a Arc<NodeContext>, since: Instant) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let mut synced = self.synced.lock().await;
            let started = Instant::now();
            if *synced < Some(since) && timeout(SYNC_TIMEOUT, sync(node_ctx)).await == Ok(true) {
                *synced = Some(started);
            }
            *synced >= Some(since)
        })
    }
}

async fn sync(node_ctx: &Arc<NodeContext>) -> bool {
    if let Some(meta) = node_ctx.engine.shards().get(GroupId(0)).filter(|it| it.is_serving()) {
        let context = RequestContext::internal();
        let route = ready(node_ctx, &context, &meta, &Consistency::Linearizable).await;
        if matches!(route, Ok(ReadRoute::Local(_))) {
            return true;
        }
    }
    let Some(map) = node_ctx.map.get() else { return false };
    let mut attempts = FuturesUnordered::new();
    for voter in voters(&map.proto().meta_replicas).filter(|it| it.node_id != node_ctx.node.0) {
        attempts.push(sync_with(node_ctx, map.proto(), NodeId(voter.node_id)));
    }
    while let Some(attempt) = attempts.next().await {
        if attempt.is_some() {
            return true;
        }
    }
    false
}

/// Makes a voter's map current, and adopts it if it is newer than `known`.
async fn sync_with(node_ctx: &NodeContext, known: &ClusterMap, voter: NodeId) -> Option<()> {
    let (forwarder, address) = (&node_ctx.forwarder, &known.node(voter.0)?.peer_address);
    let class = ConnectionClass::Unary;

    let barrier = ReadRecordRequest { key: BARRIER_KEY.to_owned(), known: 0 };
    let (channel, barrier) = forwarder.request(voter, class, address, barrier).ok()?;
    let response = RecordsClient::new(channel).read_record(barrier).await.ok()?;
    if response.into_inner().failure.is_some() {
        return None;
    }

    let message = GetMapRequest {
        newer_than: known.epoch,
        changes_known: CHANGES_KNOWN,
        ..GetMapRequest::default()
    };
    let (channel, request) = forwarder.request(voter, class, address, message).ok()?;
    let mut response = ClusterClient::new(channel).get_map(request).await.ok()?.into_inner();
    if response.map_epoch > known.epoch {
        let map = response.take_map(known).filter(|map| map.cluster_id == node_ctx.cluster_id)?;
        map_rules::check(&map).ok()?;
        node_ctx.map.offer(Map::new(map));
    }
    Some(())
}
