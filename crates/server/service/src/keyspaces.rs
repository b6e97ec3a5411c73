//! The Keyspaces service, whose requests the controller executes.

use quorate_auth::Principal;
use quorate_proto::grant::ShownKey;
use quorate_proto::order::Order;
use quorate_proto::v1::keyspaces_server::Keyspaces;
use quorate_proto::v1::{
    AlterKeyspaceRequest, AlterKeyspaceResponse, AuthMode, CrdtType, CreateKeyspaceRequest,
    CreateKeyspaceResponse, DropKeyspaceRequest, DropKeyspaceResponse, Failure,
    ListKeyspacesRequest, ListKeyspacesResponse, Reason, ShapeReport,
};
use quorate_router::admin::{AdminHandler, KeyspaceLister};
use quorate_router::validate::invalid;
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

    /// With authentication on, neither default is safe: one gives up availability in a partition,
    /// and the other timely revocation.
    fn check_unconfirmed_choice(&self, request: &CreateKeyspaceRequest) -> Result<(), Failure> {
        let auth = self.middleware.guard().state();
        if request.crdt_type() == CrdtType::Unspecified
            || auth.is_none_or(|state| state.mode() == AuthMode::Unspecified)
            || request.settings.as_ref().is_some_and(|it| it.serve_unconfirmed.is_some())
        {
            return Ok(());
        }
        let message = "authentication is on, so choose what a node does while it cannot reach the \
                       meta group: with --serve-unconfirmed it serves this keyspace and misses \
                       revocations; with --serve-unconfirmed=false it rejects all requests";
        Err(invalid(Reason::BadRequest, "settings.serve_unconfirmed", message))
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
        let create = |_, context, request| async move {
            self.check_unconfirmed_choice(&request)?;
            (self.admin)(context, Order::CreateKeyspace(request)).await
        };
        let response = self.middleware.unary(request, create).await?;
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
                for keyspace in keyspaces.iter_mut().flat_map(|status| &mut status.keyspace) {
                    keyspace.mirror_omissions.retain(|it| can_see(&it.keyspace));
                }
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
