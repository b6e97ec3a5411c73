//! The state that a node's services and background tasks share.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_admission::{
    AdmissionControl, AdmissionPermit, AdmissionRequest, Budget, Lacking, Registry, RequestTarget,
    WAIT_MIN, WriteRoom,
};
use quorate_auth::Authorizer;
use quorate_config::{Config, Tunables};
use quorate_multiraft::MapCell;
use quorate_multiraft::clock::Clock;
use quorate_multiraft::clock::offsets::ClockOffsets;
use quorate_multiraft::{Engine, ReplicaHandle};
use quorate_proto::map::voters;
use quorate_proto::method::Method;
use quorate_proto::v1::{
    Failure, JournalStatus, MapReplica, MapShard, NodePhase, ReadLevel, Reason, Receipt,
    SessionToken, ShardingProblem,
};
use quorate_proto::version::{HOLDABLE_LEVEL, feature_level};
use quorate_raft::{GroupId, Index, NodeId, ReplicaId, Term};
use quorate_state_machine::Map;
use quorate_state_machine::SessionIdGenerator;
use quorate_storage::{DeltaBudget, Disk, DiskLevel};
use quorate_txn::WaitQueues;
use tokio::time::{Instant, timeout_at};

use crate::append_cursors::AppendCursors;
use crate::closers::Closers;
use crate::connections::Connections;
use crate::context::RequestContext;
use crate::demands::Demands;
use crate::lifecycle::Lifecycle;
use crate::members::MemberHints;
use crate::metrics::{ServiceMetrics, ShedReason};
use crate::observations::Observations;
use crate::outcome::retry_after;
use crate::pinned_leaders::PinnedLeaders;
use crate::response_holds::ResponseHolds;
use crate::validate::RequestRules;

/// The shared state of a node that has opened its storage.
pub struct NodeContext {
    /// The settings.
    pub config: Config,
    /// This node's id.
    pub node: NodeId,
    /// The cluster id, 16 bytes.
    pub cluster_id: Bytes,
    /// Drives the local Raft groups.
    pub engine: Arc<Engine>,
    /// The newest cluster map.
    pub map: MapCell,
    /// Brings `map` up to date on demand.
    pub map_sync: Arc<dyn MapSync>,
    /// Chooses the lanes of appends without a session.
    pub append_cursors: AppendCursors,
    /// The Ticks that close a time for cuts and watches.
    pub closers: Closers,
    /// What readers need from keyspaces without a retention.
    pub demands: Demands,
    /// The connections for calls to other nodes.
    pub connections: Connections,
    /// What those calls have shown.
    pub observations: Observations,
    /// Whether another node is draining, or has drained and not yet returned.
    pub is_draining: IsDraining,
    /// Whether the control link to another node is up.
    pub is_connected: Box<dyn Fn(NodeId) -> bool + Send + Sync>,
    /// What gossip says about each node.
    pub members: MemberHints,
    /// Limits the blocking threads of point reads. They have their own quota, because other
    /// blocking work, notably DNS resolution, can hang indefinitely.
    pub read_threads: Budget,
    /// Limits the blocking threads of all scans.
    pub scan_threads: Budget,
    /// Limits the scans that read remote shards.
    pub remote_scans: Budget,
    /// Limits the pins of scans, by shard.
    pub scan_pins: Registry<u64, Budget>,
    /// Mints session ids.
    pub sessions: SessionIdGenerator,
    /// The memory budget of the deltas.
    pub budget: Arc<DeltaBudget>,
    /// The settings for request validation.
    pub rules: RequestRules,
    /// Metrics.
    pub metrics: Arc<ServiceMetrics>,
    /// The concurrency limits for reads and writes.
    pub admission: AdmissionControl,
    /// The memory for unread responses, which they share with unfinished requests.
    pub response_budget: Budget,
    /// The change history that responses in progress still read.
    pub response_holds: ResponseHolds,
    /// The lifecycle of the node.
    pub lifecycle: Arc<Lifecycle>,
    /// Leaderships that an operator has pinned.
    pub pinned_leaders: PinnedLeaders,
    /// How much of the disk's reserve is left.
    pub disk: Arc<Disk>,
    /// Replicas whose stored state failed to open. They serve no requests.
    pub damaged: Mutex<BTreeMap<GroupId, ReplicaId>>,
    /// What splits and moves cannot correct. Empty unless this node leads the meta group.
    pub sharding_problems: Mutex<Vec<ShardingProblem>>,
    /// This node's clocks.
    pub clock: Clock,
    /// The offsets of the other nodes' wall clocks.
    pub clocks: Arc<ClockOffsets>,
    /// The requests that wait for intents, by shard.
    pub waits: Arc<WaitQueues>,
    /// Set once the journals of CRDT shards are loaded.
    pub journals: OnceLock<ListJournals>,
    /// Serves writes that have a lease or a fence. Set once the lease service is attached.
    pub guards: OnceLock<Weak<dyn crate::coordinator::GuardServices>>,
}

/// Describes every journal on this node.
pub type ListJournals = Box<dyn Fn() -> Vec<JournalStatus> + Send + Sync>;

/// Returns whether a node is draining.
pub type IsDraining = Box<dyn Fn(NodeId) -> bool + Send + Sync>;

/// The authority on the cluster map.
pub trait MapSync: Send + Sync {
    /// Updates the node's map with every change that was committed before `since`. Returns whether
    /// that succeeded.
    fn sync<'a>(&'a self, node_ctx: &'a Arc<NodeContext>, since: Instant) -> BoxFuture<'a, bool>;
}

impl NodeContext {
    /// The cluster map.
    ///
    /// # Errors
    /// STARTING while there is no map.
    pub fn map(&self) -> Result<Arc<Map>, Failure> {
        self.map.get().ok_or_else(|| {
            self.failure(Reason::Starting, "the cluster has no map yet; it is being formed")
        })
    }

    /// Returns the cluster version if this node keeps it from rising.
    #[must_use]
    pub fn held_cluster_version(&self) -> Option<u32> {
        let version = self.map.get()?.cluster_version();
        let could_rise = (HOLDABLE_LEVEL..feature_level()).contains(&version);
        (self.config.hold_cluster_version && could_rise).then_some(version)
    }

    /// Returns the current values of the settings that the cluster map can override.
    #[must_use]
    pub fn tunables(&self) -> Tunables {
        self.config.tunables(self.map.get().as_ref().map(|map| map.proto()))
    }

    /// Describes the journals of CRDT shards.
    #[must_use]
    pub fn journal_statuses(&self) -> Vec<JournalStatus> {
        self.journals.get().map_or_else(Vec::new, |list| list())
    }

    /// Creates a failure with this node's id and map epoch.
    #[must_use]
    pub fn failure(&self, reason: Reason, message: impl Into<String>) -> Failure {
        self.complete(Failure::of(reason, message))
    }

    /// Adds the map epoch to a failure, and the node and leader ids if they are missing.
    #[must_use]
    pub fn complete(&self, mut failure: Failure) -> Failure {
        failure.map_epoch = self.map.epoch();
        if failure.node_id == 0 {
            failure.node_id = self.node.0;
        }
        if failure.shard != 0 && failure.leader_node_id == 0 {
            let shard = self.engine.shards().get(GroupId(failure.shard));
            let leader = shard.and_then(|shard| shard.leadership().leader);
            failure.leader_node_id = leader.map_or(0, |leader| leader.0);
        }
        failure
    }

    /// Checks that the node accepts new requests.
    ///
    /// # Errors
    /// STARTING or DRAINING.
    pub fn check_serving(&self) -> Result<(), Failure> {
        match self.lifecycle.phase() {
            NodePhase::Ready => Ok(()),
            NodePhase::Draining if !self.lifecycle.refuses() => Ok(()),
            NodePhase::Draining => {
                Err(self.failure(Reason::Draining, "the node is shutting down; try another node"))
            }
            _ => Err(self.complete(starting(&self.lifecycle.detail()))),
        }
    }

    /// Passes a request of `bytes` through admission control. A write may only be queued, and must
    /// pass [`Self::wait_for_permit`] before it proceeds.
    ///
    /// # Errors
    /// OVERLOADED.
    pub fn admit(
        &self,
        method: Method,
        target: RequestTarget,
        context: &RequestContext,
        bytes: u64,
    ) -> Result<Option<AdmissionPermit>, Failure> {
        let request = AdmissionRequest {
            user: context.principal,
            target,
            is_forwarded: context.caller.is_none(),
            bytes,
            queue_deadline: context.queue_deadline(),
            deadline: context.deadline,
        };
        let admitted = self.admission.admit(method, &request);
        let permit = admitted.inspect_err(|_| self.metrics.shed.record(ShedReason::Calls))?;
        permit.iter().for_each(|permit| context.attach(permit));
        Ok(permit)
    }

    /// Waits until a write that admission control has queued may proceed.
    ///
    /// # Errors
    /// OVERLOADED if its deadline comes too near.
    pub async fn wait_for_permit(
        &self,
        context: &RequestContext,
        permit: &mut Option<AdmissionPermit>,
    ) -> Result<(), Failure> {
        let Some(permit) = permit else { return Ok(()) };
        let Some(activated) = permit.activation() else { return Ok(()) };
        self.wait_until_active(context, permit, Box::pin(activated)).await
    }

    /// Boxed to keep the future of every request small, and to compile it once.
    fn wait_until_active<'a>(
        &'a self,
        context: &'a RequestContext,
        permit: &'a AdmissionPermit,
        activated: BoxFuture<'a, ()>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let started = Instant::now();
            let waited = timeout_at(context.queue_deadline(), activated).await;
            self.record_throttled(started);
            waited.map_err(|_| self.out_of_time(ShedReason::Calls))?;
            context.attach(permit);
            context.record_stage("admitted");
            Ok(())
        })
    }

    /// Waits until a shard's log and the delta can take a write of `bytes`.
    ///
    /// # Errors
    /// OVERLOADED if they cannot by `until`.
    pub async fn wait_for_room(
        &self,
        shard: GroupId,
        bytes: u64,
        until: Instant,
    ) -> Result<WriteRoom<'_>, Failure> {
        let mut room = self.admission.throttle.enter(shard, bytes);
        if !room.try_take(&self.budget) {
            let started = Instant::now();
            let taken = Box::pin(room.take(&self.budget, until)).await;
            self.record_throttled(started);
            taken.map_err(|lacking| match lacking {
                Lacking::Window => self.out_of_time(ShedReason::Uncommitted),
                Lacking::Delta => self.out_of_time(ShedReason::Delta),
            })?;
        }
        Ok(room)
    }

    /// Records a wait for capacity that began at `started`, unless it was negligible.
    pub(crate) fn record_throttled(&self, started: Instant) {
        let waited = started.elapsed();
        if waited >= WAIT_MIN {
            self.metrics.calls.throttled_seconds.observe_duration(waited);
            *self.admission.throttle.last_wait.lock() = Some(started + waited);
        }
    }

    /// Counts and describes a write that has waited for capacity for as long as it could.
    pub(crate) fn out_of_time(&self, reason: ShedReason) -> Failure {
        self.metrics.shed.record(reason);
        let cause = match reason {
            ShedReason::Delta => format!(
                "checkpoints are falling behind, and the limit of {} bytes for the writes that \
                 await one is a share of --memory",
                self.budget.limit()
            ),
            ShedReason::Uncommitted => "the shard has too many uncommitted entries".to_owned(),
            ShedReason::Proposals => "the proposal queue, a share of --memory, is full".to_owned(),
            _ => "this node has too many writes in flight, or their bytes exceed a share of \
                  --memory"
                .to_owned(),
        };
        let message = format!(
            "the write could not be proposed in time: {cause}; retry later, or increase the timeout"
        );
        retry_after(self.failure(Reason::Overloaded, message), 100)
    }

    /// Checks that the disk can take a write. A delete may use the disk reserve, because it
    /// eventually frees at least as much as it needs.
    ///
    /// # Errors
    /// DISK_FULL, with a retry delay.
    pub fn check_disk(&self, frees_space: bool) -> Result<(), Failure> {
        let message = match self.disk.level() {
            DiskLevel::Ok => return Ok(()),
            DiskLevel::Low if frees_space => return Ok(()),
            DiskLevel::Low => "disk reserve in use: only deletes are accepted",
            DiskLevel::Critical => "disk reserve nearly exhausted: all writes are rejected",
        };
        self.metrics.shed.record(ShedReason::Disk);
        Err(retry_after(self.failure(Reason::DiskFull, message), 1_000))
    }

    /// Like [`Self::check_disk`], for the leader of `shard`. New values must also fit on a majority
    /// of its voters, which would otherwise fill up until they stop.
    ///
    /// # Errors
    /// DISK_FULL, with a retry delay.
    pub fn check_disks(&self, shard: GroupId, frees_space: bool) -> Result<(), Failure> {
        self.check_disk(frees_space)?;
        if frees_space || !self.members.has_tight_disk() {
            return Ok(());
        }
        let map = self.map()?;
        let owner = map.shard(shard);
        let full = owner.and_then(|it| self.members.needed_full_disk(&it.replicas, self.node));
        let Some(NodeId(node)) = full else { return Ok(()) };
        let message = format!(
            "disk reserve in use on node {node}, which shard {shard} needs for a majority: only \
             deletes are accepted",
            shard = shard.0
        );
        Err(retry_after(self.failure(Reason::DiskFull, message), 1_000))
    }

    /// Checks that a quorum will remain to commit a new write. Draining nodes only acknowledge
    /// writes that are already in flight.
    ///
    /// # Errors
    /// NO_QUORUM.
    pub fn check_quorum(&self, owner: &MapShard) -> Result<(), Failure> {
        let is_draining = |voter: &&MapReplica| (self.is_draining)(NodeId(voter.node_id));
        let depart = voters(&owner.replicas).filter(is_draining).count();
        let voters = voters(&owner.replicas).count();
        if depart * 2 < voters {
            return Ok(());
        }
        let shard = owner.id;
        let message = format!(
            "{depart} of the {voters} nodes with a replica of shard {shard} are draining, which \
             leaves no quorum"
        );
        let failure = Failure { shard, ..self.failure(Reason::NoQuorum, message) };
        Err(retry_after(failure, 1_000))
    }

    /// Creates the receipt for a response from a local replica.
    #[must_use]
    pub fn receipt(
        &self,
        shard: &ReplicaHandle,
        level: ReadLevel,
        term: Term,
        index: Index,
    ) -> Receipt {
        let leader = shard.leadership().leader;
        let map = self.map.get();
        Receipt {
            level: level as i32,
            shard: shard.group.0,
            term: term.0,
            index: index.0,
            node_id: self.node.0,
            map_epoch: map.as_ref().map_or(0, |map| map.epoch()),
            history_mark: map.as_ref().map_or(0, |map| map.proto().history_mark()),
            history: map.map_or_else(Bytes::new, |map| map.proto().history.clone()),
            age_bound: None,
            leader_node_id: leader.map_or(0, |leader| leader.0),
            ..Default::default()
        }
    }

    /// The session token of one receipt.
    #[must_use]
    pub fn token(&self, receipt: &Receipt) -> SessionToken {
        SessionToken::of_receipt(self.cluster_id.clone(), receipt)
    }

    /// The session token for rows just read without a pin, which may be newer than their receipt.
    /// Also sets the receipt's log time, which must cover the rows.
    #[must_use]
    pub fn token_of_rows(&self, shard: &ReplicaHandle, receipt: &mut Receipt) -> SessionToken {
        let (index, log_time) = shard.reader.observed();
        receipt.log_time = shard.clamp_time_to_seal(log_time);
        self.token(&Receipt { index: shard.clamp_to_seal(index).0, ..receipt.clone() })
    }
}

/// Converts a duration to its protobuf form.
#[must_use]
pub fn duration(of: Duration) -> prost_types::Duration {
    prost_types::Duration { seconds: of.as_secs() as i64, nanos: of.subsec_nanos() as i32 }
}

/// Holds the node context once storage is open. Until then, requests fail with STARTING or
/// STORAGE_FAILED.
#[derive(Clone, Default)]
pub struct NodeContextCell {
    node_ctx: Arc<ArcSwap<Option<Arc<NodeContext>>>>,
    /// The node's lifecycle, available from process start.
    pub lifecycle: Arc<Lifecycle>,
    /// Authorizes requests, also from process start.
    pub authorizer: Arc<Authorizer>,
}

impl NodeContextCell {
    /// Creates an empty cell.
    #[must_use]
    pub fn new(authorizer: Arc<Authorizer>) -> Self {
        Self { node_ctx: Arc::default(), lifecycle: Arc::default(), authorizer }
    }

    /// The epoch of the node's map, or 0 if it has none.
    #[must_use]
    pub fn map_epoch(&self) -> u64 {
        Option::as_ref(&self.node_ctx.load()).map_or(0, |node_ctx| node_ctx.map.epoch())
    }

    /// Makes the shared state available to all services.
    pub fn set(&self, node_ctx: Arc<NodeContext>) {
        self.node_ctx.store(Arc::new(Some(node_ctx)));
        self.lifecycle.notify();
    }

    /// The shared state, if the node has opened its storage.
    #[must_use]
    pub fn get(&self) -> Option<Arc<NodeContext>> {
        self.node_ctx.load().as_ref().clone()
    }

    /// The shared state, if the node is serving.
    ///
    /// # Errors
    /// STARTING, DRAINING or STORAGE_FAILED.
    pub fn serving(&self) -> Result<Arc<NodeContext>, Failure> {
        if let Some(node_ctx) = self.get() {
            node_ctx.check_serving()?;
            return Ok(node_ctx);
        }
        self.open()
    }

    /// The shared state, if storage is open. That is enough for a stale read.
    ///
    /// # Errors
    /// STARTING, or STORAGE_FAILED if it will never open.
    pub fn open(&self) -> Result<Arc<NodeContext>, Failure> {
        if let Some(node_ctx) = self.get() {
            return Ok(node_ctx);
        }
        let detail = self.lifecycle.detail();
        Err(match self.lifecycle.phase() {
            NodePhase::StorageFailed => Failure::of(
                Reason::StorageFailed,
                format!("the node could not open its storage; try another node: {detail}"),
            ),
            _ => starting(&detail),
        })
    }
}

/// The failure of a node that is not ready yet.
fn starting(detail: &str) -> Failure {
    let colon = if detail.is_empty() { "" } else { ": " };
    Failure::of(Reason::Starting, format!("the node is starting{colon}{detail}"))
}
