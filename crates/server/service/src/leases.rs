//! The Leases and Locks services.

use std::time::Duration;

use quorate_proto::duration::non_negative;
use quorate_proto::v1::leases_server::Leases;
use quorate_proto::v1::locks_server::Locks;
use quorate_proto::v1::{self, Grant, Right};
use quorate_shard_leader::lease::LeaseService;
use tonic::{Request, Response, Status};

use crate::middleware::Middleware;

type RpcResult<T> = Result<Response<T>, Status>;

/// The Leases and Locks services.
#[derive(Clone)]
pub struct LeasesService {
    middleware: Middleware,
    leases: LeaseService,
}

impl LeasesService {
    /// Creates the services.
    #[must_use]
    pub fn new(middleware: Middleware, leases: LeaseService) -> Self {
        Self { middleware, leases }
    }
}

#[tonic::async_trait]
impl Leases for LeasesService {
    async fn grant_lease(
        &self,
        request: Request<v1::GrantLeaseRequest>,
    ) -> RpcResult<v1::GrantLeaseResponse> {
        let run = |_, context, request| async move { self.leases.grant(&context, request).await };
        self.middleware.unary(request, run).await
    }

    async fn keep_alive(
        &self,
        request: Request<v1::KeepAliveRequest>,
    ) -> RpcResult<v1::KeepAliveResponse> {
        let run =
            |_, context, request| async move { self.leases.keep_alive(&context, request).await };
        self.middleware.unary(request, run).await
    }

    async fn revoke_lease(
        &self,
        request: Request<v1::RevokeLeaseRequest>,
    ) -> RpcResult<v1::RevokeLeaseResponse> {
        let run = |_, context, request| async move { self.leases.revoke(&context, request).await };
        self.middleware.unary(request, run).await
    }

    async fn get_lease(
        &self,
        request: Request<v1::GetLeaseRequest>,
    ) -> RpcResult<v1::GetLeaseResponse> {
        self.middleware
            .unary(request, |_, context, request| async move {
                let keyspace = request.keyspace.clone();
                let mut response = self.leases.get(&context, request).await?;
                if let Some(viewer) = self.middleware.guard().viewer(context.caller.as_deref())? {
                    response.keys.retain(|key| {
                        viewer.is_granted(&Grant::of_key(Right::Read, key).in_keyspace(&keyspace))
                    });
                }
                Ok(response)
            })
            .await
    }

    async fn list_leases(
        &self,
        request: Request<v1::ListLeasesRequest>,
    ) -> RpcResult<v1::ListLeasesResponse> {
        let run = |_, context, request| async move { self.leases.list(&context, request).await };
        self.middleware.unary(request, run).await
    }
}

#[tonic::async_trait]
impl Locks for LeasesService {
    async fn acquire_lock(
        &self,
        request: Request<v1::AcquireLockRequest>,
    ) -> RpcResult<v1::AcquireLockResponse> {
        let run = |context, request| async move { self.leases.acquire(&context, request).await };
        self.middleware.long_poll(positive(request.get_ref().wait), request, run).await
    }

    async fn release_lock(
        &self,
        request: Request<v1::ReleaseLockRequest>,
    ) -> RpcResult<v1::ReleaseLockResponse> {
        let run = |_, context, request| async move { self.leases.release(&context, request).await };
        self.middleware.unary(request, run).await
    }

    async fn observe_lock(
        &self,
        request: Request<v1::ObserveLockRequest>,
    ) -> RpcResult<v1::ObserveLockResponse> {
        let run = |context, request| async move { self.leases.observe(&context, request).await };
        self.middleware.long_poll(positive(request.get_ref().wait), request, run).await
    }
}

fn positive(wait: Option<prost_types::Duration>) -> Option<Duration> {
    wait.and_then(non_negative).filter(|wait| !wait.is_zero())
}
