//! The entry points: the client methods, the store's hook, and the gRPC service for other nodes.

use std::num::NonZeroU64;
use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::raft::v1::lease_shards_server::{LeaseShards, LeaseShardsServer};
use quorate_proto::raft::v1::{CallShardRequest, CallShardResponse, LiveLease};
use quorate_proto::v1::{self, Failure, Reason};
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::coordinator::{GuardServices, TxnCoordinator};
use quorate_router::led::LedShard;
use quorate_router::node_context::NodeContext;
use quorate_router::routing::not_led;
use tonic::{Request, Response, Status};

use crate::lease::leader::Leaders;
use crate::lease::metrics::LeaseMetrics;
use crate::lease::router::Router;
use crate::lease::sweeper::LeaseJobs;
use crate::lease::{leases, locks};

/// Leases and locks on one node. Requests succeed only after
/// [`ShardLeaderService::attach`](crate::ShardLeaderService::attach).
///
/// Its methods validate and route a request, and check the owner of its leases. Permissions on keys
/// and admission are up to the caller. Their futures may be dropped at any time.
#[derive(Clone, Default)]
pub struct LeaseService {
    router: Arc<OnceLock<Arc<Router>>>,
}

macro_rules! methods {
    ($($(#[$doc:meta])* $module:ident::$name:ident($request:ident) -> $response:ident;)+) => {$(
        $(#[$doc])*
        ///
        /// # Errors
        /// The request is invalid or refused, or a shard is unavailable. It is safe to repeat.
        pub fn $name<'a>(
            &'a self,
            context: &'a RequestContext,
            request: v1::$request,
        ) -> BoxFuture<'a, Result<v1::$response, Failure>> {
            Box::pin(async move { $module::$name(self.router()?, context, request).await })
        }
    )+};
}

impl LeaseService {
    /// Connects the service to the running node. Returns the jobs for its sweeper.
    pub(crate) fn attach(
        &self,
        node_ctx: Arc<NodeContext>,
        metrics: Arc<LeaseMetrics>,
        coordinator: Arc<dyn TxnCoordinator>,
    ) -> LeaseJobs {
        let leaders = Leaders::new(metrics.clone());
        let router =
            self.router.get_or_init(|| Arc::new(Router::new(node_ctx, leaders, coordinator)));
        router.node_ctx.guards.get_or_init(|| Arc::<Router>::downgrade(router));
        LeaseJobs::new(router.clone(), metrics)
    }

    /// Returns the gRPC server. The peer listener authenticates its callers.
    #[must_use]
    pub fn into_server(self) -> LeaseShardsServer<Self> {
        LeaseShardsServer::new(self).max_decoding_message_size(DECODE_BYTES_MAX)
    }

    /// Lists the locks with waiters in the shards led here. Their keyspaces are left empty.
    #[must_use]
    pub fn awaited_locks(&self) -> Vec<(GroupId, v1::AwaitedLock)> {
        self.router.get().map_or_else(Vec::new, |router| router.leaders.waits.awaited())
    }

    fn router(&self) -> Result<&Arc<Router>, Failure> {
        self.router.get().ok_or_else(|| Failure::of(Reason::Starting, "the node is starting"))
    }

    /// Like [`Self::grant`], with any positive TTL and optionally a chosen id. Returns `None` if
    /// that id is in use, which an earlier attempt of this call may have caused.
    ///
    /// # Errors
    /// The request is refused, or a shard is unavailable.
    pub fn create<'a>(
        &'a self,
        context: &'a RequestContext,
        keyspace: &'a str,
        id: Option<NonZeroU64>,
        ttl_ms: u64,
    ) -> BoxFuture<'a, Result<Option<v1::LeaseStatus>, Failure>> {
        Box::pin(async move { leases::create(self.router()?, context, keyspace, id, ttl_ms).await })
    }

    methods! {
        /// Creates a lease that belongs to the context's principal.
        leases::grant(GrantLeaseRequest) -> GrantLeaseResponse;
        /// Renews leases. Those of other principals are reported as ended.
        leases::keep_alive(KeepAliveRequest) -> KeepAliveResponse;
        /// Ends a lease, and waits until its keys are deleted in all shards.
        leases::revoke(RevokeLeaseRequest) -> RevokeLeaseResponse;
        /// Describes a lease. It lists keys whatever the caller may read.
        leases::get(GetLeaseRequest) -> GetLeaseResponse;
        /// Lists a page of the leases that the caller may use.
        leases::list(ListLeasesRequest) -> ListLeasesResponse;
        /// Lists a page of all leases, with the tags of their owners.
        leases::export(ExportLeasesRequest) -> ExportLeasesResponse;
        /// Waits for a lock and takes it.
        locks::acquire(AcquireLockRequest) -> AcquireLockResponse;
        /// Frees a lock if it has the given fence.
        locks::release(ReleaseLockRequest) -> ReleaseLockResponse;
        /// Waits for a lock to change.
        locks::observe(ObserveLockRequest) -> ObserveLockResponse;
    }
}

impl GuardServices for Router {
    fn coordinator(&self) -> &dyn TxnCoordinator {
        &*self.coordinator
    }

    fn live_leases(
        &self,
        context: RequestContext,
        keyspace: u32,
        ids: Vec<u64>,
    ) -> BoxFuture<'_, Result<Vec<LiveLease>, Failure>> {
        Box::pin(async move { self.calls(&context, keyspace).live_leases(ids).await })
    }
}

#[tonic::async_trait]
impl LeaseShards for LeaseService {
    async fn call_shard(
        &self,
        request: Request<CallShardRequest>,
    ) -> Result<Response<CallShardResponse>, Status> {
        let context = RequestContext::of_caller(request.metadata(), None);
        let router = self.router().map_err(|failure| context.status(&failure))?;
        let request = request.into_inner();
        let answer = match LedShard::find(&router.node_ctx, GroupId(request.shard)) {
            Some(led) => router.leaders.serve(&context, &led, request).await,
            None => Err(not_led(GroupId(request.shard))),
        };
        answer.map(Response::new).map_err(|it| context.status(&router.node_ctx.complete(it)))
    }
}
