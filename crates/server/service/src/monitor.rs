//! The Monitor service. Each node records its own activity and events, and the node that a client
//! calls merges those of all.

mod activity;
mod events;
mod merge;
mod overview;
mod sources;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::Principal;
use quorate_multiraft::scrub::LastRun;
use quorate_proto::v1::monitor_client::MonitorClient;
use quorate_proto::v1::monitor_server::Monitor;
use quorate_proto::v1::{
    Failure, GetActivityRequest, GetActivityResponse, GetDiagnosticsRequest,
    GetDiagnosticsResponse, GetOverviewRequest, GetOverviewResponse, ListEventsRequest,
    ListEventsResponse, MapNode,
};
use quorate_router::node_context::{NodeContext, NodeContextCell};
use quorate_shard_leader::lease::LeaseService;
use tonic::{Request, Response, Status};

use crate::cluster::{ClusterService, forward};
use crate::health::Health;
use crate::middleware::Middleware;
use activity::ActivityLog;
use events::EventLog;
use overview::Overviews;

type RpcResult<T> = Result<Response<T>, Status>;

/// What a node records about itself.
#[derive(Default)]
pub struct Recorder {
    activity: Mutex<ActivityLog>,
    events: Mutex<EventLog>,
    overviews: Overviews,
}

impl Recorder {
    /// Observes the node at each full second of its clock, so that the intervals of nodes coincide.
    pub async fn run(
        self: Arc<Self>,
        node_ctx: Arc<NodeContext>,
        health: Health,
        last_run: LastRun,
    ) {
        self.events.lock().record_start(&node_ctx, last_run);
        loop {
            let now_ms = node_ctx.clock.unix_millis();
            self.events.lock().observe(&node_ctx, &health.peers(), now_ms);
            let disk_bytes = health.disk().map_or(0, |disk| disk.used_bytes);
            self.activity.lock().observe(&node_ctx, disk_bytes, now_ms);
            tokio::time::sleep(Duration::from_millis(1000 - now_ms % 1000)).await;
        }
    }
}

/// The Monitor service. It also serves while the node waits for its first leaders.
#[derive(Clone)]
pub struct MonitorService {
    /// Wraps every request.
    pub middleware: Middleware,
    /// The node's shared state.
    pub cell: NodeContextCell,
    /// The source of the node's status.
    pub cluster: ClusterService,
    /// The source of awaited locks.
    pub leases: LeaseService,
    /// The source of activity and events.
    pub recorder: Arc<Recorder>,
    /// Returns the node's settings and metrics.
    pub diagnostics: Arc<dyn Fn() -> GetDiagnosticsResponse + Send + Sync>,
}

impl MonitorService {
    async fn activity(
        &self,
        request: GetActivityRequest,
        viewer: Option<&Principal>,
    ) -> Result<GetActivityResponse, Failure> {
        let (node_ctx, locks) = (self.cell.open()?, self.leases.awaited_locks());
        let mut activity = self.recorder.activity.lock().report(&node_ctx, &request, locks)?;
        if !request.local {
            let send = |to, it| async move { MonitorClient::new(to).get_activity(it).await };
            let request = GetActivityRequest { local: true, ..request };
            let (parts, silent_node_ids) =
                split(forward::ask_all(&node_ctx, activity, request, send).await?);
            activity = GetActivityResponse { silent_node_ids, ..merge::activity(parts) };
        }
        merge::finish(&mut activity, viewer, request.local);
        sources::finish(&mut activity, viewer, request.local);
        Ok(activity)
    }

    async fn events(&self, request: ListEventsRequest) -> Result<ListEventsResponse, Failure> {
        let node_ctx = self.cell.open()?;
        let own =
            ListEventsResponse { events: self.recorder.events.lock().list(), ..Default::default() };
        if request.local {
            return Ok(own);
        }
        let send = |to, it| async move { MonitorClient::new(to).list_events(it).await };
        let request = ListEventsRequest { local: true, ..request };
        let (parts, silent_node_ids) =
            split(forward::ask_all(&node_ctx, own, request, send).await?);
        let observed = parts.into_iter().flat_map(|part| part.events).collect();
        let events = events::merge(observed, &node_ctx.map()?.proto().events);
        Ok(ListEventsResponse { events, silent_node_ids })
    }
}

/// Returns the responses, and the nodes that gave none.
fn split<T>(results: Vec<(MapNode, Result<T, String>)>) -> (Vec<T>, Vec<u64>) {
    let silent = results.iter().filter(|it| it.1.is_err()).map(|it| it.0.id).collect();
    (results.into_iter().filter_map(|it| it.1.ok()).collect(), silent)
}

#[tonic::async_trait]
impl Monitor for MonitorService {
    async fn get_overview(
        &self,
        request: Request<GetOverviewRequest>,
    ) -> RpcResult<GetOverviewResponse> {
        let viewer = self.middleware.viewer(&request);
        let run = |_, request| async move {
            self.recorder.overviews.get(&self.cell.open()?, &self.cluster, &request, viewer?).await
        };
        self.middleware.in_any_phase(request, run).await
    }

    async fn get_activity(
        &self,
        request: Request<GetActivityRequest>,
    ) -> RpcResult<GetActivityResponse> {
        let viewer = self.middleware.viewer(&request);
        let run = |_, request| async move { self.activity(request, viewer?.as_deref()).await };
        self.middleware.in_any_phase(request, run).await
    }

    async fn list_events(
        &self,
        request: Request<ListEventsRequest>,
    ) -> RpcResult<ListEventsResponse> {
        self.middleware.in_any_phase(request, |_, request| self.events(request)).await
    }

    async fn get_diagnostics(
        &self,
        request: Request<GetDiagnosticsRequest>,
    ) -> RpcResult<GetDiagnosticsResponse> {
        let run = |node_ctx, mut request: GetDiagnosticsRequest| async move {
            let send = |to, it| async move { MonitorClient::new(to).get_diagnostics(it).await };
            match self.cluster.other_node(&mut request.node_id) {
                Some(node) => forward::ask(node_ctx, node, request, send).await,
                None => Ok((self.diagnostics)()),
            }
        };
        self.middleware.in_any_phase(request, run).await
    }
}
