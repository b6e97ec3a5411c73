//! The Kv service.

pub mod direct;
mod pipeline;
pub mod writes;

use std::str::FromStr;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_proto::limits::SESSION_TTL;
use quorate_proto::v1::kv_server::Kv;
use quorate_proto::v1::{
    self, Failure, GetRequest, GetResponse, MultiGetRequest, MultiGetResponse, OpenSessionRequest,
    OpenSessionResponse, PipelineRequest, PipelineResponse, ReadLevel, ReadOptions, ScanRequest,
    ScanResponse,
};
use quorate_raft::GroupId;
use quorate_state_machine::{BirthWish, LogTime};
use quorate_store::Store;
use quorate_store::context::{Answers, Context};
use quorate_store::forward::PIECE;
use quorate_store::node_context::{Shared, duration};
use quorate_store::scan::ONLY_SHARD;
use tonic::{Request, Response, Status, Streaming};

use crate::middleware::{CallerConnection, Calls, KvOperation};
use writes::ConvertedWrite;

/// The Kv service of a node. Before the node is ready every call answers STARTING.
#[derive(Clone)]
pub struct KvService {
    calls: Calls,
}

impl KvService {
    /// The service of these calls.
    #[must_use]
    pub fn new(calls: Calls) -> Self {
        Self { calls }
    }

    /// Its calls, for those that come [directly](crate::direct).
    #[must_use]
    pub fn calls(&self) -> &Calls {
        &self.calls
    }
}

/// Generates the handlers of write methods, in the form to which `async_trait` expands.
macro_rules! write_handlers {
    ($($_method:ident: $function:ident($request:ident) -> $response:ident;)+) => {$(
        fn $function<'a: 'future, 'future>(
            &'a self,
            request: Request<v1::$request>,
        ) -> BoxFuture<'future, Result<Response<v1::$response>, Status>> {
            Box::pin(self.calls.operation::<ConvertedWrite<v1::$request>>(request))
        }
    )+};
}

#[tonic::async_trait]
impl Kv for KvService {
    quorate_proto::methods!(pipelined_writes => write_handlers);
    quorate_proto::methods!(unary_writes => write_handlers);

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        self.calls.operation::<GetRequest>(request).await
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        self.calls
            .unary(request, |shared, context, request| async move {
                Ok(open_session(&shared, &context, &request))
            })
            .await
    }

    type MultiGetStream = Answers<MultiGetResponse>;

    async fn multi_get(
        &self,
        request: Request<MultiGetRequest>,
    ) -> Result<Response<Self::MultiGetStream>, Status> {
        let level = requested_level(request.get_ref().read.as_ref());
        let chunk_bytes = header(&request, PIECE);
        self.calls
            .stream(level, request, |shared, context, place, request| async move {
                Store::new(shared).read_many(&context, place, request, chunk_bytes)
            })
            .await
    }

    type ScanStream = Answers<ScanResponse>;

    async fn scan(
        &self,
        request: Request<ScanRequest>,
    ) -> Result<Response<Self::ScanStream>, Status> {
        let level = requested_level(request.get_ref().read.as_ref());
        let only_shard = header(&request, ONLY_SHARD).map(GroupId);
        self.calls
            .stream(level, request, |shared, context, _, request| async move {
                Store::new(shared).scan(&context, request, only_shard).await
            })
            .await
    }

    type PipelineStream = Answers<PipelineResponse>;

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        let connection = request.extensions().get::<CallerConnection>().cloned();
        let calls = self.calls.clone();
        self.calls
            .lasting(request, |context, operations| {
                pipeline::serve(calls, context, connection, operations)
            })
            .await
    }
}

impl KvOperation for GetRequest {
    type Request = Self;
    type Response = GetResponse;

    fn read_level(&self) -> Option<ReadLevel> {
        Some(requested_level(self.read.as_ref()))
    }

    async fn execute(self, store: &Store, context: &Context) -> Result<GetResponse, Failure> {
        store.read(context, &self).await
    }
}

fn requested_level(options: Option<&ReadOptions>) -> ReadLevel {
    options.map_or(ReadLevel::Linearizable, ReadOptions::level)
}

fn header<T: FromStr, R>(request: &Request<R>, name: &str) -> Option<T> {
    request.metadata().get(name)?.to_str().ok()?.parse().ok()
}

/// Mints a session without asking anybody: born at the median of the clocks that this node knows,
/// never at its own alone. Leaders hold the log time near the same median, so that shards take the
/// session though one clock is wrong.
///
/// A log that is ahead of the clocks, because they were once, waits for them: a session for such a
/// shard is born no earlier than what its replica here has applied. For that shard alone, because
/// the others would refuse it as born in their future.
///
/// The id names the client by the address that it called from, for its share of the shards'
/// session tables, and is bound to the authenticated principal.
fn open_session(
    shared: &Shared,
    context: &Context,
    request: &OpenSessionRequest,
) -> OpenSessionResponse {
    let clock = LogTime::from_millis(shared.clocks.median_ms(shared.clock.moment()));
    let shard = shared.engine.shards().get(GroupId(request.shard)).filter(|_| request.shard != 0);
    let applied = shard.map_or(0, |shard| shard.reader.status().log_time);
    let wish = BirthWish {
        not_before: LogTime(request.not_before),
        not_after: LogTime(request.not_after),
    };
    let id = shared.sessions.mint(clock.max(LogTime(applied)), wish, rand::random());
    let key = &shared.rules.session_key;
    let client = key.client(context.caller.as_ref().and_then(|caller| caller.address));
    let client = context.principal.map_or(client, |owner| key.bind(client, &owner));
    let wire = key.seal(&id, &client);
    OpenSessionResponse {
        session_id: Bytes::copy_from_slice(&wire),
        born: id.birth().0,
        ttl: Some(duration(SESSION_TTL)),
    }
}
