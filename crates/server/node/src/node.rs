//! The lifecycle of a node: startup and graceful shutdown.

mod directories;
mod listen;
mod serve;
mod tasks;

use std::num::NonZeroUsize;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use quorate_bugs::{CrashPoint, crash_point};
use quorate_config::Config;
use quorate_controller::{ControllerService, leadership};
use quorate_crdt_replica::CrdtReplicaService;
use quorate_datadir::{
    ClusterIdentity, DataDir, Identity, NO_ID, NodeStorage, OpenFailure, open_storage, secret,
    secret_policy,
};
use quorate_listener::{BodyBudget, OpenFiles};
use quorate_multiraft::scrub;
use quorate_process::Fatal;
use quorate_proto::secret::ClusterSecret;
use quorate_proto::v1::NodePhase;
use quorate_router::node_context::{NodeContext, NodeContextCell};
use quorate_service::auth::cache::AuthCache;
use quorate_service::health::Health;
use quorate_service::monitor::Recorder;
use quorate_shard_leader::ShardLeaderService;
use quorate_shard_leader::lease::LeaseService;
use quorate_storage::journal::Journal;
use quorate_storage::{Database, IoFault, NodeRecords};
use quorate_transport::{PeerCredentials, PeerService, Transport};
use quorate_util::pinned::Shown;
use quorate_watch::WatchService;
use tokio::runtime::Handle;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

use self::directories::Directories;
use crate::bootstrap::{self, BootstrapPlan, BootstrapResponder, Consent, discover};
use crate::limits;
use crate::metrics::Metrics;
use crate::notify::ServiceManager;
use crate::security::{self, NodeTls};

/// Size of the blocking pool, which runs reads, scans, snapshots, scrubs and DNS lookups. Each peer
/// connection may have one lookup hanging.
const BLOCKING_THREADS: usize = 512;
/// How long etcd's clients get to move to other nodes. They do not repeat a rejected write.
const GOAWAY_GRACE: Duration = Duration::from_millis(250);
/// How long a draining node waits for requests in flight.
const FINISH_TIMEOUT: Duration = Duration::from_secs(20);
/// How long it then waits for client connections to deliver their last responses and close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The first and the longest time between two attempts to open storage that has I/O errors.
const REOPEN_INTERVAL_MIN: Duration = Duration::from_secs(1);
const REOPEN_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// Runs a node until it receives SIGTERM or SIGINT or is removed from the cluster.
///
/// With `--discover`, the program is executed again, with the same arguments, when the node gets or
/// loses its id.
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
    ended.map_err(Fatal::unless_passing)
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
    shard_leader: ShardLeaderService,
    watches: WatchService,
    leases: LeaseService,
    crdt_replica: CrdtReplicaService,
    recorder: Arc<Recorder>,
    /// Memory budget for the request and response bodies of all listeners.
    bodies: Arc<BodyBudget>,
    /// The files for the connections of all listeners.
    files: Arc<OpenFiles>,
    /// The runtime for peer traffic.
    peers: Handle,
    stop: CancellationToken,
    /// Cancelled when the node starts to drain.
    draining: CancellationToken,
    /// Cancelled when the cluster has removed this node.
    removed: CancellationToken,
}

impl Node {
    async fn run(mut config: Config, peers: Handle) -> Result<(), Fatal> {
        let ended = wait_for_signal()?;
        tokio::pin!(ended);
        let hangup = handle_signal(SignalKind::hangup())?;
        // Only discovery needs the directory before the certificates are checked.
        let dir = config.discovers().then(|| DataDir::from_config(&mut config)).transpose()?;
        if let Some(dir) = &dir {
            discover::configure(&mut config, dir)?;
        }
        let tls = NodeTls::from_config(&config)?;
        let dir = dir.map_or_else(|| DataDir::from_config(&mut config), Ok)?;
        let (identity, secret) = secret_policy::open(dir, &mut config)?;
        let identity = Arc::new(identity);
        let directories = Directories::watch(&mut config, identity.clone())?;
        // Repeated, because opening the directory may have enabled the peer listener.
        let files = Arc::new(limits::raise_open_files(&config)?);
        let config = Arc::new(config);
        let plan = BootstrapPlan::from_config(&config)?;
        let has_secret = secret.is_some();
        let secret = secret.unwrap_or_else(secret::placeholder);
        let credentials = PeerCredentials::from_secret(&secret).with_dialer(tls.dialer());
        let metrics = Arc::new(Metrics::new());
        let (cell, auth) = security::open(&config, &identity, &metrics)?;
        let health = Health::new(cell.clone());
        let controller = ControllerService::default();
        let consent = Arc::<Consent>::default();
        let ask_handler = BootstrapResponder::new(identity.clone(), &plan, controller.clone());
        let ask_handler = Arc::new(ask_handler.with_discovery(&config, consent.clone()));
        let peer_service = PeerService::new(ask_handler, credentials.clone());
        let bodies = Arc::new(BodyBudget::new(
            config.memory.bodies,
            config.memory.watch_response_budget(),
            &metrics.listener(),
        ));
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
            files,
            peers,
            controller,
            shard_leader: ShardLeaderService::default(),
            watches: WatchService::default(),
            leases: LeaseService::default(),
            crdt_replica: CrdtReplicaService::default(),
            recorder: Arc::default(),
            stop: CancellationToken::new(),
            draining: CancellationToken::new(),
            removed: CancellationToken::new(),
            cell,
        };
        let mut clients = node.listen(hangup).await?;
        let manager = ServiceManager::from_env().map(Arc::new);
        if let Some(manager) = manager.clone() {
            tokio::spawn(manager.report(node.cell.lifecycle.clone()));
        }
        let stopping = || manager.iter().for_each(|manager| manager.stopping());
        let serving = tokio::select! {
            name = &mut ended => {
                stopping();
                info!(signal = name, "node: stopped before it was ready");
                return directories.check_in_place();
            }
            serving = node.start(&plan, &consent, &mut clients) => serving?,
        };
        let failure = serving.as_ref().err().cloned().unwrap_or_default();
        let stays_up = tokio::select! {
            fatal = node.outlast_failure(failure), if serving.is_err() => return Err(fatal),
            name = &mut ended => {
                info!(signal = name, "node: draining");
                false
            }
            () = node.removed.cancelled() => {
                info!("node: removed from the cluster, draining");
                node.config.discovers()
            }
        };
        if !stays_up {
            stopping();
        }
        if let Ok(serving) = serving {
            node.drain(serving, clients).await?;
        }
        directories.check_in_place()?;
        // The next start finds the removal in the stored map, and sets the directory aside.
        if stays_up && ended.now_or_never().is_none() {
            Err(restart(node.identity.dir()))
        } else {
            Ok(())
        }
    }

    /// Bootstraps or joins the cluster, opens storage and starts all components. The inner error
    /// says why storage failed to open; the node stays up to report that.
    async fn start(
        &self,
        plan: &BootstrapPlan,
        consent: &Consent,
        clients: &mut JoinHandle<()>,
    ) -> Result<Result<RunningNode, String>, Fatal> {
        let lifecycle = self.cell.lifecycle.clone();
        let report = |message: &str| {
            lifecycle.enter(NodePhase::Forming, message);
            info!("cluster: {message}");
        };
        let key = &self.credentials;
        if self.identity.node_id() == NO_ID {
            discover::run(&self.config, &self.identity, plan, key, consent, report).await?;
            // A request that the restart cut off would have an unknown outcome.
            self.stop.cancel();
            let _ = timeout(CLOSE_TIMEOUT, clients).await;
            return Err(restart(self.identity.dir()));
        }
        let (formed, map) =
            bootstrap::form_or_join(&self.config, &self.identity, plan, key, report).await?;
        if map.is_some() {
            self.cell.authorizer.await_state();
        }
        info!(cluster = %formed.cluster_id, name = formed.cluster_name, "cluster: member");
        self.cell.lifecycle.enter(NodePhase::Starting, "opening the storage");
        let started = Instant::now();
        let storage = match self.open_storage(formed.clone()).await {
            Ok(storage) => NodeStorage { map: map.or(storage.map), ..storage },
            Err(OpenFailure::Exit(fatal)) => return Err(fatal),
            Err(OpenFailure::Removed(_)) if self.config.discovers() => return Err(self.set_aside()),
            Err(OpenFailure::Removed(reason)) => return Err(reason.into()),
            Err(OpenFailure::StayUp(reason)) => {
                error!(why = reason, "storage: not opened; the node stays up without serving");
                self.cell.lifecycle.enter(NodePhase::StorageFailed, reason.clone());
                return Ok(Err(reason));
            }
        };
        info!(took = ?started.elapsed(), replicas = storage.stores.len(), "storage: open");
        crash_point(CrashPoint::StorageOpened);
        self.serve(formed, storage).await.map(Ok)
    }

    async fn open_storage(&self, formed: ClusterIdentity) -> Result<NodeStorage, OpenFailure> {
        let (config, identity) = (self.config.clone(), self.identity.clone());
        let opened = tokio::task::spawn_blocking(move || open_storage(&config, &identity, &formed));
        let lost = |_| OpenFailure::Exit(Fatal::Bug("the storage was not opened".to_owned()));
        opened.await.map_err(lost)?
    }

    /// Waits until the cluster no longer needs the failed storage, moves it aside and re-executes
    /// the binary to rejoin with an empty directory. If `why` is an I/O error that passes first,
    /// the node starts again with its data. Returns only on failure.
    async fn outlast_failure(&self, mut why: String) -> Fatal {
        let replaced =
            bootstrap::wait_until_replaced(&self.config, &self.identity, &self.credentials);
        tokio::pin!(replaced);
        let mut interval = REOPEN_INTERVAL_MIN;
        loop {
            // The open is outside, so that nothing is moved aside while it runs.
            tokio::select! {
                biased;
                () = &mut replaced => return self.set_aside(),
                () = tokio::time::sleep(interval), if IoFault::of(&why).is_some() => {}
            }
            interval = (interval * 2).min(REOPEN_INTERVAL_MAX);
            let Some(formed) = self.identity.formed() else { continue };
            let Err(OpenFailure::StayUp(again)) = self.open_storage(formed).await else {
                info!("storage: the error has passed; starting again");
                return restart(self.identity.dir());
            };
            self.cell.lifecycle.enter(NodePhase::StorageFailed, again.clone());
            why = again;
        }
    }

    /// Starts again with an empty directory. Returns only on failure.
    fn set_aside(&self) -> Fatal {
        match self.identity.set_aside() {
            Ok(place) => {
                warn!(place = %place.shown(), "storage: set aside; starting again empty");
            }
            Err(error) => return error.into(),
        }
        restart(self.identity.dir())
    }

    /// Drains the node: stops reporting ready, transfers leaderships, rejects new requests,
    /// finishes those in flight and checkpoints all replicas.
    async fn drain(&self, serving: RunningNode, clients: JoinHandle<()>) -> Result<(), Fatal> {
        let RunningNode { node_ctx, transport, records, database, journal } = serving;
        node_ctx.lifecycle.enter(NodePhase::Draining, "the node is going down");
        self.draining.cancel();
        let etcd_clients_have_moved = tokio::time::sleep(GOAWAY_GRACE);
        // Keep accepting and forwarding requests while leaderships move, so that none fails.
        leadership::drain_leaders(&node_ctx, &transport).await;
        if !self.config.etcd_listen.is_empty() {
            etcd_clients_have_moved.await;
        }
        node_ctx.lifecycle.start_rejecting();
        let started = Instant::now();
        let finished = async {
            node_ctx.lifecycle.wait_until(|it| it.in_flight() == 0).await;
            // Writes that were acknowledged early have no request left, but must still commit.
            node_ctx.engine.early_acks().wait_until_unused().await;
        };
        let _ = timeout(FINISH_TIMEOUT, finished).await;
        self.crdt_replica.drain().await;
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
            memory.close_marks();
            // If a clean stop were recorded, the next start would treat an unverified loss as
            // certain.
            let ended = if database.loss().is_some() { Ok(()) } else { scrub::end_run(&records) };
            let ended = ended.and_then(|()| database.note_clean_stop());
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

/// Replaces the process with a new start of the program in `dir`. Returns only on failure.
fn restart(dir: &DataDir) -> Fatal {
    quorate_process::log::flush();
    let again = |program| {
        let mut command = Command::new(program);
        dir.hand_over(&mut command)?;
        Ok(command.args(std::env::args_os().skip(1)).exec())
    };
    let (Ok(error) | Err(error)) = std::env::current_exe().and_then(again);
    Fatal::Storage(format!("the node must begin anew; start it again ({error})"))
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
