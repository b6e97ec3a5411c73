//! The wiring of the components that need storage.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_admission::{AdmissionControl, Budget};
use quorate_config::Config;
use quorate_controller::{CopyRateLimiter, peer_targets};
use quorate_datadir::{ClusterIdentity, NodeStorage, peer_marks};
use quorate_multiraft::MapCell;
use quorate_multiraft::clock::Clock;
use quorate_multiraft::scrub;
use quorate_multiraft::{
    Engine, EngineLimits, EngineOptions, FatalHook, SYNC_TIMEOUT, SnapshotRequest,
};
use quorate_process::{Fatal, exit_on_storage_error};
use quorate_proto::v1::ClusterMap;
use quorate_proto::version::feature_level;
use quorate_router::append_cursors::AppendCursors;
use quorate_router::connections::Connections;
use quorate_router::lifecycle::MemberStanding;
use quorate_router::map_sync::MetaGroupSync;
use quorate_router::members::MemberHints;
use quorate_router::node_context::NodeContext;
use quorate_router::observations::Observations;
use quorate_router::pinned_leaders::PinnedLeaders;
use quorate_router::scan::REMOTE_SCANS_MAX;
use quorate_router::validate::RequestRules;
use quorate_state_machine::{Map, SessionIdGenerator, SessionKey};
use quorate_storage::{Database, DeltaBudget, RecordLog};
use quorate_transport::{LocalNode, StoredPeerMarks, Transport, TransportConfig};
use tokio::sync::mpsc;
use tracing::warn;

use super::tasks::GossipInbox;
use super::{Node, RunningNode};
use crate::background::caught_up;
use crate::peers::{
    self, EngineInbound, EngineOutbox, MembershipWatch, PeerStatusSource, send_snapshots,
};
use crate::raft_config::raft_config;
use crate::{address_check, replicas};

/// Threads that may wait for the disk on behalf of reads.
const READ_THREADS: u64 = 16;
/// Threads that may wait for the disk on behalf of scans.
const SCAN_THREADS: u64 = 8;
/// Maximum queued requests to send a snapshot.
const SNAPSHOT_QUEUE_MAX: usize = 4096;

impl Node {
    /// Starts all components on the opened storage.
    pub(super) async fn serve(
        &self,
        formed: ClusterIdentity,
        storage: NodeStorage,
    ) -> Result<RunningNode, Fatal> {
        let NodeStorage { sled, budget, records, log, recovered, stores, .. } = storage;
        let NodeStorage { damaged, map, peer_marks, promised, last_run, .. } = storage;
        caught_up::record_join(&records, self.identity.joined_epoch())
            .map_err(|error| Fatal::from(&error))?;
        let members = |map: &ClusterMap| map.nodes.iter().filter(|node| !node.is_gone()).count();
        let nodes = map.as_ref().map_or(formed.members.len(), members);
        let named_shards = map.as_ref().map_or(0, |map| map.keyspace_shards.len() as u32);
        let raft = raft_config(&self.config, formed.shards + named_shards, nodes, promised);
        let retain_bytes = raft.receiver_retain_bytes;
        let (map_cell, outgoing) = (MapCell::default(), Arc::new(EngineOutbox::default()));
        let (engine, snapshot_requests) =
            self.start_engine(raft, log, &budget, &map_cell, outgoing.clone())?;
        if let Some(map) = map {
            self.adopt_map(&map_cell, map, !storage.journals.is_empty());
        }
        self.tls.follow_names(&map_cell);
        engine.clocks().set_awaits_reports(true);
        let (inbound, gossip_inbox) = self.build_inbound(&engine, &sled, &map_cell);
        let peer_marks = peer_marks::with_store(peer_marks, records.clone());
        self.cell.lifecycle.set_membership(MemberStanding::Unconfirmed);
        let transport = self.start_transport(&formed, nodes, peer_marks, &inbound)?;
        if let Some(map) = map_cell.get() {
            transport.set_map(map.epoch(), map.cluster_version());
        }
        outgoing.attach(transport.clone());
        self.peer_service.attach(&transport);
        self.health.set_peers(Box::new(PeerStatusSource(transport.clone())));
        let node_ctx = self.build_context(&inbound, &budget, &formed, transport.clone());
        self.cell.set(node_ctx.clone());
        let membership = MembershipWatch {
            node_ctx: node_ctx.clone(),
            identity: self.identity.clone(),
            transport: transport.clone(),
            history: map_cell.get().map(|map| map.proto().history.clone()),
        };
        let founding = (self.identity.joined_epoch() == 0).then_some(&formed);
        let waiting = replicas::open_replicas(
            &node_ctx, &sled, founding, stores, recovered, last_run, damaged,
        )?;
        replicas::stop_with_damaged_journal(&engine, &storage.journals);
        if last_run == scrub::LastRun::MayHaveLost {
            tokio::spawn(replicas::verify_after_loss(node_ctx.clone(), sled.clone(), waiting));
        }
        // Before the controller starts, so that its first report lists every journal.
        self.start_data_services(&node_ctx, storage.journal.clone(), storage.journals);
        tokio::spawn(scrub::run(engine, last_run));
        tokio::spawn(self.recorder.clone().run(node_ctx.clone(), self.health.clone(), last_run));
        tokio::spawn(send_snapshots(
            node_ctx.clone(),
            transport.clone(),
            retain_bytes,
            self.metrics.clone(),
            snapshot_requests,
        ));
        let running =
            RunningNode { node_ctx, transport, records, database: sled, journal: storage.journal };
        self.start_controller(&running, formed, &inbound, gossip_inbox);
        self.peers.spawn(membership.run());
        self.start_monitors(&running);
        Ok(running)
    }

    /// Returns the engine, and its requests to send snapshots.
    fn start_engine(
        &self,
        raft: quorate_raft::Config,
        log: RecordLog,
        budget: &Arc<DeltaBudget>,
        map: &MapCell,
        outbox: Arc<EngineOutbox>,
    ) -> Result<(Arc<Engine>, mpsc::Receiver<SnapshotRequest>), Fatal> {
        let (memory, identity) = (&self.config.memory, &self.identity);
        let (snapshots, requests) = mpsc::channel(SNAPSHOT_QUEUE_MAX);
        let engine = Engine::start(EngineOptions {
            node: self.config.node_id,
            seed: (identity.incarnation().0 as u64) ^ identity.boot_counter().rotate_left(32),
            raft,
            limits: EngineLimits {
                log_node: memory.log_node,
                log_group: memory.log_group,
                request_queue: memory.proposal_budget(),
            },
            log,
            budget: budget.clone(),
            outbox,
            map: map.clone(),
            snapshots,
            metrics: self.metrics.engine.clone(),
            fatal: FatalHook(exit_on_storage_error),
            sync_timeout: SYNC_TIMEOUT,
        });
        let failed = |error| Fatal::Bug(format!("the engine cannot be started: {error}"));
        Ok((engine.map_err(failed)?, requests))
    }

    fn adopt_map(&self, cell: &MapCell, map: ClusterMap, has_journals: bool) {
        if let Some(mismatch_warning) = address_check::mismatch_warning(&self.config, &map) {
            warn!("map: not equal to the flags; {mismatch_warning}");
        }
        cell.offer(Map::new(map));
        // A node with journals has not just joined, so this map came from its disk.
        if let Some(stored) = cell.get().filter(|_| has_journals) {
            cell.set_stored(stored);
        }
    }

    fn build_inbound(
        &self,
        engine: &Arc<Engine>,
        database: &Database,
        map: &MapCell,
    ) -> (Arc<EngineInbound>, GossipInbox) {
        let (gossip, gossip_inbox) = mpsc::channel(peers::GOSSIP_QUEUE_MAX);
        let config = &self.config;
        let (full, spare, busy) = (config.move_rate, config.move_rate_spare, config.move_rate_busy);
        let inbound = EngineInbound {
            engine: engine.clone(),
            peers: Arc::default(),
            disk: database.disk().clone(),
            clocks: engine.clocks().clone(),
            map: map.clone(),
            map_source: Arc::default(),
            gossip,
            copy_limiter: Arc::new(CopyRateLimiter::new(full.0, spare.0, busy.0)),
            load_monitor: Arc::default(),
            lifecycle: self.cell.lifecycle.clone(),
        };
        (Arc::new(inbound), gossip_inbox)
    }

    fn start_transport(
        &self,
        formed: &ClusterIdentity,
        nodes: usize,
        peer_marks: StoredPeerMarks,
        inbound: &Arc<EngineInbound>,
    ) -> Result<Transport, Fatal> {
        let map = inbound.map.get();
        let targets = match &map {
            Some(map) => peer_targets(map.proto()),
            None => peers::initial_targets(&self.config, &formed.members),
        };
        let config = TransportConfig {
            cluster_version: map.map_or(0, |map| map.cluster_version()),
            ..peers::transport_config(&self.config, nodes)
        };
        let local = LocalNode {
            node: self.identity.node_id(),
            incarnation: self.identity.incarnation(),
            boot_counter: self.identity.boot_counter(),
            cluster_id: formed.cluster_id,
            cluster_name: formed.cluster_name.clone(),
            feature_level: feature_level(),
            credentials: self.credentials.clone(),
        };
        let _entered = self.peers.enter();
        Transport::start(config, local, &targets, peer_marks, inbound.clone()).map_err(Fatal::Bug)
    }

    fn build_context(
        &self,
        inbound: &EngineInbound,
        budget: &Arc<DeltaBudget>,
        formed: &ClusterIdentity,
        transport: Transport,
    ) -> Arc<NodeContext> {
        let (peers, links) = (transport.clone(), transport.clone());
        let lifecycle = self.cell.lifecycle.clone();
        Arc::new(NodeContext {
            config: Config::clone(&self.config),
            node: self.config.node_id,
            cluster_id: formed.cluster_id.to_bytes().to_vec().into(),
            engine: inbound.engine.clone(),
            map: inbound.map.clone(),
            map_sync: Arc::new(MetaGroupSync::default()),
            append_cursors: AppendCursors::default(),
            connections: Connections::new(
                // Peers check only the secret of a request. A node that may be out must not act on
                // their data or responses, so it calls only those that have accepted it.
                Box::new(move |node, call| {
                    (lifecycle.is_member() || transport.is_connected(node))
                        && transport.sign_forwarded(node, call)
                }),
                self.tls.dialer(),
                self.config.max_calls_per_connection,
            ),
            observations: Observations::default(),
            remote_scans: Budget::new(REMOTE_SCANS_MAX),
            scan_pins: Default::default(),
            is_draining: Box::new(move |node| peers.is_shutting_down(node)),
            is_connected: Box::new(move |node| links.is_connected(node)),
            members: MemberHints::default(),
            read_threads: Budget::new(READ_THREADS),
            scan_threads: Budget::new(SCAN_THREADS),
            sessions: SessionIdGenerator::new(self.config.node_id.0),
            budget: budget.clone(),
            rules: RequestRules {
                value_bytes_max: self.config.max_value_size.0,
                session_key: SessionKey::of(&self.secret),
            },
            metrics: self.metrics.service.clone(),
            admission: AdmissionControl::new(self.config.memory.admission_budget()),
            response_budget: self.bodies.bytes.clone(),
            lifecycle: self.cell.lifecycle.clone(),
            pinned_leaders: PinnedLeaders::default(),
            disk: inbound.disk.clone(),
            damaged: Mutex::default(),
            sharding_problems: Mutex::default(),
            clock: Clock,
            clocks: inbound.clocks.clone(),
            waits: Arc::default(),
            journals: Default::default(),
            guards: Default::default(),
            demands: Default::default(),
            closers: Default::default(),
            response_holds: Default::default(),
        })
    }
}
