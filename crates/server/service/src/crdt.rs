//! The Crdt service, whose requests [`quorate_crdt_replica::requests`] executes.

mod request;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_auth::RequiredPermissions;
use quorate_crdt_replica::{CrdtReplicaService, requests};
use quorate_proto::v1::crdt_server::Crdt;
use quorate_proto::v1::explain_request::Operation;
use quorate_proto::v1::{
    self as wire, ExplainRequest, ExplainResponse, Grant, ReadRequest, ReadResponse, Right,
    UpdateRequest, UpdateResponse,
};
use quorate_router::context::RequestContext;
use tonic::{Request, Response, Status};

use crate::middleware::{Middleware, RequestOrigin};
use request::{CrdtRequest, subtracted_from};

type RpcResult<T> = Result<Response<T>, Status>;

/// The Crdt service. It serves as soon as storage is open, without waiting for any leader.
#[derive(Clone)]
pub struct CrdtService {
    middleware: Middleware,
    crdt_replica: CrdtReplicaService,
}

impl CrdtService {
    /// Creates the service.
    #[must_use]
    pub fn new(middleware: Middleware, crdt_replica: CrdtReplicaService) -> Self {
        Self { middleware, crdt_replica }
    }

    pub(crate) async fn serve_update(
        &self,
        origin: RequestOrigin<'_>,
        update: UpdateRequest,
    ) -> RpcResult<UpdateResponse> {
        let subtracted_from = subtracted_from(&update);
        let request = CrdtRequest::new(&self.middleware, update, subtracted_from);
        self.middleware
            .unary_from(origin, request, |_, context, request| async move {
                let update = request.into_message()?;
                let may_read = self.may_read(&context, &update);
                let response = requests::update(&self.crdt_replica, &context, update).await?;
                Ok(UpdateResponse { counter: response.counter.filter(|_| may_read), ..response })
            })
            .await
    }

    pub(crate) async fn serve_read(
        &self,
        origin: RequestOrigin<'_>,
        read: ReadRequest,
    ) -> RpcResult<ReadResponse> {
        let request = CrdtRequest::new(&self.middleware, read, None);
        self.middleware
            .unary_from(origin, request, |_, context, request| async move {
                requests::read(&self.crdt_replica, &context, request.into_message()?).await
            })
            .await
    }

    fn may_read(&self, context: &RequestContext, update: &UpdateRequest) -> bool {
        let grant = || Grant::of_key(Right::Read, &update.key).in_keyspace(&update.keyspace);
        let viewer = self.middleware.guard().viewer(context.caller.as_ref().map(Arc::as_ref));
        viewer.is_ok_and(|viewer| viewer.is_none_or(|viewer| viewer.is_granted(&grant())))
    }
}

/// Generates plain handlers, in the form to which `async_trait` expands.
macro_rules! handlers {
    ($($function:ident($request:ident) -> $response:ident;)+) => {$(
        fn $function<'a: 'future, 'future>(
            &'a self,
            request: Request<wire::$request>,
        ) -> BoxFuture<'future, RpcResult<wire::$response>> {
            let request = request.map(|it| CrdtRequest::new(&self.middleware, it, None));
            Box::pin(self.middleware.unary(request, move |_, context, request| async move {
                requests::$function(&self.crdt_replica, &context, request.into_message()?).await
            }))
        }
    )+};
}

#[tonic::async_trait]
impl Crdt for CrdtService {
    handlers! {
        list_keys(ListKeysRequest) -> ListKeysResponse;
        seal(SealRequest) -> SealResponse;
        erase(EraseRequest) -> EraseResponse;
        reclaim_rights(ReclaimRightsRequest) -> ReclaimRightsResponse;
    }

    async fn update(&self, request: Request<UpdateRequest>) -> RpcResult<UpdateResponse> {
        let (metadata, extensions, update) = request.into_parts();
        self.serve_update(RequestOrigin::of_parts(&metadata, &extensions), update).await
    }

    async fn read(&self, request: Request<ReadRequest>) -> RpcResult<ReadResponse> {
        let (metadata, extensions, read) = request.into_parts();
        self.serve_read(RequestOrigin::of_parts(&metadata, &extensions), read).await
    }

    async fn await_threshold(
        &self,
        request: Request<wire::AwaitThresholdRequest>,
    ) -> RpcResult<wire::AwaitThresholdResponse> {
        // It waits until the deadline, and does not extend it.
        let wait = (!request.get_ref().no_wait).then_some(Duration::ZERO);
        let request = request.map(|it| CrdtRequest::new(&self.middleware, it, None));
        self.middleware
            .long_poll(wait, request, |context, request| async move {
                requests::await_threshold(&self.crdt_replica, &context, request.into_message()?)
                    .await
            })
            .await
    }

    async fn explain(&self, request: Request<ExplainRequest>) -> RpcResult<ExplainResponse> {
        let subtracted_from = match &request.get_ref().operation {
            Some(Operation::Update(update)) => subtracted_from(update),
            _ => None,
        };
        let request = request.map(|it| CrdtRequest::new(&self.middleware, it, subtracted_from));
        self.middleware
            .unary(request, |_, context, request| async move {
                let would_serve = context.caller.is_none()
                    || self.middleware.guard().is_confirmed()
                    || (request.serves_unconfirmed() && context.principal.is_some());
                let request = request.into_message()?;
                if would_serve {
                    return requests::explain(&self.crdt_replica, &context, request).await;
                }
                // The caller's permissions may have been revoked, so it learns only about the map.
                let mut response =
                    requests::explain_from_map(&self.crdt_replica, &context, &request).await?;
                response.reason += "; the meta group has not confirmed this node's users and roles";
                Ok(ExplainResponse { available: false, ..response })
            })
            .await
    }
}
