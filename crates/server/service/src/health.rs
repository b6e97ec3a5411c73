//! Health checks. A node is live while its threads make progress, and ready while it serves.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use quorate_proto::health::{
    CAUGHT_UP_AND_SERVING_SERVICE, CAUGHT_UP_SERVICE, LIVE_SERVICE, READY_SERVICE, SERVING_SERVICE,
};
use quorate_proto::map::voters;
use quorate_proto::v1::{DiskStatus, NodePhase, PeerStatus};
use quorate_router::lifecycle::Lifecycle;
use quorate_router::node_context::{NodeContext, NodeContextCell};
use tokio::sync::watch;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// An event loop that has not iterated for this long counts as stuck.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between updates of the gRPC health service.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// A source of peer status.
pub trait PeerSource: Send + Sync {
    /// The status of each peer, as seen from this node.
    fn peers(&self) -> Vec<PeerStatus>;
}

/// The node's health. Cheap to clone.
#[derive(Clone)]
pub struct Health {
    cell: NodeContextCell,
    lifecycle: Arc<Lifecycle>,
    peers: Arc<ArcSwapOption<Box<dyn PeerSource>>>,
    disk: Arc<ArcSwap<Option<DiskStatus>>>,
    warnings: Arc<ArcSwap<Vec<String>>>,
    caught_up: Arc<ArcSwap<Result<(), String>>>,
    current: Arc<ArcSwap<Result<(), String>>>,
    reach: watch::Sender<Result<(), String>>,
    reporter: HealthReporter,
}

impl Health {
    /// Creates the health state of a starting node.
    #[must_use]
    pub fn new(cell: NodeContextCell) -> Self {
        let lifecycle = cell.lifecycle.clone();
        Self {
            cell,
            lifecycle,
            peers: Arc::default(),
            disk: Arc::default(),
            warnings: Arc::default(),
            caught_up: Arc::new(ArcSwap::from_pointee(Err("waiting for its groups".into()))),
            current: Arc::new(ArcSwap::from_pointee(Err("waiting for its groups".into()))),
            reach: watch::Sender::new(Err("waiting for its peers".into())),
            reporter: HealthReporter::new(),
        }
    }

    /// The lifecycle of the node.
    #[must_use]
    pub fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.lifecycle
    }

    /// Sets the source of peer status.
    pub fn set_peers(&self, peers: Box<dyn PeerSource>) {
        self.peers.store(Some(Arc::new(peers)));
    }

    /// The status of each peer; empty until [`Self::set_peers`] is called.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        self.peers.load().as_ref().map_or_else(Vec::new, |peers| peers.peers())
    }

    /// Records the disk status.
    pub fn set_disk(&self, disk: DiskStatus) {
        self.disk.store(Arc::new(Some(disk)));
    }

    /// The last recorded disk status.
    #[must_use]
    pub fn disk(&self) -> Option<DiskStatus> {
        *self.disk.load_full()
    }

    /// Replaces the warnings for the operator.
    pub fn set_warnings(&self, warnings: Vec<String>) {
        self.warnings.store(Arc::new(warnings));
    }

    /// The current warnings for the operator.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let etcd = self.cell.get().map(|node_ctx| etcd_warnings(&node_ctx)).unwrap_or_default();
        let name = self.cell.get().and_then(|node_ctx| name_warning(&node_ctx));
        let shed = self.cell.get().map(|it| it.metrics.shed.warnings()).unwrap_or_default();
        let keys = self.cell.get().and_then(|it| quorate_router::idempotency::warning(&it));
        [self.warnings.load().to_vec(), etcd, Vec::from_iter(name), shed, Vec::from_iter(keys)]
            .concat()
    }

    /// Checks that the event loops and the disk are making progress.
    ///
    /// # Errors
    /// A description of what is stuck.
    pub fn check_live(&self) -> Result<(), String> {
        let Some(node_ctx) = self.cell.get() else { return Ok(()) };
        let idle = node_ctx.engine.idle_for();
        if idle > STALL_TIMEOUT {
            return Err(format!("an event loop has been stuck for {} s", idle.as_secs()));
        }
        let busy = node_ctx.engine.disk_busy_for();
        if busy > STALL_TIMEOUT {
            return Err(format!("a disk write has been blocked for {} s", busy.as_secs()));
        }
        Ok(())
    }

    /// Checks that the node is serving.
    ///
    /// # Errors
    /// The node's phase, and what it is waiting for.
    pub fn check_ready(&self) -> Result<(), String> {
        match self.lifecycle.phase() {
            NodePhase::Ready => Ok(()),
            phase => {
                let name = phase.as_str_name().trim_start_matches("NODE_PHASE_").to_lowercase();
                let detail = self.lifecycle.detail();
                Err(if detail.is_empty() { name } else { format!("{name}: {detail}") })
            }
        }
    }

    /// Records whether the node has caught up since its start, or what it lacks.
    pub fn set_caught_up(&self, result: Result<(), String>) {
        self.caught_up.store(Arc::new(result));
    }

    /// Checks that the node is serving, and has been current in every group in which it votes.
    ///
    /// # Errors
    /// What it is waiting for.
    pub fn check_caught_up(&self) -> Result<(), String> {
        self.check_ready().and_then(|()| Result::clone(&self.caught_up.load()))
    }

    /// Records whether the node reaches the groups that other nodes can serve.
    pub fn set_reach(&self, result: Result<(), String>) {
        match (self.reach.send_replace(result.clone()), result) {
            (Ok(()), Err(why)) if self.check_ready().is_ok() => {
                tracing::warn!(why, "node: cut off");
            }
            (Err(_), Ok(())) => tracing::info!("node: in contact with its groups"),
            _ => {}
        }
    }

    /// Checks that the node can serve what other nodes can, and what only it holds.
    ///
    /// # Errors
    /// Why a load balancer should prefer the others.
    pub fn check_serving(&self) -> Result<(), String> {
        self.check_ready()?;
        self.check_live()?;
        self.reach.borrow().clone()?;
        self.check_only_copies()?;
        let slowness = self.cell.get().map(|it| it.members.slowness(it.node)).unwrap_or_default();
        if slowness.is_starved {
            return Err("its process is paused or gets almost no CPU time".into());
        }
        if slowness.is_unresponsive {
            return Err("its messages to and from the other nodes are late or lost".into());
        }
        match self.cell.authorizer.is_confirmed() {
            true => Ok(()),
            false => Err("the meta group has not confirmed users and roles (--auth-lease)".into()),
        }
    }

    /// Fails if damage has stopped a replica that no other node can stand in for.
    fn check_only_copies(&self) -> Result<(), String> {
        let Some(node_ctx) = self.cell.get() else { return Ok(()) };
        let shards = node_ctx.engine.shards().all();
        let stopped = shards.values().filter(|it| it.has_damage() && !it.is_serving());
        let mut stopped: Vec<_> = stopped.map(|shard| shard.group).collect();
        stopped.extend(node_ctx.damaged.lock().keys());
        let Some(map) = node_ctx.map.get() else { return Ok(()) };
        match stopped.iter().find(|group| voters(map.proto().replicas_of(group.0)).count() == 1) {
            Some(group) => Err(format!("the only replica of shard {} is damaged", group.0)),
            None => Ok(()),
        }
    }

    /// Follows [`Self::set_reach`].
    #[must_use]
    pub fn watch_reach(&self) -> watch::Receiver<Result<(), String>> {
        self.reach.subscribe()
    }

    /// Records what [`Self::check_caught_up_and_serving`] waits for besides serving.
    pub fn set_current(&self, result: Result<(), String>) {
        self.current.store(Arc::new(result));
    }

    /// Checks that the node serves, and has caught up since it started or was last cut off. Groups
    /// without a majority count only during a rollout.
    ///
    /// # Errors
    /// What it is waiting for.
    pub fn check_caught_up_and_serving(&self) -> Result<(), String> {
        self.check_serving().and_then(|()| Result::clone(&self.current.load()))
    }

    /// Runs the check of each name in the gRPC health service.
    pub fn checks(&self) -> [(&'static str, Result<(), String>); 5] {
        [
            (READY_SERVICE, self.check_ready()),
            (LIVE_SERVICE, self.check_live()),
            (CAUGHT_UP_SERVICE, self.check_caught_up()),
            (SERVING_SERVICE, self.check_serving()),
            (CAUGHT_UP_AND_SERVING_SERVICE, self.check_caught_up_and_serving()),
        ]
    }

    /// The state of the gRPC health service.
    #[must_use]
    pub fn reporter(&self) -> HealthReporter {
        self.reporter.clone()
    }

    /// Registers the checks with the gRPC health service, and keeps them current from now on.
    pub async fn start_reporting(self) {
        let mut reported = [None; 5];
        self.report_changes(&mut reported).await;
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(REPORT_INTERVAL).await;
                self.report_changes(&mut reported).await;
            }
        });
    }

    async fn report_changes(&self, reported: &mut [Option<ServingStatus>]) {
        for ((name, result), last) in self.checks().into_iter().zip(reported) {
            let status = result.map_or(ServingStatus::NotServing, |()| ServingStatus::Serving);
            if last.replace(status) != Some(status) {
                self.reporter.set_service_status(name, status).await;
            }
        }
    }
}

/// Describes a `--name` that the cluster has not accepted.
fn name_warning(node_ctx: &NodeContext) -> Option<String> {
    let (map, given) = (node_ctx.map.get()?, &node_ctx.config.name);
    let known = &map.node(node_ctx.node)?.name;
    (!given.is_empty() && given != known).then(|| {
        format!(
            "has --name {given}, but the cluster map has {known:?}; a new name must be unused, and \
             a node whose certificate has its name cannot be renamed"
        )
    })
}

/// Describes the etcd listeners that have no keyspace to serve.
fn etcd_warnings(node_ctx: &NodeContext) -> Vec<String> {
    let Some(map) = node_ctx.map.get() else { return Vec::new() };
    let warnings = node_ctx.config.etcd_listen.iter().filter_map(|listener| {
        let name = &listener.keyspace;
        let problem = match map.proto().keyspace_named(name).filter(|it| !it.is_dropping()) {
            Some(keyspace) if keyspace.etcd => return None,
            Some(_) => "was created without --etcd".to_owned(),
            None => format!("does not exist; run `kvctl keyspace create {name} --etcd`"),
        };
        Some(format!("has --etcd-listen for the keyspace {name}, which {problem}"))
    });
    warnings.collect()
}

/// Logs each etcd listener that starts without its keyspace, or loses it.
pub async fn log_etcd_warnings(node_ctx: Arc<NodeContext>) {
    let (mut maps, mut logged) = (node_ctx.map.watch(), Vec::new());
    loop {
        let warnings = etcd_warnings(&node_ctx);
        for warning in warnings.iter().filter(|it| !logged.contains(*it)) {
            tracing::warn!("etcd API: not served; this node {warning}");
        }
        logged = warnings;
        if maps.changed().await.is_err() {
            return;
        }
    }
}
