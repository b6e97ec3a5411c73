//! The accept loop and HTTP/2 server. Clients and peers have separate listeners, except that a node
//! without a secret may serve both on one.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_config::Config;
use quorate_multiraft::batching::waker::with_batch_waker;
use quorate_proto::health::{LIVE_SERVICE, READY_SERVICE};
use quorate_proto::limits::{BEARER_TOKEN_BYTES_MAX, DECODE_BYTES_MAX};
use quorate_proto::v1::backup_server::BackupServer;
use quorate_proto::v1::cluster_server::ClusterServer;
use quorate_proto::v1::crdt_server::CrdtServer;
use quorate_proto::v1::keyspaces_server::KeyspacesServer;
use quorate_proto::v1::kv_server::KvServer;
use quorate_proto::v1::leases_server::LeasesServer;
use quorate_proto::v1::locks_server::LocksServer;
use quorate_proto::v1::txn_server::TxnServer;
use quorate_service::auth::AuthService;
use quorate_service::auth::cache::AuthCache;
use quorate_service::backup::BackupService;
use quorate_service::cluster::ClusterService;
use quorate_service::crdt::CrdtService;
use quorate_service::direct::DirectServices;
use quorate_service::history::HistoryService;
use quorate_service::keyspaces::KeyspacesService;
use quorate_service::kv::KvService;
use quorate_service::leases::LeasesService;
use quorate_service::txn::TxnService;
use quorate_tls::MaybeTlsStream;
use quorate_transport::PeerService;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor, Routes};
use tracing::{debug, warn};

use crate::acceptor::ConnectionAcceptor;
use crate::auth::AuthRoutes;
use crate::bodies::BodyBudget;
use crate::cork::Corked;
use crate::dispatch::{Dispatcher, RouteTable};
use crate::executor::ConnectionExecutor;
use crate::health;
use crate::history::HistoryRoutes;
use crate::limiter::{self, CallerKind, ConnectionLimiter, ConnectionLimits, ConnectionSlot};
use crate::metrics::ListenerMetrics;
use crate::reflection::{reflection_v1, reflection_v1alpha};
use crate::resets::ResetPacer;

/// Ping interval on idle connections.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Limit on streams reset before they were accepted, as a multiple of the stream limit. A client
/// may legitimately cancel all its requests twice in that time; beyond that it is disconnected.
/// [`ResetPacer`] keeps peers below the limit.
const PENDING_RESETS_PER_CALL: usize = 2;
/// Send buffer per stream, used when the client's window is open but the socket is full.
const SEND_BUFFER_BYTES: usize = 32 << 10;
/// Maximum HTTP/2 frame size for peers, which write each frame separately. A connection buffers a
/// whole frame, so the far more numerous clients keep the default of 16 KiB.
const PEER_FRAME_BYTES: u32 = 128 << 10;

/// Maximum size of request headers. HTTP/2 rejects more without explanation, so this lets an
/// oversized token reach the check that gives one.
const HEADER_BYTES_MAX: u32 = 2 * BEARER_TOKEN_BYTES_MAX as u32;

/// The services of a listener.
#[derive(Clone)]
pub struct Services {
    /// Reads and writes of keys.
    pub kv: KvService,
    /// Transactions.
    pub txn: TxnService,
    /// Cuts and watches.
    pub history: HistoryService,
    /// Leases and locks.
    pub leases: LeasesService,
    /// Reads and updates of CRDT keyspaces.
    pub crdt: CrdtService,
    /// Backups, restores and mirrors.
    pub backup: BackupService,
    /// Map and status of the cluster.
    pub cluster: ClusterService,
    /// Management of keyspaces.
    pub keyspaces: KeyspacesService,
    /// Users and roles.
    pub auth: AuthService,
    /// Auth state requests from peers.
    pub records: AuthCache,
    /// Raft messages from peers.
    pub peer: PeerService,
    /// Controller requests from peers.
    pub controller: quorate_controller::ControllerService,
    /// Two-phase commit requests from peers.
    pub data: quorate_data::DataService,
    /// Requests for changes from peers.
    pub changes: quorate_watch::WatchService,
    /// Lease and lock requests from peers.
    pub lease_shards: quorate_lease::LeaseService,
    /// CRDT replication requests from peers.
    pub eventual: quorate_eventual::EventualService,
    /// The state of the gRPC health service.
    pub health: tonic_health::server::HealthReporter,
}

/// Serves the client API until `stop`, then finishes the requests in flight. Also serves peers if
/// the acceptor is [shared](ConnectionAcceptor::shared).
pub async fn serve_clients(
    listener: TcpListener,
    acceptor: ConnectionAcceptor,
    services: Services,
    config: &Config,
    bodies: Arc<BodyBudget>,
    metrics: Arc<ListenerMetrics>,
    stop: CancellationToken,
) {
    let (limits, peer) = (ConnectionLimits::of(config), services.peer.clone());
    let limiter = Arc::new(ConnectionLimiter::new(limits, move || peer.peer_count(), metrics));
    let peers = acceptor.is_shared().then(|| peer_routes(services.clone()));
    let mut routes = Routes::builder();
    routes
        .add_service(limited_as(CallerKind::Client, kv(services.kv.clone())))
        .add_service(limited_as(CallerKind::Client, txn(services.txn)))
        .add_service(limited_as(CallerKind::Client, HistoryRoutes::new(services.history)))
        .add_service(limited_as(CallerKind::Client, leases(services.leases.clone())))
        .add_service(limited_as(CallerKind::Client, locks(services.leases)))
        .add_service(limited_as(CallerKind::Client, crdt(services.crdt.clone())))
        .add_service(limited_as(CallerKind::Client, backup(services.backup)))
        .add_service(limited_as(CallerKind::Client, cluster(services.cluster)))
        .add_service(limited_as(CallerKind::Client, keyspaces(services.keyspaces)))
        .add_service(limited_as(CallerKind::Client, AuthRoutes(services.auth)))
        .add_service(limited_as(CallerKind::Probe, health::server(services.health)));
    if config.reflection {
        routes
            .add_service(limited_as(CallerKind::Client, reflection_v1()))
            .add_service(limited_as(CallerKind::Client, reflection_v1alpha()));
    }
    let direct = Some(DirectServices { kv: services.kv, crdt: services.crdt });
    let table = RouteTable { routes: routes.routes().prepare(), peers, direct };
    serve(listener, acceptor, config.max_calls_per_connection, table, limiter, bodies, stop).await;
}

/// Serves peers and the requests that they forward until `stop`, then finishes those in flight.
pub async fn serve_peers(
    listener: TcpListener,
    acceptor: ConnectionAcceptor,
    services: Services,
    config: &Config,
    bodies: Arc<BodyBudget>,
    metrics: Arc<ListenerMetrics>,
    stop: CancellationToken,
) {
    // Every caller of this listener counts as a peer.
    let limits = ConnectionLimits { clients: 0, ..ConnectionLimits::of(config) };
    let peer = services.peer.clone();
    let limiter = Arc::new(ConnectionLimiter::new(limits, move || peer.peer_count(), metrics));
    let table = RouteTable { routes: peer_routes(services), peers: None, direct: None };
    serve(listener, acceptor, config.max_calls_per_connection, table, limiter, bodies, stop).await;
}

fn peer_routes(services: Services) -> Routes {
    let forwarded = limiter::admit_forwarded(services.peer.clone());
    let mut routes = Routes::builder();
    routes
        .add_service(InterceptedService::new(
            services.peer.into_server(),
            limiter::admit_peer_stream(),
        ))
        .add_service(InterceptedService::new(services.controller.into_server(), forwarded.clone()))
        .add_service(InterceptedService::new(services.records.into_server(), forwarded.clone()))
        .add_service(InterceptedService::new(kv(services.kv), forwarded.clone()))
        .add_service(InterceptedService::new(txn(services.txn), forwarded.clone()))
        .add_service(InterceptedService::new(crdt(services.crdt), forwarded.clone()))
        .add_service(InterceptedService::new(backup(services.backup), forwarded.clone()))
        .add_service(InterceptedService::new(services.data.into_server(), forwarded.clone()))
        .add_service(InterceptedService::new(services.changes.into_server(), forwarded.clone()))
        .add_service(InterceptedService::new(
            services.lease_shards.into_server(),
            forwarded.clone(),
        ))
        .add_service(InterceptedService::new(services.eventual.into_server(), forwarded.clone()))
        .add_service(InterceptedService::new(cluster(services.cluster), forwarded));
    routes.routes().prepare()
}

/// Wraps `service` so that its callers take slots of the given kind.
fn limited_as<S>(
    caller: CallerKind,
    service: S,
) -> InterceptedService<S, impl Interceptor + Clone> {
    InterceptedService::new(service, limiter::admit(caller))
}

fn kv(service: KvService) -> KvServer<KvService> {
    KvServer::new(service)
        .max_decoding_message_size(DECODE_BYTES_MAX)
        .max_encoding_message_size(DECODE_BYTES_MAX)
}

fn txn(service: TxnService) -> TxnServer<TxnService> {
    TxnServer::new(service)
        .max_decoding_message_size(DECODE_BYTES_MAX)
        .max_encoding_message_size(DECODE_BYTES_MAX)
}

fn leases(service: LeasesService) -> LeasesServer<LeasesService> {
    LeasesServer::new(service).max_decoding_message_size(DECODE_BYTES_MAX)
}

fn locks(service: LeasesService) -> LocksServer<LeasesService> {
    LocksServer::new(service).max_decoding_message_size(DECODE_BYTES_MAX)
}

fn crdt(service: CrdtService) -> CrdtServer<CrdtService> {
    CrdtServer::new(service)
        .max_decoding_message_size(DECODE_BYTES_MAX)
        .max_encoding_message_size(DECODE_BYTES_MAX)
}

fn backup(service: BackupService) -> BackupServer<BackupService> {
    BackupServer::new(service).max_decoding_message_size(DECODE_BYTES_MAX)
}

fn keyspaces(service: KeyspacesService) -> KeyspacesServer<KeyspacesService> {
    KeyspacesServer::new(service).max_decoding_message_size(DECODE_BYTES_MAX)
}

fn cluster(service: ClusterService) -> ClusterServer<ClusterService> {
    ClusterServer::new(service).max_decoding_message_size(DECODE_BYTES_MAX)
}

/// Builds the HTTP/2 server for a connection. tonic's server is not used because it ends a request
/// with `CANCELLED` at the client's timeout, whereas our handlers report what is known of the
/// outcome.
fn server(calls_max: u32, window: u32, executor: ConnectionExecutor) -> Server {
    let mut server = Server::new(executor);
    server
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(calls_max)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(Some(calls_max as usize * PENDING_RESETS_PER_CALL))
        .keep_alive_interval(Some(KEEPALIVE_INTERVAL))
        .keep_alive_timeout(Duration::from_secs(10))
        .initial_stream_window_size(1 << 20)
        .initial_connection_window_size(window)
        .max_send_buf_size(SEND_BUFFER_BYTES);
    server
}

type Server = http2::Builder<ConnectionExecutor>;

/// The service names to register with the health reporter.
pub const HEALTH_SERVICES: [&str; 2] = [READY_SERVICE, LIVE_SERVICE];

/// Accepts connections and serves each on its own task, subject to `limiter`.
async fn serve(
    listener: TcpListener,
    acceptor: ConnectionAcceptor,
    calls_max: u32,
    table: RouteTable,
    limiter: Arc<ConnectionLimiter>,
    bodies: Arc<BodyBudget>,
    stop: CancellationToken,
) {
    let acceptor = Arc::new(acceptor);
    let mut connections = JoinSet::new();
    // Ordered by deadline. May include connections that have since been admitted.
    let mut pending: VecDeque<Arc<ConnectionSlot>> = VecDeque::new();
    loop {
        let due = pending.front().map(|slot| slot.deadline());
        let stream = tokio::select! {
            () = stop.cancelled() => break,
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                if let Some(slot) = pending.pop_front() {
                    slot.close_overdue();
                }
                continue;
            }
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            stream = accept(&listener) => stream,
        };
        let Some((stream, address)) = stream else { continue };
        if pending.len() >= limiter::PENDING_MAX {
            pending.retain(|slot| slot.is_pending());
        }
        if pending.len() >= limiter::PENDING_MAX
            && let Some(oldest) = pending.pop_front()
        {
            oldest.evict_pending();
        }
        let slot = limiter.register();
        pending.push_back(slot.clone());
        let (table, acceptor, bodies) = (table.clone(), acceptor.clone(), bodies.clone());
        let (stop, guard) = (stop.clone(), SlotGuard(slot.clone()));
        connections.spawn(async move {
            // The limits on pending connections also cover the handshake.
            let accepted = tokio::select! {
                accepted = acceptor.accept(stream, address) => accepted,
                () = slot.closed().cancelled() => return,
                () = stop.cancelled() => return,
            };
            match accepted {
                Ok((stream, caller)) => {
                    let executor = ConnectionExecutor::new(bodies.clone());
                    let mut server =
                        server(calls_max, bodies.connection_window(), executor.clone());
                    if acceptor.is_for_peers() {
                        server.max_frame_size(PEER_FRAME_BYTES);
                    }
                    let dispatcher = Dispatcher::new(table, slot.clone(), acceptor, caller, bodies);
                    let serve = |stream| serve_connection(server, dispatcher, stream, slot, stop);
                    let pacer = ResetPacer::new(calls_max, executor.clone());
                    let serving = Corked::serve(SlotStream::new(stream, guard, pacer), serve);
                    if let Err(error) = executor.run(serving).await {
                        debug!(%error, "connection: failed");
                    }
                }
                Err(error) => debug!(%error, "connection: its handshake failed"),
            }
        });
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Accepts a connection and returns it with the remote address, or `None` on failure.
async fn accept(listener: &TcpListener) -> Option<(TcpStream, IpAddr)> {
    match listener.accept().await {
        Ok((stream, caller)) => match stream.set_nodelay(true) {
            Ok(()) => Some((stream, caller.ip())),
            Err(error) => {
                debug!(%error, "connection: broken before it was served");
                None
            }
        },
        Err(error) => {
            // Out of file descriptors, or the client disconnected. Neither is fatal.
            warn!(%error, "connection: not accepted");
            tokio::time::sleep(Duration::from_millis(10)).await;
            None
        }
    }
}

/// Serves one connection until it closes. A graceful shutdown sends GOAWAY and lets requests in
/// flight finish.
async fn serve_connection(
    server: Server,
    dispatcher: Dispatcher,
    connection: Corked<SlotStream>,
    slot: Arc<ConnectionSlot>,
    stop: CancellationToken,
) -> std::io::Result<()> {
    let dispatcher = Arc::new(dispatcher);
    let dispatcher = service_fn(move |request| dispatcher.clone().dispatch(request));
    let serving = server.serve_connection(TokioIo::new(connection), dispatcher);
    let mut serving = pin!(serving);
    let shutdown = async {
        tokio::select! {
            () = stop.cancelled() => {}
            () = slot.until_shutdown() => {}
        }
    };
    let overdue = async {
        slot.leaving().cancelled().await;
        slot.until_overdue().await;
    };
    // Give these their own wakers, or they would be polled for every request.
    let (mut shutdown, mut overdue) =
        (pin!(with_batch_waker(shutdown)), pin!(with_batch_waker(overdue)));
    let (mut left, mut closed) = (false, false);
    loop {
        tokio::select! {
            ended = &mut serving => return ended.map_err(std::io::Error::other),
            () = &mut shutdown, if !left => {
                left = true;
                serving.as_mut().graceful_shutdown();
            }
            () = &mut overdue, if !closed => {
                closed = true;
                slot.close();
            }
        }
    }
}

/// Releases a slot on drop.
struct SlotGuard(Arc<ConnectionSlot>);

/// A stream that releases its slot on drop and fails when the slot is closed.
struct SlotStream {
    stream: MaybeTlsStream,
    slot: SlotGuard,
    pacer: ResetPacer,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl SlotStream {
    fn new(stream: MaybeTlsStream, slot: SlotGuard, pacer: ResetPacer) -> Self {
        let closed = Box::pin(slot.0.closed().clone().cancelled_owned());
        Self { stream, slot, pacer, closed }
    }
}

impl Drop for SlotGuard {
    fn drop(&mut self) {
        self.0.release();
    }
}

impl AsyncRead for SlotStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        // The server always has a read outstanding on a pending connection, so this wakes it.
        if self.closed.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(std::io::ErrorKind::ConnectionAborted.into()));
        }
        let Self { stream, slot, pacer, .. } = &mut *self;
        pacer.poll_read(stream, || slot.0.is_peer(), context, buffer)
    }
}

impl AsyncWrite for SlotStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
