//! The entry points: the store's coordinator, and the gRPC service `Data` for other nodes.

use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::raft::v1::data_server::{Data, DataServer};
use quorate_proto::raft::v1::prepare_shard_response::Result as Vote;
use quorate_proto::raft::v1::{
    CloseTimeRequest, CloseTimeResponse, ConfirmModeRequest, ConfirmModeResponse,
    GetOutcomeRequest, GetOutcomeResponse, ImportShardRequest, ImportShardResponse,
    ListIntentsRequest, ListIntentsResponse, PrepareShardRequest, PrepareShardResponse,
    ReleaseBarrierRequest, ReleaseBarrierResponse, ResolveShardRequest, ResolveShardResponse,
};
use quorate_proto::v1::{
    Failure, ImportRequest, ImportResponse, ListTransactionsRequest, ListTransactionsResponse,
    Reason,
};
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::cut::{self, Barrier, StrictCuts};
use quorate_router::node_context::NodeContext;
use quorate_router::routing::not_led;
use quorate_router::txn::{CrossShardTxn, Decided, TxnCoordinator};
use quorate_state_machine::LogTime;
use tonic::{Request, Response, Status};

use crate::environment::DataContext;
use crate::import::{self, LeaderCall, ModeStatus};
use crate::lease::{LeaseMetrics, LeaseService};
use crate::metrics::DataMetrics;
use crate::{barrier, commit, listing, sweeper};

type RpcResult<T> = Result<Response<T>, Status>;

/// Transactions, imports and expiry on one node. It can be served before storage is open, but
/// requests succeed only after [`attach`](Self::attach).
#[derive(Clone, Default)]
pub struct ShardLeaderService {
    ctx: Arc<OnceLock<Arc<DataContext>>>,
}

impl ShardLeaderService {
    /// Connects this service and `leases` to the running node. Returns the background work of both,
    /// which the caller must run until the node stops.
    pub fn attach(
        &self,
        node_ctx: &Arc<NodeContext>,
        metrics: Arc<DataMetrics>,
        leases: &LeaseService,
        lease_metrics: Arc<LeaseMetrics>,
    ) -> BoxFuture<'static, ()> {
        let ctx = self.ctx.get_or_init(|| DataContext::new(node_ctx.clone(), metrics)).clone();
        Box::pin(sweeper::run(
            ctx,
            leases.attach(node_ctx.clone(), lease_metrics, Arc::new(self.clone())),
        ))
    }

    /// Validates and applies an import, following elections, splits and merges.
    ///
    /// # Errors
    /// Some of the rows may be applied.
    pub fn import<'a>(
        &'a self,
        context: &'a RequestContext,
        request: ImportRequest,
    ) -> BoxFuture<'a, Result<ImportResponse, Failure>> {
        Box::pin(async move { import::run(self.ctx()?, context, request).await })
    }

    /// Waits until every shard of a keyspace enforces `mode_epoch`.
    ///
    /// # Errors
    /// WRONG_MODE if it is superseded.
    pub fn wait_for_mode<'a>(
        &'a self,
        context: &'a RequestContext,
        keyspace: u32,
        mode_epoch: u64,
    ) -> BoxFuture<'a, Result<ModeStatus, Failure>> {
        Box::pin(
            async move { import::wait_for_mode(self.ctx()?, context, keyspace, mode_epoch).await },
        )
    }

    /// Returns the gRPC server. The peer listener authenticates its callers.
    #[must_use]
    pub fn into_server(self) -> DataServer<Self> {
        DataServer::new(self).max_decoding_message_size(DECODE_BYTES_MAX)
    }

    /// A draining node still serves, so that the transactions in flight can finish.
    fn ctx(&self) -> Result<&Arc<DataContext>, Failure> {
        let ctx = self.ctx.get().filter(|ctx| ctx.node_ctx.map.get().is_some());
        ctx.ok_or_else(|| Failure::of(Reason::Starting, "the node is starting"))
    }
}

impl TxnCoordinator for ShardLeaderService {
    fn commit(&self, txn: CrossShardTxn) -> BoxFuture<'_, Result<Option<Decided>, Failure>> {
        Box::pin(async move { commit::commit(self.ctx()?, txn).await })
    }

    fn prepare(
        &self,
        request: PrepareShardRequest,
    ) -> BoxFuture<'_, Result<PrepareShardResponse, Failure>> {
        Box::pin(async move {
            let ctx = self.ctx()?;
            let result = ctx.prepare(request).await.result.map(|vote| match vote {
                Vote::Failure(failure) => Vote::Failure(ctx.node_ctx.complete(failure)),
                vote => vote,
            });
            Ok(PrepareShardResponse { result })
        })
    }

    fn resolve(
        &self,
        request: ResolveShardRequest,
    ) -> BoxFuture<'_, Result<ResolveShardResponse, Failure>> {
        Box::pin(async move {
            let ctx = self.ctx()?;
            let failure = ctx.protocol.resolve_shard(request).await.failure;
            Ok(ResolveShardResponse { failure: failure.map(|it| ctx.node_ctx.complete(it)) })
        })
    }

    fn list(
        &self,
        context: RequestContext,
        request: ListTransactionsRequest,
    ) -> BoxFuture<'_, Result<ListTransactionsResponse, Failure>> {
        Box::pin(async move { listing::of_cluster(self.ctx()?, &context, &request).await })
    }
}

impl StrictCuts for ShardLeaderService {
    fn run_barrier(&self, barrier: Barrier) -> BoxFuture<'_, Result<LogTime, Failure>> {
        Box::pin(async move {
            let ctx = self.ctx()?.clone();
            barrier::run(ctx, barrier).await
        })
    }
}

#[tonic::async_trait]
impl Data for ShardLeaderService {
    async fn prepare_shard(
        &self,
        request: Request<PrepareShardRequest>,
    ) -> RpcResult<PrepareShardResponse> {
        self.prepare(request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn resolve_shard(
        &self,
        request: Request<ResolveShardRequest>,
    ) -> RpcResult<ResolveShardResponse> {
        self.resolve(request.into_inner()).await.map(Response::new).map_err(status)
    }

    async fn get_outcome(
        &self,
        request: Request<GetOutcomeRequest>,
    ) -> RpcResult<GetOutcomeResponse> {
        let (ctx, shard) = (self.ctx().map_err(status)?, GroupId(request.get_ref().shard));
        let response = ctx.protocol.get_outcome(request.into_inner()).await;
        // Only the leader knows the aborts of its own term, so the caller must try another node.
        if response.resolution.is_none() && !ctx.leads(shard) {
            return Err(status(ctx.node_ctx.complete(not_led(shard))));
        }
        Ok(Response::new(response))
    }

    async fn list_intents(
        &self,
        request: Request<ListIntentsRequest>,
    ) -> RpcResult<ListIntentsResponse> {
        let ctx = self.ctx().map_err(status)?;
        let filter = request.into_inner().filter.unwrap_or_default();
        listing::of_node(&ctx.node_ctx, filter).await.map(Response::new).map_err(status)
    }

    async fn close_time(&self, request: Request<CloseTimeRequest>) -> RpcResult<CloseTimeResponse> {
        let context = RequestContext::of_caller(request.metadata(), None);
        let node_ctx = &self.ctx().map_err(|failure| context.status(&failure))?.node_ctx;
        let response = cut::close_time(node_ctx, &context, request.get_ref()).await;
        response.map(Response::new).map_err(|failure| context.status(&node_ctx.complete(failure)))
    }

    async fn import_shard(
        &self,
        request: Request<ImportShardRequest>,
    ) -> RpcResult<ImportShardResponse> {
        let ctx = self.ctx().map_err(status)?;
        Ok(Response::new(request.into_inner().serve(ctx).await.unwrap_or_else(|failure| {
            let failure = Some(ctx.node_ctx.complete(failure));
            ImportShardResponse { failure, ..Default::default() }
        })))
    }

    async fn confirm_mode(
        &self,
        request: Request<ConfirmModeRequest>,
    ) -> RpcResult<ConfirmModeResponse> {
        let ctx = self.ctx().map_err(status)?;
        Ok(Response::new(request.into_inner().serve(ctx).await.unwrap_or_else(|failure| {
            let failure = Some(ctx.node_ctx.complete(failure));
            ConfirmModeResponse { failure, ..Default::default() }
        })))
    }

    async fn release_barrier(
        &self,
        request: Request<ReleaseBarrierRequest>,
    ) -> RpcResult<ReleaseBarrierResponse> {
        let ctx = self.ctx().map_err(status)?;
        let response = ctx.protocol.release_barrier(request.into_inner()).await;
        let failure = response.failure.map(|failure| ctx.node_ctx.complete(failure));
        Ok(Response::new(ReleaseBarrierResponse { failure }))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to `map_err`")]
fn status(failure: Failure) -> Status {
    RequestContext::internal().status(&failure)
}
