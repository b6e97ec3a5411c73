//! The requests of the `Backup` service, from which backups, restores and mirrors are built.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use quorate_proto::limits::TIMEOUT_MAX;
use quorate_proto::v1::{
    CutKeyspacesRequest, CutKeyspacesResponse, ExportCrdtRequest, ExportCrdtResponse,
    ExportLeasesRequest, ExportLeasesResponse, HoldRequest, HoldResponse, ImportRequest,
    ImportResponse, ListMirrorsRequest, ListMirrorsResponse, RecordMirrorRequest,
    RecordMirrorResponse, RouteHint, SetModeRequest, SetModeResponse,
};
use tonic::{Request, Response, Status, Streaming};

use crate::attempt::{AttemptError, explain_unknown_method};
use crate::channel::Channel;
use crate::client::Client;
use crate::error::Result;
use crate::kv::builder::{idempotent_options, read_options};
use crate::long_call::{LongCall, retire_after};
use crate::router::{Route, RoutingTable};
use crate::rpc::{Answer, Rpc};
use crate::stub;

impl Client {
    /// Creates, moves or releases a hold on the change history of keyspaces.
    ///
    /// # Errors
    /// After [`Error::Unknown`](crate::Error::Unknown), the call can safely be repeated.
    pub async fn hold(&self, request: HoldRequest) -> Result<HoldResponse> {
        self.send_idempotent(request).await
    }

    /// Takes one [cut](Client::cut) across keyspaces.
    ///
    /// # Errors
    /// `NOT_RECORDING` if a keyspace has neither a retention nor a hold.
    pub async fn cut_keyspaces(
        &self,
        request: CutKeyspacesRequest,
    ) -> Result<CutKeyspacesResponse> {
        let options = read_options(Route::Any, self.inner.deadline(None));
        Box::pin(self.inner.execute(request, options)).await
    }

    /// Changes the mode of keyspaces, and waits until every shard enforces it.
    ///
    /// # Errors
    /// `WRONG_MODE` if a keyspace has another id or mode epoch. The request is not retried once it
    /// may have arrived: after [`Error::Unknown`](crate::Error::Unknown), list the keyspaces.
    pub async fn set_mode(&self, request: SetModeRequest) -> Result<SetModeResponse> {
        let send = |channel, time| {
            let mut request = Request::new(request.clone());
            request.set_timeout(time);
            async { stub::backup(channel).set_mode(request).await.map_err(explain_unknown_method) }
        };
        Box::pin(self.call_any_node(true, send)).await
    }

    /// Writes rows to a keyspace that is a standby, or is being promoted or restored.
    ///
    /// # Errors
    /// `WRONG_MODE` if the mode epoch or the round is outdated. A failed import can have applied
    /// some of its rows, and can safely be repeated.
    pub async fn import(&self, request: ImportRequest) -> Result<ImportResponse> {
        self.send_idempotent(request).await
    }

    /// Stores the checkpoints of standby keyspaces.
    ///
    /// # Errors
    /// `WRONG_MODE` if a mode epoch is outdated. The call can safely be repeated.
    pub async fn record_mirror(
        &self,
        request: RecordMirrorRequest,
    ) -> Result<RecordMirrorResponse> {
        self.send_idempotent(request).await
    }

    /// Returns the last checkpoints of the standby keyspaces.
    ///
    /// # Errors
    /// [`Error::NotApplied`](crate::Error::NotApplied) while the meta group has no leader.
    pub async fn list_mirrors(&self) -> Result<ListMirrorsResponse> {
        let options = read_options(Route::Any, self.inner.deadline(None));
        Box::pin(self.inner.execute(ListMirrorsRequest::default(), options)).await
    }

    /// Reads a page of a keyspace's leases, with their owners.
    ///
    /// # Errors
    /// `WRONG_KIND` if the keyspace cannot have leases.
    pub async fn export_leases(
        &self,
        request: ExportLeasesRequest,
    ) -> Result<ExportLeasesResponse> {
        let options = read_options(Route::Any, self.inner.deadline(None));
        Box::pin(self.inner.execute(request, options)).await
    }

    /// Streams the content of one shard of a CRDT keyspace.
    ///
    /// # Errors
    /// The stream ends after its first error, and cannot be resumed. Discard its rows and export
    /// the shard again.
    pub async fn export_crdt(
        &self,
        request: ExportCrdtRequest,
    ) -> Result<BoxStream<'static, Result<ExportCrdtResponse>>> {
        let mut call = LongCall::new(&self.inner, Some(self.inner.deadline(None)));
        let shard = |table: &RoutingTable| table.position(request.shard);
        let opened = loop {
            let send = |channel| open_export(channel, request.clone());
            match call.attempt(Route::Replica, shard, TIMEOUT_MAX, send).await {
                Ok(opened) => break opened,
                Err(error) => call.back_off(error).await?,
            }
        };
        let responses = stream::try_unfold(opened, |(mut stream, slot)| async {
            let error = match tokio::time::timeout(TIMEOUT_MAX, stream.message()).await {
                Ok(Ok(response)) => return Ok(response.map(|it| (it, (stream, slot)))),
                Ok(Err(status)) => AttemptError::from_status(&status),
                Err(_) => AttemptError::timed_out("the exporting node", TIMEOUT_MAX),
            };
            retire_after(&slot, &error);
            Err(error.into_error(""))
        });
        Ok(responses.boxed())
    }

    async fn send_idempotent<R: Rpc>(&self, request: R) -> Result<R::Answer> {
        let options = idempotent_options(Route::Any, self.inner.deadline(None));
        Box::pin(self.inner.execute(request, options)).await
    }
}

async fn open_export(
    channel: Channel,
    request: ExportCrdtRequest,
) -> Result<Streaming<ExportCrdtResponse>, AttemptError> {
    let response = stub::backup(channel).export_crdt(request).await.map_err(explain_unknown_method);
    response.map(Response::into_inner).map_err(|status| AttemptError::from_status(&status))
}

/// Implements [`Rpc`] for a method that spans shards, and therefore has no best node.
macro_rules! rpc {
    ($method:ident($request:ty) -> $response:ty) => {
        impl Rpc for $request {
            type Answer = $response;

            const IS_SLOW: bool = true;

            async fn send(
                channel: Channel,
                request: Request<Self>,
            ) -> Result<Response<$response>, Status> {
                stub::backup(channel).$method(request).await.map_err(explain_unknown_method)
            }

            fn key(&self) -> Option<&Bytes> {
                None
            }

            fn keyspace(&self) -> &str {
                ""
            }

            fn set_route(&mut self, _route: Option<RouteHint>) {}
        }

        impl Answer for $response {}
    };
}

rpc!(hold(HoldRequest) -> HoldResponse);
rpc!(cut_keyspaces(CutKeyspacesRequest) -> CutKeyspacesResponse);
rpc!(export_leases(ExportLeasesRequest) -> ExportLeasesResponse);
rpc!(import(ImportRequest) -> ImportResponse);
rpc!(record_mirror(RecordMirrorRequest) -> RecordMirrorResponse);
rpc!(list_mirrors(ListMirrorsRequest) -> ListMirrorsResponse);
