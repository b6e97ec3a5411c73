//! Installs each new cluster map on this node and keeps the map's node entries current.
//!
//! Every node passes the map to the transport, persists it so that it can serve its shards without
//! the meta group, and reconciles its replicas. The meta leader also proposes the initial map, and
//! an update whenever a node announces new addresses or labels or all nodes reach a higher feature
//! level. It gives the default retention to the keyspaces that have none, removes expired holds,
//! and starts a run when it first leads.

mod version;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use quorate_datadir::{
    ClusterIdentity, Identity, MAP_RECORD, RemovalReason, local_map_node, superseded,
    unsupported_version,
};
use quorate_placement::admin::rename;
use quorate_placement::keyspaces::{apply_default_retention, remove_expired_holds};
use quorate_placement::{BootstrapConfig, first_map};
use quorate_process::{Fatal, exit_on_storage_error};
use quorate_proto::ids::Incarnation;
use quorate_proto::v1::{ClusterMap, MapNode, Reason};
use quorate_proto::version::{ETCD_URLS_LEVEL, HISTORY_LEVEL};
use quorate_raft::{GroupId, NodeId};
use quorate_router::history_mark::needs_run;
use quorate_router::node_context::NodeContext;
use quorate_router::time;
use quorate_state_machine::Map;
use quorate_storage::{NodeRecords, StorageError};
use quorate_transport::Transport;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::version::{min_feature_level, next_version};
use crate::context::propose;
use crate::peers::{ConnectedPeers, peer_targets};
use crate::reconciler::ReplicaReconciler;

/// Poll interval when idle.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Poll interval while rows are being deleted or copied.
const WORK_INTERVAL: Duration = Duration::from_millis(40);

/// How long the initial map waits for members to announce their addresses before it falls back to
/// `--initial-cluster`.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(10);
/// The task that installs and updates the cluster map.
pub struct MapUpdater {
    /// The settings, the engine and the newest map.
    pub node_ctx: Arc<NodeContext>,
    /// The identity of this node.
    pub identity: Arc<Identity>,
    /// The identity of the cluster.
    pub formed: ClusterIdentity,
    /// The transport.
    pub transport: Transport,
    /// The connected peers.
    pub peers: Arc<ConnectedPeers>,
    /// Where the map is persisted.
    pub records: Arc<NodeRecords>,
    /// Cancelled when the cluster has removed this node.
    pub removed: CancellationToken,
    /// The history id of this node's data, or `None` before its first map.
    pub history: Option<Bytes>,
}

/// Runs disk I/O on the blocking pool. Returns `None` during shutdown. `work` handles damage to a
/// single replica itself, so any error is fatal.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Option<T> {
    Some(spawn_blocking(work).await.ok()?.unwrap_or_else(|error| exit_on_storage_error(&error)))
}

impl MapUpdater {
    /// Runs until the node exits or is removed.
    pub async fn run(mut self, mut reconciler: ReplicaReconciler) -> Option<()> {
        let mut map_changed = self.node_ctx.map.watch();
        let mut peers_changed = self.peers.watch();
        let (mut stored_epoch, mut is_done) = (0, true);
        let started = Instant::now();
        loop {
            let newest = map_changed.borrow_and_update().clone();
            // Maps from before this directory joined list the replicas of its predecessor.
            if let Some(map) = newest.filter(|map| map.epoch() >= self.identity.joined_epoch()) {
                if map.epoch() > stored_epoch {
                    self.install(&map).await?;
                    self.node_ctx.map.set_stored(map.clone());
                    (stored_epoch, is_done) = (map.epoch(), false);
                }
                if !is_done {
                    (is_done, reconciler) =
                        run_blocking(move || Ok((reconciler.reconcile(map.proto())?, reconciler)))
                            .await?;
                }
            }
            let leadership =
                self.node_ctx.engine.shards().get(GroupId::META).map(|it| it.watch_leadership());
            self.propose_changes(started).await;
            tokio::select! {
                // Until the new run starts, responses carry the mark from before a restart.
                Some(()) = async { leadership?.changed().await.ok() } => {}
                _ = map_changed.changed() => {}
                _ = peers_changed.changed() => {}
                () = tokio::time::sleep(if is_done { POLL_INTERVAL } else { WORK_INTERVAL }) => {}
            }
        }
    }

    /// Passes a new map to the transport and persists it. Returns `None` if the node is stopping.
    async fn install(&mut self, map: &Map) -> Option<()> {
        // A recovery writes its map into the survivors' directories. Installing that map in any
        // other directory would delete all its replicas, whether or not the map lists the node.
        let history = &map.proto().history;
        if self.history.get_or_insert_with(|| history.clone()) != history {
            superseded::mark(self.identity.dir().path()).end_process();
        }
        if let Some(newer) = unsupported_version(map.proto()) {
            newer.end_process();
        }
        let shards = map.proto().all_shards().count();
        info!(epoch = map.epoch(), shards, "map: received a newer one");
        self.transport.set_peers(&peer_targets(map.proto()));
        self.transport.set_map(map.epoch(), map.cluster_version());
        let (bytes, records) = (map.proto().encode_to_vec(), self.records.clone());
        run_blocking(move || records.put(MAP_RECORD, &bytes)).await?;
        match RemovalReason::of(&self.identity, map.proto()) {
            None => return Some(()),
            Some(RemovalReason::Removed(_)) => self.removed.cancel(),
            Some(_) if self.node_ctx.config.discovers() => self.removed.cancel(),
            Some(replaced) => Fatal::from(replaced).end_process(),
        }
        None
    }

    async fn propose_changes(&self, started: Instant) {
        let leads = self
            .node_ctx
            .engine
            .shards()
            .get(GroupId::META)
            .is_some_and(|meta| meta.leadership().is_leader);
        if !leads {
            return;
        }
        let old = self.node_ctx.map.get();
        let next = match &old {
            None => {
                self.initial_layout(started).map(|layout| self.with_details(first_map(&layout)))
            }
            Some(map) => self.with_announcements(map),
        };
        let Some(next) = next else { return };
        // Other failures are retried on the next poll. The expected epoch prevents a change from
        // being applied twice.
        if let Err(failure) = propose(&self.node_ctx, old.as_deref().map(Map::proto), next).await
            && failure.reason() == Reason::ChangeRefused
        {
            warn!(why = failure.message, "map: change not proposed");
        }
    }

    /// Returns the input for the initial map, or `None` while waiting for members' addresses.
    fn initial_layout(&self, started: Instant) -> Option<BootstrapConfig> {
        let connected = self.peers.connected();
        let keep_waiting = started.elapsed() < ANNOUNCE_TIMEOUT;
        let mut nodes = Vec::new();
        for (&node, &incarnation) in &self.formed.members {
            let base = MapNode {
                id: node.0,
                incarnation: incarnation.to_bytes().to_vec().into(),
                ..MapNode::default()
            };
            nodes.push(if node == self.node_ctx.config.node_id {
                MapNode {
                    name: String::new(),
                    ..local_map_node(&self.node_ctx.config, &self.identity)
                }
            } else if let Some((hello, _)) = connected.get(&node) {
                MapNode {
                    peer_address: hello.peer_address.clone(),
                    client_address: hello.client_address.clone(),
                    labels: hello.labels.clone(),
                    ..base
                }
            } else if keep_waiting {
                return None;
            } else {
                let address = self.node_ctx.config.initial_cluster.get(&node)?.to_string();
                MapNode { peer_address: address.clone(), client_address: address, ..base }
            });
        }
        Some(BootstrapConfig {
            cluster_id: self.formed.cluster_id.to_bytes(),
            cluster_name: self.formed.cluster_name.clone(),
            shards: u64::from(self.formed.shards),
            replicas: self.formed.replicas,
            // An unreachable member may support only level 1.
            cluster_version: min_feature_level(&nodes, self.node_ctx.config.node_id, &connected)
                .max(1),
            nodes,
        })
    }

    /// Returns `map` with the names and etcd listeners that its members announce.
    fn with_details(&self, mut map: ClusterMap) -> ClusterMap {
        let config = &self.node_ctx.config;
        let mut urls = BTreeMap::from([(config.node_id.0, config.announced_etcd_urls())]);
        rename(&mut map, config.node_id.0, &config.name);
        for (NodeId(id), (hello, _)) in self.peers.connected() {
            if map.node(id).is_some_and(|it| it.incarnation[..] == hello.incarnation.to_bytes()) {
                rename(&mut map, id, &hello.name);
                urls.insert(id, hello.etcd_urls);
            }
        }
        if map.cluster_version >= ETCD_URLS_LEVEL {
            for node in map.nodes.iter_mut().filter(|node| !node.is_gone()) {
                if let Some(announced) = urls.remove(&node.id) {
                    node.etcd_urls = announced;
                }
            }
        }
        map
    }

    /// Returns `map` updated with announced addresses, labels and feature levels, or `None` if
    /// nothing changed. Ignores announcements from another incarnation.
    fn with_announcements(&self, map: &Map) -> Option<ClusterMap> {
        let mut next = map.proto().clone();
        let connected = self.peers.connected();
        for node in next.nodes.iter_mut().filter(|node| !node.is_gone()) {
            if Incarnation::from_bytes(&node.incarnation) == Some(self.identity.incarnation()) {
                let (state, given_labels) = (node.state, node.given_labels.clone());
                *node = MapNode {
                    state,
                    given_labels,
                    name: node.name.clone(),
                    maintenance_until_ms: node.maintenance_until_ms,
                    ..local_map_node(&self.node_ctx.config, &self.identity)
                };
            } else if let Some((hello, _)) = connected.get(&NodeId(node.id))
                && Incarnation::from_bytes(&node.incarnation) == Some(hello.incarnation)
            {
                node.peer_address.clone_from(&hello.peer_address);
                node.client_address.clone_from(&hello.client_address);
                node.labels.clone_from(&hello.labels);
            }
            node.labels.extend(node.given_labels.clone());
        }
        if next.cluster_version >= HISTORY_LEVEL {
            apply_default_retention(&mut next, self.node_ctx.config.default_retention);
            if time::has_witness(&self.node_ctx) {
                remove_expired_holds(&mut next, time::now(&self.node_ctx).millis());
            }
        }
        let (own, holds) =
            (self.node_ctx.config.node_id, self.node_ctx.config.hold_cluster_version);
        next.cluster_version = next_version(&next, own, holds, &connected);
        let mut next = self.with_details(next);
        if next == *map.proto() && !needs_run(&self.node_ctx, &next) {
            return None;
        }
        next.epoch += 1;
        Some(next)
    }
}
