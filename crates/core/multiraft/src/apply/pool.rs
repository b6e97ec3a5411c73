//! The threads that apply committed entries, respond to proposers and wake waiting readers.
//!
//! Each group belongs to one thread, so its state has a single writer and needs no lock. That
//! thread only freezes and finishes checkpoints; [`super::checkpointer`] writes them.

pub(crate) mod applier;
pub(crate) mod repair;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use fnv::FnvHashMap;
use quorate_raft::{EntryKind, GroupId, Index, Install, LogId, ReplicationSession, SnapshotMeta};
use quorate_storage::{
    CheckpointJob, DeltaBudget, DeltaLevel, FinishedCheckpoint, Installer, SnapshotSource,
    StorageError,
};
use tokio::sync::oneshot;
use tracing::warn;

use self::applier::{Applier, Freeze, ResponseBatch, publish_map};
use self::repair::RepairStep;
use crate::apply::map_cell::MapCell;
use crate::error::{InstallError, ScrubError};
use crate::mailbox::combiner::Combiner;
use crate::mailbox::inbox::{Inbox, Weighted};
use crate::mailbox::input::Input;
use crate::metrics::EngineMetrics;
use crate::panic_guard::guarded;
use crate::replica::group::CommittedEntry;
use crate::replica::handle::damage::StateDamage;
use crate::replica::snapshots::StagedSnapshots;
use crate::work_timer::{Timing, WorkTimer};

/// The inputs of an apply thread.
pub(crate) enum ApplyInput {
    /// Register a replica.
    Add(Box<Applier>),
    /// Remove a replica and drop its queued inputs.
    Remove(GroupId),
    /// Committed entries, in order.
    Entries { group: GroupId, entries: Vec<CommittedEntry> },
    /// Replace the state by a received snapshot.
    Install { group: GroupId, install: Install },
    /// The core has handled a received snapshot. If it is still staged, the core does not want it.
    Decided { group: GroupId, session: ReplicationSession, commit: Index },
    /// The result of the startup scrub.
    Scrubbed { group: GroupId, outcome: Result<(), ScrubError> },
    /// Begin a checkpoint; the reply is `None` when there is nothing to write.
    Freeze { group: GroupId, freeze: Freeze, reply: oneshot::Sender<Option<CheckpointJob>> },
    /// A checkpoint is durable; the reply is the log position that it covers.
    Finish { group: GroupId, finished: Box<FinishedCheckpoint>, reply: oneshot::Sender<LogId> },
    /// A checkpoint has failed, and may be repeated.
    RetryCheckpoint(GroupId),
    /// A job on another thread has panicked: the replica stops.
    Damaged { group: GroupId, why: String },
    /// Take a step of a repair, and then drop `done`.
    Repair { group: GroupId, step: RepairStep, done: oneshot::Sender<()> },
    /// Start receiving a snapshot into a new, still invisible generation.
    BeginInstall {
        group: GroupId,
        meta: SnapshotMeta,
        reply: oneshot::Sender<Result<Installer, InstallError>>,
    },
    /// Pin the last checkpoint to send it as a snapshot.
    Pin { group: GroupId, reply: oneshot::Sender<Result<SnapshotSource, StorageError>> },
    /// Memory was released, so parked inputs may fit in the delta budget.
    Resume,
    /// Waits in the queue as entries do, to measure their delay.
    Probe(Timing),
    /// Exit after handling the earlier inputs.
    Stop,
}

impl ApplyInput {
    /// Returns the group if this input must wait while the delta budget is exhausted.
    fn parked_for(&self) -> Option<GroupId> {
        match self {
            Self::Entries { group, .. }
            | Self::Install { group, .. }
            | Self::Decided { group, .. } => Some(*group),
            _ => None,
        }
    }
}

impl Weighted for ApplyInput {
    fn weight(&self) -> usize {
        // The queue needs no limit: the core submits at most `max_committed_bytes` per group.
        1
    }
}

impl Wake for Inbox<ApplyInput> {
    fn wake(self: Arc<Self>) {
        self.complete(ApplyInput::Resume);
    }
}

/// A handle to the apply threads.
pub(crate) struct ApplyPool {
    threads: Vec<Arc<Inbox<ApplyInput>>>,
    probes: WorkTimer,
}

impl ApplyPool {
    pub(crate) fn new(threads: usize) -> Self {
        let inbox = || Arc::new(Inbox::new(usize::MAX));
        Self { threads: (0..threads).map(|_| inbox()).collect(), probes: WorkTimer::default() }
    }

    /// Returns the delay of the slowest thread's probe, and sends new ones if all have arrived.
    pub(crate) fn sample_delay(&self) -> Duration {
        let delay = self.probes.sample();
        if self.probes.is_idle_for(Duration::ZERO) {
            self.threads.iter().for_each(|it| it.complete(ApplyInput::Probe(self.probes.start())));
        }
        delay
    }

    fn thread(&self, group: GroupId) -> usize {
        group.0 as usize % self.threads.len()
    }

    pub(crate) fn push(&self, group: GroupId, input: ApplyInput) {
        self.threads[self.thread(group)].complete(input);
    }

    /// Pushes the inputs of several groups, and wakes each thread once.
    pub(crate) fn push_all(&self, inputs: &mut Vec<(GroupId, ApplyInput)>) {
        for (number, thread) in self.threads.iter().enumerate() {
            if !inputs.is_empty() {
                let batch = inputs.extract_if(.., |(group, _)| self.thread(*group) == number);
                thread.complete_all(batch.map(|(_, input)| input));
            }
        }
    }

    pub(crate) fn inboxes(&self) -> impl Iterator<Item = &Arc<Inbox<ApplyInput>>> {
        self.threads.iter()
    }

    pub(crate) fn stop(&self) {
        for inbox in &self.threads {
            inbox.complete(ApplyInput::Stop);
        }
    }
}

pub(crate) struct ApplyThread {
    pub(crate) inbox: Arc<Inbox<ApplyInput>>,
    pub(crate) budget: Arc<DeltaBudget>,
    pub(crate) map: MapCell,
    pub(crate) staged: Arc<StagedSnapshots>,
    pub(crate) metrics: Arc<EngineMetrics>,
    pub(crate) appliers: FnvHashMap<GroupId, Box<Applier>>,
    pub(crate) responses: ResponseBatch,
    /// The loops with queued reports of applied entries. One iteration handles all of a batch.
    pub(crate) unflushed: Vec<Arc<Combiner>>,
}

impl ApplyThread {
    /// Runs until stopped.
    pub(crate) fn run(mut self) {
        let mut inputs = Vec::new();
        // Inputs held back while the deltas are at twice their budget. Control inputs bypass them,
        // because the checkpoint that frees memory needs this thread.
        let mut parked: VecDeque<ApplyInput> = VecDeque::new();
        loop {
            self.receive(&mut inputs, !parked.is_empty());
            let mut stop = false;
            for input in inputs.drain(..) {
                match input {
                    ApplyInput::Stop => stop = true,
                    ApplyInput::Probe(_) => parked.push_back(input),
                    _ if input.parked_for().is_some() => parked.push_back(input),
                    ApplyInput::Remove(group) => {
                        parked.retain(|input| input.parked_for() != Some(group));
                        self.handle(input);
                    }
                    control => self.handle(control),
                }
            }
            while self.budget.level() < DeltaLevel::Double {
                let Some(input) = parked.pop_front() else { break };
                self.handle(input);
            }
            // A paused replica only holds its entries, and its repair may be what frees memory.
            let is_paused = |input: &ApplyInput| {
                let applier = input.parked_for().and_then(|group| self.appliers.get(&group));
                applier.is_some_and(|applier| applier.machine.is_none())
            };
            if parked.iter().any(is_paused) {
                let of_paused: VecDeque<ApplyInput>;
                (of_paused, parked) = parked.into_iter().partition(is_paused);
                of_paused.into_iter().for_each(|input| self.handle(input));
            }
            self.flush();
            if stop {
                return;
            }
        }
    }

    fn flush(&mut self) {
        self.responses.flush();
        self.unflushed.drain(..).for_each(|event_loop| event_loop.flush());
    }

    /// Blocks until there are inputs or, if it `needs_memory`, until some is released.
    fn receive(&self, inputs: &mut Vec<ApplyInput>, needs_memory: bool) {
        let mut released = pin!(self.budget.released());
        let can_resume = needs_memory && {
            let waker = Waker::from(self.inbox.clone());
            released.as_mut().poll(&mut Context::from_waker(&waker)).is_ready()
                || self.budget.level() < DeltaLevel::Double
        };
        self.inbox.drain(inputs, Duration::from_secs(if can_resume { 0 } else { 3600 }));
    }

    fn handle(&mut self, input: ApplyInput) {
        if !matches!(input, ApplyInput::Entries { .. }) {
            // Other inputs may block on a disk sync.
            self.flush();
        }
        match input {
            ApplyInput::Add(applier) => self.add(applier),
            ApplyInput::Remove(group) => drop(self.appliers.remove(&group)),
            ApplyInput::Entries { group, entries } => self.apply(group, entries),
            ApplyInput::Install { group, install } => self.install(group, &install),
            ApplyInput::Decided { group, session, commit } => self.decided(group, session, commit),
            ApplyInput::Scrubbed { group, outcome } => self.finish_scrub(group, outcome),
            ApplyInput::Freeze { group, freeze, reply } => {
                let job = self.appliers.get_mut(&group).and_then(|applier| applier.freeze(freeze));
                // The checkpointer may have exited; the entries are then replayed on restart.
                let _ = reply.send(job);
            }
            ApplyInput::Finish { group, finished, reply } => {
                if let Some(applier) = self.appliers.get_mut(&group) {
                    let through = applier.store.finish(*finished);
                    applier.publish();
                    let _ = reply.send(through);
                }
            }
            ApplyInput::RetryCheckpoint(group) => {
                if let Some(applier) = self.appliers.get_mut(&group) {
                    applier.store.retry_checkpoint();
                    applier.publish();
                }
            }
            ApplyInput::Repair { group, step, done } => {
                self.repair(group, step);
                drop(done);
            }
            ApplyInput::Damaged { group, why } => {
                if let Some(applier) = self.appliers.get_mut(&group) {
                    applier.stop(&why);
                }
            }
            ApplyInput::BeginInstall { group, meta, reply } => {
                let applier = self.appliers.get(&group).ok_or(InstallError::NoReplica(group));
                let _ = reply.send(applier.and_then(|applier| applier.begin_install(meta)));
            }
            ApplyInput::Pin { group, reply } => {
                let applier = self.appliers.get(&group);
                if let Some(applier) = applier.filter(|it| !it.shard.is_scrubbing()) {
                    let _ = reply.send(applier.store.pin_snapshot());
                }
            }
            ApplyInput::Probe(timing) => drop(timing),
            ApplyInput::Resume => {}
            ApplyInput::Stop => unreachable!("the thread ends before it handles a stop"),
        }
    }

    fn add(&mut self, applier: Box<Applier>) {
        applier.machine.iter().for_each(|machine| publish_map(machine, &self.map));
        applier.publish();
        let group = applier.shard.group;
        let before = self.appliers.insert(group, applier);
        assert!(before.is_none(), "group {group} was added twice");
    }

    fn apply(&mut self, group: GroupId, entries: Vec<CommittedEntry>) {
        let Some(applier) = self.appliers.get_mut(&group) else { return };
        if applier.stopped {
            // This drops the response channels, so the proposers see an unknown outcome.
            return;
        }
        if applier.held.is_empty() {
            applier.held = entries.into();
        } else {
            applier.held.extend(entries);
        }
        if applier.shard.state_damage() == Some(StateDamage::Whole) && applier.machine.is_some() {
            applier.pause();
        }
        if applier.machine.is_none() || applier.shard.is_scrubbing() {
            return;
        }
        let (started, count) = (Instant::now(), applier.held.len());
        let commands = applier.held.iter().filter(|it| it.entry.kind == EntryKind::Command).count();
        applier.shard.stats.commands.fetch_add(commands as u64, Ordering::Relaxed);
        // A panic means that this replica cannot apply an entry. Stop only the replica, so that
        // healthy shards keep running.
        let applied = guarded(|| applier.apply_held(&self.map, &mut self.responses));
        match applied {
            Ok(Ok(Some(last))) => {
                applier.event_loop.complete_later(Input::Applied(group, last));
                if !self.unflushed.iter().any(|known| Arc::ptr_eq(known, &applier.event_loop)) {
                    self.unflushed.push(applier.event_loop.clone());
                }
            }
            Ok(Ok(None)) => {}
            Ok(Err(error)) => applier.fail(&error),
            Err(panicked) => applier.stop(&panicked.to_string()),
        }
        applier.publish();
        self.metrics.apply_seconds.observe_duration(started.elapsed());
        self.metrics.apply_batch_entries.observe(count as u64);
    }

    fn finish_scrub(&mut self, group: GroupId, outcome: Result<(), ScrubError>) {
        // Otherwise a snapshot has since replaced the scrubbed state.
        let applier = self.appliers.get_mut(&group).filter(|it| it.shard.is_scrubbing());
        let Some(applier) = applier else { return };
        match outcome {
            Ok(()) => {}
            // The scrub ended early, and only a read of a table notices a missing row.
            Err(ScrubError::Storage(error)) if !applier.store.is_in_tables() => {
                applier.shard.set_state_damage(StateDamage::Whole, &error);
            }
            Err(ScrubError::Storage(error)) => applier.shard.report(&error),
            Err(error) => applier.stop(&error.to_string()),
        }
        applier.shard.set_scrubbing(false);
        self.apply(group, Vec::new());
    }

    fn install(&mut self, group: GroupId, install: &Install) {
        let Some(applier) = self.appliers.get_mut(&group) else { return };
        let outcome = match self.staged.take(group, install.session) {
            Some(installer) => applier.install(installer, &self.map, &self.metrics),
            None => Err(InstallError::Superseded),
        };
        match outcome {
            Ok(()) => {
                applier.held.clear();
                applier.event_loop.complete(Input::Installed(group, install.meta.clone()));
            }
            Err(error) => {
                warn!(shard = group.0, %error, "snapshot: not installed");
                applier.event_loop.complete(Input::InstallFailed(group));
            }
        }
    }
}
