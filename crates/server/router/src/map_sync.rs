//! Linearizable reads of the cluster map.
//!
//! A voter of the meta group publishes each map before it reports the entry as applied. After any
//! linearizable read in that group, the voter's map is therefore current.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_proto::map::CHANGES_KNOWN;
use quorate_proto::raft::v1::ReadRecordRequest;
use quorate_proto::raft::v1::records_client::RecordsClient;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{ClusterMap, Failure, GetMapRequest, GetMapResponse};
use quorate_raft::GroupId;
use quorate_state_machine::{Map, map_rules};
use quorate_util::time_limit::TimeLimit;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::context::RequestContext;
use crate::forward::{Forward, LostResponse, Patience};
use crate::node_context::{MapSync, NodeContext};
use crate::peers::{self, Target};
use crate::read::{Consistency, ReadRoute, ready};

/// The time limit of one sync.
const SYNC_LIMIT: TimeLimit = TimeLimit::new(Duration::from_secs(2), Duration::from_secs(12));

/// A record that does not exist, and is read only as a barrier.
const BARRIER_KEY: &str = "map-barrier";

/// Syncs the map with the meta group. One sync runs at a time and serves all requests that arrived
/// before it began, which bounds the cost of a flood of unknown names.
#[derive(Debug, Default)]
pub struct MetaGroupSync {
    /// When the last successful sync began, and the limit that follows the last attempt.
    state: Mutex<(Option<Instant>, Option<TimeLimit>)>,
}

impl MapSync for MetaGroupSync {
    fn sync<'a>(&'a self, node_ctx: &'a Arc<NodeContext>, since: Instant) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let mut state = self.state.lock().await;
            let (synced, limit) = &mut *state;
            let limit = limit.get_or_insert(SYNC_LIMIT);
            let started = Instant::now();
            if *synced < Some(since) {
                let time = limit.get();
                // Counts as a timeout if the caller gives up first.
                limit.record(time);
                if timeout(time, sync(node_ctx, time)).await == Ok(true) {
                    *synced = Some(started);
                }
                // Doubled, because the voters divide the limit.
                limit.record(started.elapsed() * 2);
            }
            *synced >= Some(since)
        })
    }
}

async fn sync(node_ctx: &Arc<NodeContext>, time: Duration) -> bool {
    if let Some(meta) = node_ctx.engine.shards().get(GroupId::META).filter(|it| it.is_serving()) {
        let context = RequestContext::internal();
        let route = ready(node_ctx, &context, &meta, &Consistency::Linearizable).await;
        if matches!(route, Ok(ReadRoute::Local(_))) {
            return true;
        }
    }
    let Some(known) = node_ctx.map.get() else { return false };
    let (context, meta) = (RequestContext::untimed(), peers::meta_group(node_ctx));
    let request = CurrentMap { newer_than: known.proto().epoch, time };
    let current = peers::call(node_ctx, &context, Target::Replica(&meta), &request).await;
    current.into_result().is_ok_and(|it| adopt(node_ctx, known.proto(), it).is_some())
}

/// Adopts a voter's current map, if it is newer than `known`.
fn adopt(node_ctx: &NodeContext, known: &ClusterMap, mut current: GetMapResponse) -> Option<()> {
    if current.map_epoch > known.epoch {
        let map = current.take_map(known).filter(|map| map.cluster_id == node_ctx.cluster_id)?;
        map_rules::check(&map).ok()?;
        node_ctx.map.offer(Map::new(map));
    }
    Some(())
}

/// Makes a voter's map current, and fetches it.
struct CurrentMap {
    newer_than: u64,
    time: Duration,
}

#[tonic::async_trait]
impl Forward for CurrentMap {
    type Response = GetMapResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;
    const IS_FROM_CLIENT: bool = false;

    fn patience(&self) -> Patience {
        Patience::Shared(self.time)
    }

    fn may_try_another(&self, _: &Failure) -> bool {
        true
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<GetMapResponse, Status> {
        let mut barrier = Request::new(ReadRecordRequest { key: BARRIER_KEY.to_owned(), known: 0 });
        barrier.metadata_mut().clone_from(head.metadata());
        let read = RecordsClient::new(channel.clone()).read_record(barrier).await?;
        if let Some(failure) = read.into_inner().failure {
            return Err(RequestContext::internal().status(&failure));
        }
        let request = head.map(|()| GetMapRequest {
            newer_than: self.newer_than,
            changes_known: CHANGES_KNOWN,
            ..GetMapRequest::default()
        });
        Ok(ClusterClient::new(channel).get_map(request).await?.into_inner())
    }
}
