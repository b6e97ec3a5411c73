//! The Cluster service: node status, which needs no quorum, leader transfer, and administrative
//! requests, which the controller executes.

pub(crate) mod forward;
pub(crate) mod health;
pub(crate) mod map;
pub mod transfer;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_config::Config;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::feature::FEATURES;
use quorate_proto::level::LEVELS;
use quorate_proto::limits;
use quorate_proto::order::Order;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::cluster_server::Cluster;
use quorate_proto::v1::{
    self as wire, Defaults, DigestMark, DiskStatus, GetInfoRequest, GetInfoResponse, GetMapRequest,
    GetMapResponse, GetStatusRequest, GetStatusResponse, Limits, MapReplica, MemoryStatus,
    NodePhase, QueueStatus, ReadLevel, ReplicaHealth, ReplicaProgress, ReplicaRole, ReplicaStatus,
    ShardLeader, TransferLeaderRequest, TransferLeaderResponse,
};
use quorate_proto::version::{VERSION, build, commit};
use quorate_raft::{GroupId, NodeId, ProgressKind, RoleKind, Status as RaftStatus};
use quorate_router::admin;
use quorate_router::node_context::{NodeContext, duration};
use quorate_router::validate::invalid;
use quorate_storage::{Disk, DiskLevel, Space};
use quorate_util::platform::resident_bytes;
use tonic::{Request, Response, Status};

use crate::health::Health;
use crate::middleware::Middleware;

type RpcResult<T> = Result<Response<T>, Status>;

/// The Cluster service. GetInfo, GetMap and GetStatus are served in every phase.
#[derive(Clone)]
pub struct ClusterService {
    middleware: Middleware,
    config: Arc<Config>,
    health: Health,
    admin: admin::AdminHandler,
}

impl ClusterService {
    /// Creates the service.
    #[must_use]
    pub fn new(
        middleware: Middleware,
        config: Arc<Config>,
        health: Health,
        admin: admin::AdminHandler,
    ) -> Self {
        Self { middleware, config, health, admin }
    }

    /// Takes the `node_id` of a request, if that is another node's.
    pub(crate) fn other_node(&self, node_id: &mut u64) -> Option<NodeId> {
        Some(NodeId(std::mem::take(node_id))).filter(|it| it.0 != 0 && *it != self.config.node_id)
    }

    fn info(&self, node_ctx: Option<&NodeContext>) -> GetInfoResponse {
        let map = node_ctx.and_then(|node_ctx| node_ctx.map.get());
        GetInfoResponse {
            node_id: self.config.node_id.0,
            cluster_id: node_ctx.map_or_else(Bytes::new, |node_ctx| node_ctx.cluster_id.clone()),
            cluster_name: self.config.cluster_name.clone(),
            history: map.as_ref().map_or_else(Bytes::new, |map| map.proto().history.clone()),
            version: VERSION.to_owned(),
            cluster_version: map.as_ref().map_or(0, |map| map.cluster_version()),
            features: FEATURES.iter().map(|feature| feature.name()).collect(),
            levels: LEVELS
                .iter()
                .map(|row| row.level as i32)
                .chain([ReadLevel::Snapshot as i32])
                .collect(),
            limits: Some(limits_of(&self.config)),
            defaults: Some(Defaults {
                timeout: Some(duration(limits::TIMEOUT_DEFAULT)),
                timeout_max: Some(duration(limits::TIMEOUT_MAX)),
                session_ttl: Some(duration(limits::SESSION_TTL)),
                level: ReadLevel::Linearizable as i32,
            }),
            map_epoch: map.map_or(0, |map| map.epoch()),
            build: build(),
        }
    }

    pub(crate) async fn status(
        &self,
        node_ctx: Option<&NodeContext>,
        omit_replicas: bool,
    ) -> GetStatusResponse {
        let lifecycle = self.middleware.lifecycle();
        let mut status = GetStatusResponse {
            node_id: self.config.node_id.0,
            phase: lifecycle.phase() as i32,
            ready: lifecycle.phase() == NodePhase::Ready,
            live: self.health.check_live().is_ok(),
            detail: lifecycle.detail(),
            uptime: Some(duration(lifecycle.started.elapsed())),
            version: VERSION.to_owned(),
            commit: commit().to_owned(),
            pid: std::process::id(),
            clock_ms: quorate_multiraft::clock::Clock.unix_millis(),
            disk: self.health.disk(),
            warnings: self.health.warnings(),
            ..GetStatusResponse::default()
        };
        if let Some(node_ctx) = node_ctx {
            describe(node_ctx, &mut status, omit_replicas).await;
            if !omit_replicas {
                status.journals = node_ctx.journal_statuses();
            }
            let settings = node_ctx.tunables().settings.into_iter().map(|it| wire::SettingStatus {
                name: it.key.name().to_owned(),
                value: it.value,
                source: it.source.to_string(),
            });
            status.settings = settings.collect();
            status.sharding_problems.clone_from(&node_ctx.sharding_problems.lock());
            status.held_cluster_version = node_ctx.held_cluster_version().unwrap_or(0);
            let clocks = node_ctx.clocks.recent_ms(node_ctx.clock.moment());
            if let Some(map) = node_ctx.map.get() {
                let nodes = map.proto().nodes.iter().filter(|node| !node.is_gone());
                status.members = nodes.map(|it| node_ctx.members.status(NodeId(it.id))).collect();
            }
            status.peers = self.health.peers();
            let round_trips = node_ctx.members.round_trips.lock();
            for peer in &mut status.peers {
                let round_trip = round_trips.get(&NodeId(peer.node_id)).filter(|_| peer.connected);
                peer.round_trip = round_trip.map(|it| duration(it.last));
                peer.clock_offset_ms = clocks.get(&NodeId(peer.node_id)).copied();
            }
        }
        status
    }
}

/// Generates the handlers of administrative methods, in the form to which `async_trait` expands.
macro_rules! admin_handlers {
    ($($method:ident: $function:ident($request:ident) -> $response:ident;)+) => {$(
        fn $function<'a: 'future, 'future>(
            &'a self,
            request: Request<wire::$request>,
        ) -> BoxFuture<'future, RpcResult<wire::$response>> {
            Box::pin(async move {
                let run = |_, context, request| (self.admin)(context, Order::$method(request));
                let response = self.middleware.unary(request, run).await?;
                Ok(response.map(|report| wire::$response { report: Some(report) }))
            })
        }
    )+};
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn get_info(
        &self,
        request: Request<GetInfoRequest>,
    ) -> Result<Response<GetInfoResponse>, Status> {
        self.middleware
            .in_any_phase(request, |node_ctx, mut request| async move {
                let send = |to, it| async move { ClusterClient::new(to).get_info(it).await };
                match self.other_node(&mut request.node_id) {
                    Some(node) => forward::ask(node_ctx, node, request, send).await,
                    None => Ok(self.info(node_ctx.as_deref())),
                }
            })
            .await
    }

    async fn get_map(
        &self,
        request: Request<GetMapRequest>,
    ) -> Result<Response<GetMapResponse>, Status> {
        let viewer = self.middleware.viewer(&request);
        self.middleware
            .in_any_phase(request, |node_ctx, request| async move {
                let viewer = viewer?;
                let node_ctx = node_ctx.as_deref();
                let update = node_ctx.and_then(|it| map::update(it, &request, viewer.as_deref()));
                Ok(GetMapResponse {
                    node_id: self.config.node_id.0,
                    leaders: node_ctx.map_or_else(Vec::new, leaders),
                    ..update.unwrap_or_default()
                })
            })
            .await
    }

    async fn get_status(
        &self,
        request: Request<GetStatusRequest>,
    ) -> Result<Response<GetStatusResponse>, Status> {
        let viewer = self.middleware.viewer(&request);
        self.middleware
            .in_any_phase(request, |node_ctx, mut request| async move {
                let send = |to, it| async move { ClusterClient::new(to).get_status(it).await };
                match self.other_node(&mut request.node_id) {
                    Some(_) if request.whole_cluster => {
                        let message = "whole_cluster cannot be combined with node_id";
                        Err(invalid(wire::Reason::BadRequest, "node_id", message.to_owned()))
                    }
                    None if request.whole_cluster => {
                        let mut own = self.status(node_ctx.as_deref(), false).await;
                        own.cluster = Some(health::collect(node_ctx, &own, viewer?).await?);
                        if request.omit_replicas {
                            (own.replicas, own.journals) = Default::default();
                        }
                        Ok(own)
                    }
                    Some(node) => forward::ask(node_ctx, node, request, send).await,
                    None => Ok(self.status(node_ctx.as_deref(), request.omit_replicas).await),
                }
            })
            .await
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        self.middleware
            .unary(request, |node_ctx, context, request| async move {
                transfer::transfer(&node_ctx, &context, request).await
            })
            .await
    }

    quorate_proto::methods!(admin => admin_handlers);
}

fn limits_of(config: &Config) -> Limits {
    Limits {
        key_bytes_max: limits::KEY_BYTES_MAX as u64,
        value_bytes_max: config.max_value_size.0 as u64,
        request_bytes_max: limits::REQUEST_BYTES_MAX as u64,
        message_bytes_max: limits::DECODE_BYTES_MAX as u64,
        token_parts_max: limits::TOKEN_PARTS_MAX as u64,
        session_unanswered_max: limits::SESSION_UNANSWERED_MAX,
        scan_rows_max: limits::SCAN_ROWS_MAX,
        scan_bytes_max: limits::SCAN_BYTES_MAX,
        scan_time_max: Some(duration(limits::SCAN_TIME_MAX)),
        batch_operations_max: limits::BATCH_OPERATIONS_MAX as u64,
    }
}

fn leaders(node_ctx: &NodeContext) -> Vec<ShardLeader> {
    let shards = node_ctx.engine.shards().all();
    let known = shards.values().filter_map(|shard| {
        let leadership = shard.leadership();
        let node_id = leadership.leader?.0;
        Some(ShardLeader { shard: shard.group.0, node_id, term: leadership.term.0 })
    });
    known.collect()
}

async fn describe(node_ctx: &NodeContext, status: &mut GetStatusResponse, omit_replicas: bool) {
    let map = node_ctx.map.get();
    status.cluster_id = node_ctx.cluster_id.clone();
    status.history = map.as_ref().map_or_else(Bytes::new, |map| map.proto().history.clone());
    status.map_epoch = map.map_or(0, |map| map.epoch());
    status.memory = Some(MemoryStatus {
        resident_bytes: resident_bytes().unwrap_or(0),
        budget_bytes: node_ctx.config.memory.total,
        delta_bytes: node_ctx.budget.used(),
        delta_bytes_max: node_ctx.budget.limit(),
    });
    status.queues = vec![QueueStatus {
        name: "engine".into(),
        depth: node_ctx.engine.queued_bytes(),
        capacity: node_ctx.config.memory.proposal_budget(),
        unit: "bytes".into(),
    }];
    if omit_replicas {
        return;
    }
    let shards = node_ctx.engine.shards().all();
    let by_group: BTreeMap<GroupId, RaftStatus> =
        node_ctx.engine.status().await.into_iter().collect();
    status.replicas = shards
        .values()
        .filter_map(|shard| Some(replica(shard, by_group.get(&shard.group)?)))
        .collect();
    status.replicas.extend(node_ctx.damaged.lock().iter().map(|(group, id)| ReplicaStatus {
        shard: group.0,
        replica_id: id.0,
        role: ReplicaRole::Follower as i32,
        health: ReplicaHealth::Damaged as i32,
        ..ReplicaStatus::default()
    }));
    status.replicas.sort_by_key(|replica| replica.shard);
}

fn replica(shard: &ReplicaHandle, raft: &RaftStatus) -> ReplicaStatus {
    let state = shard.reader.status();
    let role = match raft.role {
        RoleKind::Follower if shard.leadership().is_non_voter => ReplicaRole::Learner,
        RoleKind::Follower => ReplicaRole::Follower,
        RoleKind::PreCandidate => ReplicaRole::PreCandidate,
        RoleKind::Candidate => ReplicaRole::Candidate,
        RoleKind::Leader => ReplicaRole::Leader,
    };
    let health = if shard.has_damage() {
        ReplicaHealth::Damaged
    } else if shard.is_scrubbing() {
        ReplicaHealth::Scrubbing
    } else if raft.installing {
        ReplicaHealth::Installing
    } else {
        ReplicaHealth::Ok
    };
    let members = shard.members();
    ReplicaStatus {
        shard: shard.group.0,
        replica_id: shard.replica.id.0,
        role: role as i32,
        term: raft.term.0,
        leader_node_id: raft.leader.map_or(0, |leader| leader.node.0),
        commit: raft.commit.0,
        applied: state.applied.index.0,
        last: raft.last.index.0,
        lag: raft.commit.0.saturating_sub(state.applied.index.0),
        keys: state.counts.keys,
        bytes: state.counts.bytes,
        digest: state.digest.to_be_bytes().to_vec().into(),
        digest_applied: state.applied.index.0,
        marks: shard
            .reader
            .digest_history()
            .into_iter()
            .map(|(index, digest)| DigestMark {
                applied: index.0,
                digest: digest.to_be_bytes().to_vec().into(),
            })
            .collect(),
        log_bytes: raft.log_bytes,
        checkpoint_applied: state.checkpoint.index.0,
        health: health as i32,
        leaderless_for: shard.leaderless_for().map(duration),
        shard_epoch: shard.epoch,
        log_time: state.log_time,
        sessions: shard.sessions(),
        log_base: raft.base.index.0,
        voters: members
            .voters()
            .map(|replica| MapReplica {
                replica_id: replica.id.0,
                node_id: replica.node.0,
                ..MapReplica::default()
            })
            .collect(),
        progress: raft
            .progress
            .iter()
            .map(|other| ReplicaProgress {
                replica_id: other.replica.0,
                node_id: members.node_of(other.replica).map_or(0, |node| node.0),
                matched: other.matched.0,
                active: other.active,
                snapshot: other.state == ProgressKind::Snapshot,
            })
            .collect(),
    }
}

/// Builds the disk status from the size of the data directory (`used`) and the file system's
/// `space`.
#[must_use]
pub fn disk_status(used: u64, space: &Space, disk: &Disk) -> DiskStatus {
    let level = disk.level();
    DiskStatus {
        used_bytes: used,
        free_bytes: space.free,
        total_bytes: space.total,
        reserve_bytes: space.reserve(),
        writes_refused: level > DiskLevel::Ok,
        reusable_bytes: disk.reusable_bytes(),
        level: match level {
            DiskLevel::Ok => wire::DiskLevel::Ok,
            DiskLevel::Low => wire::DiskLevel::Low,
            DiskLevel::Critical => wire::DiskLevel::Critical,
        }
        .into(),
    }
}
