//! The threads that apply committed entries, respond to proposers and wake waiting readers.
//!
//! Each group belongs to one thread, so its state has a single writer and needs no lock. That
//! thread only freezes and finishes checkpoints; [`super::checkpointer`] writes them.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use fnv::FnvHashMap;
use quorate_bugs::{CrashPoint, crash_point};
use quorate_raft::{
    EntryKind, GroupId, Index, Install, LogId, Membership, ReplicationSession, SnapshotMeta,
};
use quorate_state_machine::leases::LeaseHints;
use quorate_state_machine::{AppliedEntry, ApplyError, Map, StateMachine};
use quorate_storage::{
    CheckpointJob, DeltaBudget, DeltaLevel, FinishedCheckpoint, Installer, ShardStore,
    SnapshotSource, StorageError,
};
use tokio::sync::oneshot;
use tracing::{error, info, warn};

use crate::Shard;
use crate::apply::map_cell::MapCell;
use crate::error::{InstallError, ScrubError};
use crate::fatal::FatalHook;
use crate::mailbox::combiner::Combiner;
use crate::mailbox::inbox::{Inbox, Weighted};
use crate::mailbox::input::Input;
use crate::metrics::EngineMetrics;
use crate::panic_guard::guarded;
use crate::replica::group::CommittedEntry;
use crate::replica::snapshots::StagedSnapshots;
use crate::request::{ProposalOutcome, respond_all};

/// Batched responses older than this are sent before the next entry is applied, since applying may
/// read from disk.
const MAX_RESPONSE_DELAY: Duration = Duration::from_millis(2);

/// Responses to applied entries, batched to reduce wake-ups.
#[derive(Default)]
pub(crate) struct ResponseBatch {
    waiting: Vec<(Vec<oneshot::Sender<ProposalOutcome>>, ProposalOutcome)>,
    since: Option<Instant>,
}

impl ResponseBatch {
    fn add(&mut self, waiters: Vec<oneshot::Sender<ProposalOutcome>>, outcome: ProposalOutcome) {
        if !waiters.is_empty() {
            self.waiting.push((waiters, outcome));
            self.since.get_or_insert_with(Instant::now);
        }
    }

    fn is_overdue(&self) -> bool {
        self.since.is_some_and(|since| since.elapsed() >= MAX_RESPONSE_DELAY)
    }

    fn flush(&mut self) {
        self.since = None;
        self.waiting.drain(..).for_each(|(to, outcome)| respond_all(to, outcome));
    }
}

/// [`ShardStore::freeze`] or [`ShardStore::freeze_to_compact`].
pub(crate) type Freeze = fn(&mut ShardStore) -> Option<CheckpointJob>;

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
    /// The core has handled a received snapshot. If it is still staged, it is unwanted.
    Decided { group: GroupId, session: ReplicationSession },
    /// The result of the startup scrub.
    Scrubbed { group: GroupId, outcome: Result<(), ScrubError> },
    /// Begin a checkpoint; the reply is `None` when there is nothing to write.
    Freeze { group: GroupId, freeze: Freeze, reply: oneshot::Sender<Option<CheckpointJob>> },
    /// A checkpoint is durable; the reply is the log position that it covers.
    Finish { group: GroupId, finished: Box<FinishedCheckpoint>, reply: oneshot::Sender<LogId> },
    /// Another thread found that the state cannot be read: the replica stops.
    Damaged { group: GroupId, why: String },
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

/// A replica's state machine and store, owned by its apply thread.
pub(crate) struct Applier {
    pub(crate) shard: Arc<Shard>,
    pub(crate) store: ShardStore,
    pub(crate) machine: StateMachine,
    pub(crate) event_loop: Arc<Combiner>,
    pub(crate) fatal: FatalHook,
    /// Set when the replica cannot apply any more; further entries are dropped.
    pub(crate) stopped: bool,
    /// Entries committed while the state is being scrubbed; `None` once they may be applied.
    pub(crate) held: Option<Vec<CommittedEntry>>,
}

/// A handle to the apply threads.
pub(crate) struct ApplyPool {
    threads: Vec<Arc<Inbox<ApplyInput>>>,
}

impl ApplyPool {
    pub(crate) fn new(threads: usize) -> Self {
        let inbox = || Arc::new(Inbox::new(usize::MAX));
        Self { threads: (0..threads).map(|_| inbox()).collect() }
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
    pub(crate) fatal: FatalHook,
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
            // An install would already have taken the snapshot. Drop an unwanted one here, because
            // that blocks on the disk, and promptly, because it prevents receiving another.
            ApplyInput::Decided { group, session } => drop(self.staged.take(group, session)),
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
                if let Some(applier) = self.appliers.get(&group).filter(|a| a.held.is_none()) {
                    let _ = reply.send(applier.store.pin_snapshot());
                }
            }
            ApplyInput::Resume => {}
            ApplyInput::Stop => unreachable!("the thread ends before it handles a stop"),
        }
    }

    fn add(&mut self, applier: Box<Applier>) {
        applier.publish_map(&self.map);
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
        if let Some(held) = &mut applier.held {
            held.extend(entries);
            return;
        }
        let started = Instant::now();
        let count = entries.len();
        let commands = entries.iter().filter(|it| it.entry.kind == EntryKind::Command).count();
        applier.shard.stats.commands.fetch_add(commands as u64, Ordering::Relaxed);
        // A panic means that this replica cannot apply an entry. Stop only the replica, so that
        // healthy shards keep running.
        let applied = guarded(|| applier.apply_all(entries, &self.map, &mut self.responses));
        match applied {
            Ok(Ok(Some(last))) => {
                applier.event_loop.complete_later(Input::Applied(group, last));
                if !self.unflushed.iter().any(|known| Arc::ptr_eq(known, &applier.event_loop)) {
                    self.unflushed.push(applier.event_loop.clone());
                }
            }
            Ok(Ok(None)) => {}
            Ok(Err(ApplyError::Storage(error))) => self.fatal.exit(&error),
            Ok(Err(error)) => applier.stop(&error.to_string()),
            Err(panicked) => applier.stop(&panicked.to_string()),
        }
        applier.publish();
        self.metrics.apply_seconds.observe_duration(started.elapsed());
        self.metrics.apply_batch_entries.observe(count as u64);
    }

    fn finish_scrub(&mut self, group: GroupId, outcome: Result<(), ScrubError>) {
        let Some(applier) = self.appliers.get_mut(&group) else { return };
        // `None` means that a snapshot has since replaced the scrubbed state.
        let Some(held) = applier.held.take() else { return };
        match outcome {
            Ok(()) => {
                applier.shard.set_scrubbing(false);
                self.apply(group, held);
            }
            Err(error) => applier.stop(&error.to_string()),
        }
    }

    fn install(&mut self, group: GroupId, install: &Install) {
        let Some(applier) = self.appliers.get_mut(&group) else { return };
        let outcome = match self.staged.take(group, install.session) {
            Some(installer) => applier.install(installer),
            None => Err(InstallError::Superseded),
        };
        match outcome {
            Ok(()) => {
                self.metrics.snapshots_installed.inc();
                let last = install.meta.last;
                info!(shard = group.0, index = last.index.0, "snapshot: installed");
                let applier = &self.appliers[&group];
                applier.publish_map(&self.map);
                applier.shard.applied_index.advance(last.index);
                applier.publish();
                applier.event_loop.complete(Input::Installed(group, install.meta.clone()));
            }
            Err(error) => {
                warn!(shard = group.0, %error, "snapshot: not installed");
                applier.event_loop.complete(Input::InstallFailed(group));
            }
        }
    }
}

impl Applier {
    /// Applies entries in order and returns the last applied index.
    fn apply_all(
        &mut self,
        entries: Vec<CommittedEntry>,
        map: &MapCell,
        responses: &mut ResponseBatch,
    ) -> Result<Option<Index>, ApplyError> {
        let (mut last, mut newest) = (None, None);
        for CommittedEntry { entry, answers: waiters } in entries {
            let at = LogId { term: entry.term, index: entry.index };
            if entry.index <= self.store.applied().index {
                // Already covered by an installed snapshot. The core still expects it to be
                // reported as applied.
                last = Some(entry.index);
                continue;
            }
            let mut transaction = self.store.begin(at, entry.stamp);
            let applied = self.machine.apply_entry(&entry, &mut transaction)?;
            let result = match applied {
                AppliedEntry::Noop => None,
                AppliedEntry::Membership(membership) => {
                    crash_point(crash_point_for(&membership));
                    transaction.set_membership(membership);
                    None
                }
                AppliedEntry::Command(result) => Some(result),
            };
            self.shard.set_seal(self.machine.seal());
            transaction.commit();
            // Publish before any proposer or reader can observe the entry.
            self.publish_map(map);
            (last, newest) = (Some(entry.index), Some((at, entry.stamp)));
            if let Some(answer) = result {
                let voters = self.store.membership().incoming().len() as u32;
                let log_time = entry.stamp;
                responses.add(waiters, ProposalOutcome::Applied { at, log_time, answer, voters });
            }
            if responses.is_overdue() {
                self.publish_watermark(at, entry.stamp);
                responses.flush();
            }
        }
        if let Some((at, log_time)) = newest {
            self.publish_watermark(at, log_time);
        }
        if let Some(index) = last {
            self.shard.applied_index.advance(index);
        }
        Ok(last)
    }

    fn install(&mut self, installer: Installer) -> Result<(), InstallError> {
        let installed = match installer.finish() {
            Ok(installed) => installed,
            Err(error) if error.is_fatal() => self.fatal.exit(&error),
            Err(error) => return Err(error.into()),
        };
        crash_point(CrashPoint::SnapshotInstalled);
        self.store.adopt(installed);
        self.held = None;
        self.shard.set_scrubbing(false);
        self.machine = match StateMachine::load(&self.store, None) {
            Ok(machine) => machine,
            Err(ApplyError::Storage(error)) => self.fatal.exit(&error),
            Err(error) => {
                // The bytes passed their checksums and the digest, so the sender has the same rows.
                self.stop(&error.to_string());
                return Err(InstallError::State(error));
            }
        };
        self.shard.set_seal(self.machine.seal());
        self.publish_loaded_state();
        Ok(())
    }

    /// Publishes the watermark of a state that was just opened or installed.
    pub(crate) fn publish_loaded_state(&self) {
        let status = self.shard.reader.status();
        self.shard.set_watermark(self.machine.watermark(status.applied, status.log_time));
        self.shard.lower_earliest_deadline(0);
        self.shard.add_lease_hints(LeaseHints { rescan: true, ..LeaseHints::default() });
    }

    fn publish_watermark(&mut self, applied: LogId, log_time: u64) {
        self.shard.set_watermark(self.machine.watermark(applied, log_time));
        self.shard.add_lease_hints(self.machine.take_lease_hints());
        if let Some(deadline_ms) = self.machine.take_earliest_deadline() {
            self.shard.lower_earliest_deadline(deadline_ms);
        }
    }

    fn begin_install(&self, meta: SnapshotMeta) -> Result<Installer, InstallError> {
        match self.store.begin_install(meta) {
            Ok(installer) => Ok(installer),
            Err(error) if error.is_fatal() => self.fatal.exit(&error),
            Err(error) => Err(error.into()),
        }
    }

    /// Starts a checkpoint, even for a stopped replica. Its applied state is intact, since an
    /// aborted transaction leaves no trace, and would otherwise stay in memory.
    fn freeze(&mut self, freeze: Freeze) -> Option<CheckpointJob> {
        if self.held.is_some() { None } else { freeze(&mut self.store) }
    }

    fn stop(&mut self, reason: &str) {
        error!(shard = self.shard.group.0, why = reason, "replica: stopped applying");
        self.stopped = true;
        self.shard.set_damaged(reason);
    }

    fn publish_map(&self, cell: &MapCell) {
        if let Some(map) = self.machine.map().filter(|map| map.epoch > cell.epoch()) {
            cell.offer(Map::new(map.as_ref().clone()));
        }
    }

    fn publish(&self) {
        let stats = &self.shard.stats;
        stats.delta_bytes.store(self.store.active_bytes(), Ordering::Relaxed);
        let sessions = self.machine.sessions().map_or(0, |table| table.len() as u64);
        stats.sessions.store(sessions, Ordering::Relaxed);
        stats.idempotency_bytes.store(self.machine.idempotency_bytes(), Ordering::Relaxed);
    }
}

/// Returns the crash point for the stage of a move that this membership completes.
fn crash_point_for(members: &Membership) -> CrashPoint {
    match members.replicas().find(|replica| !members.is_voter(replica.id)) {
        _ if members.is_joint() => CrashPoint::JointCommitted,
        Some(_) => CrashPoint::LearnerCommitted,
        None => CrashPoint::VotersCommitted,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_raft::{Entry, Index, Membership, NodeId, Replica, ReplicaId, Term};
    use quorate_storage::{Database, DatabaseOptions, ShardInit, ShardSpan};

    use super::*;

    #[test]
    fn answers_wait_for_each_other_but_not_for_slow_entries() {
        let (mut responses, (waiter, mut outcome)) = (ResponseBatch::default(), oneshot::channel());
        // However long this test takes.
        responses.since = Some(Instant::now() + Duration::from_secs(3600));
        responses.add(vec![waiter], ProposalOutcome::Lost);
        assert!(!responses.is_overdue() && outcome.try_recv().is_err());
        responses.since = Instant::now().checked_sub(MAX_RESPONSE_DELAY);
        assert!(responses.is_overdue());
        responses.flush();
        assert!(outcome.try_recv().is_ok());
    }

    #[test]
    fn entries_that_the_state_already_contains_are_reported_as_applied() {
        let dir = tempfile::tempdir().expect("a directory");
        let sled = Database::open(dir.path(), DatabaseOptions::default()).expect("sled");
        let (group, replica) = (GroupId(1), Replica { id: ReplicaId(1), node: NodeId(1) });
        let init = ShardInit {
            group,
            replica: replica.id,
            membership: Membership::of_voters([replica]),
            span: ShardSpan::ALL,
            shard_epoch: 1,
        };
        let budget = Arc::new(DeltaBudget::new(1 << 20));
        let store = ShardStore::create(&sled, init, budget).expect("a store");
        let mut applier = Applier {
            fatal: FatalHook(|error| panic!("the storage failed: {error}")),
            shard: Arc::new(Shard::new(
                group,
                replica,
                ShardSpan::ALL,
                1,
                store.reader(),
                Arc::default(),
            )),
            machine: StateMachine::load(&store, None).expect("a machine"),
            store,
            event_loop: Arc::new(Combiner::stopped()),
            stopped: false,
            held: None,
        };
        let entry = |index| Entry {
            term: Term(1),
            index: Index(index),
            kind: EntryKind::Noop,
            stamp: index,
            payload: Bytes::new(),
        };
        let mut reported = |indexes: std::ops::RangeInclusive<u64>| {
            let entries =
                indexes.map(|index| CommittedEntry { entry: entry(index), answers: Vec::new() });
            let last = applier
                .apply_all(entries.collect(), &MapCell::default(), &mut ResponseBatch::default())
                .expect("they are applied");
            last.map(|last| last.0)
        };
        assert_eq!(reported(1..=3), Some(3));
        // The core counts the entries that it submitted until they are reported, up to a bound.
        assert_eq!(reported(2..=3), Some(3));
        assert_eq!(reported(3..=4), Some(4));
    }
}
