//! The controller's gRPC service (`Shape`), which other nodes call.

use std::sync::{Arc, OnceLock};

use quorate_proto::raft::v1::shape_server::{Shape, ShapeServer};
use quorate_proto::raft::v1::{
    AskRequest, AskResponse, AssessRequest, AssessResponse, AuditRequest, AuditResponse,
    FetchValuesRequest, FetchValuesResponse, FindSplitKeyRequest, FindSplitKeyResponse,
    OrderRequest, OrderResponse, OutvoteRequest, OutvoteResponse, RequestSnapshotRequest,
    RequestSnapshotResponse, ReshapeRequest, ReshapeResponse, SealRequest, SealResponse,
    SurveyRequest, SurveyResponse,
};
use quorate_raft::{GroupId, ReplicaId};
use quorate_router::admin::{AdminHandler, KeyspaceLister, KeyspaceSwapper};
use tonic::{Request, Response, Status};

use crate::context::{ControllerContext, no_leader};
use crate::{
    admin, consistency_checker, join, keyspaces, recovery, repair, reports, scheduler, seals,
    split_keys,
};

type RpcResult<T> = Result<Response<T>, Status>;

/// Handles controller requests. It can be served before storage is open, but requests succeed only
/// after [`attach`](Self::attach).
#[derive(Clone, Default)]
pub struct ControllerService {
    ctx: Arc<OnceLock<Arc<ControllerContext>>>,
}

impl ControllerService {
    /// Connects the service to the running node.
    pub fn attach(&self, ctx: &Arc<ControllerContext>) {
        self.ctx.get_or_init(|| ctx.clone());
    }

    /// Returns the gRPC server. The peer listener authenticates its callers.
    #[must_use]
    pub fn into_server(self) -> ShapeServer<Self> {
        ShapeServer::new(self)
    }

    /// Returns the handler for admin requests from clients.
    #[must_use]
    pub fn admin_handler(&self) -> AdminHandler {
        let ctx = self.ctx.clone();
        Arc::new(move |context, order| {
            let ctx = ctx.get().cloned().ok_or_else(no_leader);
            Box::pin(async move { admin::handle(&*ctx?, &context, &order).await })
        })
    }

    /// Returns the handler that lists keyspaces for clients.
    #[must_use]
    pub fn keyspace_lister(&self) -> KeyspaceLister {
        let ctx = self.ctx.clone();
        Arc::new(move |context, name| {
            let ctx = ctx.get().cloned().ok_or_else(no_leader);
            Box::pin(async move { keyspaces::describe(&*ctx?, &context, &name).await })
        })
    }

    /// Returns the handler that commits the holds and modes of keyspaces.
    #[must_use]
    pub fn keyspace_swapper(&self) -> KeyspaceSwapper {
        let ctx = self.ctx.clone();
        Arc::new(move |context, swap| {
            let ctx = ctx.get().cloned().ok_or_else(no_leader);
            Box::pin(async move { admin::swap_keyspaces(&*ctx?, &context, swap).await })
        })
    }

    /// Handles an authenticated node's request to fetch the map or join the cluster.
    pub async fn handle_ask(&self, request: AskRequest) -> AskResponse {
        match self.ctx.get() {
            Some(ctx) => join::handle_ask(ctx, request).await,
            None => AskResponse::default(),
        }
    }

    fn ctx(&self) -> Result<&Arc<ControllerContext>, Status> {
        self.ctx.get().ok_or_else(|| Status::unavailable("the node is starting"))
    }
}

#[tonic::async_trait]
impl Shape for ControllerService {
    async fn survey(&self, request: Request<SurveyRequest>) -> RpcResult<SurveyResponse> {
        let ctx = self.ctx()?;
        if request.get_ref().map_epoch > ctx.node_ctx.map.epoch() {
            ctx.map_outdated.notify_one();
        }
        Ok(Response::new(reports::local(ctx)))
    }

    async fn reshape(&self, request: Request<ReshapeRequest>) -> RpcResult<ReshapeResponse> {
        let stage = scheduler::reshape(self.ctx()?, request.into_inner()).await.into();
        Ok(Response::new(ReshapeResponse { stage }))
    }

    async fn seal(&self, request: Request<SealRequest>) -> RpcResult<SealResponse> {
        seals::seal(self.ctx()?, request.get_ref().shard).await;
        Ok(Response::new(SealResponse {}))
    }

    async fn find_split_key(
        &self,
        request: Request<FindSplitKeyRequest>,
    ) -> RpcResult<FindSplitKeyResponse> {
        let offer = split_keys::find(self.ctx()?, request.into_inner()).await;
        Ok(Response::new(FindSplitKeyResponse { offer }))
    }

    async fn assess(&self, _: Request<AssessRequest>) -> RpcResult<AssessResponse> {
        Ok(Response::new(recovery::assess(self.ctx()?).await))
    }

    async fn audit(&self, request: Request<AuditRequest>) -> RpcResult<AuditResponse> {
        let result = consistency_checker::check_replica(self.ctx()?, request.into_inner()).await;
        Ok(Response::new(result))
    }

    async fn fetch_values(
        &self,
        request: Request<FetchValuesRequest>,
    ) -> RpcResult<FetchValuesResponse> {
        let values = repair::values::read(self.ctx()?, request.into_inner()).await;
        Ok(Response::new(FetchValuesResponse { values }))
    }

    async fn request_snapshot(
        &self,
        request: Request<RequestSnapshotRequest>,
    ) -> RpcResult<RequestSnapshotResponse> {
        let RequestSnapshotRequest { shard, replica_id } = request.into_inner();
        self.ctx()?.node_ctx.engine.send_repair(GroupId(shard), ReplicaId(replica_id));
        Ok(Response::new(RequestSnapshotResponse {}))
    }

    async fn outvote(&self, request: Request<OutvoteRequest>) -> RpcResult<OutvoteResponse> {
        consistency_checker::mark_diverged(self.ctx()?, request.into_inner());
        Ok(Response::new(OutvoteResponse {}))
    }

    async fn order(&self, request: Request<OrderRequest>) -> RpcResult<OrderResponse> {
        let request = request.into_inner();
        if request.order.is_none() && request.swap_keyspaces.is_none() {
            return Err(Status::unimplemented("this node does not support the admin request"));
        }
        let done = match self.ctx.get() {
            Some(ctx) => admin::execute(ctx, &request).await,
            None => Err(no_leader()),
        };
        Ok(Response::new(match done {
            Ok(report) => OrderResponse { report: Some(report), failure: None },
            Err(failure) => OrderResponse { report: None, failure: Some(failure) },
        }))
    }
}
