//! How each kind of request is sent to one other node. [`peers`](crate::peers) chooses the node.

mod crdt;
mod requests;
mod steps;

use std::convert::Infallible;
use std::time::Duration;

use prost::Message;
use quorate_proto::limits::{DECODE_BYTES_MAX, TIMEOUT_MAX};
use quorate_proto::pipeline::{Answer, Operation, PipelineError, PipelineSender};
use quorate_proto::raft::v1::{StepRequest, StepResponse, step_request, step_response};
use quorate_proto::sent::is_unsent;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{Failure, Outcome, PipelineOperation, Reason, Receipt};
use quorate_proto::version::STEPS_LEVEL;
use quorate_raft::{GroupId, NodeId};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

pub use crdt::another_writer_may_serve;
pub use requests::LEADER_TIMEOUT;

use crate::connections::{Connections, PipelineKind, Pool, StreamGuard};
use crate::context::{PRINCIPAL, REQUEST_ID, RequestContext, TRACEPARENT};

/// The header that asks a node to pass a call to the leader of the shard with this id.
pub(crate) const RELAY_HEADER: &str = "quorate-relay";

/// How long a node may take before the request goes to another.
#[derive(Clone, Copy, Debug)]
pub enum Patience {
    /// The nodes divide this time, and the last gets all that the request has left. A request that
    /// is not idempotent stays with the node that it has reached.
    Shared(Duration),
    /// Each node gets this time, unless a local voter knows that it leads.
    Each(Duration),
}

impl Patience {
    /// The nodes divide all the time that the request has.
    pub const WHOLE: Self = Self::Shared(TIMEOUT_MAX);
}

/// How to report a forwarded request whose response was lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LostResponse {
    /// The request changed nothing.
    Read,
    /// The outcome is unknown.
    Write,
    /// The leadership may have moved; a retry will show whether it did.
    Transfer,
    /// A step of a protocol between nodes, which is safe to repeat.
    Step,
}

/// A request with a single response that another node can serve.
#[tonic::async_trait]
pub trait Forward: Sync {
    /// The response.
    type Response: Send;
    /// How a lost response is reported.
    const ON_LOSS: LostResponse;

    /// Whether a follower forwards the request to the leader by itself. Otherwise it responds that
    /// it does not lead.
    const FOLLOWERS_FORWARD: bool = false;
    /// Whether sending it counts as forwarding a client's request.
    const IS_FROM_CLIENT: bool = true;

    /// Whether the request may be sent again after its response was lost.
    fn is_idempotent(&self) -> bool {
        true
    }

    /// The connections for a separate RPC.
    fn pool(&self) -> Pool {
        Pool::Short
    }

    /// How long a node may take. By default, that is left to the caller's deadline.
    fn patience(&self) -> Patience {
        Patience::Each(TIMEOUT_MAX)
    }

    /// Whether another replica may serve the request after one has failed it in this way.
    fn may_try_another(&self, failure: &Failure) -> bool {
        // The replica may lag and had only a share of the time, or has a damaged block.
        let is_own = matches!(failure.reason(), Reason::ReadTimeout | Reason::ReplicaDamaged);
        is_own && Self::ON_LOSS != LostResponse::Write && self.is_idempotent()
    }

    /// Lets a streamed response keep the guard of its stream.
    fn with_stream(response: Self::Response, _stream: StreamGuard) -> Self::Response {
        response
    }

    /// The receipt of a response, if it has one.
    fn receipt(_response: &Self::Response) -> Option<&Receipt> {
        None
    }

    /// The failure, for a method that returns it as a part of its response.
    fn failure(_response: &Self::Response) -> Option<&Failure> {
        None
    }

    /// Encodes the request for the Pipeline to the other node, or returns `None` to use a separate
    /// RPC. Reads never use the stream, because a large response would block everything behind it.
    fn to_pipelined(&self, _is_ordered: bool) -> Option<Operation> {
        None
    }

    /// Extracts the response from a Pipeline answer, unless that belongs to another method.
    fn decode_response(&self, _answer: Answer) -> Option<Self::Response> {
        None
    }

    /// Like [`Self::to_pipelined`], for a transaction or one of its steps.
    fn to_step(&self) -> Option<step_request::Call> {
        None
    }

    /// Extracts the response to a step, unless that belongs to another method.
    fn decode_step(_response: step_response::Response) -> Option<Self::Response> {
        None
    }

    /// Sends the request as a separate RPC, with the metadata of `head`. Its future is boxed, so
    /// that it is not compiled again in each crate that sends the request.
    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status>;
}

pub(crate) fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel)
        .max_decoding_message_size(DECODE_BYTES_MAX)
        .max_encoding_message_size(DECODE_BYTES_MAX)
}

/// The header of a forwarded MultiGet. It requests a single message, with receipts, for a prefix of
/// the keys: at most this many bytes, but at least one result.
pub const CHUNK_HEADER: &str = "quorate-piece-bytes";
/// The size of that message, which the forwarding node buffers per remote shard. A streamed
/// response could stall on a slow client and block the shared connection.
pub const CHUNK_BYTES: u32 = 128 << 10;

/// The result of forwarding a request.
#[derive(Debug)]
pub enum Forwarded<T> {
    /// The other node's response.
    Ok(T),
    /// The other node's failure, which is final.
    Failed(Failure),
    /// No response arrived, but the request may have.
    Lost(Failure),
    /// The request was never sent, or the other node is not serving. Another node may be tried.
    NotSent(Failure),
}

impl<T> Forwarded<T> {
    /// Returns the response, or the failure of whichever kind.
    ///
    /// # Errors
    /// The failure's outcome says whether a write may have been applied.
    pub fn into_result(self) -> Result<T, Failure> {
        match self {
            Self::Ok(response) => Ok(response),
            Self::Failed(failure) | Self::Lost(failure) | Self::NotSent(failure) => Err(failure),
        }
    }

    /// Classifies a failure that the other node returned.
    fn of_failure(failure: Failure) -> Self {
        match is_not_serving(&failure) {
            true => Self::NotSent(failure),
            false => Self::Failed(failure),
        }
    }
}

/// A result without a response. Code that returns it is compiled once for all kinds of request.
type Unserved = Forwarded<Infallible>;

impl Unserved {
    fn cast<T>(self) -> Forwarded<T> {
        match self {
            Self::Failed(failure) => Forwarded::Failed(failure),
            Self::Lost(failure) => Forwarded::Lost(failure),
            Self::NotSent(failure) => Forwarded::NotSent(failure),
        }
    }
}

/// Whether the failure means that its node is not serving, although others may be.
pub fn is_not_serving(failure: &Failure) -> bool {
    matches!(failure.reason(), Reason::Starting | Reason::Draining | Reason::StorageFailed)
}

/// The node to which a request is sent.
#[derive(Clone, Copy)]
pub(crate) struct Hop<'a> {
    pub node: NodeId,
    pub address: &'a str,
    /// The shard to whose leader the node should pass the request.
    pub relay_to_leader_of: Option<GroupId>,
    pub cluster_version: u32,
}

/// Sends a request once.
pub(crate) async fn send<R: Forward>(
    connections: &Connections,
    context: &RequestContext,
    hop: Hop<'_>,
    message: &R,
) -> Forwarded<R::Response> {
    let forwarded = match message.to_pipelined(context.stream_slot.is_some()) {
        Some(write) => {
            send_pipelined(connections, context, hop, message, PipelineKind::Writes, write).await
        }
        // Boxed to keep the future of every write small.
        None => Box::pin(send_unordered(connections, context, hop, message)).await,
    };
    forwarded.unwrap_or_else(|refused| refused)
}

/// Sends a step of a transaction on a Pipeline if it can, and anything else as a separate RPC.
async fn send_unordered<R: Forward>(
    connections: &Connections,
    context: &RequestContext,
    hop: Hop<'_>,
    message: &R,
) -> Result<Forwarded<R::Response>, Forwarded<R::Response>> {
    if hop.cluster_version >= STEPS_LEVEL
        && hop.relay_to_leader_of.is_none()
        && let Some(call) = message.to_step()
        && let Some(_permit) = connections.pipelined_steps.try_take(None, 1)
    {
        let kind = match call {
            step_request::Call::Commit(_) => PipelineKind::Commits,
            step_request::Call::Prepare(_) | step_request::Call::Resolve(_) => PipelineKind::Steps,
        };
        let step = Operation::Step(StepRequest { call: Some(call) }.encode_to_vec().into());
        match send_pipelined(connections, context, hop, message, kind, step).await? {
            // A draining node closes its Pipelines, but still serves the transactions in flight.
            Forwarded::NotSent(_) if R::ON_LOSS == LostResponse::Step => {}
            forwarded => return Ok(forwarded),
        }
    }
    Box::pin(send_separately(connections, context, hop, message)).await
}

async fn send_separately<R: Forward>(
    connections: &Connections,
    context: &RequestContext,
    hop: Hop<'_>,
    message: &R,
) -> Result<Forwarded<R::Response>, Forwarded<R::Response>> {
    let (channel, stream, head) =
        open_rpc(connections, context, hop, message.pool()).map_err(Unserved::cast)?;
    // Also enforce the timeout locally, because a paused node never responds.
    let result = tokio::time::timeout_at(context.deadline, message.call(channel, head)).await;
    Ok(match result {
        Ok(Ok(response)) => match R::failure(&response) {
            Some(failure) => Forwarded::of_failure(failure.clone()),
            None => Forwarded::Ok(R::with_stream(response, stream)),
        },
        Ok(Err(status)) => {
            if is_unsent(&status) {
                connections.record_unopened(hop.node, &stream);
            }
            classify_status(R::ON_LOSS, hop.node, &status).cast()
        }
        Err(_) => Forwarded::Lost(lost(R::ON_LOSS, true, hop.node, "deadline exceeded")),
    })
}

/// Takes a stream for a separate RPC, and builds the request's metadata.
fn open_rpc(
    connections: &Connections,
    context: &RequestContext,
    Hop { node, address, relay_to_leader_of, .. }: Hop<'_>,
    pool: Pool,
) -> Result<(Channel, StreamGuard, Request<()>), Unserved> {
    let mut head = Request::new(());
    let metadata = head.metadata_mut();
    let (channel, stream) =
        connections.stream(node, address, pool, metadata).map_err(Unserved::NotSent)?;
    context.forward_into(metadata).map_err(Unserved::Failed)?;
    if let Some(shard) = relay_to_leader_of {
        metadata.insert(RELAY_HEADER, shard.0.into());
    }
    head.set_timeout(context.remaining());
    context.record_stage("forwarded");
    Ok((channel, stream, head))
}

/// Sends a request on the Pipeline to a node, after those already sent.
async fn send_pipelined<R: Forward>(
    connections: &Connections,
    context: &RequestContext,
    Hop { node, address, .. }: Hop<'_>,
    message: &R,
    kind: PipelineKind,
    operation: Operation,
) -> Result<Forwarded<R::Response>, Forwarded<R::Response>> {
    let pipeline = connections.pipeline(node, address, (kind, context.hops), || {
        let mut metadata = MetadataMap::new();
        let stream = connections.stream(node, address, Pool::Short, &mut metadata);
        let (channel, _) = stream.map_err(Forwarded::NotSent)?;
        context.forward_into(&mut metadata).map_err(Forwarded::Failed)?;
        // These are sent with each operation.
        metadata.remove(REQUEST_ID);
        metadata.remove(TRACEPARENT);
        metadata.remove(PRINCIPAL);
        Ok(PipelineSender::open(kv(channel), metadata))
    })?;
    let operation = PipelineOperation {
        request_id: context.request_id.clone(),
        traceparent: context.traceparent.clone().unwrap_or_default(),
        principal: context.principal.map(|tag| tag.to_vec().into()).unwrap_or_default(),
        operation: Some(operation),
        ..PipelineOperation::default()
    };
    let mut pending = pipeline.send(operation, context.deadline.into_std());
    context.mark_dispatched("forwarded");
    Ok(match tokio::time::timeout_at(context.deadline, &mut pending).await {
        Ok(Ok(Answer::Failure(failure))) => Forwarded::of_failure(failure),
        Ok(Ok(answer)) => match decode(message, answer) {
            Some(response) => match R::failure(&response) {
                Some(failure) => Forwarded::of_failure(failure.clone()),
                None => Forwarded::Ok(response),
            },
            None => Forwarded::Lost(lost(R::ON_LOSS, false, node, "unexpected response type")),
        },
        Ok(Err(PipelineError::NotSent(status))) => stream_rejected(node, &status),
        Ok(Err(PipelineError::Lost(status))) => {
            Forwarded::Lost(lost(R::ON_LOSS, false, node, status.message()))
        }
        Err(_) if pending.was_sent() => {
            Forwarded::Lost(lost(R::ON_LOSS, true, node, "deadline exceeded"))
        }
        Err(_) => not_sent(node, "the deadline passed before the request was sent"),
    })
}

fn decode<R: Forward>(message: &R, answer: Answer) -> Option<R::Response> {
    match answer {
        Answer::Step(step) => R::decode_step(StepResponse::decode(step).ok()?.response?),
        answer => message.decode_response(answer),
    }
}

/// The failure of a request that was never sent to a node.
pub(crate) fn unreachable(node: NodeId, why: &str) -> Failure {
    Failure::of(Reason::NoLeader, format!("node {node} cannot be reached: {why}"))
}

fn not_sent<T>(node: NodeId, why: &str) -> Forwarded<T> {
    Forwarded::NotSent(unreachable(node, why))
}

/// The result of an operation that was not sent, because its stream was rejected or closed.
fn stream_rejected<T>(node: NodeId, status: &Status) -> Forwarded<T> {
    match Failure::from_details(status.details()) {
        Some((failure, _)) => Forwarded::of_failure(failure),
        None => not_sent(node, status.message()),
    }
}

fn classify_status(on_loss: LostResponse, node: NodeId, status: &Status) -> Unserved {
    if let Some((failure, _)) = Failure::from_details(status.details()) {
        return Forwarded::of_failure(failure);
    }
    if is_unsent(status) {
        return not_sent(node, status.message());
    }
    // Only the listener returns this code without details, before any handler runs.
    if status.code() == Code::Unauthenticated {
        let message =
            format!("node {} rejected this node's credentials: {}", node.0, status.message());
        return Forwarded::NotSent(Failure::of(Reason::NoLeader, message));
    }
    let timed_out = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
    Forwarded::Lost(lost(on_loss, timed_out, node, status.message()))
}

pub(crate) fn lost(loss: LostResponse, timed_out: bool, node: NodeId, why: &str) -> Failure {
    match loss {
        LostResponse::Read => {
            let message =
                format!("the read was forwarded to node {node}, which did not respond: {why}");
            let reason = if timed_out { Reason::ReadTimeout } else { Reason::NoLeader };
            Failure { outcome: Outcome::Unspecified as i32, ..Failure::of(reason, message) }
        }
        LostResponse::Write => {
            let message =
                format!("the write was forwarded to node {node}, and the response was lost: {why}");
            let code = if timed_out { Code::DeadlineExceeded } else { Code::Unknown };
            Failure { code: code as i32, ..Failure::of(Reason::OutcomeUnknown, message) }
        }
        LostResponse::Transfer => {
            let message = format!(
                "the transfer was forwarded to node {node}, and the response was lost: {why}; \
                 the leadership may have moved"
            );
            Failure::of(Reason::NotTransferred, message)
        }
        LostResponse::Step => Failure::of(
            Reason::OutcomeUnknown,
            format!("the call to node {} failed: {why}", node.0),
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::{StreamExt, stream};
    use quorate_proto::raft::v1::{CommandOperation, command_operation::Kind};
    use quorate_proto::v1::kv_server::{Kv, KvServer};
    use quorate_proto::v1::txn_server::{Txn, TxnServer};
    use quorate_proto::v1::{self, CommitRequest, CommitResponse, PipelineResponse};
    use quorate_state_machine::{Map, SessionKey};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::watch;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::transport::Server;
    use tonic::{Response, Streaming};

    use super::*;
    use crate::context::ResponseStream;
    use crate::keyspace::Resolved;
    use crate::validate::RequestRules;
    use crate::write::{Destination, ValidatedWrite, WriteCommand, WriteOutput};

    fn put(bytes: usize) -> ValidatedWrite {
        let kind = Some(Kind::Put(vec![0; bytes].into()));
        let put = CommandOperation { key: "k".into(), kind, ..Default::default() };
        let rules =
            RequestRules { value_bytes_max: bytes, session_key: SessionKey::from_bytes([7; 32]) };
        ValidatedWrite::new(WriteCommand::batch(vec![put]), Destination::default(), &rules)
            .expect("it is valid")
    }

    fn hop(address: &str) -> Hop<'_> {
        Hop { node: NodeId(2), address, relay_to_leader_of: None, cluster_version: STEPS_LEVEL }
    }

    /// Type and flags of the next HTTP/2 frame.
    async fn frame(stream: &mut TcpStream) -> (u8, u8) {
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.expect("a frame");
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut body = vec![0; length as usize];
        stream.read_exact(&mut body).await.expect("its body");
        (head[3], head[4])
    }

    #[tokio::test]
    async fn a_write_that_a_node_does_not_take_from_this_one_was_not_sent() {
        let refused = Status::unauthenticated("it has not proved the secret");
        let Forwarded::NotSent(failure) = classify_status(LostResponse::Write, NodeId(2), &refused)
        else {
            panic!("another replica may be asked");
        };
        assert!(failure.message.contains("has not proved the secret"), "{failure:?}");
        let connections = Connections::new(Box::new(|_, _| false), Default::default(), 256);
        let context = RequestContext::of(&MetadataMap::new());
        let passed = send(&connections, &context, hop("127.0.0.1:1"), &put(0)).await;
        let Forwarded::NotSent(failure) = passed else { panic!("{passed:?}") };
        assert!(failure.message.contains("never connected to node 2"), "{failure:?}");
    }

    /// The peer allows one stream, accepts one request and closes. Those queued were never sent.
    #[tokio::test]
    async fn a_write_that_waited_to_be_sent_when_its_connection_ended_was_not_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("its address").to_string();
        let pools = Arc::new(Connections::new(Box::new(|_, _| true), Default::default(), 256));
        let forward = || {
            let (pools, address) = (pools.clone(), address.clone());
            tokio::spawn(async move {
                let context = RequestContext::of(&MetadataMap::new());
                // Large writes use separate RPCs.
                let put = put(quorate_raft::SMALL_BYTES as usize + 1);
                send(&pools, &context, hop(&address), &put).await
            })
        };
        let first = forward();
        let (mut stream, _) = listener.accept().await.expect("a connection");
        let mut preface = [0; 24];
        stream.read_exact(&mut preface).await.expect("the preface of HTTP/2");
        // SETTINGS: one stream at a time.
        let settings = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 1];
        stream.write_all(&settings).await.expect("they are sent");
        let (mut begun, mut accepted) = (false, false);
        while !(begun && accepted) {
            match frame(&mut stream).await {
                (1, _) => begun = true,
                (4, 1) => accepted = true,
                _ => {}
            }
        }
        let behind: Vec<_> = (0..10).map(|_| forward()).collect();
        // The runtime has one thread, so this lets every task run until it blocks.
        for _ in 0..1_000 {
            tokio::task::yield_now().await;
        }
        drop(stream);
        assert!(matches!(first.await, Ok(Forwarded::Lost(_))), "it may have arrived");
        let mut not_sent = 0;
        for forward in behind {
            not_sent += u32::from(matches!(forward.await, Ok(Forwarded::NotSent(_))));
        }
        // The library dequeues one more request before checking the limit; its fate is unknown.
        assert!(not_sent >= 9, "{not_sent} of 10 are known not to have left");
    }

    /// A program that deletes `key`.
    fn program(key: &'static str) -> v1::Program {
        let action = Some(v1::batch_operation::Action::Delete(v1::DeleteAction {}));
        let delete = v1::BatchOperation { key: key.into(), action, ..Default::default() };
        let kind = Some(v1::txn_operation::Kind::Key(delete));
        v1::Program { then: vec![v1::TxnOperation { kind }], ..Default::default() }
    }

    fn transaction(key: &'static str) -> ValidatedWrite {
        let map = Arc::new(Map::new(v1::ClusterMap::default()));
        let keyspace = Resolved::find(&map, "", None).expect("the default keyspace");
        let request = CommitRequest { program: Some(program(key)), ..Default::default() };
        ValidatedWrite::of_transaction(request, keyspace, key.into(), None).expect("it is valid")
    }

    const LOCKED: &str = "locked";

    /// A leader on which the transactions on [`LOCKED`] wait until the test unlocks it.
    #[derive(Clone)]
    struct Leader {
        /// The operations that a Pipeline may carry. No credit is returned.
        credit: u64,
        counts: watch::Sender<Counts>,
        is_unlocked: watch::Sender<bool>,
    }

    #[derive(Default)]
    struct Counts {
        arrived: u64,
        pipelined: u64,
    }

    impl Leader {
        async fn execute(&self, request: CommitRequest) -> CommitResponse {
            self.counts.send_modify(|it| it.arrived += 1);
            if request.program == Some(program(LOCKED)) {
                let mut is_unlocked = self.is_unlocked.subscribe();
                is_unlocked.wait_for(|it| *it).await.expect("the sender is alive");
            }
            CommitResponse { applied: true, ..Default::default() }
        }

        async fn answer(self, operation: PipelineOperation) -> Result<PipelineResponse, Status> {
            let Some(Operation::Step(step)) = operation.operation else { panic!("not a step") };
            let call = StepRequest::decode(step).expect("a step").call;
            let Some(step_request::Call::Commit(request)) = call else { panic!("not a Commit") };
            self.counts.send_modify(|it| it.pipelined += 1);
            let response = Some(step_response::Response::Commit(self.execute(request).await));
            let result = Some(Answer::Step(StepResponse { response }.encode_to_vec().into()));
            let answers = vec![v1::PipelineAnswer { id: operation.id, result }];
            Ok(PipelineResponse { answers, ..Default::default() })
        }
    }

    /// Implements a service with the items in braces. The methods that follow are not served.
    macro_rules! service {
        ($service:ident { $($item:tt)* } $($method:ident($request:ty) -> $response:ty;)+) => {
            #[tonic::async_trait]
            impl $service for Leader {
                $($item)*

                $(async fn $method(
                    &self,
                    _: Request<$request>,
                ) -> Result<Response<$response>, Status> {
                    Err(Status::unimplemented(stringify!($method)))
                })+
            }
        };
    }

    service! {
        Kv {
            type MultiGetStream = ResponseStream<v1::MultiGetResponse>;
            type ScanStream = ResponseStream<v1::ScanResponse>;
            type PipelineStream = ResponseStream<PipelineResponse>;

            async fn pipeline(
                &self,
                request: Request<Streaming<v1::PipelineRequest>>,
            ) -> Result<Response<Self::PipelineStream>, Status> {
                Ok(Response::new(serve_pipeline(self.clone(), request.into_inner())))
            }
        }
        get(v1::GetRequest) -> v1::GetResponse;
        multi_get(v1::MultiGetRequest) -> Self::MultiGetStream;
        put(v1::PutRequest) -> v1::PutResponse;
        delete(v1::DeleteRequest) -> v1::DeleteResponse;
        compare_and_set(v1::CompareAndSetRequest) -> v1::CompareAndSetResponse;
        increment(v1::IncrementRequest) -> v1::IncrementResponse;
        batch(v1::BatchRequest) -> v1::BatchResponse;
        scan(v1::ScanRequest) -> Self::ScanStream;
        open_session(v1::OpenSessionRequest) -> v1::OpenSessionResponse;
        cancel(v1::CancelRequest) -> v1::CancelResponse;
    }

    service! {
        Txn {
            async fn commit(
                &self,
                request: Request<CommitRequest>,
            ) -> Result<Response<CommitResponse>, Status> {
                Ok(Response::new(self.execute(request.into_inner()).await))
            }
        }
        list_transactions(v1::ListTransactionsRequest) -> v1::ListTransactionsResponse;
        accept_time(v1::AcceptTimeRequest) -> v1::AcceptTimeResponse;
    }

    fn serve_pipeline(
        leader: Leader,
        frames: Streaming<v1::PipelineRequest>,
    ) -> ResponseStream<PipelineResponse> {
        let credit = Some(v1::PipelineCredit { operations: leader.credit, bytes: 4 << 20 });
        let grant = Ok(PipelineResponse { credit, ..Default::default() });
        let answers = frames
            .flat_map(|frame| stream::iter(frame.unwrap_or_default().operations))
            .map(move |operation| leader.clone().answer(operation))
            .buffer_unordered(usize::MAX);
        Box::pin(stream::iter([grant]).chain(answers))
    }

    /// The blocked transactions use all of the Pipeline's credit, so one that was queued behind
    /// them would never arrive.
    #[tokio::test]
    async fn transactions_beyond_the_pipelined_limit_commit_and_hold_up_no_other() {
        let pools = Arc::new(Connections::new(Box::new(|_, _| true), Default::default(), 256));
        let limit = pools.pipelined_steps.limit();
        let leader = Leader {
            credit: limit,
            counts: watch::Sender::default(),
            is_unlocked: watch::Sender::new(false),
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("its address").to_string();
        let server = Server::builder()
            .add_service(KvServer::new(leader.clone()))
            .add_service(TxnServer::new(leader.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let commit = |key: &'static str| {
            let (pools, address) = (pools.clone(), address.clone());
            tokio::spawn(async move {
                let mut context = RequestContext::of(&MetadataMap::new());
                context.deadline = context.started + TIMEOUT_MAX;
                let sent = send(&pools, &context, hop(&address), &transaction(key)).await;
                let Forwarded::Ok(WriteOutput::Commit(response)) = sent else { panic!("{sent:?}") };
                assert!(response.applied);
            })
        };

        let count = limit + 16;
        let blocked: Vec<_> = (0..count).map(|_| commit(LOCKED)).collect();
        let mut counts = leader.counts.subscribe();
        let all_arrived = counts.wait_for(|it| it.arrived == count);
        let waited = tokio::time::timeout(TIMEOUT_MAX, all_arrived).await.is_ok();
        assert!(waited, "{} of {count} reached the leader", leader.counts.borrow().arrived);
        assert_eq!(leader.counts.borrow().pipelined, limit);

        commit("free").await.expect("a transaction on another key commits");
        assert!(!blocked.iter().any(tokio::task::JoinHandle::is_finished));

        leader.is_unlocked.send_replace(true);
        for task in blocked {
            task.await.expect("a blocked transaction commits");
        }
        assert_eq!(pools.pipelined_steps.used(), 0);
    }
}
