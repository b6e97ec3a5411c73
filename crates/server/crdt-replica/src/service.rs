//! The entry points for the node, and the gRPC service `Journal` for its peers.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use quorate_proto::ids::Incarnation;
use quorate_proto::limits::{DECODE_BYTES_MAX, TIMEOUT_MAX};
use quorate_proto::raft::v1::journal_server::{self, JournalServer};
use quorate_proto::raft::v1::{
    ExchangeRequest, ExchangeResponse, GetHeadsRequest, GetHeadsResponse, ProposeCrdtRequest,
    ProposeCrdtResponse, TransferRightsRequest, TransferRightsResponse,
};
use quorate_proto::v1::{Failure, Reason};
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use quorate_storage::ReplicaKey;
use quorate_storage::journal::{Journal, RecoveredJournal};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use crate::budget::Budget;
use crate::calls::Call;
use crate::context::EventualContext;
use crate::metrics::EventualMetrics;
use crate::outbox::Urgency;
use crate::writer::{Host, Writer};
use crate::{exchange, registry, status};

type RpcResult<T> = Result<Response<T>, Status>;

/// How long a node that shuts down tries to send the updates that only it has.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The CRDT keyspaces of one node. It can be served before storage is open, but requests succeed
/// only after [`attach`](Self::attach).
#[derive(Clone, Default)]
pub struct CrdtReplicaService {
    ctx: Arc<OnceLock<Arc<EventualContext>>>,
}

impl CrdtReplicaService {
    /// Connects the service to a node whose stored replicas are open. Returns the background work,
    /// which the caller must run until the node stops.
    pub fn attach(
        &self,
        node_ctx: Arc<NodeContext>,
        incarnation: Incarnation,
        journal: Journal,
        recovered: BTreeMap<ReplicaKey, RecoveredJournal>,
        metrics: Arc<EventualMetrics>,
    ) -> BoxFuture<'static, ()> {
        let budget = Budget::new(node_ctx.config.journal_bytes.0 as u64);
        let ctx = EventualContext::new(Host { node_ctx, incarnation, journal, budget, metrics });
        for (key, journal) in recovered {
            let writer = Writer::new(ctx.host.clone(), key, journal);
            // A removed replica can survive a crash, and must not serve a single request.
            if let Some(map) = ctx.node_ctx.map.stored() {
                registry::follow_map(&writer, map.proto());
            }
            ctx.insert(writer);
        }
        let ctx = self.ctx.get_or_init(|| Arc::new(ctx)).clone();
        let source = ctx.clone();
        ctx.node_ctx.journals.get_or_init(|| Box::new(move || status::journals(&source)));
        Box::pin(async move {
            tokio::join!(registry::run(ctx.clone()), exchange::run(ctx));
        })
    }

    /// Returns the gRPC server. The peer listener authenticates its callers.
    #[must_use]
    pub fn into_server(self) -> JournalServer<Self> {
        JournalServer::new(self).max_decoding_message_size(DECODE_BYTES_MAX)
    }

    /// Samples the gauges.
    pub fn update_gauges(&self) {
        if let Some(ctx) = self.ctx.get() {
            status::update_gauges(ctx);
        }
    }

    /// Waits briefly until every update is also on another node, where it stays visible while this
    /// one is down.
    pub async fn drain(&self) {
        let Some(ctx) = self.ctx.get() else { return };
        let writers = ctx.writers().into_iter().filter(|writer| !writer.peers().is_empty());
        let copied = writers.map(|writer| async move {
            ctx.outboxes.schedule(&writer, Urgency::Immediate);
            for dot in writer.replica.heads() {
                writer
                    .wait_until(|it| it.is_settled(&[dot]) || it.copies(dot, |_| false) > 1)
                    .await;
            }
        });
        // The updates are durable either way.
        let _ = timeout(DRAIN_TIMEOUT, join_all(copied)).await;
    }

    pub(crate) fn ctx(&self) -> Result<&Arc<EventualContext>, Failure> {
        self.ctx.get().ok_or_else(|| Failure::of(Reason::Starting, "the node is starting"))
    }

    /// Serves a peer on the clients' runtime, where a large request cannot delay heartbeats.
    async fn serve<C: Call>(&self, request: Request<C>) -> RpcResult<C::Response> {
        let status = |failure| RequestContext::internal().status(&failure);
        let ctx = self.ctx().map_err(status)?;
        // Dropping the set cancels the task.
        let (mut task, shared) = (JoinSet::new(), ctx.clone());
        task.spawn_on(async move { request.into_inner().serve(&shared).await }, &ctx.runtime);
        match timeout(TIMEOUT_MAX, task.join_next()).await {
            Ok(Some(Ok(response))) => response.map(Response::new).map_err(status),
            _ => Err(Status::deadline_exceeded("the request did not finish")),
        }
    }
}

#[tonic::async_trait]
impl journal_server::Journal for CrdtReplicaService {
    async fn exchange(&self, request: Request<ExchangeRequest>) -> RpcResult<ExchangeResponse> {
        self.serve(request).await
    }

    async fn get_heads(&self, request: Request<GetHeadsRequest>) -> RpcResult<GetHeadsResponse> {
        self.serve(request).await
    }

    async fn transfer_rights(
        &self,
        request: Request<TransferRightsRequest>,
    ) -> RpcResult<TransferRightsResponse> {
        self.serve(request).await
    }

    async fn propose_crdt(
        &self,
        request: Request<ProposeCrdtRequest>,
    ) -> RpcResult<ProposeCrdtResponse> {
        self.serve(request).await
    }
}
