//! How each kind of request is sent to one other node. [`peers`](crate::peers) chooses the node.

mod crdt;
mod requests;
mod steps;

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
type Unserved = Forwarded<!>;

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
    // The Pipeline orders the writes of each shard, so a write would wait there behind the flood
    // that admission control has just let it pass.
    let is_ordered = context.stream_slot.is_some();
    let may_pipeline = is_ordered || !context.uses_reserve();
    let forwarded = match may_pipeline.then(|| message.to_pipelined(is_ordered)).flatten() {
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
mod tests;
