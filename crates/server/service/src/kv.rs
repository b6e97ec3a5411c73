//! The Kv service.

mod pipeline;
mod steps;
pub mod writes;

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_proto::keyspace::is_default;
use quorate_proto::limits::SESSION_TTL;
use quorate_proto::v1::kv_server::Kv;
use quorate_proto::v1::{
    self, Failure, GetRequest, GetResponse, MultiGetRequest, MultiGetResponse, OpenSessionRequest,
    OpenSessionResponse, PipelineRequest, PipelineResponse, ReadOptions, ScanRequest, ScanResponse,
};
use quorate_raft::GroupId;
use quorate_router::context::{RequestContext, ResponseStream};
use quorate_router::forward::CHUNK_HEADER;
use quorate_router::node_context::{NodeContext, duration};
use quorate_router::scan::ONLY_SHARD_HEADER;
use quorate_router::{Store, keyspace};
use quorate_state_machine::{CreationBounds, LogTime};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use crate::middleware::{CallerConnection, KvOperation, Middleware};
use writes::ConvertedWrite;

/// How long OpenSession waits for the current map, before it settles for the local one.
const MAP_SYNC_TIMEOUT: Duration = Duration::from_millis(250);

/// The Kv service. Requests fail with STARTING until the node is ready.
#[derive(Clone)]
pub struct KvService {
    middleware: Middleware,
}

impl KvService {
    /// Creates the service.
    #[must_use]
    pub fn new(middleware: Middleware) -> Self {
        Self { middleware }
    }

    /// The service's middleware, for the [fast path](crate::direct).
    #[must_use]
    pub fn middleware(&self) -> &Middleware {
        &self.middleware
    }
}

/// Generates the handlers of write methods, in the form to which `async_trait` expands.
macro_rules! write_handlers {
    ($($_method:ident: $function:ident($request:ident) -> $response:ident;)+) => {$(
        fn $function<'a: 'future, 'future>(
            &'a self,
            request: Request<v1::$request>,
        ) -> BoxFuture<'future, Result<Response<v1::$response>, Status>> {
            Box::pin(self.middleware.operation::<ConvertedWrite<v1::$request>>(request))
        }
    )+};
}

#[tonic::async_trait]
impl Kv for KvService {
    quorate_proto::methods!(pipelined_writes => write_handlers);
    quorate_proto::methods!(unary_writes => write_handlers);

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        self.middleware.operation::<GetRequest>(request).await
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        self.middleware
            .unary(request, |node_ctx, context, request| async move {
                let keyspace = session_keyspace(&node_ctx, &context, &request.keyspace).await?;
                Ok(open_session(&node_ctx, &context, &request, keyspace))
            })
            .await
    }

    type MultiGetStream = ResponseStream<MultiGetResponse>;

    async fn multi_get(
        &self,
        request: Request<MultiGetRequest>,
    ) -> Result<Response<Self::MultiGetStream>, Status> {
        let MultiGetRequest { keyspace, read, .. } = request.get_ref();
        let level = self.middleware.read_level(keyspace, read.as_ref());
        let chunk_bytes = header(&request, CHUNK_HEADER);
        self.middleware
            .stream(level, request, |node_ctx, context, permit, request| async move {
                Store::new(node_ctx).read_many(&context, permit, request, chunk_bytes).await
            })
            .await
    }

    type ScanStream = ResponseStream<ScanResponse>;

    async fn scan(
        &self,
        request: Request<ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let ScanRequest { keyspace, read, .. } = request.get_ref();
        let level = self.middleware.read_level(keyspace, read.as_ref());
        let only_shard = header(&request, ONLY_SHARD_HEADER).map(GroupId);
        self.middleware
            .stream(level, request, |node_ctx, context, _, request| async move {
                Store::new(node_ctx).scan(&context, request, only_shard).await
            })
            .await
    }

    type PipelineStream = ResponseStream<PipelineResponse>;

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let connection = request.extensions().get::<CallerConnection>().cloned();
        let middleware = self.middleware.clone();
        self.middleware
            .bidi_stream(request, |context, operations| {
                pipeline::serve(middleware, context, connection, operations)
            })
            .await
    }
}

impl KvOperation for GetRequest {
    type Request = Self;
    type Response = GetResponse;

    fn read_options(&self) -> Option<(&str, Option<&ReadOptions>)> {
        Some((&self.keyspace, self.read.as_ref()))
    }

    async fn execute(
        self,
        store: &Store,
        context: &RequestContext,
    ) -> Result<GetResponse, Failure> {
        store.read(context, &self).await
    }
}

fn header<T: FromStr, R>(request: &Request<R>, name: &str) -> Option<T> {
    request.metadata().get(name)?.to_str().ok()?.parse().ok()
}

/// Resolves the keyspace of a new session. An outdated map could bind the session to a dropped
/// keyspace of the same name, which would make it useless.
async fn session_keyspace(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    name: &str,
) -> Result<u32, Failure> {
    if !is_default(name) {
        let sync = node_ctx.map_sync.sync(node_ctx, context.started);
        let _ = timeout(MAP_SYNC_TIMEOUT.min(context.remaining() / 2), sync).await;
    }
    keyspace::resolve(node_ctx, context, name, None).await
}

/// Creates a session id without contacting other nodes.
///
/// Its creation time is the median of the known clocks. Leaders keep log time near the same median,
/// so shards accept the session even if one clock is wrong. A shard's log time can still be ahead
/// after the clocks were set back. If the request names that shard, the session is created no
/// earlier than its applied log time; other shards would reject such a session as from the future.
///
/// The id identifies the client by its address, for the session table's quotas, and is bound to the
/// authenticated principal and the keyspace.
fn open_session(
    node_ctx: &NodeContext,
    context: &RequestContext,
    request: &OpenSessionRequest,
    keyspace: u32,
) -> OpenSessionResponse {
    let clock = LogTime::from_millis(node_ctx.clocks.median_ms(node_ctx.clock.moment()));
    let shard = node_ctx.engine.shards().get(GroupId(request.shard)).filter(|_| request.shard != 0);
    let applied = shard.map_or(0, |shard| shard.reader.status().log_time);
    let bounds = CreationBounds {
        not_before: LogTime(request.not_before),
        not_after: LogTime(request.not_after),
    };
    let suffix = quorate_router::write::session_suffix(rand::random(), &node_ctx.cluster_id);
    let id = node_ctx.sessions.generate(clock.max(LogTime(applied)), bounds, suffix);
    let key = &node_ctx.rules.session_key;
    let client = key.client(context.caller.as_ref().and_then(|caller| caller.address));
    let client = context.principal.map_or(client, |owner| key.bind(client, &owner));
    OpenSessionResponse {
        session_id: key.sign(&id, &client, keyspace).into(),
        born: id.created_at().0,
        ttl: Some(duration(SESSION_TTL)),
    }
}
