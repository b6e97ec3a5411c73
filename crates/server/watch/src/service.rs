//! The entry points: watches for clients, and the gRPC service `Changes` for other nodes.

use std::sync::{Arc, OnceLock};

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt};
use quorate_proto::raft::v1::changes_server::{Changes, ChangesServer};
use quorate_proto::raft::v1::{ReadChangesRequest, ReadChangesResponse};
use quorate_proto::v1::{Failure, Reason, WatchRequest};
use quorate_router::context::RequestContext;
use quorate_router::node_context::NodeContext;
use tonic::{Request, Response, Status};

use crate::batch::{Batch, SharedResponse};
use crate::hub::{Hub, WatchLimits};
use crate::metrics::WatchMetrics;
use crate::page::Page;
use crate::source::Source;
use crate::watch::Watch;

/// The responses of a watch. The first has no events. The stream ends after a failure or at
/// `until`, and does no work while it is not polled.
pub type WatchStream = BoxStream<'static, Result<SharedResponse, Failure>>;

/// The watches of one node. It can be served before storage is open, but requests succeed only
/// after [`attach`](Self::attach).
#[derive(Clone, Default)]
pub struct WatchService {
    hub: Arc<OnceLock<Arc<Hub>>>,
}

impl WatchService {
    /// Connects the service to the running node. Returns a task that the caller must run.
    pub fn attach(
        &self,
        node_ctx: Arc<NodeContext>,
        limits: WatchLimits,
        metrics: Arc<WatchMetrics>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(
            self.hub.get_or_init(|| Hub::new(Source::new(node_ctx, metrics), limits)).clone().run(),
        )
    }

    /// Returns the gRPC server. The peer listener authenticates its callers.
    #[must_use]
    pub fn into_server(self) -> ChangesServer<Self> {
        ChangesServer::new(self)
    }

    /// Starts a watch before the context's deadline. Authorization is up to the caller.
    ///
    /// # Errors
    /// The request or its token is invalid, the keyspace keeps no history, the node has too many
    /// watches, or a fresh cut is needed and fails.
    pub fn watch<'a>(
        &'a self,
        context: &'a RequestContext,
        request: WatchRequest,
    ) -> BoxFuture<'a, Result<WatchStream, Failure>> {
        Box::pin(async move {
            let mut watch = Box::pin(Watch::open(self.hub()?.clone(), context, &request)).await?;
            let first = watch.respond(Batch::default());
            let rest = stream::try_unfold(watch, |mut watch| async move {
                Ok(Watch::next(&mut watch).await?.map(|response| (response, watch)))
            });
            Ok(stream::iter([Ok(first)]).chain(rest).boxed())
        })
    }

    fn hub(&self) -> Result<&Arc<Hub>, Failure> {
        self.hub.get().ok_or_else(|| Failure::of(Reason::Starting, "the node is starting"))
    }

    async fn read_for_peer(&self, request: &ReadChangesRequest) -> Result<Page, Failure> {
        let Source { node_ctx, local, .. } = &*self.hub()?.source;
        tokio::select! {
            biased;
            () = node_ctx.lifecycle.wait_until_rejecting() => {
                Err(node_ctx.failure(Reason::Draining, "the node is shutting down"))
            }
            page = local.read(request, None) => page.map_err(|failure| node_ctx.complete(failure)),
        }
    }
}

#[tonic::async_trait]
impl Changes for WatchService {
    async fn read_changes(
        &self,
        request: Request<ReadChangesRequest>,
    ) -> Result<Response<ReadChangesResponse>, Status> {
        Ok(Response::new(match self.read_for_peer(request.get_ref()).await {
            Ok(Page { events, next }) => {
                ReadChangesResponse { events, next: Some(next.into()), failure: None }
            }
            Err(failure) => ReadChangesResponse { failure: Some(failure), ..Default::default() },
        }))
    }
}
