//! Serves overviews from one round of status requests, however many consoles are open.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_auth::Principal;
use quorate_placement::view::{ClusterView, NodeResponse};
use quorate_proto::v1::{
    ClusterMap, Failure, GetOverviewRequest, GetOverviewResponse, GetStatusResponse, Reason,
};
use quorate_router::node_context::{NodeContext, duration};
use quorate_router::validate::over_limit;
use tokio::sync::Mutex;

use crate::cluster::ClusterService;
use crate::cluster::health::statuses;
use crate::cluster::map::partial_for;

/// How long a round is reused. Its cost grows with the shards, so each adds to this time.
const REUSE_TIME: Duration = Duration::from_millis(400);
const REUSE_TIME_PER_SHARD: Duration = Duration::from_millis(1);
const DETAILED_SHARDS_MAX: usize = 16;

/// The last round. Its lock is held during the next one.
#[derive(Default)]
pub(super) struct Overviews(Mutex<Option<Arc<Round>>>);

struct Round {
    started: Instant,
    expires: Instant,
    responses: Vec<NodeResponse>,
    overview: GetOverviewResponse,
}

impl Overviews {
    pub async fn get(
        &self,
        node_ctx: &Arc<NodeContext>,
        cluster: &ClusterService,
        request: &GetOverviewRequest,
        viewer: Option<Arc<Principal>>,
    ) -> Result<GetOverviewResponse, Failure> {
        if request.replicas_of.len() > DETAILED_SHARDS_MAX {
            let message = format!("replicas_of may name at most {DETAILED_SHARDS_MAX} shards");
            return Err(over_limit(Reason::TooLarge, "replicas_of", message, DETAILED_SHARDS_MAX));
        }
        let (round, map) = (self.round(node_ctx, cluster).await?, node_ctx.map()?);
        let mut overview = match viewer.and_then(|viewer| partial_for(map.proto(), &viewer)) {
            Some(partial) => assess(round.responses.clone(), partial).await?,
            None => round.overview.clone(),
        };
        overview.shards.retain(|it| request.shards || request.replicas_of.contains(&it.shard));
        for node in &mut overview.nodes {
            let id = node.node.as_ref().map(|it| it.id);
            let mut statuses = round.responses.iter().filter_map(|it| it.status.as_ref().ok());
            node.status =
                statuses.find(|it| Some(it.node_id) == id).map(|it| trimmed(it.clone(), request));
            node.member = id.map(|id| node_ctx.members.status(quorate_raft::NodeId(id)));
        }
        Ok(GetOverviewResponse {
            node_id: node_ctx.node.0,
            age: Some(duration(round.started.elapsed())),
            ..overview
        })
    }

    async fn round(
        &self,
        node_ctx: &Arc<NodeContext>,
        cluster: &ClusterService,
    ) -> Result<Arc<Round>, Failure> {
        let (mut last, started) = (self.0.lock().await, Instant::now());
        if let Some(round) = last.as_ref().filter(|it| started < it.expires) {
            return Ok(round.clone());
        }
        let responses = statuses(node_ctx, cluster.status(Some(node_ctx), false).await).await?;
        let overview = assess(responses.clone(), node_ctx.map()?.proto().clone()).await?;
        let expires =
            Instant::now() + REUSE_TIME + REUSE_TIME_PER_SHARD * overview.shards.len() as u32;
        Ok(last.insert(Arc::new(Round { started, expires, responses, overview })).clone())
    }
}

/// With thousands of shards, this takes too long for a thread that serves requests.
async fn assess(
    responses: Vec<NodeResponse>,
    map: ClusterMap,
) -> Result<GetOverviewResponse, Failure> {
    let assessed =
        tokio::task::spawn_blocking(|| ClusterView::new(responses, Some(map)).overview());
    assessed.await.map_err(|_| Failure::of(Reason::Draining, "the node is shutting down"))
}

fn trimmed(mut status: GetStatusResponse, request: &GetOverviewRequest) -> GetStatusResponse {
    status.members.clear();
    status.peers.retain(|_| request.links);
    status.settings.retain(|_| request.links);
    status.replicas.retain(|it| request.replicas_of.contains(&it.shard));
    status.journals.retain(|it| request.replicas_of.contains(&it.shard));
    status
}
