//! The connections on which this node calls the other nodes. Raft messages have their own.
//!
//! Each peer has three [pools](Pool). A call takes the connection of its pool that has the fewest
//! streams, and opens another if that one is busy.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt};
use parking_lot::Mutex;
use quorate_admission::Budget;
use quorate_proto::pipeline::PipelineSender;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::NodeId;
use quorate_tls::Dialer;
use tokio::time::Instant;
use tonic::Request;
use tonic::metadata::MetadataMap;
use tonic::transport::{Channel, Endpoint};

/// The most connections of one pool.
const POOL_SIZE: usize = 4;
/// The most connections that a node opens to one peer: the pools, the three lanes of the transport,
/// and one for an `Ask` request. The limits on peers and on open files derive from it.
pub const CONNECTIONS_PER_PEER: usize = Pool::ALL.len() * POOL_SIZE + 4;
/// A peer listener allows this many times `--max-calls-per-connection` streams on a connection. Up
/// to 0.3.0 it allowed only that setting, at which a connection therefore counts as busy.
pub const PEER_STREAMS_FACTOR: u32 = 8;

/// As long as the transport's, so that a node can call every peer to which it has a link.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between pings on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long a peer's pools do not grow after a connection could not be opened.
const GROWTH_PAUSE: Duration = Duration::from_secs(5);
/// The most transactions and steps in this node's Pipelines. It is half of one stream's credit, so
/// that those that wait for keys block no others.
const PIPELINED_STEPS_MAX: u64 = 1_024;
/// The flow-control window of a scan stream.
const SCAN_WINDOW_BYTES: u32 = 64 << 10;
/// Exceeds the windows of all scan streams of a connection, so that an unread one blocks no other.
const SCANS_WINDOW_BYTES: u32 = 1 << 30;

/// The calls that share connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pool {
    /// Pipelines, and calls that others depend on, such as renewals and the end of a commit.
    Short,
    /// Calls that may wait or be large, and so could occupy every stream.
    Long,
    /// Streams that a client may read slowly.
    Scans,
}

impl Pool {
    pub(crate) const ALL: [Self; 3] = [Self::Short, Self::Long, Self::Scans];
}

/// The operations that share a Pipeline. A Commit may wait until its deadline, even if its client
/// has gone, so it must not use up the credit of the steps that it waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PipelineKind {
    Writes,
    /// Prepares and Resolves.
    Steps,
    Commits,
}

/// Adds peer credentials to a request for a node. Returns `false` if there are none, because this
/// node has never been connected to that one.
pub type AddCredentials = Box<dyn Fn(NodeId, &mut MetadataMap) -> bool + Send + Sync>;

/// Counts as a stream of its connection until it is dropped.
#[derive(Clone, Debug, Default)]
pub struct StreamGuard(Arc<()>);

impl StreamGuard {
    /// Keeps the guard for as long as a streamed response.
    pub fn attach<T>(
        self,
        responses: impl futures::Stream<Item = T> + Send + 'static,
    ) -> BoxStream<'static, T> {
        responses.inspect(move |_| _ = self.count()).boxed()
    }

    fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

struct Connection {
    pool: Pool,
    /// A peer can have two addresses until the map has its new one.
    address: String,
    channel: Channel,
    streams: StreamGuard,
}

#[derive(Default)]
struct Peer {
    connections: Vec<Connection>,
    /// By kind and hop count, with their addresses.
    pipelines: BTreeMap<(PipelineKind, u32), (String, PipelineSender)>,
    may_grow_at: Option<Instant>,
}

/// The connections to the other nodes' peer listeners.
pub struct Connections {
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    /// The streams at which a connection is busy.
    busy_at: usize,
    pub(crate) pipelined_steps: Budget,
    credentials: AddCredentials,
    dialer: Dialer,
}

impl Connections {
    /// Creates empty pools. `calls_max` is `--max-calls-per-connection`.
    #[must_use]
    pub fn new(credentials: AddCredentials, dialer: Dialer, calls_max: u32) -> Self {
        Self {
            peers: Mutex::default(),
            busy_at: calls_max as usize,
            pipelined_steps: Budget::new(PIPELINED_STEPS_MAX),
            credentials,
            dialer,
        }
    }

    /// Returns a connection and a request with this node's credentials, for a question about the
    /// node itself. Requests for a shard go through `peers::call`.
    ///
    /// # Errors
    /// NO_LEADER if this node has never been connected to `node`, which would reject the request.
    /// INTERNAL if `address` is not HOST:PORT.
    pub fn request<T>(
        &self,
        node: NodeId,
        address: &str,
        message: T,
    ) -> Result<(Channel, Request<T>), Failure> {
        let mut request = Request::new(message);
        let (channel, _) = self.stream(node, address, Pool::Short, request.metadata_mut())?;
        Ok((channel, request))
    }

    /// Chooses the connection for a call, and adds this node's credentials to its `metadata`.
    pub(crate) fn stream(
        &self,
        node: NodeId,
        address: &str,
        pool: Pool,
        metadata: &mut MetadataMap,
    ) -> Result<(Channel, StreamGuard), Failure> {
        if !(self.credentials)(node, metadata) {
            let message = format!("this node was never connected to node {}", node.0);
            return Err(Failure::of(Reason::NoLeader, message));
        }
        let mut peers = self.peers.lock();
        let peer = peers.entry(node).or_default();
        let open = || peer.connections.iter().filter(|it| it.pool == pool && it.address == address);
        let may_grow =
            || open().count() < POOL_SIZE && peer.may_grow_at.is_none_or(|at| at <= Instant::now());
        if let Some(least) = open().min_by_key(|it| it.streams.count())
            && (least.streams.count() < self.busy_at || !may_grow())
        {
            return Ok((least.channel.clone(), least.streams.clone()));
        }
        let channel = self.dialer.to_node(node.0).connect_lazy(&endpoint(pool, address)?);
        let (address, streams) = (address.to_owned(), StreamGuard::default());
        let chosen = (channel.clone(), streams.clone());
        peer.connections.push(Connection { pool, address, channel, streams });
        Ok(chosen)
    }

    /// Records that the connection of a stream could not be opened. The calls of its pool then
    /// share the first one, which may still work.
    pub(crate) fn record_unopened(&self, node: NodeId, stream: &StreamGuard) {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&node) else { return };
        peer.may_grow_at = Some(Instant::now() + GROWTH_PAUSE);
        let all = &mut peer.connections;
        if let Some(at) = all.iter().position(|it| Arc::ptr_eq(&it.streams.0, &stream.0))
            && all[..at].iter().any(|it| it.pool == all[at].pool && it.address == all[at].address)
        {
            all.remove(at);
        }
    }

    /// Returns the Pipeline to a node of this kind and hop count, or else the one from `open`.
    pub(crate) fn pipeline<E>(
        &self,
        node: NodeId,
        address: &str,
        key: (PipelineKind, u32),
        open: impl FnOnce() -> Result<PipelineSender, E>,
    ) -> Result<PipelineSender, E> {
        let usable = |peer: &Peer| {
            let (known, pipeline) = peer.pipelines.get(&key)?;
            (known == address && pipeline.is_open()).then(|| pipeline.clone())
        };
        if let Some(pipeline) = self.peers.lock().get(&node).and_then(usable) {
            return Ok(pipeline);
        }
        let opened = open()?;
        let mut peers = self.peers.lock();
        let peer = peers.entry(node).or_default();
        // Writes keep their order only if concurrent callers agree on one Pipeline.
        Ok(usable(peer).unwrap_or_else(|| {
            peer.pipelines.insert(key, (address.to_owned(), opened.clone()));
            opened
        }))
    }

    /// Makes later calls open new connections. Calls in flight and Pipelines keep the old ones.
    pub fn reconnect(&self, node: NodeId) {
        if let Some(peer) = self.peers.lock().get_mut(&node) {
            peer.connections.clear();
        }
    }

    /// Closes the connections to the nodes that `keeps` rejects.
    pub(crate) fn retain(&self, keeps: impl Fn(NodeId) -> bool) {
        self.peers.lock().retain(|node, _| keeps(*node));
    }
}

fn endpoint(pool: Pool, address: &str) -> Result<Endpoint, Failure> {
    let (stream_window, connection_window) = match pool {
        Pool::Short | Pool::Long => (1 << 20, 8 << 20),
        Pool::Scans => (SCAN_WINDOW_BYTES, SCANS_WINDOW_BYTES),
    };
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
        Failure::of(Reason::Internal, format!("{address} is not the address of a node: {error}"))
    })?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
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
    use super::*;

    const NODE: NodeId = NodeId(2);

    fn connections() -> Connections {
        Connections::new(Box::new(|_, _| true), Dialer::default(), 2)
    }

    /// Starts calls, which connect to nothing because they send no request.
    fn start(connections: &Connections, pool: Pool, count: usize) -> Vec<StreamGuard> {
        let call = |_| connections.stream(NODE, "127.0.0.1:1", pool, &mut MetadataMap::new());
        (0..count).map(call).map(|stream| stream.unwrap().1).collect()
    }

    fn streams(connections: &Connections) -> Vec<usize> {
        connections.peers.lock()[&NODE].connections.iter().map(|it| it.streams.count()).collect()
    }

    #[tokio::test]
    async fn a_pool_grows_while_its_connections_are_busy_and_only_to_its_size() {
        let connections = connections();
        let mut calls = start(&connections, Pool::Long, 3);
        assert_eq!(streams(&connections), [2, 1]);
        calls.extend(start(&connections, Pool::Long, 97));
        let _other = start(&connections, Pool::Short, 1);
        assert_eq!(streams(&connections), [25, 25, 25, 25, 1]);
        drop(calls);
        assert_eq!(streams(&connections), [0, 0, 0, 0, 1]);
    }

    #[tokio::test(start_paused = true)]
    async fn calls_share_the_first_connection_while_no_other_can_be_opened() {
        let connections = connections();
        let calls = start(&connections, Pool::Long, 3);
        calls.iter().for_each(|stream| connections.record_unopened(NODE, stream));
        let _more = start(&connections, Pool::Long, 3);
        assert_eq!(streams(&connections), [5]);
        tokio::time::advance(GROWTH_PAUSE).await;
        let _later = start(&connections, Pool::Long, 1);
        assert_eq!(streams(&connections), [5, 1]);
    }
}
