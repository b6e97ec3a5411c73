//! The lifecycle of a node: startup, wiring of its components, and graceful shutdown.

use std::net::SocketAddr;
use std::num::NonZeroUsize;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_bugs::{CrashPoint, crash_point};
use quorate_config::Config;
use quorate_controller::{
    ConnectedPeers, ControllerContext, ControllerService, CopyRateLimiter, MapFetcher, MapUpdater,
    consistency_checker, leadership, peer_targets, scheduler,
};
use quorate_data::DataService;
use quorate_datadir::{
    ClusterIdentity, Identity, NodeStorage, OpenFailure, open_storage, peer_watermarks, secret,
    secret_policy,
};
use quorate_eventual::EventualService;
use quorate_journal::Journal;
use quorate_listener::{
    BodyBudget, ConnectionAcceptor, HEALTH_SERVICES, Services, serve_clients, serve_peers,
};
use quorate_multiraft::MapCell;
use quorate_multiraft::clock::Clock;
use quorate_multiraft::scrub;
use quorate_multiraft::{Engine, EngineLimits, EngineOptions, FatalHook, SYNC_TIMEOUT};
use quorate_process::{Fatal, exit_on_storage_error};
use quorate_proto::secret::ClusterSecret;
use quorate_proto::v1::{ClusterMap, NodePhase};
use quorate_proto::version::feature_level;
use quorate_service::auth::cache::AuthCache;
use quorate_service::auth::{AuthService, anchor};
use quorate_service::cluster::ClusterService;
use quorate_service::crdt::CrdtService;
use quorate_service::health::Health;
use quorate_service::keyspaces::KeyspacesService;
use quorate_service::kv::KvService;
use quorate_service::middleware::Middleware;
use quorate_service::txn::TxnService;
use quorate_state_machine::{Map, SessionIdGenerator, SessionKey};
use quorate_storage::{Database, DeltaBudget, NodeRecords};
use quorate_store::admission::AdmissionControl;
use quorate_store::append_turns::AppendTurns;
use quorate_store::forward::Forwarder;
use quorate_store::map_sync::MetaGroupSync;
use quorate_store::members::MemberHints;
use quorate_store::node_context::{NodeContext, NodeContextCell};
use quorate_store::pinned_leaders::PinnedLeaders;
use quorate_store::validate::RequestRules;
use quorate_transport::{LocalNode, PeerCredentials, PeerService, Transport, TransportConfig};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use crate::background::{disk, gauges, readiness};
use crate::bootstrap::{self, BootstrapPlan, BootstrapResponder};
use crate::metrics::{Metrics, http};
use crate::notify::ServiceManager;
use crate::peers::{self, EngineInbound, EngineOutbox, PeerStatusSource, send_snapshots};
use crate::raft_config::raft_config;
use crate::security::{self, NodeTls};
use crate::{address_check, limits, replicas};

/// Threads that may wait for the disk on behalf of reads.
const READ_THREADS: usize = 16;
/// Threads that may wait for the disk on behalf of scans.
const SCAN_THREADS: usize = 8;
/// Size of the blocking pool, which runs reads, scans, snapshots, scrubs and DNS lookups. Each peer
/// connection may have one lookup hanging.
const BLOCKING_THREADS: usize = 512;
/// Maximum queued requests to send a snapshot.
const SNAPSHOT_QUEUE_MAX: usize = 4096;
/// How long a draining node waits for requests in flight.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);
/// How long it then waits for client connections to deliver their last responses and close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a node until it receives SIGTERM or SIGINT or is removed from the cluster.
///
/// # Errors
/// The node failed. [`Fatal::code`] gives the exit code.
pub fn run(config: Config) -> Result<(), Fatal> {
    limits::forbid_core_dumps(&config)?;
    limits::raise_open_files(&config)?;
    let runtime = |name: &'static str| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.enable_all().thread_name(name).max_blocking_threads(BLOCKING_THREADS);
        builder
    };
    let cannot = |error| Fatal::Bug(format!("cannot start the runtime: {error}"));
    let clients = runtime("clients").build().map_err(cannot)?;
    // Peer traffic has its own runtime. Otherwise client overload would delay heartbeats and cost
    // the node its peers and leaders.
    let processors = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let peers = runtime("peers").worker_threads(processors.div_ceil(2)).build().map_err(cannot)?;
    let ended = clients.block_on(Node::run(config, peers.handle().clone()));
    peers.shutdown_background();
    // Open client streams must not keep the process alive.
    clients.shutdown_timeout(Duration::from_secs(1));
    ended
}

/// The components that exist before storage is opened.
struct Node {
    config: Arc<Config>,
    identity: Arc<Identity>,
    cell: NodeContextCell,
    health: Health,
    metrics: Arc<Metrics>,
    /// The cluster secret, or the placeholder if `has_secret` is false.
    secret: ClusterSecret,
    has_secret: bool,
    tls: NodeTls,
    /// Authenticates this node to its peers.
    credentials: PeerCredentials,
    auth: AuthCache,
    peer_service: PeerService,
    controller: ControllerService,
    data: DataService,
    eventual: EventualService,
    /// Memory budget for the request and response bodies of all listeners.
    bodies: Arc<BodyBudget>,
    /// The runtime for peer traffic.
    peers: Handle,
    stop: CancellationToken,
    /// Cancelled when the cluster has removed this node.
    removed: CancellationToken,
}

impl Node {
    async fn run(mut config: Config, peers: Handle) -> Result<(), Fatal> {
        let ended = wait_for_signal()?;
        tokio::pin!(ended);
        let hangup = handle_signal(SignalKind::hangup())?;
        let tls = NodeTls::from_config(&config)?;
        let (identity, secret) = secret_policy::open(&mut config)?;
        // Repeated, because opening the directory may have enabled the peer listener.
        limits::raise_open_files(&config)?;
        let (config, identity) = (Arc::new(config), Arc::new(identity));
        let plan = BootstrapPlan::from_config(&config)?;
        let has_secret = secret.is_some();
        let secret = secret.unwrap_or_else(secret::placeholder);
        let credentials = PeerCredentials::from_secret(&secret).with_dialer(tls.dialer());
        let metrics = Arc::new(Metrics::new());
        let (cell, auth) = security::open(&config, &identity, &metrics)?;
        let health = Health::new(cell.clone());
        let controller = ControllerService::default();
        let ask_handler =
            Arc::new(BootstrapResponder::new(identity.clone(), &plan, controller.clone()));
        let peer_service = PeerService::new(ask_handler, credentials.clone());
        let bodies = Arc::new(BodyBudget::new(config.memory.bodies, &metrics.listener()));
        let node = Node {
            config,
            identity,
            health,
            metrics,
            secret,
            has_secret,
            tls,
            credentials,
            auth,
            peer_service,
            bodies,
            peers,
            controller,
            data: DataService::default(),
            eventual: EventualService::default(),
            stop: CancellationToken::new(),
            removed: CancellationToken::new(),
            cell,
        };
        let clients = node.listen(hangup).await?;
        let manager = ServiceManager::from_env().map(Arc::new);
        if let Some(manager) = manager.clone() {
            tokio::spawn(manager.report(node.cell.lifecycle.clone()));
        }
        let stopping = || manager.iter().for_each(|manager| manager.stopping());
        let serving = tokio::select! {
            name = &mut ended => {
                stopping();
                info!(signal = name, "node: stopped before it was ready");
                return Ok(());
            }
            serving = node.start(&plan) => serving?,
        };
        tokio::select! {
            fatal = node.rejoin_empty(), if serving.is_none() => return Err(fatal),
            name = ended => info!(signal = name, "node: draining"),
            () = node.removed.cancelled() => info!("node: removed from the cluster, draining"),
        }
        stopping();
        match serving {
            Some(serving) => node.drain(serving, clients).await,
            None => Ok(()),
        }
    }

    /// Starts the listeners, which respond with `STARTING` until the node is ready. Returns the
    /// client listener's task, which finishes after its last connection.
    async fn listen(&self, hangup: Signal) -> Result<JoinHandle<()>, Fatal> {
        let config = &self.config;
        let clients = bind(config.listen, "--listen").await?;
        let (reporter, _) = tonic_health::server::health_reporter();
        for name in HEALTH_SERVICES {
            let status = tonic_health::ServingStatus::NotServing;
            reporter.set_service_status(name, status).await;
        }
        let middleware = Middleware::new(self.cell.clone(), self.metrics.service.clone());
        let cluster = ClusterService::new(
            middleware.clone(),
            config.clone(),
            self.health.clone(),
            self.controller.admin_handler(),
        );
        let services = Services {
            kv: KvService::new(middleware.clone()),
            txn: TxnService::new(
                middleware.clone(),
                self.controller.admin_handler(),
                Arc::new(self.data.clone()),
            ),
            crdt: CrdtService::new(middleware.clone(), self.eventual.clone()),
            keyspaces: KeyspacesService::new(
                middleware.clone(),
                self.controller.admin_handler(),
                self.controller.keyspace_lister(),
            ),
            auth: AuthService::new(middleware, self.auth.clone(), self.has_secret),
            records: self.auth.clone(),
            cluster,
            peer: self.peer_service.clone(),
            controller: self.controller.clone(),
            data: self.data.clone(),
            eventual: self.eventual.clone(),
            health: reporter.clone(),
        };
        let bodies = self.bodies.clone();
        let is_shared = config.shares_listener() && !self.has_secret;
        if let Some(address) = config.peer_listen.filter(|_| !is_shared) {
            let bound = self.peers.spawn(bind(address, "--peer-listen")).await;
            let peers = bound.map_err(|error| Fatal::Bug(error.to_string()))??;
            let (services, config) = (services.clone(), config.clone());
            let (metrics, stop) = (self.metrics.listener(), self.stop.clone());
            let bodies = bodies.clone();
            let acceptor =
                ConnectionAcceptor::for_peers(self.tls.for_peers(), self.peer_service.clone());
            self.peers.spawn(async move {
                serve_peers(peers, acceptor, services, &config, bodies, metrics, stop).await;
            });
        }
        if let Some(address) = config.metrics_listen {
            let listener = http::bind(address).await?;
            let (metrics, health) = (self.metrics.clone(), Arc::new(self.health.clone()));
            let (tls, stop) = (self.tls.for_clients(), self.stop.clone().cancelled_owned());
            tokio::spawn(http::serve(listener, tls, metrics, health, stop));
        }
        tokio::spawn(self.health.clone().report(reporter));
        let (config, metrics) = (config.clone(), self.metrics.listener());
        let stop = self.stop.clone();
        let (authorizer, health) = (self.cell.authorizer.clone(), self.health.clone());
        tokio::spawn(security::watch(
            self.tls.clone(),
            authorizer,
            health,
            self.metrics.clone(),
            hangup,
        ));
        let acceptor = if is_shared {
            ConnectionAcceptor::shared(self.cell.clone())
        } else {
            ConnectionAcceptor::for_clients(self.tls.for_clients(), self.cell.clone())
        };
        let clients = tokio::spawn(async move {
            serve_clients(clients, acceptor, services, &config, bodies, metrics, stop).await;
        });
        let config = &self.config;
        let (node, listen) = (config.node_id.0, config.listen);
        let peers = config.peer_listen.map(tracing::field::display);
        info!(node, %listen, peers, "node: listening");
        Ok(clients)
    }

    /// Bootstraps or joins the cluster, opens storage and starts all components. Returns `None` if
    /// storage failed to open and the node stays up to report that.
    async fn start(&self, plan: &BootstrapPlan) -> Result<Option<RunningNode>, Fatal> {
        let lifecycle = self.cell.lifecycle.clone();
        let report = |message: &str| {
            lifecycle.enter(NodePhase::Forming, message);
            info!("cluster: {message}");
        };
        let key = &self.credentials;
        let (formed, map) =
            bootstrap::form_or_join(&self.config, &self.identity, plan, key, report).await?;
        if map.is_some() {
            self.cell.authorizer.await_state();
        }
        info!(cluster = %formed.cluster_id, name = formed.cluster_name, "cluster: member");
        self.cell.lifecycle.enter(NodePhase::Starting, "opening the storage");
        let started = Instant::now();
        let opened = {
            let (config, identity) = (self.config.clone(), self.identity.clone());
            let formed = formed.clone();
            tokio::task::spawn_blocking(move || open_storage(&config, &identity, &formed)).await
        };
        let opened = opened.map_err(|_| Fatal::Bug("the storage was not opened".to_owned()))?;
        let storage = match opened {
            Ok(storage) => NodeStorage { map: map.or(storage.map), ..storage },
            Err(OpenFailure::Exit(fatal)) => return Err(fatal),
            Err(OpenFailure::StayUp(reason)) => {
                error!(why = reason, "storage: not opened; the node stays up without serving");
                self.cell.lifecycle.enter(NodePhase::StorageFailed, reason);
                return Ok(None);
            }
        };
        info!(took = ?started.elapsed(), replicas = storage.stores.len(), "storage: open");
        crash_point(CrashPoint::StorageOpened);
        self.serve(formed, storage).await.map(Some)
    }

    /// Waits until the cluster no longer needs the failed storage, moves it aside and re-executes
    /// the binary to rejoin with an empty directory. Returns only on failure.
    async fn rejoin_empty(&self) -> Fatal {
        bootstrap::wait_until_replaced(&self.config, &self.identity, &self.credentials).await;
        match self.identity.set_aside() {
            Ok(place) => {
                warn!(place = %place.display(), "storage: set aside; rejoining empty");
            }
            Err(error) => return error.into(),
        }
        quorate_process::log::flush();
        let again = |program| Command::new(program).args(std::env::args_os().skip(1)).exec();
        let (Ok(error) | Err(error)) = std::env::current_exe().map(again);
        Fatal::Storage(format!("the storage is set aside; start the node again ({error})"))
    }

    async fn serve(
        &self,
        formed: ClusterIdentity,
        storage: NodeStorage,
    ) -> Result<RunningNode, Fatal> {
        let config = &self.config;
        let NodeStorage { sled, budget, records, log, recovered, stores, .. } = storage;
        let NodeStorage { damaged, map, watermarks, promised, last_run, .. } = storage;
        let members = |map: &ClusterMap| map.nodes.iter().filter(|node| !node.is_gone()).count();
        let nodes = map.as_ref().map_or(formed.members.len(), members);
        let map_cell = MapCell::default();
        let peers = Arc::new(ConnectedPeers::default());
        let outgoing = Arc::new(EngineOutbox::default());
        let (orders, snapshot_requests) = mpsc::channel(SNAPSHOT_QUEUE_MAX);
        let incarnation = self.identity.incarnation().0;
        let named_shards = map.as_ref().map_or(0, |map| map.keyspace_shards.len() as u32);
        let raft = raft_config(config, formed.shards + named_shards, nodes, promised);
        let retain_bytes = raft.receiver_retain_bytes;
        let engine = Engine::start(EngineOptions {
            node: config.node_id,
            seed: (incarnation as u64) ^ self.identity.boot_counter().rotate_left(32),
            raft,
            limits: EngineLimits {
                log_node: config.memory.log_node,
                log_group: config.memory.log_group,
                request_queue: config.memory.proposal_budget(),
            },
            log,
            budget: budget.clone(),
            outbox: outgoing.clone(),
            map: map_cell.clone(),
            snapshots: orders,
            metrics: self.metrics.engine.clone(),
            fatal: FatalHook(exit_on_storage_error),
            sync_timeout: SYNC_TIMEOUT,
        })
        .map_err(|error| Fatal::Bug(format!("the engine cannot be started: {error}")))?;
        if let Some(map) = map {
            if let Some(mismatch_warning) = address_check::mismatch_warning(config, &map) {
                warn!("map: not equal to the flags; {mismatch_warning}");
            }
            map_cell.offer(Map::new(map));
            // A node with journals has not just joined, so this map came from its disk.
            if let Some(stored) = map_cell.get().filter(|_| !storage.journals.is_empty()) {
                map_cell.set_stored(stored);
            }
        }
        let (gossip, gossip_inbox) = mpsc::channel(peers::GOSSIP_QUEUE_MAX);
        let inbound = Arc::new(EngineInbound {
            engine: engine.clone(),
            peers: peers.clone(),
            disk: sled.disk().clone(),
            clocks: Arc::default(),
            map: map_cell.clone(),
            map_source: Arc::default(),
            gossip,
            copy_limiter: Arc::new(CopyRateLimiter::new(
                config.move_rate.0,
                config.move_rate_busy.0,
            )),
            lifecycle: self.cell.lifecycle.clone(),
        });
        let targets = match map_cell.get() {
            Some(map) => peer_targets(map.proto()),
            None => peers::initial_targets(config, &formed.members),
        };
        let transport_config = TransportConfig {
            cluster_version: map_cell.get().map_or(0, |map| map.cluster_version()),
            ..peers::transport_config(config, nodes)
        };
        let stored_watermarks = peer_watermarks::with_store(watermarks, records.clone());
        let local = LocalNode {
            node: self.identity.node_id(),
            incarnation: self.identity.incarnation(),
            boot_counter: self.identity.boot_counter(),
            cluster_id: formed.cluster_id,
            cluster_name: formed.cluster_name.clone(),
            feature_level: feature_level(),
            credentials: self.credentials.clone(),
        };
        let transport = {
            let _entered = self.peers.enter();
            Transport::start(transport_config, local, &targets, stored_watermarks, inbound.clone())
        };
        let transport = transport.map_err(Fatal::Bug)?;
        outgoing.attach(transport.clone());
        self.peer_service.attach(&transport);
        self.health.set_peers(Box::new(PeerStatusSource(transport.clone())));
        let node_ctx = self.build_context(&inbound, &map_cell, &budget, &formed, transport.clone());
        self.cell.set(node_ctx.clone());
        let waiting = replicas::open_replicas(
            &node_ctx,
            &sled,
            (self.identity.joined_epoch() == 0).then_some(&formed),
            stores,
            recovered,
            last_run,
            damaged,
        )?;
        replicas::stop_with_damaged_journal(&engine, &storage.journals);
        if last_run == scrub::LastRun::MayHaveLost {
            let (engine, database) = (engine.clone(), sled.clone());
            tokio::task::spawn_blocking(move || {
                if scrub::scrub_before_service(&engine, &waiting) {
                    database.clear_loss().unwrap_or_else(|error| exit_on_storage_error(&error));
                }
            });
        }
        let sweeper = self.data.attach(node_ctx.clone(), self.metrics.data.clone());
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(sweeper));
        // Before the controller starts, so that its first report lists every journal.
        let writers = self.eventual.attach(
            node_ctx.clone(),
            self.identity.incarnation(),
            storage.journal.clone(),
            storage.journals,
            self.metrics.eventual.clone(),
        );
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(writers));
        tokio::spawn(scrub::run(engine.clone(), last_run));
        let metrics = self.metrics.clone();
        tokio::spawn(send_snapshots(
            node_ctx.clone(),
            transport.clone(),
            retain_bytes,
            metrics,
            snapshot_requests,
        ));
        let reconciler = replicas::reconciler(&node_ctx, &sled, records.clone(), &formed);
        let updater = MapUpdater {
            node_ctx: node_ctx.clone(),
            identity: self.identity.clone(),
            formed,
            transport: transport.clone(),
            peers: peers.clone(),
            records: records.clone(),
            removed: self.removed.clone(),
            history: map_cell.get().map(|map| map.proto().history.clone()),
        };
        tokio::spawn(updater.run(reconciler));
        let (incarnation, key) = (self.identity.incarnation(), self.credentials.clone());
        let ctx =
            Arc::new(ControllerContext::new(node_ctx.clone(), transport.clone(), incarnation, key));
        self.controller.attach(&ctx);
        tokio::spawn(MapFetcher { ctx: ctx.clone(), map_source: inbound.map_source.clone() }.run());
        tokio::spawn(consistency_checker::run(ctx.clone()));
        tokio::spawn(scheduler::run(ctx));
        let gossip = peers::GossipDriver {
            node_ctx: node_ctx.clone(),
            identity: self.identity.clone(),
            transport: transport.clone(),
            peers: peers.clone(),
            map_source: inbound.map_source.clone(),
            metrics: self.metrics.clone(),
        };
        self.peers.spawn(gossip.run(gossip_inbox));
        tokio::spawn(limits::follow_map(config.clone(), map_cell.clone()));
        tokio::spawn(leadership::run(node_ctx.clone(), peers));
        let (metrics, service) = (self.metrics.clone(), self.peer_service.clone());
        let eventual = self.eventual.clone();
        tokio::spawn(gauges::run(node_ctx.clone(), metrics, transport.clone(), service, eventual));
        let database = sled.clone();
        tokio::spawn(disk::run(node_ctx.clone(), self.metrics.clone(), self.health.clone(), sled));
        tokio::spawn(self.auth.clone().run(node_ctx.clone()));
        if let Some(audit) = self.cell.authorizer.audit() {
            tokio::spawn(anchor::run(node_ctx.clone(), audit.clone()));
        }
        tokio::spawn(readiness::become_ready(node_ctx.clone(), self.cell.authorizer.clone()));
        Ok(RunningNode { node_ctx, transport, records, database, journal: storage.journal })
    }

    fn build_context(
        &self,
        inbound: &EngineInbound,
        map: &MapCell,
        budget: &Arc<DeltaBudget>,
        formed: &ClusterIdentity,
        transport: Transport,
    ) -> Arc<NodeContext> {
        let (peers, links) = (transport.clone(), transport.clone());
        Arc::new(NodeContext {
            config: Config::clone(&self.config),
            node: self.config.node_id,
            cluster_id: formed.cluster_id.to_bytes().to_vec().into(),
            engine: inbound.engine.clone(),
            map: map.clone(),
            map_sync: Arc::new(MetaGroupSync::default()),
            append_turns: AppendTurns::default(),
            forwarder: Forwarder::new(
                Box::new(move |node, call| transport.sign_forwarded(node, call)),
                self.tls.dialer(),
            ),
            is_draining: Box::new(move |node| peers.is_shutting_down(node)),
            is_connected: Box::new(move |node| links.is_connected(node)),
            members: MemberHints::default(),
            read_threads: Arc::new(Semaphore::new(READ_THREADS)),
            scan_threads: Arc::new(Semaphore::new(SCAN_THREADS)),
            sessions: SessionIdGenerator::new(self.config.node_id.0),
            budget: budget.clone(),
            rules: RequestRules {
                value_bytes_max: self.config.max_value_size.0,
                session_key: SessionKey::of(&self.secret),
            },
            metrics: self.metrics.service.clone(),
            admission: AdmissionControl::new(self.config.memory.admission_budget()),
            response_budget: self.bodies.clone(),
            lifecycle: self.cell.lifecycle.clone(),
            pinned_leaders: PinnedLeaders::default(),
            disk: inbound.disk.clone(),
            damaged: Mutex::default(),
            clock: Clock,
            clocks: inbound.clocks.clone(),
            waits: Arc::default(),
            journals: Default::default(),
        })
    }

    /// Drains the node: stops reporting ready, transfers leaderships, rejects new requests,
    /// finishes those in flight and checkpoints all replicas.
    async fn drain(&self, serving: RunningNode, clients: JoinHandle<()>) -> Result<(), Fatal> {
        let RunningNode { node_ctx, transport, records, database, journal } = serving;
        node_ctx.lifecycle.enter(NodePhase::Draining, "the node is going down");
        // Keep accepting and forwarding requests while leaderships move, so that none fails.
        leadership::drain_leaders(&node_ctx, &transport).await;
        node_ctx.lifecycle.start_rejecting();
        let started = Instant::now();
        // Writes that were acknowledged early have no request left, but must still commit.
        let is_busy =
            || node_ctx.lifecycle.in_flight() > 0 || node_ctx.engine.early_acks().is_in_use();
        while is_busy() && started.elapsed() < FINISH_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        self.eventual.drain().await;
        leadership::wait_for_draining_peers(&transport, started + FINISH_TIMEOUT).await;
        self.stop.cancel();
        let engine = node_ctx.engine.clone();
        // Stop the engine late, because a quorum may need a local replica. Use a dedicated thread,
        // because the whole blocking pool may be waiting for the disk.
        let (end, ended) = oneshot::channel();
        let memory = transport.clone();
        let stop = move || {
            journal.close();
            engine.stop();
            memory.close_watermarks();
            // If a clean stop were recorded, the next start would treat an unverified loss as
            // certain.
            let ended = if database.loss().is_some() { Ok(()) } else { scrub::end_run(&records) };
            // The receiver is below.
            let _ = end.send(ended);
        };
        std::thread::Builder::new()
            .name("engine-stop".to_owned())
            .spawn(stop)
            .map_err(|error| Fatal::Bug(format!("cannot start the shutdown thread: {error}")))?;
        let ended = ended.await;
        transport.finish().await;
        if timeout(CLOSE_TIMEOUT, clients).await.is_err() {
            info!("node: some clients did not close their connections");
        }
        if let Some(audit) = self.cell.authorizer.audit()
            && timeout(CLOSE_TIMEOUT, audit.flushed()).await.is_err()
        {
            warn!("audit log: its last lines were not written");
        }
        match ended {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(Fatal::from(&error)),
            Err(_) => return Err(Fatal::Bug("the engine could not be stopped".to_owned())),
        }
        info!(took = ?started.elapsed(), "node: stopped");
        Ok(())
    }
}

/// The components needed to shut down a running node.
struct RunningNode {
    node_ctx: Arc<NodeContext>,
    transport: Transport,
    records: Arc<NodeRecords>,
    database: Database,
    journal: Journal,
}

async fn bind(address: SocketAddr, flag: &str) -> Result<TcpListener, Fatal> {
    TcpListener::bind(address).await.map_err(|error| {
        Fatal::AddressTaken(format!("cannot listen on {address}: {error} ({flag})"))
    })
}

fn handle_signal(kind: SignalKind) -> Result<Signal, Fatal> {
    signal(kind).map_err(|error| Fatal::Bug(format!("cannot handle signals: {error}")))
}

/// Returns a future that resolves to the name of the first shutdown signal.
fn wait_for_signal() -> Result<impl Future<Output = &'static str>, Fatal> {
    let mut terminate = handle_signal(SignalKind::terminate())?;
    let mut interrupt = handle_signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
        }
    })
}
