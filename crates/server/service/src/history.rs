//! The History service.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::v1::history_server::History;
use quorate_proto::v1::{CutRequest, CutResponse, WatchRequest, WatchResponse};
use quorate_router::context::ResponseStream;
use quorate_router::cut::{self, StrictCuts};
use quorate_watch::{SharedResponse, WatchService};
use tonic::{Request, Response, Status};

use crate::middleware::Middleware;

/// The History service.
#[derive(Clone)]
pub struct HistoryService {
    middleware: Middleware,
    strict_cuts: Arc<dyn StrictCuts>,
    watches: WatchService,
}

impl HistoryService {
    /// Creates the service.
    #[must_use]
    pub fn new(
        middleware: Middleware,
        strict_cuts: Arc<dyn StrictCuts>,
        watches: WatchService,
    ) -> Self {
        Self { middleware, strict_cuts, watches }
    }

    /// Starts a watch whose responses are cheap to encode. Each is authorized for this caller.
    ///
    /// # Errors
    /// The request was rejected, or the watch could not start.
    pub fn watch_shared(
        &self,
        request: Request<WatchRequest>,
    ) -> BoxFuture<'_, Result<Response<ResponseStream<SharedResponse>>, Status>> {
        let open =
            move |context, request| async move { self.watches.watch(&context, request).await };
        Box::pin(self.middleware.subscribe(request, watched_keys, open))
    }
}

#[tonic::async_trait]
impl History for HistoryService {
    async fn cut(&self, request: Request<CutRequest>) -> Result<Response<CutResponse>, Status> {
        self.middleware
            .unary(request, |node_ctx, context, request| async move {
                cut::take(&node_ctx, &context, &request, &*self.strict_cuts).await
            })
            .await
    }

    type WatchStream = ResponseStream<WatchResponse>;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let response = self.watch_shared(request).await?;
        Ok(response.map(|responses| responses.map_ok(WatchResponse::from).boxed()))
    }
}

/// Copies the fields that select keys, so that a watch does not keep a large request in memory.
fn watched_keys(request: &WatchRequest) -> WatchRequest {
    // Further bytes change no comparison with a key.
    let copy = |bound: &[u8]| Bytes::copy_from_slice(&bound[..bound.len().min(KEY_BYTES_MAX + 1)]);
    WatchRequest {
        prefix: copy(&request.prefix),
        start: copy(&request.start),
        end: copy(&request.end),
        key: copy(&request.key),
        keyspace: request.keyspace.clone(),
        ..WatchRequest::default()
    }
}
