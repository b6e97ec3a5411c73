//! Calls that this node passes on: to the leader of a shard, or to a node with a replica.

mod leader_cache;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_pipeline::{Answer, Lane, Operation, Unanswered};
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::sent::never_left;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{
    Failure, GetRequest, GetResponse, MultiGetRequest, MultiGetResponse, Outcome,
    PipelineOperation, Reason, Receipt, TransferLeaderRequest, TransferLeaderResponse,
};
use quorate_raft::NodeId;
use quorate_tls::Dialer;
use tokio::sync::Semaphore;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::context::{Context, PRINCIPAL, REQUEST_ID, TRACEPARENT};
use leader_cache::KnownNodes;

/// How often a connection to another node without traffic is pinged.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// What a call is worth whose answer was lost on the way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// It changed nothing.
    Read,
    /// Its outcome is unknown.
    Write,
    /// The leadership may have moved, which asking again shows.
    Transfer,
}

/// A request with a single response that another node can serve.
pub trait Forward: Sync {
    /// The response.
    type Response: Send;
    /// How a lost response is reported.
    const LOSS: Loss;

    /// Whether the request may be sent again after its response was lost.
    fn is_idempotent(&self) -> bool {
        true
    }

    /// The receipt of a response, if it has one.
    fn receipt(_response: &Self::Response) -> Option<&Receipt> {
        None
    }

    /// Encodes the request for the Pipeline to the other node, or returns `None` to use a separate
    /// RPC. Reads never use the stream, because a large response would block everything behind it.
    fn to_pipelined(&self, _is_ordered: bool) -> Option<Operation> {
        None
    }

    /// Extracts the response from a Pipeline answer, unless that belongs to another method.
    fn decode_answer(&self, _answer: Answer) -> Option<Self::Response> {
        None
    }

    /// Sends the request as a separate RPC, with the metadata of `head`.
    fn call(
        &self,
        channel: Channel,
        head: Request<()>,
    ) -> impl Future<Output = Result<Self::Response, Status>> + Send;
}

impl Forward for GetRequest {
    type Response = GetResponse;
    const LOSS: Loss = Loss::Read;

    fn receipt(response: &GetResponse) -> Option<&Receipt> {
        response.receipt.as_ref()
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<GetResponse, Status> {
        Ok(kv(channel).get(head.map(|()| self.clone())).await?.into_inner())
    }
}

/// The keys must be in one shard. The response is a single message with the receipt and the results
/// for a prefix of the keys; the caller requests the rest when it needs them.
impl Forward for MultiGetRequest {
    type Response = MultiGetResponse;
    const LOSS: Loss = Loss::Read;

    fn receipt(response: &MultiGetResponse) -> Option<&Receipt> {
        response.receipts.first()
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        let mut request = head.map(|()| self.clone());
        request.metadata_mut().insert(PIECE, PIECE_BYTES.into());
        let mut responses = kv(channel).multi_get(request).await?.into_inner();
        responses.message().await?.ok_or_else(|| Status::unavailable("the response is empty"))
    }
}

impl Forward for TransferLeaderRequest {
    type Response = TransferLeaderResponse;
    const LOSS: Loss = Loss::Transfer;

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        let request = head.map(|()| self.clone());
        Ok(ClusterClient::new(channel).transfer_leader(request).await?.into_inner())
    }
}

pub(crate) fn kv(channel: Channel) -> KvClient<Channel> {
    KvClient::new(channel)
        .max_decoding_message_size(DECODE_BYTES_MAX)
        .max_encoding_message_size(DECODE_BYTES_MAX)
}

/// Connections to the other nodes' peer listeners, opened when they are first needed.
pub struct Forwarder {
    channels: Mutex<BTreeMap<(NodeId, Purpose), (String, Channel)>>,
    /// The streams of operations, by node and by how often these were passed on before.
    lanes: Mutex<BTreeMap<(NodeId, u32), (String, Lane)>>,
    /// What their answers have shown of them.
    pub known: KnownNodes,
    /// The places of scans with shards on other nodes.
    pub scans: Arc<Semaphore>,
    prove: Prove,
    dialer: Dialer,
}

/// Puts into the metadata of a call to a node the proof that a node of the cluster passes it on.
/// `false` = this node was never connected to that one, so that there is none.
pub type Prove = Box<dyn Fn(NodeId, &mut MetadataMap) -> bool + Send + Sync>;

/// What a connection is for. A scan that is read slowly fills the windows of its streams, and then
/// of its connection: no other call may be behind them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// Calls with one answer.
    Calls,
    /// Operations of Pipelines.
    Operations,
    /// Scans of single shards: [`SCANS_PER_CONNECTION`] of each scan.
    Scans(u32),
}

/// Scans with shards on other nodes that run at the same time; see [`Forwarder::scans`].
pub const SCANS_MAX: usize = 8;
/// Streams of one scan on one connection. With those of the other scans they are fewer than the
/// calls that the other node takes on a connection, so that no stream waits for another's end.
pub const SCANS_PER_CONNECTION: usize = 25;
/// Bytes of a scan's stream that may be under way unread. The window of the connection is as large
/// as those of all its streams, so that one that is not read holds up no other.
const SCAN_WINDOW_BYTES: u32 = 64 << 10;

/// Between nodes, on a MultiGet: the answer is to be one message about the first of the keys, of at
/// most this number of bytes or one result, with the receipts.
pub const PIECE: &str = "quorate-piece-bytes";
/// Bytes of such a message: what a node holds of a shard elsewhere for a reader of its own. It
/// shares a connection with all other calls, so it must not be one that waits for a reader.
pub const PIECE_BYTES: u32 = 128 << 10;

/// Why a call could not be passed on, or what the other node answered.
#[derive(Debug)]
pub enum Forwarded<T> {
    /// The answer of the other node.
    Answered(T),
    /// It failed there; final.
    Failed(Failure),
    /// No answer came, and the call may have arrived.
    Lost(Failure),
    /// It never left this node, or the other one serves nothing now: another way may be tried.
    NotSent(Failure),
}

impl<T> Forwarded<T> {
    /// What the failure of another node means for a call that was passed on to it.
    fn of_failure(failure: Failure) -> Self {
        match serves_nothing(&failure) {
            true => Self::NotSent(failure),
            false => Self::Failed(failure),
        }
    }
}

/// Whether the node that gave this failure serves nothing now, while others may.
pub fn serves_nothing(failure: &Failure) -> bool {
    matches!(failure.reason(), Reason::Starting | Reason::Draining | Reason::StorageFailed)
}

impl Forwarder {
    /// Without connections so far.
    #[must_use]
    pub fn new(prove: Prove, dialer: Dialer) -> Self {
        Self {
            channels: Mutex::default(),
            lanes: Mutex::default(),
            known: KnownNodes::default(),
            scans: Arc::new(Semaphore::new(SCANS_MAX)),
            prove,
            dialer,
        }
    }

    /// Puts into the metadata of a call to `node` the proof that it comes from a node of the
    /// cluster.
    ///
    /// # Errors
    /// NO_LEADER when this node was never connected to that one, which would refuse the call.
    pub fn prove(&self, node: NodeId, metadata: &mut MetadataMap) -> Result<(), Failure> {
        match (self.prove)(node, metadata) {
            true => Ok(()),
            false => {
                let message = format!("this node was never connected to node {}", node.0);
                Err(Failure::of(Reason::NoLeader, message))
            }
        }
    }

    /// The client of a node's Kv service.
    ///
    /// # Errors
    /// `address` is not HOST:PORT.
    pub fn client(
        &self,
        node: NodeId,
        purpose: Purpose,
        address: &str,
    ) -> Result<KvClient<Channel>, Failure> {
        self.channel(node, purpose, address).map(kv)
    }

    /// The connection to a node.
    ///
    /// # Errors
    /// `address` is not HOST:PORT.
    pub fn channel(
        &self,
        node: NodeId,
        purpose: Purpose,
        address: &str,
    ) -> Result<Channel, Failure> {
        let mut channels = self.channels.lock();
        let channel = match channels.get(&(node, purpose)) {
            Some((known, channel)) if known == address => channel.clone(),
            _ => {
                let channel =
                    self.dialer.to_node(node.0).connect_lazy(&endpoint(purpose, address)?);
                channels.insert((node, purpose), (address.to_owned(), channel.clone()));
                channel
            }
        };
        Ok(channel)
    }

    /// Passes a call on to `node`.
    pub async fn pass<R: Forward>(
        &self,
        context: &Context,
        node: NodeId,
        address: &str,
        message: &R,
    ) -> Forwarded<R::Response> {
        let left = context.left();
        let forwarded = match message.to_pipelined(context.in_stream.is_some()) {
            Some(operation) => self.pass_in_lane(context, node, address, message, operation).await,
            // Boxed, or every write would have room for all that a call needs.
            None => Box::pin(self.call(context, node, address, message)).await,
        };
        let forwarded = forwarded.unwrap_or_else(|refused| refused);
        match &forwarded {
            Forwarded::Answered(answer) => self.known.answered(node, R::receipt(answer)),
            Forwarded::Failed(failure) => self.known.failed(node, failure),
            Forwarded::Lost(_) => self.known.did_not_answer(node, Some(left)),
            Forwarded::NotSent(_) => self.known.did_not_answer(node, None),
        }
        forwarded
    }

    /// Passes a call on as a call.
    async fn call<R: Forward>(
        &self,
        context: &Context,
        node: NodeId,
        address: &str,
        message: &R,
    ) -> Result<Forwarded<R::Response>, Forwarded<R::Response>> {
        let mut request = Request::new(());
        context.forward_into(request.metadata_mut()).map_err(Forwarded::Failed)?;
        self.prove(node, request.metadata_mut()).map_err(Forwarded::NotSent)?;
        let channel = self.channel(node, Purpose::Calls, address).map_err(Forwarded::NotSent)?;
        let left = context.left();
        request.set_timeout(left);
        // The time-out is ours as well: a node that is stopped answers nothing.
        Ok(match tokio::time::timeout(left, message.call(channel, request)).await {
            Ok(Ok(response)) => Forwarded::Answered(response),
            Ok(Err(status)) => failed::<R>(node, &status),
            Err(_) => Forwarded::Lost(lost(R::LOSS, true, node, "its time was up")),
        })
    }

    /// Passes an operation on behind those before it.
    async fn pass_in_lane<R: Forward>(
        &self,
        context: &Context,
        node: NodeId,
        address: &str,
        message: &R,
        operation: Operation,
    ) -> Result<Forwarded<R::Response>, Forwarded<R::Response>> {
        let lane = self.lane(context, node, address)?;
        let operation = PipelineOperation {
            request_id: context.request_id.clone(),
            traceparent: context.traceparent.clone().unwrap_or_default(),
            principal: context.principal.map(|tag| tag.to_vec().into()).unwrap_or_default(),
            operation: Some(operation),
            ..PipelineOperation::default()
        };
        let mut pending = lane.send(operation, context.deadline.into_std());
        context.handed_over();
        Ok(match tokio::time::timeout_at(context.deadline, &mut pending).await {
            Ok(Ok(Answer::Failure(failure))) => Forwarded::of_failure(failure),
            Ok(Ok(answer)) => match message.decode_answer(answer) {
                Some(answer) => Forwarded::Answered(answer),
                None => {
                    Forwarded::Lost(lost(R::LOSS, false, node, "the answer is of another kind"))
                }
            },
            Ok(Err(Unanswered::NotSent(status))) => not_begun(node, &status),
            Ok(Err(Unanswered::Lost(status))) => {
                Forwarded::Lost(lost(R::LOSS, false, node, status.message()))
            }
            Err(_) if pending.was_sent() => {
                Forwarded::Lost(lost(R::LOSS, true, node, "its time was up"))
            }
            Err(_) => not_sent(node, "its time was up before it could be sent"),
        })
    }

    /// The stream of operations to a node, opened if there is none.
    fn lane<T>(
        &self,
        context: &Context,
        node: NodeId,
        address: &str,
    ) -> Result<Lane, Forwarded<T>> {
        let mut lanes = self.lanes.lock();
        if let Some((known, lane)) = lanes.get(&(node, context.hops))
            && known == address
            && lane.is_open()
        {
            return Ok(lane.clone());
        }
        let mut metadata = MetadataMap::new();
        context.forward_into(&mut metadata).map_err(Forwarded::Failed)?;
        // Each operation has its own.
        metadata.remove(REQUEST_ID);
        metadata.remove(TRACEPARENT);
        metadata.remove(PRINCIPAL);
        self.prove(node, &mut metadata).map_err(Forwarded::NotSent)?;
        let client = self.client(node, Purpose::Operations, address);
        let lane = Lane::open(client.map_err(Forwarded::NotSent)?, metadata);
        lanes.insert((node, context.hops), (address.to_owned(), lane.clone()));
        Ok(lane)
    }
}

fn not_sent<T>(node: NodeId, why: &str) -> Forwarded<T> {
    let message = format!("node {node} cannot be reached: {why}");
    Forwarded::NotSent(Failure::of(Reason::NoLeader, message))
}

/// The end of an operation that did not go out, because its stream was refused or has ended.
fn not_begun<T>(node: NodeId, status: &Status) -> Forwarded<T> {
    match Failure::from_details(status.details()) {
        Some((failure, _)) => Forwarded::of_failure(failure),
        None => not_sent(node, status.message()),
    }
}

fn failed<R: Forward>(node: NodeId, status: &Status) -> Forwarded<R::Response> {
    if let Some((failure, _)) = Failure::from_details(status.details()) {
        return Forwarded::of_failure(failure);
    }
    if never_left(status) {
        return not_sent(node, status.message());
    }
    // A node gives this code at its door alone, before it looks at the call.
    if status.code() == Code::Unauthenticated {
        let message = format!("node {} takes no call of this one: {}", node.0, status.message());
        return Forwarded::NotSent(Failure::of(Reason::NoLeader, message));
    }
    let timed_out = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
    Forwarded::Lost(lost(R::LOSS, timed_out, node, status.message()))
}

fn lost(loss: Loss, timed_out: bool, node: NodeId, why: &str) -> Failure {
    match loss {
        Loss::Read => {
            let message =
                format!("the read was passed on to node {node}, and no answer came: {why}");
            let reason = if timed_out { Reason::ReadTimeout } else { Reason::NoLeader };
            Failure { outcome: Outcome::Unspecified as i32, ..Failure::of(reason, message) }
        }
        Loss::Write => {
            let message =
                format!("the write was passed on to node {node}, and its answer is lost: {why}");
            let code = if timed_out { Code::DeadlineExceeded } else { Code::Unknown };
            Failure { code: code as i32, ..Failure::of(Reason::OutcomeUnknown, message) }
        }
        Loss::Transfer => {
            let message = format!(
                "the transfer was passed on to node {node}, and its answer is lost: {why}; the \
                 leadership may have moved"
            );
            Failure::of(Reason::NotTransferred, message)
        }
    }
}

fn endpoint(purpose: Purpose, address: &str) -> Result<Endpoint, Failure> {
    let (stream_window, connection_window) = match purpose {
        Purpose::Calls | Purpose::Operations => (1 << 20, 8 << 20),
        Purpose::Scans(_) => {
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
        // h2 can count an answer that crosses the cancellation of its call as a protocol error, and
        // by default closes the connection after 1,024 of them in its lifetime.
        .http2_max_local_error_reset_streams(None)
        .initial_stream_window_size(stream_window)
        .initial_connection_window_size(connection_window);
    Ok(endpoint)
}

#[cfg(test)]
mod tests {
    use quorate_proto::raft::v1::{CommandOperation, command_operation::Kind};
    use quorate_state_machine::SessionKey;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::validate::RequestRules;
    use crate::write::{ValidatedWrite, WriteCommand};

    fn put(bytes: usize) -> ValidatedWrite {
        let kind = Some(Kind::Put(vec![0; bytes].into()));
        let put = CommandOperation { key: "k".into(), kind, ..Default::default() };
        let rules =
            RequestRules { value_bytes_max: bytes, session_key: SessionKey::from_bytes([7; 32]) };
        ValidatedWrite::new(WriteCommand::batch(vec![put]), &rules).expect("it is valid")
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
        let Forwarded::NotSent(failure) = failed::<ValidatedWrite>(NodeId(2), &refused) else {
            panic!("another replica may be asked");
        };
        assert!(failure.message.contains("has not proved the secret"), "{failure:?}");
        let forwarder = Forwarder::new(Box::new(|_, _| false), Default::default());
        let context = Context::of(&MetadataMap::new());
        let passed = forwarder.pass(&context, NodeId(2), "127.0.0.1:1", &put(0)).await;
        let Forwarded::NotSent(failure) = passed else { panic!("{passed:?}") };
        assert!(failure.message.contains("never connected to node 2"), "{failure:?}");
    }

    /// A node that takes one call at a time has one, and ends. What waited behind it never left.
    #[tokio::test]
    async fn a_write_that_waited_to_be_sent_when_its_connection_ended_was_not_sent() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("its address").to_string();
        let forwarder = Arc::new(Forwarder::new(Box::new(|_, _| true), Default::default()));
        let pass = || {
            let (forwarder, address) = (forwarder.clone(), address.clone());
            tokio::spawn(async move {
                let context = Context::of(&MetadataMap::new());
                // Large ones are calls of their own.
                let put = put(quorate_raft::SMALL_BYTES as usize + 1);
                forwarder.pass(&context, NodeId(2), &address, &put).await
            })
        };
        let first = pass();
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
        let behind: Vec<_> = (0..10).map(|_| pass()).collect();
        // There is one thread, so that each of them has got as far as it can.
        for _ in 0..1_000 {
            tokio::task::yield_now().await;
        }
        drop(stream);
        assert!(matches!(first.await, Ok(Forwarded::Lost(_))), "it may have arrived");
        let mut not_sent = 0;
        for pass in behind {
            not_sent += u32::from(matches!(pass.await, Ok(Forwarded::NotSent(_))));
        }
        // The library takes one more before it looks at the limit, and cannot say that of it.
        assert!(not_sent >= 9, "{not_sent} of 10 are known not to have left");
    }
}
