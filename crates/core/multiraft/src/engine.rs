//! [`Engine`], which holds the replicas and accepts requests for its threads.

pub(crate) mod create;
pub(crate) mod repair;
mod threads;
pub(crate) mod watchdog;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_raft::{
    Config as RaftConfig, Envelope, GroupId, Index, Liveness, Message, NodeId, Raft, Replica,
    ReplicaId, ReplicationSession, SnapshotMeta, Status, Term, TransferError,
};
use quorate_state_machine::{ApplyError, StateMachine};
use quorate_storage::{
    DeltaBudget, Installer, RecordLog, RecoveredGroup, RowKey, ShardStore, SnapshotSource,
    StorageError,
};
use tokio::sync::{mpsc, oneshot};
use tracing::info;

use crate::Outbox;
use crate::ack_policy::EarlyAckBudget;
use crate::apply::checkpointer::CheckpointControl;
use crate::apply::map_cell::MapCell;
use crate::apply::pool::applier::Applier;
use crate::apply::pool::{ApplyInput, ApplyPool};
use crate::batching::cpu_pressure::CpuPressure;
use crate::clock::Clock;
use crate::clock::offsets::ClockOffsets;
use crate::engine::repair::is_repair;
use crate::engine::threads::Threads;
use crate::engine::watchdog::Watchdog;
use crate::error::{InstallError, ScrubError};
use crate::event_loop::{EventLoop, LoopState, Outputs};
use crate::fatal::FatalHook;
use crate::limits::EngineLimits;
use crate::log_writer::{LogInput, LogProgress};
use crate::mailbox::combiner::Combiner;
use crate::mailbox::inbox::{Inbox, OfferError};
use crate::mailbox::input::Input;
use crate::metrics::EngineMetrics;
use crate::replica::change_replicas::{ChangeReplicas, ChangeReplicasStatus};
use crate::replica::group::Group;
use crate::replica::handle::{ReplicaHandle, Shards};
use crate::replica::lagging::CatchUpInput;
use crate::replica::restore::{OpenReplicaError, restore};
use crate::replica::snapshots::{SnapshotRequest, StagedSnapshots};
use crate::request::{Proposal, ReadGrant, ReadIndexRequest};

/// The settings and dependencies of an [`Engine`].
pub struct EngineOptions {
    /// This node.
    pub node: NodeId,
    /// Seeds the election timeouts, together with the group id. Derived from the node's incarnation
    /// and boot counter.
    pub seed: u64,
    /// The Raft settings of every group.
    pub raft: RaftConfig,
    /// The memory that the engine may use.
    pub limits: EngineLimits,
    /// The record log, which the log writer takes over.
    pub log: RecordLog,
    /// The memory that all deltas share.
    pub budget: Arc<DeltaBudget>,
    /// The transport to the other nodes.
    pub outbox: Arc<dyn Outbox>,
    /// The cell in which group 0's map is published.
    pub map: MapCell,
    /// The queue of the snapshots that the node has to send.
    pub snapshots: mpsc::Sender<SnapshotRequest>,
    /// The metrics of the engine.
    pub metrics: Arc<EngineMetrics>,
    /// Called on a fatal storage error.
    pub fatal: FatalHook,
    /// How long a disk sync may take before it is a fatal error. [`crate::SYNC_TIMEOUT`], except in
    /// tests.
    pub sync_timeout: Duration,
}

/// A thread-safe handle to the multi-Raft engine. Methods do not block unless documented to.
pub struct Engine {
    node: NodeId,
    seed: u64,
    raft: RaftConfig,
    clock: Clock,
    clocks: Arc<ClockOffsets>,
    loops: Vec<Arc<Combiner>>,
    log: Arc<Inbox<LogInput>>,
    catch_up: Arc<Inbox<CatchUpInput>>,
    progress: Arc<LogProgress>,
    pub(crate) cpu_pressure: Arc<CpuPressure>,
    fatal: FatalHook,
    apply: Arc<ApplyPool>,
    checkpoints: Arc<CheckpointControl>,
    shards: Arc<Shards>,
    map: MapCell,
    staged: Arc<StagedSnapshots>,
    /// Weak, so that the queue closes when the engine stops.
    snapshots: mpsc::WeakSender<SnapshotRequest>,
    metrics: Arc<EngineMetrics>,
    early_acks: EarlyAckBudget,
    threads: Mutex<Threads>,
    /// Runs until the engine is dropped, even after [`Engine::stop`].
    watchdog: Watchdog,
}

impl Engine {
    /// Starts an engine with no replicas.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start(parts: EngineOptions) -> io::Result<Arc<Engine>> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        // More loops would only take cores from the threads that the loops feed.
        let loop_count = (cores / 2).clamp(1, 4);
        let apply_count = (cores / 2).clamp(1, 4);
        let queue_bytes = parts.limits.request_queue as usize / loop_count;
        let (log, apply) =
            (Arc::new(Inbox::new(usize::MAX)), Arc::new(ApplyPool::new(apply_count)));
        let catch_up = Arc::new(Inbox::new(parts.limits.log_node as usize / 4));
        let cpu_pressure = Arc::<CpuPressure>::default();
        let liveness = Arc::new(Mutex::new(Liveness::new(&parts.raft, parts.seed)));
        let clocks = Arc::<ClockOffsets>::default();
        let event_loop = |number| EventLoop {
            node: parts.node,
            clock: Clock,
            clocks: clocks.clone(),
            log: log.clone(),
            log_max: parts.limits.log_group,
            budget: parts.budget.clone(),
            retained_max: parts.limits.log_node / 4 / loop_count as u64,
            map: parts.map.clone(),
            outbox: parts.outbox.clone(),
            cpu_pressure: cpu_pressure.clone(),
            liveness: liveness.clone(),
            out: Outputs::new(number, apply.clone(), catch_up.clone(), parts.metrics.clone()),
            state: LoopState::default(),
        };
        let loops = (0..loop_count).map(event_loop);
        let loops = loops.map(|each| Arc::new(Combiner::new(queue_bytes, Clock, each))).collect();
        let progress = Arc::<LogProgress>::default();
        let syncs = parts.log.database().sync_monitor().clone();
        let engine = Arc::new(Engine {
            node: parts.node,
            seed: parts.seed,
            raft: parts.raft.clone(),
            clock: Clock,
            clocks,
            loops,
            log,
            catch_up,
            progress,
            cpu_pressure,
            fatal: parts.fatal,
            apply,
            checkpoints: Arc::default(),
            shards: Arc::default(),
            map: parts.map.clone(),
            staged: Arc::default(),
            snapshots: parts.snapshots.downgrade(),
            metrics: parts.metrics.clone(),
            early_acks: EarlyAckBudget::new(parts.limits.log_node as usize / 4),
            threads: Mutex::default(),
            watchdog: Watchdog::start(syncs, parts.sync_timeout, parts.fatal)?,
        });
        engine.start_threads(parts)?;
        Ok(engine)
    }

    /// Adds a replica from its state and recovered log. With `scrub`, it votes and appends but does
    /// not apply or serve until [`Engine::finish_scrub`]. If rows that it needs cannot be read, it
    /// does the same until its repair.
    ///
    /// # Errors
    /// Fails if the log and state are inconsistent or cannot be decoded.
    pub fn add(
        &self,
        store: ShardStore,
        recovered: Option<RecoveredGroup>,
        scrub: bool,
    ) -> Result<Arc<ReplicaHandle>, OpenReplicaError> {
        let machine = match StateMachine::load(&store, None) {
            Err(ApplyError::Storage(error)) if error.is_damage() || error.is_transient() => {
                Err(ApplyError::Storage(error))
            }
            loaded => Ok(loaded?),
        };
        self.start_replica(store, machine, recovered, scrub)
    }

    /// Adds the child of a split or merge. Requests are blocked on it, so its inherited rows are
    /// passed in rather than read again.
    ///
    /// # Errors
    /// See [`Engine::add`].
    pub fn add_child(
        &self,
        store: ShardStore,
        inherited: &[(RowKey, Bytes)],
    ) -> Result<Arc<ReplicaHandle>, OpenReplicaError> {
        let machine = StateMachine::load(&store, Some(inherited))?;
        self.start_replica(store, Ok(machine), None, false)
    }

    fn start_replica(
        &self,
        store: ShardStore,
        machine: Result<StateMachine, ApplyError>,
        recovered: Option<RecoveredGroup>,
        scrub: bool,
    ) -> Result<Arc<ReplicaHandle>, OpenReplicaError> {
        let header = store.header();
        let group = header.group;
        let replica = Replica { id: header.replica, node: self.node };
        let restored = restore(header, recovered)?;
        // Entries covered by the checkpoint or superseded by an install are dead. Purge them before
        // the first append, which may start after a gap.
        let through = restored.base.index;
        self.log.complete(LogInput::Purge { group, replica: replica.id, through });
        let now = self.clock.now();
        // Groups of one node must not all draw the same timeouts.
        let seed = self.seed ^ group.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut raft = Raft::new(self.raft.clone(), group, replica, seed, restored, now)?;
        // A CRDT replica drops the updates that it has applied from its journal, and serves without
        // a leader, which could tell it again what is committed.
        if self.is_crdt(header.span.keyspace()) {
            raft = raft.with_durable_commit();
        }
        let (span, epoch) = (header.span.clone(), header.shard_epoch);
        let changes = self.shards.changes.clone();
        let mut shard = ReplicaHandle::new(group, replica, span, epoch, store.reader(), changes);
        shard.restored_commit = raft.commit();
        let shard = Arc::new(shard);
        let event_loop = self.event_loop(group).clone();
        let mut applier = Applier {
            shard: shard.clone(),
            store,
            machine: None,
            event_loop: event_loop.clone(),
            fatal: self.fatal,
            stopped: false,
            held: VecDeque::new(),
        };
        match machine {
            Ok(machine) => applier.set_machine(machine),
            Err(error) => applier.fail(&error),
        }
        shard.set_scrubbing(scrub);
        shard.check_blocks();
        self.apply.push(group, ApplyInput::Add(Box::new(applier)));
        event_loop.complete(Input::Add(Box::new(Group::new(raft, shard.clone()))));
        // Register synchronously, or the next caller could create the replica again. Later requests
        // are queued behind the `Add`.
        self.shards.insert(&shard);
        if shard.has_damage() || shard.is_paused() {
            self.shards.changes.repair_wanted.notify_one();
        }
        info!(shard = group.0, replica = replica.id.0, "replica: opened");
        Ok(shard)
    }

    fn is_crdt(&self, keyspace: u32) -> bool {
        let Some(map) = self.map.get() else { return false };
        map.proto().keyspace(keyspace).is_some_and(|keyspace| keyspace.is_crdt())
    }

    /// Removes a replica, running or not, and frees its log. The removal must already be durable
    /// elsewhere. Blocks until none of its write completions can reach a successor.
    pub fn remove(&self, group: GroupId, replica: ReplicaId) {
        let (done, removed) = oneshot::channel();
        if self.shards.get(group).is_some_and(|shard| shard.replica.id == replica) {
            self.shards.remove(group);
            self.event_loop(group).complete(Input::Remove(group, done));
        } else {
            self.log.complete(LogInput::Forget { group, replica, done });
        }
        // Completion is signalled by dropping the sender.
        let _ = removed.blocking_recv();
    }

    /// Stops a replica and returns its log, which stays on disk until [`Engine::remove`]. Blocks.
    pub fn suspend(&self, group: GroupId) -> RecoveredGroup {
        let (reply, entries) = oneshot::channel();
        self.shards.remove(group);
        self.event_loop(group).complete(Input::Suspend(group, reply));
        RecoveredGroup {
            entries: entries.blocking_recv().unwrap_or_default(),
            ..Default::default()
        }
    }

    /// Takes the next step of a move, if this node leads its group.
    pub async fn change_replicas(
        &self,
        group: GroupId,
        change: ChangeReplicas,
    ) -> ChangeReplicasStatus {
        let (reply, stage) = oneshot::channel();
        self.event_loop(group).complete(Input::ChangeReplicas(group, Box::new(change), reply));
        match stage.await.unwrap_or(ChangeReplicasStatus::Stale) {
            // A later leader may have made the move after all.
            ChangeReplicasStatus::RolledBack
                if self.confirm_leader(group).await != Some(change.term) =>
            {
                ChangeReplicasStatus::Stale
            }
            stage => stage,
        }
    }

    /// Confirms this node's leadership with a quorum and waits for the read index to be applied.
    /// Returns the term, or `None` if this node is not the leader.
    pub async fn confirm_leader(&self, group: GroupId) -> Option<Term> {
        let shard = self.shards.get(group)?;
        let before = Some(shard.leadership()).filter(|now| now.is_leader)?;
        let (grant, granted) = oneshot::channel();
        self.read(ReadIndexRequest { group, by_lease: false, grant }).then_some(())?;
        let Ok(ReadGrant::Ready(index)) = granted.await else { return None };
        shard.applied_index.wait(index).await;
        (shard.leadership() == before).then_some(before.term)
    }

    fn event_loop(&self, group: GroupId) -> &Arc<Combiner> {
        &self.loops[group.0 as usize % self.loops.len()]
    }

    /// Proposes a command.
    ///
    /// # Errors
    /// Returns the proposal if the event loop's queue is full or closed.
    pub fn propose(&self, proposal: Proposal) -> Result<(), Box<Proposal>> {
        let combiner = self.event_loop(proposal.group);
        combiner.offer_proposal(Input::Propose(proposal)).map_err(|rejection| match rejection {
            OfferError::Full(Input::Propose(proposal))
            | OfferError::Closed(Input::Propose(proposal)) => Box::new(proposal),
            _ => unreachable!("a refused input comes back as it was offered"),
        })
    }

    /// Resolves when a proposal that is refused after this call can be repeated.
    pub fn queue_drained(&self, group: GroupId) -> impl Future<Output = ()> {
        self.event_loop(group).drained()
    }

    /// Proposes a command even if the queue is full. It is for commands that release resources, and
    /// the caller must limit how many it has in flight.
    pub fn propose_exempt(&self, proposal: Proposal) {
        let combiner = self.event_loop(proposal.group);
        match combiner.offer_proposal(Input::Propose(proposal)) {
            Err(OfferError::Full(input)) => combiner.complete(input),
            // A stopped engine drops the reply channel, as it does for queued proposals.
            Ok(()) | Err(OfferError::Closed(_)) => {}
        }
    }

    /// The memory for writes that are acknowledged before they commit.
    #[must_use]
    pub fn early_acks(&self) -> &EarlyAckBudget {
        &self.early_acks
    }

    /// Begins a linearizable read; false when the loop's queue is full or closed.
    #[must_use]
    pub fn read(&self, read: ReadIndexRequest) -> bool {
        self.event_loop(read.group).offer_read(Input::Read(read)).is_ok()
    }

    /// Delivers a peer's messages, dropping them if the queue is full. For backpressure, await
    /// [`Engine::wait_for_capacity`] first.
    pub fn deliver(&self, envelopes: Vec<Envelope>) {
        let gather = self.progress.is_batching();
        if self.loops.len() == 1 {
            return self.loops[0].deliver(Input::Messages(envelopes), gather);
        }
        let mut by_loop: Vec<Vec<Envelope>> = vec![Vec::new(); self.loops.len()];
        for envelope in envelopes {
            by_loop[envelope.group.0 as usize % self.loops.len()].push(envelope);
        }
        for (inbox, envelopes) in self.loops.iter().zip(by_loop) {
            if !envelopes.is_empty() {
                inbox.deliver(Input::Messages(envelopes), gather);
            }
        }
    }

    /// A future that resolves once no loop's queue is full; `None` if none is full now.
    #[must_use]
    pub fn wait_for_capacity(&self) -> Option<BoxFuture<'static, ()>> {
        let full: Vec<_> = self.loops.iter().filter(|inbox| !inbox.has_room()).cloned().collect();
        if full.is_empty() {
            return None;
        }
        Some(Box::pin(async move {
            for inbox in full {
                inbox.wait_for_capacity().await;
            }
        }))
    }

    /// Reports that a bulk message was dropped before it was sent: the core probes again.
    pub fn bulk_dropped(&self, group: GroupId, to: ReplicaId) {
        self.event_loop(group).complete(Input::BulkDropped { group, to });
    }

    /// Reports that a peer's process has exited, so that the groups it led hold early elections.
    pub fn peer_refused(&self, node: NodeId) {
        for inbox in &self.loops {
            inbox.complete(Input::PeerRefused(node));
        }
    }

    /// Reports that a snapshot ending at `last` is about to be sent, so that the log after it is
    /// retained. Returns whether the follower still needs the snapshot.
    pub async fn snapshot_begins(
        &self,
        group: GroupId,
        to: ReplicaId,
        session: ReplicationSession,
        last: Index,
    ) -> bool {
        if is_repair(session) {
            return true;
        }
        let (needed, is_needed) = oneshot::channel();
        let input = Input::SnapshotBegins { group, to, session, last, needed };
        self.event_loop(group).complete(input);
        // No response means that the node is shutting down.
        is_needed.await.unwrap_or(false)
    }

    /// Reports the end of a snapshot's transfer.
    pub fn snapshot_sent(
        &self,
        group: GroupId,
        to: ReplicaId,
        session: ReplicationSession,
        ok: bool,
    ) {
        if is_repair(session) {
            return self.repair_sent(group, to);
        }
        self.event_loop(group).complete(Input::SnapshotSent { group, to, session, ok });
    }

    /// Reports that a snapshot was received in full: it waits in `staged` while the core decides.
    pub fn snapshot_received(&self, envelope: Envelope) {
        debug_assert!(matches!(envelope.message, Message::InstallSnapshot { .. }));
        self.event_loop(envelope.group).complete(Input::Messages(vec![envelope]));
    }

    /// Reports the result of a replica's startup scrub. On success, it starts applying and serving.
    pub fn finish_scrub(&self, group: GroupId, outcome: Result<(), ScrubError>) {
        self.apply.push(group, ApplyInput::Scrubbed { group, outcome });
    }

    /// Begins to receive a snapshot of a group. The sender of the result is dropped when the engine
    /// has stopped.
    pub fn begin_install(
        &self,
        group: GroupId,
        meta: SnapshotMeta,
    ) -> oneshot::Receiver<Result<Installer, InstallError>> {
        let (reply, installer) = oneshot::channel();
        self.apply.push(group, ApplyInput::BeginInstall { group, meta, reply });
        installer
    }

    /// The received snapshots that wait for the core's decision.
    #[must_use]
    pub fn staged(&self) -> &Arc<StagedSnapshots> {
        &self.staged
    }

    /// Makes a replica campaign immediately. This never affects safety.
    pub fn campaign(&self, group: GroupId) {
        self.event_loop(group).complete(Input::Campaign(group));
    }

    /// Calls [`Raft::force_sole_member`], which can lose committed entries.
    pub fn force_sole_member(&self, group: GroupId, command: Option<Bytes>) {
        self.event_loop(group).complete(Input::ForceSoleMember(group, command));
    }

    /// Starts a leadership transfer; the result says whether it was accepted.
    pub fn transfer(
        &self,
        group: GroupId,
        to: ReplicaId,
    ) -> oneshot::Receiver<Result<(), TransferError>> {
        let (done, started) = oneshot::channel();
        self.event_loop(group).complete(Input::Transfer { group, to, is_forced: false, done });
        started
    }

    /// Calls [`Raft::force_transfer`].
    pub fn force_transfer(&self, group: GroupId, to: ReplicaId) {
        let (done, _) = oneshot::channel();
        self.event_loop(group).complete(Input::Transfer { group, to, is_forced: true, done });
    }

    /// The status of every group, in the order of groups.
    pub async fn status(&self) -> Vec<(GroupId, Status)> {
        let mut all = Vec::new();
        for inbox in &self.loops {
            let (reply, status) = oneshot::channel();
            inbox.complete(Input::Status(reply));
            all.extend(status.await.unwrap_or_default());
        }
        all.sort_by_key(|(group, _)| *group);
        all
    }

    /// Pins the last checkpoint of a shard, to be sent.
    ///
    /// # Errors
    /// Too many pins, or the storage failed; [`StorageError::Invalid`] if the replica is not here.
    pub async fn pin_snapshot(&self, group: GroupId) -> Result<SnapshotSource, StorageError> {
        let (reply, source) = oneshot::channel();
        self.apply.push(group, ApplyInput::Pin { group, reply });
        source.await.unwrap_or_else(|_| {
            Err(StorageError::Invalid { what: format!("this node holds no replica of {group}") })
        })
    }

    /// Exits the process because of a fatal storage error.
    pub fn fail(&self, error: &StorageError) -> ! {
        self.fatal.exit(error)
    }

    /// The replicas of this node.
    #[must_use]
    pub fn shards(&self) -> &Arc<Shards> {
        &self.shards
    }

    /// The other nodes' clocks, which bound the log time of new entries.
    #[must_use]
    pub fn clocks(&self) -> &Arc<ClockOffsets> {
        &self.clocks
    }

    /// The progress of the log writer.
    #[must_use]
    pub fn log_progress(&self) -> &LogProgress {
        &self.progress
    }

    /// Returns how long committed entries wait before they are applied. Call it periodically,
    /// because each call starts the next measurement.
    #[must_use]
    pub fn sample_apply_delay(&self) -> Duration {
        self.apply.sample_delay()
    }

    /// Returns the age of the oldest disk write or sync in progress, or zero if it is below 250 ms.
    #[must_use]
    pub fn disk_busy_for(&self) -> Duration {
        self.watchdog.disk_busy_for()
    }

    /// The longest time since the last iteration of any loop.
    #[must_use]
    pub fn idle_for(&self) -> Duration {
        let now = self.clock.now().0;
        let behind = self.loops.iter().map(|combiner| match combiner.last() {
            // The loop has not run yet.
            0 => 0,
            last => now.saturating_sub(last),
        });
        Duration::from_millis(10 * behind.max().unwrap_or(0))
    }

    /// Bytes queued for the loops.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.loops.iter().map(|combiner| combiner.queued_bytes() as u64).sum()
    }
}
