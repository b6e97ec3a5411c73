//! The Keyspaces service, whose requests the controller executes.

use quorate_auth::Principal;
use quorate_proto::grant::ShownKey;
use quorate_proto::order::Order;
use quorate_proto::v1::keyspaces_server::Keyspaces;
use quorate_proto::v1::{
    AlterKeyspaceRequest, AlterKeyspaceResponse, CreateKeyspaceRequest, CreateKeyspaceResponse,
    DropKeyspaceRequest, DropKeyspaceResponse, Failure, ListKeyspacesRequest,
    ListKeyspacesResponse, Reason, ShapeReport,
};
use quorate_store::admin::{AdminHandler, KeyspaceLister};
use tonic::{Request, Response, Status};

use crate::middleware::{Middleware, RequestInfo};

type RpcResult<T> = Result<Response<T>, Status>;

/// The Keyspaces service.
#[derive(Clone)]
pub struct KeyspacesService {
    middleware: Middleware,
    admin: AdminHandler,
    list: KeyspaceLister,
}

impl KeyspacesService {
    /// Creates the service.
    #[must_use]
    pub fn new(middleware: Middleware, admin: AdminHandler, list: KeyspaceLister) -> Self {
        Self { middleware, admin, list }
    }

    async fn change<R: RequestInfo>(
        &self,
        request: Request<R>,
        order: fn(R) -> Order,
    ) -> RpcResult<ShapeReport> {
        let run = |_, context, request| (self.admin)(context, order(request));
        self.middleware.unary(request, run).await
    }
}

#[tonic::async_trait]
impl Keyspaces for KeyspacesService {
    async fn create_keyspace(
        &self,
        request: Request<CreateKeyspaceRequest>,
    ) -> RpcResult<CreateKeyspaceResponse> {
        let response = self.change(request, Order::CreateKeyspace).await?;
        Ok(response.map(|report| CreateKeyspaceResponse { report: Some(report) }))
    }

    async fn alter_keyspace(
        &self,
        request: Request<AlterKeyspaceRequest>,
    ) -> RpcResult<AlterKeyspaceResponse> {
        let response = self.change(request, Order::AlterKeyspace).await?;
        Ok(response.map(|report| AlterKeyspaceResponse { report: Some(report) }))
    }

    async fn drop_keyspace(
        &self,
        request: Request<DropKeyspaceRequest>,
    ) -> RpcResult<DropKeyspaceResponse> {
        let response = self.change(request, Order::DropKeyspace).await?;
        Ok(response.map(|report| DropKeyspaceResponse { report: Some(report) }))
    }

    async fn list_keyspaces(
        &self,
        request: Request<ListKeyspacesRequest>,
    ) -> RpcResult<ListKeyspacesResponse> {
        let viewer = self.middleware.viewer(&request);
        self.middleware
            .unary(request, |_, context, request| async move {
                let viewer = viewer?;
                let can_see = |name: &str| viewer.as_ref().is_none_or(|it| it.can_see(name));
                check_visible(viewer.as_deref(), &request.name)?;
                let mut keyspaces = (self.list)(context, request.name).await?;
                keyspaces.retain(|status| status.keyspace.iter().all(|it| can_see(&it.name)));
                Ok(ListKeyspacesResponse { keyspaces })
            })
            .await
    }
}

/// Checks that a caller may ask about the keyspace with this name, whether or not it exists.
pub(crate) fn check_visible(viewer: Option<&Principal>, name: &str) -> Result<(), Failure> {
    if viewer.is_none_or(|it| it.can_see(name)) {
        return Ok(());
    }
    let name = ShownKey(name.as_bytes());
    let message = format!("you have no permission in keyspace {name} (kvctl grant)");
    Err(Failure::of(Reason::PermissionDenied, message))
}
