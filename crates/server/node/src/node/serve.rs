//! The wiring of the components that need storage.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_config::Config;
use quorate_controller::{
    ConnectedPeers, ControllerContext, CopyRateLimiter, MapFetcher, MapUpdater,
    consistency_checker, leadership, peer_targets, scheduler,
};
use quorate_datadir::{ClusterIdentity, NodeStorage, peer_watermarks};
use quorate_multiraft::MapCell;
use quorate_multiraft::clock::Clock;
use quorate_multiraft::scrub;
use quorate_multiraft::{Engine, EngineLimits, EngineOptions, FatalHook, SYNC_TIMEOUT};
use quorate_process::{Fatal, exit_on_storage_error};
use quorate_proto::v1::ClusterMap;
use quorate_proto::version::feature_level;
use quorate_router::admission::AdmissionControl;
use quorate_router::append_turns::AppendTurns;
use quorate_router::forward::Forwarder;
use quorate_router::map_sync::MetaGroupSync;
use quorate_router::members::MemberHints;
use quorate_router::node_context::NodeContext;
use quorate_router::pinned_leaders::PinnedLeaders;
use quorate_router::shares::Slots;
use quorate_router::validate::RequestRules;
use quorate_service::auth::anchor;
use quorate_state_machine::{Map, SessionIdGenerator, SessionKey};
use quorate_storage::{Database, DeltaBudget};
use quorate_transport::{LocalNode, Transport, TransportConfig};
use quorate_watch::WatchLimits;
use tokio::sync::mpsc;
use tracing::warn;

use super::{Node, RunningNode};
use crate::background::{disk, gauges, readiness};
use crate::peers::{self, EngineInbound, EngineOutbox, PeerStatusSource, send_snapshots};
use crate::raft_config::raft_config;
use crate::{address_check, limits, replicas};

/// Threads that may wait for the disk on behalf of reads.
const READ_THREADS: usize = 16;
/// Threads that may wait for the disk on behalf of scans.
const SCAN_THREADS: usize = 8;
/// Maximum queued requests to send a snapshot.
const SNAPSHOT_QUEUE_MAX: usize = 4096;

impl Node {
    /// Starts all components on the opened storage.
    pub(super) async fn serve(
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
        engine.clocks().set_awaits_reports(true);
        let (gossip, gossip_inbox) = mpsc::channel(peers::GOSSIP_QUEUE_MAX);
        let inbound = Arc::new(EngineInbound {
            engine: engine.clone(),
            peers: peers.clone(),
            disk: sled.disk().clone(),
            clocks: engine.clocks().clone(),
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
        self.start_data_services(&node_ctx);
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
        self.start_monitors(&node_ctx, &transport, &sled);
        Ok(RunningNode { node_ctx, transport, records, database: sled, journal: storage.journal })
    }

    /// Starts the tasks of expiry, transactions, watches and leases.
    fn start_data_services(&self, node_ctx: &Arc<NodeContext>) {
        let sweeper = self.data.attach(node_ctx.clone(), self.metrics.data.clone());
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(sweeper));
        let limits = WatchLimits {
            watches_max: self.config.max_watches,
            buffer_bytes: self.config.memory.watch_buffer_budget() as usize,
        };
        let watches = self.watches.attach(node_ctx.clone(), limits, self.metrics.watch.clone());
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(watches));
        let coordinator = Arc::new(self.data.clone());
        let leases = self.leases.attach(node_ctx.clone(), self.metrics.lease.clone(), coordinator);
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(leases));
    }

    /// Starts the tasks that follow the gauges, the disk, the auth state and readiness.
    fn start_monitors(
        &self,
        node_ctx: &Arc<NodeContext>,
        transport: &Transport,
        database: &Database,
    ) {
        let (metrics, service) = (self.metrics.clone(), self.peer_service.clone());
        let eventual = self.eventual.clone();
        tokio::spawn(gauges::run(node_ctx.clone(), metrics, transport.clone(), service, eventual));
        let clocks = quorate_router::time::keep_witnesses(node_ctx.clone());
        tokio::spawn(self.stop.clone().run_until_cancelled_owned(clocks));
        tokio::spawn(self.metrics.backup.clone().run(node_ctx.clone()));
        tokio::spawn(disk::run(
            node_ctx.clone(),
            self.metrics.clone(),
            self.health.clone(),
            database.clone(),
        ));
        tokio::spawn(self.auth.clone().run(node_ctx.clone()));
        if let Some(audit) = self.cell.authorizer.audit() {
            tokio::spawn(anchor::run(node_ctx.clone(), audit.clone()));
        }
        tokio::spawn(readiness::become_ready(node_ctx.clone(), self.cell.authorizer.clone()));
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
            read_threads: Slots::new(READ_THREADS),
            scan_threads: Slots::new(SCAN_THREADS),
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
            guards: Default::default(),
            closers: Default::default(),
        })
    }
}
