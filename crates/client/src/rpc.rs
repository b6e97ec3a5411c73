//! A common interface to the data methods, for routing, sessions and retries. The implementations
//! for writes are generated from the method table.

use std::any::Any;
use std::future::Future;

use bytes::Bytes;
use quorate_proto::hash::key_hash;
use quorate_proto::limits::{BATCH_OPERATIONS_MAX, TXN_DEPTH_MAX};
use quorate_proto::pipeline::{Answer as StreamAnswer, Operation};
use quorate_proto::span::after_prefix;
use quorate_proto::v1::txn_operation::Kind;
use quorate_proto::v1::{
    self, AckLevel, CommitRequest, CommitResponse, Feature, MultiGetRequest, MultiGetResponse,
    OpenSessionRequest, OpenSessionResponse, Program, ReadLevel, ReadOptions, Receipt, RouteHint,
    ScanRequest, ScanResponse, SessionToken, WriteSession,
};
use tonic::{Request, Response, Status, Streaming};

use crate::attempt::explain_unknown_method;
use crate::channel::Channel;
use crate::router::RoutingTable;
use crate::stub::{history, kv, leases, locks, txn};

/// The deepest program that the client sends, which is well within the recursion limit of the
/// nodes' decoder. Nodes enforce their lower limit themselves.
const SENDABLE_DEPTH_MAX: usize = 32;

/// A request that is retried until it is answered.
pub(crate) trait Rpc: prost::Message + Clone {
    type Answer: Answer;

    /// Whether the request is subject to the node's admission control.
    const IS_WORK: bool = true;

    /// Whether the request competes with transactions for its keys.
    const TAKES_LOCKS: bool = false;

    /// Whether a healthy node can take seconds, so that a retry elsewhere would only add work.
    const IS_SLOW: bool = false;

    /// Whether a node of another cluster rejects the request, because of its route hint.
    const NAMES_CLUSTER: bool = false;

    fn send(
        channel: Channel,
        request: Request<Self>,
    ) -> impl Future<Output = Result<Response<Self::Answer>, Status>> + Send;

    /// The key that determines the shard, if the request names one.
    fn key(&self) -> Option<&Bytes>;

    /// The position in `table` of the shard to route to, if there is one.
    fn shard(&self, table: &RoutingTable) -> Option<usize> {
        table.shard_of(self.keyspace(), self.key()?)
    }

    /// Whether the node may hold the request until its deadline, waiting for other replicas or
    /// clients. Such a request must not take a permit that other requests need.
    fn may_wait(&self) -> bool {
        false
    }

    /// Whether the request only reads, and its response passes for the current state. Streams are
    /// checked by their readers, which see the receipts.
    fn reads_current(&self) -> bool {
        false
    }

    /// Why no node could decode the request. A decoding error would leave its outcome unknown.
    fn undecodable(&self) -> Option<String> {
        None
    }

    /// Whether the write id determines the shard: true for an append and for its Cancel.
    fn is_append(&self) -> bool {
        false
    }

    /// The name of the keyspace; empty for the default keyspace.
    fn keyspace(&self) -> &str;

    fn set_route(&mut self, route: Option<RouteHint>);

    /// The request as a Pipeline operation, or `None` if it always needs a separate RPC.
    fn operation(&self) -> Option<Operation> {
        None
    }

    /// Extracts the response from a Pipeline answer, unless that belongs to another method.
    fn in_answer(_answer: StreamAnswer) -> Option<Self::Answer> {
        None
    }

    /// The requested acknowledgement level, if the method has one.
    fn ack_level(&self) -> Option<AckLevel> {
        None
    }

    /// Sets the session of a write. A Cancel names its session itself.
    fn set_session(&mut self, _session: Option<WriteSession>) {}
}

/// The parts of a response that the client itself uses.
pub(crate) trait Answer: Any + Send {
    fn receipt(&self) -> Option<&Receipt> {
        None
    }

    fn token(&self) -> Option<&SessionToken> {
        None
    }
}

/// Returns whether a write has a lease or a fence. It may then wait for another shard, which would
/// hold up the later writes of a pipeline.
fn is_guarded(features: &[u32]) -> bool {
    [Feature::Lease, Feature::Fence].iter().any(|feature| features.contains(&(*feature as u32)))
}

/// Returns whether a node may refuse to decode the operation, which would end a shared pipeline.
fn is_overlong(operation: &Operation) -> bool {
    matches!(operation, Operation::Batch(batch) if batch.operations.len() > BATCH_OPERATIONS_MAX)
}

/// Returns whether a read promises recent values. The keyspace's default level may do so.
pub(crate) fn is_current(read: Option<&ReadOptions>) -> bool {
    read.is_none_or(|read| match read.level() {
        ReadLevel::Session | ReadLevel::Stale | ReadLevel::Eventual => false,
        ReadLevel::Snapshot => read.at == 0,
        ReadLevel::Unspecified
        | ReadLevel::Linearizable
        | ReadLevel::Lease
        | ReadLevel::Bounded => true,
    })
}

/// The value of [`Rpc::reads_current`] for a method.
macro_rules! reads_current {
    (get, $request:ident) => {
        is_current($request.read.as_ref())
    };
    (batch, $request:ident) => {
        !$request.operations.iter().any(v1::BatchOperation::may_write)
    };
    (cut, $request:ident) => {
        true
    };
    (observe_lock, $request:ident) => {
        true
    };
    ($_method:ident, $request:ident) => {
        false
    };
}

/// Explains the failure of a method that nodes of the last release lack.
macro_rules! explained {
    (expire, $result:expr) => {
        $result.map_err(explain_unknown_method)
    };
    ($_method:ident, $result:expr) => {
        $result
    };
}

/// The key by which a request is routed.
macro_rules! routing_key {
    (batch, $request:ident) => {
        $request.operations.first().map(|operation| &operation.key)
    };
    (append, $request:ident) => {
        None
    };
    (cancel, $request:ident) => {
        Some(&$request.key).filter(|key| !key.is_empty())
    };
    ($_method:ident, $request:ident) => {
        Some(&$request.key)
    };
}

/// Implements [`Rpc`] for a unary method. `[Kind]` names its Pipeline operation, if it has one.
macro_rules! rpc {
    ($request:ty, $answer:ty, $method:ident $([$kind:ident])? $(, $session:ident)?) => {
        impl Rpc for $request {
            type Answer = $answer;

            const NAMES_CLUSTER: bool = true;

            async fn send(
                channel: Channel,
                request: Request<Self>,
            ) -> Result<Response<$answer>, Status> {
                explained!($method, kv(channel).$method(request).await)
            }

            fn key(&self) -> Option<&Bytes> {
                routing_key!($method, self)
            }

            fn reads_current(&self) -> bool {
                reads_current!($method, self)
            }

            fn is_append(&self) -> bool {
                self.key().is_none()
            }

            fn keyspace(&self) -> &str {
                &self.keyspace
            }

            fn set_route(&mut self, route: Option<RouteHint>) {
                self.route = route;
            }

            $(fn operation(&self) -> Option<Operation> {
                (!is_guarded(&self.required_features))
                    .then(|| Operation::$kind(self.clone()))
                    .filter(|operation| !is_overlong(operation))
            }

            fn in_answer(answer: StreamAnswer) -> Option<$answer> {
                match answer {
                    StreamAnswer::$kind(answer) => Some(answer),
                    _ => None,
                }
            })?

            $(fn set_session(&mut self, session: Option<WriteSession>) {
                self.$session = session;
            }

            fn ack_level(&self) -> Option<AckLevel> {
                Some(self.ack())
            })?
        }

        impl Answer for $answer {
            fn receipt(&self) -> Option<&Receipt> {
                self.receipt.as_ref()
            }

            fn token(&self) -> Option<&SessionToken> {
                self.token.as_ref()
            }
        }
    };
}

macro_rules! pipelined_writes {
    ($($method:ident: $function:ident($request:ident) -> $response:ident;)+) => {
        $(rpc!(v1::$request, v1::$response, $function[$method], session);)+
    };
}

macro_rules! unary_writes {
    ($($_method:ident: $function:ident($request:ident) -> $response:ident;)+) => {
        $(rpc!(v1::$request, v1::$response, $function);)+
    };
}

rpc!(v1::GetRequest, v1::GetResponse, get[Get]);
quorate_proto::methods!(pipelined_writes => pipelined_writes);
quorate_proto::methods!(unary_writes => unary_writes);

/// Implements [`Rpc`] for a unary method without a route hint or session.
macro_rules! plain_rpc {
    ($stub:ident.$method:ident($request:ident) -> $response:ident $(, $key:ident)?) => {
        impl Rpc for v1::$request {
            type Answer = v1::$response;

            async fn send(
                channel: Channel,
                request: Request<Self>,
            ) -> Result<Response<Self::Answer>, Status> {
                $stub(channel).$method(request).await.map_err(explain_unknown_method)
            }

            fn key(&self) -> Option<&Bytes> {
                None$(.or(Some(&self.$key)))?
            }

            fn reads_current(&self) -> bool {
                reads_current!($method, self)
            }

            fn keyspace(&self) -> &str {
                &self.keyspace
            }

            fn set_route(&mut self, _route: Option<RouteHint>) {}
        }

        impl Answer for v1::$response {}
    };
}

plain_rpc!(history.cut(CutRequest) -> CutResponse);
plain_rpc!(leases.grant_lease(GrantLeaseRequest) -> GrantLeaseResponse);
plain_rpc!(leases.keep_alive(KeepAliveRequest) -> KeepAliveResponse);
plain_rpc!(leases.revoke_lease(RevokeLeaseRequest) -> RevokeLeaseResponse);
plain_rpc!(leases.get_lease(GetLeaseRequest) -> GetLeaseResponse);
plain_rpc!(leases.list_leases(ListLeasesRequest) -> ListLeasesResponse);
plain_rpc!(locks.acquire_lock(AcquireLockRequest) -> AcquireLockResponse, key);
plain_rpc!(locks.release_lock(ReleaseLockRequest) -> ReleaseLockResponse, key);
plain_rpc!(locks.observe_lock(ObserveLockRequest) -> ObserveLockResponse, key);

impl Rpc for OpenSessionRequest {
    type Answer = OpenSessionResponse;

    /// It is cheap for the node, and many writes wait for it.
    const IS_WORK: bool = false;

    /// It changes nothing, and the write that follows does name the cluster.
    const NAMES_CLUSTER: bool = true;

    async fn send(
        channel: Channel,
        request: Request<Self>,
    ) -> Result<Response<OpenSessionResponse>, Status> {
        kv(channel).open_session(request).await
    }

    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn set_route(&mut self, _route: Option<RouteHint>) {}
}

impl Answer for OpenSessionResponse {}

impl Rpc for ScanRequest {
    type Answer = Streaming<ScanResponse>;

    /// Scans are limited separately.
    const IS_WORK: bool = false;

    async fn send(
        channel: Channel,
        request: Request<Self>,
    ) -> Result<Response<Self::Answer>, Status> {
        kv(channel).scan(request).await
    }

    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn shard(&self, table: &RoutingTable) -> Option<usize> {
        match self.prefix.is_empty() {
            true => table.shard_of_range(&self.keyspace, &self.start, &self.end),
            false => {
                table.shard_of_range(&self.keyspace, &self.prefix, &after_prefix(&self.prefix))
            }
        }
    }

    /// The hint names no shard, because the node follows splits itself.
    fn set_route(&mut self, route: Option<RouteHint>) {
        self.route = route.map(|hint| RouteHint {
            cluster_id: hint.cluster_id,
            map_epoch: hint.map_epoch,
            ..RouteHint::default()
        });
    }
}

impl Answer for Streaming<ScanResponse> {}

impl Rpc for MultiGetRequest {
    type Answer = Streaming<MultiGetResponse>;

    async fn send(
        channel: Channel,
        request: Request<Self>,
    ) -> Result<Response<Self::Answer>, Status> {
        kv(channel).multi_get(request).await
    }

    /// The first key, if all share a shard in every map. Equal hashes imply that only in the
    /// default keyspace.
    fn key(&self) -> Option<&Bytes> {
        let first = self.keys.first()?;
        let hash = key_hash(first);
        let shares_shard =
            |key: &Bytes| key == first || (self.keyspace.is_empty() && key_hash(key) == hash);
        self.keys.iter().all(shares_shard).then_some(first)
    }

    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn set_route(&mut self, route: Option<RouteHint>) {
        self.route = route;
    }
}

impl Answer for Streaming<MultiGetResponse> {}

impl Rpc for CommitRequest {
    type Answer = CommitResponse;

    const TAKES_LOCKS: bool = true;

    const NAMES_CLUSTER: bool = true;

    async fn send(
        channel: Channel,
        request: Request<Self>,
    ) -> Result<Response<CommitResponse>, Status> {
        txn(channel).commit(request).await.map_err(explain_unknown_method)
    }

    fn key(&self) -> Option<&Bytes> {
        None
    }

    fn shard(&self, table: &RoutingTable) -> Option<usize> {
        table.shard_of(&self.keyspace, &self.program.as_ref()?.anchor())
    }

    fn reads_current(&self) -> bool {
        self.program.as_ref().is_some_and(Program::is_read_only)
    }

    fn undecodable(&self) -> Option<String> {
        let depth = depth(self.program.as_ref()?);
        (depth > SENDABLE_DEPTH_MAX).then(|| {
            format!("the transaction has a depth of {depth}; the limit is {TXN_DEPTH_MAX}")
        })
    }

    fn keyspace(&self) -> &str {
        &self.keyspace
    }

    fn set_route(&mut self, route: Option<RouteHint>) {
        self.route = route;
    }

    fn ack_level(&self) -> Option<AckLevel> {
        Some(self.ack())
    }

    fn set_session(&mut self, session: Option<WriteSession>) {
        self.session = session;
    }
}

impl Answer for CommitResponse {
    fn receipt(&self) -> Option<&Receipt> {
        self.receipt.as_ref()
    }

    fn token(&self) -> Option<&SessionToken> {
        self.token.as_ref()
    }
}

fn depth(program: &Program) -> usize {
    let nested = program.then.iter().chain(&program.otherwise).map(|it| match &it.kind {
        Some(Kind::Nested(nested)) => depth(nested),
        _ => 0,
    });
    1 + nested.max().unwrap_or(0)
}
