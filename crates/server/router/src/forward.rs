//! Forwarding of requests to other nodes, and the connections used for it.

mod crdt;
mod leader_cache;
mod requests;
mod steps;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::pipeline::{Answer, Operation, PipelineError, PipelineSender};
use quorate_proto::sent::is_unsent;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{Failure, Outcome, PipelineOperation, Reason, Receipt};
use quorate_raft::NodeId;
use quorate_tls::Dialer;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

pub use leader_cache::LeaderCache;
pub(crate) use leader_cache::Search;

use crate::context::{PRINCIPAL, REQUEST_ID, RequestContext, TRACEPARENT};
use crate::shares::{Slot, Slots};

/// The interval between pings on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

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
pub trait Forward: Sync {
    /// The response.
    type Response: Send;
    /// How a lost response is reported.
    const ON_LOSS: LostResponse;

    /// Whether the request may be sent again after its response was lost.
    fn is_idempotent(&self) -> bool {
        true
    }

    /// The connection for a separate RPC.
    fn connection(&self) -> ConnectionClass {
        ConnectionClass::Unary
    }

    /// Like [`Self::connection`], for a request that counts its streams to each node.
    fn connection_to(&self, _node: NodeId) -> ConnectionClass {
        self.connection()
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

    /// Sends the request as a separate RPC, with the metadata of `head`.
    fn call(
        &self,
        channel: Channel,
        head: Request<()>,
    ) -> impl Future<Output = Result<Self::Response, Status>> + Send;
}

pub(crate) fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel)
        .max_decoding_message_size(DECODE_BYTES_MAX)
        .max_encoding_message_size(DECODE_BYTES_MAX)
}

/// Lazily opened connections to the other nodes' peer listeners.
pub struct Forwarder {
    channels: Mutex<BTreeMap<(NodeId, ConnectionClass), (String, Channel)>>,
    /// Pipelines to other nodes, keyed by node and hop count.
    pipelines: Mutex<BTreeMap<(NodeId, u32), (String, PipelineSender)>>,
    /// What responses have revealed about leaders and unreachable nodes.
    pub leaders: LeaderCache,
    /// Limits the scans that read remote shards.
    pub scans: Slots,
    /// The streams of the connections whose requests may wait.
    streams: Mutex<BTreeMap<(NodeId, ConnectionClass), Slots>>,
    credentials: AddCredentials,
    dialer: Dialer,
}

/// Adds peer credentials to a request for a node. Returns `false` if there are none, because this
/// node has never been connected to that one.
pub type AddCredentials = Box<dyn Fn(NodeId, &mut MetadataMap) -> bool + Send + Sync>;

/// The traffic that a connection carries. A slowly read scan fills the flow-control windows of its
/// connection, so no other request may share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionClass {
    /// Unary RPCs.
    Unary,
    /// Requests that may wait for intents or for CRDT updates, and so could occupy every stream.
    Waiting,
    /// CRDT requests that need several replicas, and so last until their deadline in a partition.
    Coordinated,
    /// Pipelines.
    Operations,
    /// The nth connection for shard scans, each with [`SCANS_PER_CONNECTION`] streams per scan.
    Scans(u32),
    /// The nth connection for long polls of change history.
    Changes(u32),
    /// The nth connection for the calls of leases and locks.
    Leases(u32),
}

/// The limit on concurrent scans that read remote shards.
pub const SCANS_MAX: usize = 8;
/// The streams of one scan on one connection. The streams of all scans together stay below the
/// peer's concurrency limit, so that none waits for another to finish.
pub const SCANS_PER_CONNECTION: usize = 25;
/// The flow-control window of a scan stream. The connection's window is the sum over all its
/// streams, so that an unread stream blocks no other.
const SCAN_WINDOW_BYTES: u32 = 64 << 10;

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

/// Whether the failure means that its node is not serving, although others may be.
pub fn is_not_serving(failure: &Failure) -> bool {
    matches!(failure.reason(), Reason::Starting | Reason::Draining | Reason::StorageFailed)
}

impl Forwarder {
    /// Creates a forwarder with no open connections.
    #[must_use]
    pub fn new(credentials: AddCredentials, dialer: Dialer) -> Self {
        Self {
            channels: Mutex::default(),
            pipelines: Mutex::default(),
            leaders: LeaderCache::default(),
            scans: Slots::new(SCANS_MAX),
            streams: Mutex::default(),
            credentials,
            dialer,
        }
    }

    /// Returns the connection to a node, and a request with this node's credentials.
    ///
    /// # Errors
    /// NO_LEADER if this node has never been connected to `node`, which would reject the request.
    /// INTERNAL if `address` is not HOST:PORT.
    pub fn request<T>(
        &self,
        node: NodeId,
        class: ConnectionClass,
        address: &str,
        message: T,
    ) -> Result<(Channel, Request<T>), Failure> {
        let mut request = Request::new(message);
        if !(self.credentials)(node, request.metadata_mut()) {
            let message = format!("this node was never connected to node {}", node.0);
            return Err(Failure::of(Reason::NoLeader, message));
        }
        Ok((self.channel(node, class, address)?, request))
    }

    fn channel(
        &self,
        node: NodeId,
        class: ConnectionClass,
        address: &str,
    ) -> Result<Channel, Failure> {
        let mut channels = self.channels.lock();
        let channel = match channels.get(&(node, class)) {
            Some((known, channel)) if known == address => channel.clone(),
            _ => {
                let channel = self.dialer.to_node(node.0).connect_lazy(&endpoint(class, address)?);
                channels.insert((node, class), (address.to_owned(), channel.clone()));
                channel
            }
        };
        Ok(channel)
    }

    /// Makes later requests open a new connection. Those in flight keep the old one.
    pub fn reconnect(&self, node: NodeId, class: ConnectionClass) {
        self.channels.lock().remove(&(node, class));
    }

    /// Waits until the request's user may occupy another of a connection's `count` streams.
    pub(crate) async fn stream(
        &self,
        context: &RequestContext,
        connection: (NodeId, ConnectionClass),
        count: usize,
    ) -> Result<Slot, Failure> {
        let create = || Slots::new(count);
        let streams = self.streams.lock().entry(connection).or_insert_with(create).clone();
        let stream =
            tokio::time::timeout_at(context.queue_deadline(), streams.acquire(context.principal));
        stream.await.map_err(|_| {
            let message = format!(
                "too many requests wait at node {}; the limit is {count} \
                 (--max-calls-per-connection), and three quarters of that for one user",
                connection.0.0
            );
            Failure::of(Reason::Overloaded, message)
        })
    }

    /// Forwards a request to `node`.
    pub async fn forward<R: Forward>(
        &self,
        context: &RequestContext,
        node: NodeId,
        address: &str,
        message: &R,
    ) -> Forwarded<R::Response> {
        let left = context.remaining();
        let forwarded = match message.to_pipelined(context.stream_slot.is_some()) {
            Some(operation) => {
                self.forward_pipelined(context, node, address, message, operation).await
            }
            // Boxed to keep the future of every write small.
            None => Box::pin(self.call(context, node, address, message)).await,
        };
        let forwarded = forwarded.unwrap_or_else(|refused| refused);
        match &forwarded {
            Forwarded::Ok(response) => self.leaders.record_success(node, R::receipt(response)),
            Forwarded::Failed(failure) => self.leaders.record_failure(node, failure),
            Forwarded::Lost(_) => self.leaders.record_unreachable(node, Some(left)),
            Forwarded::NotSent(_) => self.leaders.record_unreachable(node, None),
        }
        forwarded
    }

    /// Forwards a request as a separate RPC.
    async fn call<R: Forward>(
        &self,
        context: &RequestContext,
        node: NodeId,
        address: &str,
        message: &R,
    ) -> Result<Forwarded<R::Response>, Forwarded<R::Response>> {
        let (channel, mut request) = self
            .request(node, message.connection_to(node), address, ())
            .map_err(Forwarded::NotSent)?;
        context.forward_into(request.metadata_mut()).map_err(Forwarded::Failed)?;
        let left = context.remaining();
        request.set_timeout(left);
        context.record_stage("forwarded");
        // Also enforce the timeout locally, because a paused node never responds.
        Ok(match tokio::time::timeout(left, message.call(channel, request)).await {
            Ok(Ok(response)) => match R::failure(&response) {
                Some(failure) => Forwarded::of_failure(failure.clone()),
                None => Forwarded::Ok(response),
            },
            Ok(Err(status)) => classify_status::<R>(node, &status),
            Err(_) => Forwarded::Lost(lost(R::ON_LOSS, true, node, "deadline exceeded")),
        })
    }

    /// Forwards a request on the Pipeline to `node`, after those already sent.
    async fn forward_pipelined<R: Forward>(
        &self,
        context: &RequestContext,
        node: NodeId,
        address: &str,
        message: &R,
        operation: Operation,
    ) -> Result<Forwarded<R::Response>, Forwarded<R::Response>> {
        let pipeline = self.pipeline(context, node, address)?;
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
            Ok(Ok(response)) => match message.decode_response(response) {
                Some(response) => Forwarded::Ok(response),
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

    /// Returns the Pipeline to a node, opening it if necessary.
    fn pipeline<T>(
        &self,
        context: &RequestContext,
        node: NodeId,
        address: &str,
    ) -> Result<PipelineSender, Forwarded<T>> {
        let mut pipelines = self.pipelines.lock();
        if let Some((known, pipeline)) = pipelines.get(&(node, context.hops))
            && known == address
            && pipeline.is_open()
        {
            return Ok(pipeline.clone());
        }
        let request = self.request(node, ConnectionClass::Operations, address, ());
        let (channel, request) = request.map_err(Forwarded::NotSent)?;
        let mut metadata = request.into_parts().0;
        context.forward_into(&mut metadata).map_err(Forwarded::Failed)?;
        // These are sent with each operation.
        metadata.remove(REQUEST_ID);
        metadata.remove(TRACEPARENT);
        metadata.remove(PRINCIPAL);
        let pipeline = PipelineSender::open(kv(channel), metadata);
        pipelines.insert((node, context.hops), (address.to_owned(), pipeline.clone()));
        Ok(pipeline)
    }
}

fn not_sent<T>(node: NodeId, why: &str) -> Forwarded<T> {
    let message = format!("node {node} cannot be reached: {why}");
    Forwarded::NotSent(Failure::of(Reason::NoLeader, message))
}

/// The result of an operation that was not sent, because its stream was rejected or closed.
fn stream_rejected<T>(node: NodeId, status: &Status) -> Forwarded<T> {
    match Failure::from_details(status.details()) {
        Some((failure, _)) => Forwarded::of_failure(failure),
        None => not_sent(node, status.message()),
    }
}

fn classify_status<R: Forward>(node: NodeId, status: &Status) -> Forwarded<R::Response> {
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
    Forwarded::Lost(lost(R::ON_LOSS, timed_out, node, status.message()))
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

fn endpoint(class: ConnectionClass, address: &str) -> Result<Endpoint, Failure> {
    let (stream_window, connection_window) = match class {
        ConnectionClass::Unary
        | ConnectionClass::Waiting
        | ConnectionClass::Coordinated
        | ConnectionClass::Changes(_)
        | ConnectionClass::Leases(_)
        | ConnectionClass::Operations => (1 << 20, 8 << 20),
        ConnectionClass::Scans(_) => {
            (SCAN_WINDOW_BYTES, SCAN_WINDOW_BYTES * (SCANS_MAX * SCANS_PER_CONNECTION) as u32)
        }
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
        Failure::of(Reason::Internal, format!("{address} is not the address of a node: {error}"))
    })?;
    let endpoint = endpoint
        .connect_timeout(Duration::from_secs(1))
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(Duration::from_secs(5))
        .keep_alive_while_idle(true)
        // h2 can count a response that races with its request's cancellation as a protocol error,
        // and by default closes the connection after 1,024 of them in its lifetime.
        .http2_max_local_error_reset_streams(None)
        .initial_stream_window_size(stream_window)
        .initial_connection_window_size(connection_window);
    Ok(endpoint)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_proto::raft::v1::{CommandOperation, command_operation::Kind};
    use quorate_state_machine::SessionKey;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::validate::RequestRules;
    use crate::write::{Destination, ValidatedWrite, WriteCommand};

    fn put(bytes: usize) -> ValidatedWrite {
        let kind = Some(Kind::Put(vec![0; bytes].into()));
        let put = CommandOperation { key: "k".into(), kind, ..Default::default() };
        let rules =
            RequestRules { value_bytes_max: bytes, session_key: SessionKey::from_bytes([7; 32]) };
        ValidatedWrite::new(WriteCommand::batch(vec![put]), Destination::default(), &rules)
            .expect("it is valid")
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
        let Forwarded::NotSent(failure) = classify_status::<ValidatedWrite>(NodeId(2), &refused)
        else {
            panic!("another replica may be asked");
        };
        assert!(failure.message.contains("has not proved the secret"), "{failure:?}");
        let forwarder = Forwarder::new(Box::new(|_, _| false), Default::default());
        let context = RequestContext::of(&MetadataMap::new());
        let passed = forwarder.forward(&context, NodeId(2), "127.0.0.1:1", &put(0)).await;
        let Forwarded::NotSent(failure) = passed else { panic!("{passed:?}") };
        assert!(failure.message.contains("never connected to node 2"), "{failure:?}");
    }

    /// The peer allows one stream, accepts one request and closes. Those queued were never sent.
    #[tokio::test]
    async fn a_write_that_waited_to_be_sent_when_its_connection_ended_was_not_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("its address").to_string();
        let forwarder = Arc::new(Forwarder::new(Box::new(|_, _| true), Default::default()));
        let forward = || {
            let (forwarder, address) = (forwarder.clone(), address.clone());
            tokio::spawn(async move {
                let context = RequestContext::of(&MetadataMap::new());
                // Large writes use separate RPCs.
                let put = put(quorate_raft::SMALL_BYTES as usize + 1);
                forwarder.forward(&context, NodeId(2), &address, &put).await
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
}
