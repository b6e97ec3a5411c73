//! The handle of the engine: start, stop, and the requests that other threads make.

use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::limits::Limits;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_raft::{
    Config as RaftConfig, Envelope, GroupId, Index, Liveness, Message, NodeId, Raft, Replica,
    ReplicaId, ReplicationSession, SnapshotMeta, Status, Term, TransferError,
};
use quorate_state_machine::StateMachine;
use quorate_storage::{
    DeltaBudget, Installer, RecordLog, RecoveredGroup, RowKey, ShardStore, SnapshotSource,
    StorageError,
};
use tokio::sync::{mpsc, oneshot};
use tracing::info;

use super::Outbox;
use super::apply_pool::{
    Applier, ApplyInput, ApplyPool, ApplyThread, load_machine, load_shard_machine,
};
use super::checkpointer::{CheckpointControl, Checkpointer};
use super::event_loop::{EventLoop, Outputs, State};
use super::group::Group;
use super::inbox::{Inbox, Refused};
use super::input::Input;
use super::log_writer::{LogInput, LogProgress, LogWriter};
use super::processors::Processors;
use super::replica::{OpenReplicaError, restore};
use super::request::{Proposal, ReadGrant, ReadRequest};
use super::reshape::{Reshape, Reshaped};
use super::shard::{Shard, Shards};
use super::snapshots::{SnapshotOrder, Staged};
use super::turns::Turns;

use crate::clock::Clock;
use crate::error::{InstallError, ScrubError};
use crate::fatal::FatalHook;
use crate::map_cell::MapCell;
use crate::metrics::EngineMetrics;
use crate::watchdog::Watchdog;

/// The parts from which the engine is started.
pub struct Parts {
    /// This node.
    pub node: NodeId,
    /// Seeds the randomised election timeouts together with the group: incarnation and boot
    /// counter.
    pub seed: u64,
    /// The Raft settings of every group.
    pub raft: RaftConfig,
    /// The memory that the engine may use.
    pub limits: Limits,
    /// The record log; the log writer owns it from here on.
    pub log: RecordLog,
    /// The memory that all deltas share.
    pub budget: Arc<DeltaBudget>,
    /// The transport to the other nodes.
    pub outbox: Arc<dyn Outbox>,
    /// The cell in which group 0's map is published.
    pub map: MapCell,
    /// The queue of the snapshots that the node has to send.
    pub snapshots: mpsc::Sender<SnapshotOrder>,
    /// The metrics of the engine.
    pub metrics: Arc<EngineMetrics>,
    /// Ends the process after a failure of the storage.
    pub fatal: FatalHook,
    /// How long a barrier may take before the disk counts as hung, which is such a failure:
    /// [`crate::BARRIER_MAX`], but in tests.
    pub barrier_max: Duration,
}

/// The handle of the engine; its methods may be called from any thread, and block only where they
/// say so.
pub struct Engine {
    node: NodeId,
    seed: u64,
    raft: RaftConfig,
    clock: Clock,
    loops: Vec<Arc<Turns>>,
    log: Arc<Inbox<LogInput>>,
    progress: Arc<LogProgress>,
    pub(super) processors: Arc<Processors>,
    fatal: FatalHook,
    apply: Arc<ApplyPool>,
    checkpoints: Arc<CheckpointControl>,
    shards: Arc<Shards>,
    staged: Arc<Staged>,
    threads: Mutex<Threads>,
    /// Looks for as long as the engine is there, beyond [`Engine::stop`].
    watchdog: Watchdog,
}

#[derive(Default)]
struct Threads {
    checkpointer: Option<JoinHandle<()>>,
    loops: Vec<JoinHandle<()>>,
    apply: Vec<JoinHandle<()>>,
    log: Option<JoinHandle<()>>,
}

impl Engine {
    /// Starts the threads. There are no replicas yet.
    ///
    /// # Errors
    /// The system did not start a thread.
    pub fn start(parts: Parts) -> io::Result<Arc<Engine>> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        // More loops would only take cores from the threads that the loops feed.
        let loop_count = (cores / 2).clamp(1, 4);
        let apply_count = (cores / 2).clamp(1, 4);
        let queue_bytes = parts.limits.request_queue as usize / loop_count;
        let (log, apply) =
            (Arc::new(Inbox::new(usize::MAX)), Arc::new(ApplyPool::new(apply_count)));
        let processors = Arc::<Processors>::default();
        let liveness = Arc::new(Mutex::new(Liveness::new(&parts.raft, parts.seed)));
        let event_loop = |number| EventLoop {
            node: parts.node,
            clock: Clock,
            log: log.clone(),
            log_max: parts.limits.log_group,
            retained_max: parts.limits.log_node / 4 / loop_count as u64,
            outbox: parts.outbox.clone(),
            processors: processors.clone(),
            liveness: liveness.clone(),
            out: Outputs::new(
                number,
                apply.clone(),
                parts.snapshots.clone(),
                parts.metrics.clone(),
            ),
            state: State::default(),
        };
        let loops = (0..loop_count).map(event_loop);
        let loops = loops.map(|each| Arc::new(Turns::new(queue_bytes, Clock, each))).collect();
        let progress = Arc::<LogProgress>::default();
        let syncs = parts.log.database().syncs().clone();
        let engine = Arc::new(Engine {
            node: parts.node,
            seed: parts.seed,
            raft: parts.raft.clone(),
            clock: Clock,
            loops,
            log,
            progress,
            processors,
            fatal: parts.fatal,
            apply,
            checkpoints: Arc::default(),
            shards: Arc::default(),
            staged: Arc::default(),
            threads: Mutex::default(),
            watchdog: Watchdog::start(syncs, parts.barrier_max, parts.fatal)?,
        });
        engine.start_threads(parts)?;
        Ok(engine)
    }

    fn start_threads(&self, parts: Parts) -> io::Result<()> {
        let fatal = parts.fatal;
        let mut threads = self.threads.lock();
        let sled = parts.log.database().clone();
        for (number, turns) in self.loops.iter().cloned().enumerate() {
            threads.loops.push(spawn(&format!("engine-{number}"), move || turns.run())?);
        }
        for (number, inbox) in self.apply.inboxes().enumerate() {
            let thread = ApplyThread {
                inbox: inbox.clone(),
                budget: parts.budget.clone(),
                map: parts.map.clone(),
                staged: self.staged.clone(),
                metrics: parts.metrics.clone(),
                fatal: parts.fatal,
                answers: Default::default(),
                appliers: Default::default(),
            };
            threads.apply.push(spawn(&format!("apply-{number}"), move || thread.run())?);
        }
        // The log that a start has opened is durable.
        self.progress.set_durable(parts.log.last_sequence());
        let writer = LogWriter {
            log: parts.log,
            inbox: self.log.clone(),
            loops: self.loops.clone(),
            outbox: parts.outbox,
            progress: self.progress.clone(),
            processors: self.processors.clone(),
            syncs: sled.syncs().clone(),
            metrics: parts.metrics.clone(),
            bugs: parts.raft.bugs,
            is_shared: false,
        };
        threads.log = Some(spawn("log-writer", move || {
            if let Err(error) = writer.run() {
                fatal.end(&error);
            }
        })?);
        let checkpointer = Checkpointer {
            control: self.checkpoints.clone(),
            shards: self.shards.clone(),
            budget: parts.budget,
            limits: parts.limits,
            fatal: parts.fatal,
            apply: self.apply.clone(),
            loops: self.loops.clone(),
            metrics: parts.metrics,
            progress: self.progress.clone(),
            disk: sled.disk().clone(),
            engine: sled,
        };
        threads.checkpointer = Some(spawn("checkpointer", move || checkpointer.run())?);
        Ok(())
    }

    /// Adds a replica, given its state and its recovered part of the log. With `scrub` it votes and
    /// appends, but applies and serves only after [`Engine::finish_scrub`].
    ///
    /// # Errors
    /// Log and state do not fit together, or do not decode.
    pub fn add(
        &self,
        store: ShardStore,
        recovered: Option<RecoveredGroup>,
        scrub: bool,
    ) -> Result<Arc<Shard>, OpenReplicaError> {
        let machine = load_machine(&store)?;
        self.start_replica(store, machine, recovered, scrub)
    }

    /// Adds the child of a split or a merge. Calls wait for it, so its session rows are not read
    /// again.
    ///
    /// # Errors
    /// As [`Engine::add`].
    pub fn add_child(
        &self,
        store: ShardStore,
        sessions: &[(RowKey, Bytes)],
    ) -> Result<Arc<Shard>, OpenReplicaError> {
        let machine = load_shard_machine(&store, sessions.iter().cloned().map(Ok))?;
        self.start_replica(store, machine, None, false)
    }

    fn start_replica(
        &self,
        store: ShardStore,
        machine: StateMachine,
        recovered: Option<RecoveredGroup>,
        scrub: bool,
    ) -> Result<Arc<Shard>, OpenReplicaError> {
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
        let raft = Raft::new(self.raft.clone(), group, replica, seed, restored, now)?;
        let (range, epoch) = (header.range, header.shard_epoch);
        let shard = Arc::new(Shard::new(group, replica, range, epoch, store.reader()));
        shard.set_seal(machine.seal());
        let engine_loop = self.engine_loop(group).clone();
        let applier = Applier {
            shard: shard.clone(),
            store,
            machine,
            engine_loop: engine_loop.clone(),
            fatal: self.fatal,
            stopped: false,
            held: scrub.then(Vec::new),
        };
        shard.set_scrubbing(scrub);
        self.apply.push(group, ApplyInput::Add(Box::new(applier)));
        engine_loop.complete(Input::Add(Box::new(Group::new(raft, shard.clone()))));
        // Here and not in the loop: the next caller must find the replica, or it would create it
        // again. Requests made from now on reach the loop after the replica itself.
        self.shards.insert(&shard);
        info!(shard = group.0, replica = replica.id.0, "replica: opened");
        Ok(shard)
    }

    /// Ends a replica, whether it was added or only has a log, and frees that log. Its end must be
    /// durable elsewhere. Blocks until no report of its writes can meet a successor.
    pub fn remove(&self, group: GroupId, replica: ReplicaId) {
        let (done, ended) = oneshot::channel();
        if self.shards.get(group).is_some_and(|shard| shard.replica.id == replica) {
            self.shards.remove(group);
            self.engine_loop(group).complete(Input::Remove(group, done));
        } else {
            self.log.complete(LogInput::Forget { group, replica, done });
        }
        // The answer is that the sender is dropped.
        let _ = ended.blocking_recv();
    }

    /// Takes the next step of a move, if this node leads its group.
    pub async fn reshape(&self, group: GroupId, order: Reshape) -> Reshaped {
        let (reply, stage) = oneshot::channel();
        self.engine_loop(group).complete(Input::Reshape(group, Box::new(order), reply));
        match stage.await.unwrap_or(Reshaped::Late) {
            // A later leader may have made the move after all.
            Reshaped::Undone if self.confirm_leader(group).await != Some(order.term) => {
                Reshaped::Late
            }
            stage => stage,
        }
    }

    /// Waits until a quorum has confirmed that this node leads a group, and all that was committed
    /// by then is applied. Returns the term; `None` if it does not lead.
    pub async fn confirm_leader(&self, group: GroupId) -> Option<Term> {
        let shard = self.shards.get(group)?;
        let before = Some(shard.leadership()).filter(|now| now.is_leader)?;
        let (grant, granted) = oneshot::channel();
        self.read(ReadRequest { group, by_lease: false, grant }).then_some(())?;
        let Ok(ReadGrant::Ready(index)) = granted.await else { return None };
        shard.gate.wait(index).await;
        (shard.leadership() == before).then_some(before.term)
    }

    fn engine_loop(&self, group: GroupId) -> &Arc<Turns> {
        &self.loops[group.0 as usize % self.loops.len()]
    }

    /// Proposes a command.
    ///
    /// # Errors
    /// The proposal, not queued because the loop's queue is full or closed.
    pub fn propose(&self, proposal: Proposal) -> Result<(), Box<Proposal>> {
        let turns = self.engine_loop(proposal.group);
        turns.offer_proposal(Input::Propose(proposal)).map_err(|refused| match refused {
            Refused::Full(Input::Propose(proposal)) | Refused::Closed(Input::Propose(proposal)) => {
                Box::new(proposal)
            }
            _ => unreachable!("a refused input comes back as it was offered"),
        })
    }

    /// Begins a linearizable read; false when the loop's queue is full or closed.
    #[must_use]
    pub fn read(&self, read: ReadRequest) -> bool {
        self.engine_loop(read.group).offer_read(Input::Read(read)).is_ok()
    }

    /// Delivers messages of a peer. Messages that find the queue full are dropped, as on a network;
    /// a caller that can wait awaits [`Engine::room`] first.
    pub fn deliver(&self, envelopes: Vec<Envelope>) {
        if self.loops.len() == 1 {
            let _ = self.loops[0].offer_urgent(Input::Messages(envelopes));
            return;
        }
        let mut by_loop: Vec<Vec<Envelope>> = vec![Vec::new(); self.loops.len()];
        for envelope in envelopes {
            by_loop[envelope.group.0 as usize % self.loops.len()].push(envelope);
        }
        for (inbox, envelopes) in self.loops.iter().zip(by_loop) {
            if !envelopes.is_empty() {
                let _ = inbox.offer_urgent(Input::Messages(envelopes));
            }
        }
    }

    /// A future that resolves once no loop's queue is full; `None` if none is full now.
    #[must_use]
    pub fn room(&self) -> Option<BoxFuture<'static, ()>> {
        let full: Vec<_> = self.loops.iter().filter(|inbox| !inbox.has_room()).cloned().collect();
        if full.is_empty() {
            return None;
        }
        Some(Box::pin(async move {
            for inbox in full {
                inbox.room().await;
            }
        }))
    }

    /// Reports that a bulk message was dropped before it was sent: the core probes again.
    pub fn bulk_dropped(&self, group: GroupId, to: ReplicaId) {
        self.engine_loop(group).complete(Input::BulkDropped { group, to });
    }

    /// Reports that the process of a peer has ended: groups that it led elect immediately.
    pub fn peer_refused(&self, node: NodeId) {
        for inbox in &self.loops {
            inbox.complete(Input::PeerRefused(node));
        }
    }

    /// Reports that a snapshot that ends at `last` is about to be sent: the log after it is kept
    /// for its receiver. Returns whether that still needs it; if not, it is not sent.
    pub async fn snapshot_begins(
        &self,
        group: GroupId,
        to: ReplicaId,
        session: ReplicationSession,
        last: Index,
    ) -> bool {
        let (needed, is_needed) = oneshot::channel();
        let input = Input::SnapshotBegins { group, to, session, last, needed };
        self.engine_loop(group).complete(input);
        // Without an answer the loop has ended, and the node with it.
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
        self.engine_loop(group).complete(Input::SnapshotSent { group, to, session, ok });
    }

    /// Reports that a snapshot was received in full: it waits in `staged` while the core decides.
    pub fn snapshot_received(&self, envelope: Envelope) {
        debug_assert!(matches!(envelope.message, Message::InstallSnapshot { .. }));
        self.engine_loop(envelope.group).complete(Input::Messages(vec![envelope]));
    }

    /// Ends the scrub for which a replica waited: if it is sound, it applies and serves from now
    /// on.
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
    pub fn staged(&self) -> &Arc<Staged> {
        &self.staged
    }

    /// Makes a replica start an election now. Safe at any time: votes decide.
    pub fn campaign(&self, group: GroupId) {
        self.engine_loop(group).complete(Input::Campaign(group));
    }

    /// Starts a leadership transfer; the answer says whether it was started.
    pub fn transfer(
        &self,
        group: GroupId,
        to: ReplicaId,
    ) -> oneshot::Receiver<Result<(), TransferError>> {
        let (done, started) = oneshot::channel();
        self.engine_loop(group).complete(Input::Transfer { group, to, done });
        started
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

    /// Ends the process for a fatal storage error that a caller got.
    pub fn fail(&self, error: &StorageError) -> ! {
        self.fatal.end(error)
    }

    /// The replicas of this node.
    #[must_use]
    pub fn shards(&self) -> &Arc<Shards> {
        &self.shards
    }

    /// The progress of the log writer.
    #[must_use]
    pub fn log_progress(&self) -> &LogProgress {
        &self.progress
    }

    /// How long the write or sync of the data directory that takes longest has been under way, as
    /// the watchdog counts it; 0 if none takes a quarter of a second.
    #[must_use]
    pub fn disk_busy_for(&self) -> Duration {
        self.watchdog.disk_busy_for()
    }

    /// The longest time since the last iteration of any loop.
    #[must_use]
    pub fn idle_for(&self) -> Duration {
        let now = self.clock.now().0;
        let behind = self.loops.iter().map(|turns| match turns.last() {
            // No turn yet: the loop is being started.
            0 => 0,
            last => now.saturating_sub(last),
        });
        Duration::from_millis(10 * behind.max().unwrap_or(0))
    }

    /// Bytes queued for the loops.
    #[must_use]
    pub fn queued_bytes(&self) -> u64 {
        self.loops.iter().map(|turns| turns.queued_bytes() as u64).sum()
    }

    /// Stops in order: checkpoints all shards, closes the log, ends all threads. Blocks until done.
    pub fn stop(&self) {
        let mut threads = self.threads.lock();
        // The checkpointer needs the apply threads and the loops, so it ends first.
        self.checkpoints.stop();
        join(threads.checkpointer.take());
        for inbox in &self.loops {
            inbox.complete(Input::Stop);
        }
        join(threads.loops.drain(..));
        self.apply.stop();
        join(threads.apply.drain(..));
        self.log.complete(LogInput::Close);
        join(threads.log.take());
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(run)
        .map_err(|error| io::Error::new(error.kind(), format!("cannot start {name}: {error}")))
}

fn join(threads: impl IntoIterator<Item = JoinHandle<()>>) {
    for thread in threads {
        // A panic in a thread has ended the process already.
        let _ = thread.join();
    }
}
