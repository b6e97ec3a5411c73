//! Applies entries and snapshots to one replica, and publishes the results.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_bugs::{CrashPoint, crash_point};
use quorate_raft::{Index, LogId, Membership, SnapshotMeta};
use quorate_state_machine::leases::LeaseHints;
use quorate_state_machine::{AppliedEntry, ApplyError, Map, StateMachine};
use quorate_storage::{CheckpointJob, Installer, ShardStore};
use tokio::sync::oneshot;
use tracing::{error, info};

use crate::ReplicaHandle;
use crate::apply::map_cell::MapCell;
use crate::error::InstallError;
use crate::fatal::FatalHook;
use crate::mailbox::combiner::Combiner;
use crate::metrics::EngineMetrics;
use crate::replica::group::CommittedEntry;
use crate::replica::handle::damage::StateDamage;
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

    pub(super) fn flush(&mut self) {
        self.since = None;
        self.waiting.drain(..).for_each(|(to, outcome)| respond_all(to, outcome));
    }
}

/// [`ShardStore::freeze`] or [`ShardStore::freeze_to_compact`].
pub(crate) type Freeze = fn(&mut ShardStore) -> Option<CheckpointJob>;

/// A replica's state machine and store, owned by its apply thread.
pub(crate) struct Applier {
    pub(crate) shard: Arc<ReplicaHandle>,
    pub(crate) store: ShardStore,
    /// `None` while the replica is paused.
    pub(crate) machine: Option<StateMachine>,
    pub(crate) event_loop: Arc<Combiner>,
    pub(crate) fatal: FatalHook,
    /// Set when the replica cannot apply any more; further entries are dropped.
    pub(crate) stopped: bool,
    /// Committed entries that are not applied yet, as while the replica is scrubbed or paused.
    pub(crate) held: VecDeque<CommittedEntry>,
}

impl Applier {
    /// Applies the held entries in order and returns the last applied index. One that fails stays.
    pub(super) fn apply_held(
        &mut self,
        map: &MapCell,
        responses: &mut ResponseBatch,
    ) -> Result<Option<Index>, ApplyError> {
        let Self { shard, store, machine: Some(machine), held, .. } = self else { return Ok(None) };
        let (mut last, mut newest) = (None, None);
        while let Some(CommittedEntry { entry, .. }) = held.front() {
            let (at, log_time) = (entry.id(), entry.stamp);
            if at.index <= store.applied().index {
                // Already covered by an installed snapshot. The core still expects it to be
                // reported as applied.
                last = Some(at.index);
                held.pop_front();
                continue;
            }
            let mut transaction = store.begin(at, log_time);
            let result = match machine.apply_entry(entry, &mut transaction)? {
                AppliedEntry::Noop => None,
                AppliedEntry::Membership(membership) => {
                    crash_point(crash_point_for(&membership));
                    transaction.set_membership(membership);
                    None
                }
                AppliedEntry::Command(result) => Some(result),
            };
            shard.set_seal(machine.seal());
            transaction.commit();
            // Publish before any proposer or reader can observe the entry.
            publish_map(machine, map);
            (last, newest) = (Some(at.index), Some((at, log_time)));
            if let Some((CommittedEntry { answers, .. }, answer)) = held.pop_front().zip(result) {
                let voters = store.membership().incoming().len() as u32;
                responses.add(answers, ProposalOutcome::Applied { at, log_time, answer, voters });
            }
            if responses.is_overdue() {
                publish_watermark(machine, shard, at, log_time);
                responses.flush();
            }
        }
        // Otherwise an idle shard would keep the memory of its last batch.
        *held = VecDeque::new();
        if let Some((at, log_time)) = newest {
            publish_watermark(machine, shard, at, log_time);
        }
        if let Some(index) = last {
            shard.applied_index.advance(index);
        }
        Ok(last)
    }

    /// Replaces the state, which also repairs it.
    pub(super) fn install(
        &mut self,
        installer: Installer,
        map: &MapCell,
        metrics: &EngineMetrics,
    ) -> Result<(), InstallError> {
        let installed = match installer.finish() {
            Ok(installed) => installed,
            Err(error) if error.is_fatal() => self.fatal.exit(&error),
            Err(error) => return Err(error.into()),
        };
        crash_point(CrashPoint::SnapshotInstalled);
        self.store.adopt(installed);
        let (shard, index) = (self.shard.group.0, self.store.applied().index);
        match StateMachine::load(&self.store, None) {
            Ok(machine) => {
                publish_map(&machine, map);
                self.set_machine(machine);
                if self.shard.clear_state_damage(StateDamage::Whole) {
                    metrics.replica_repairs.inc();
                    info!(shard, "replica: repaired");
                }
            }
            Err(error @ ApplyError::Storage(_)) => self.fail(&error),
            Err(error) => {
                // The bytes passed their checksums and the digest, so the sender has the same rows.
                self.stop(&error.to_string());
                return Err(InstallError::State(error));
            }
        }
        self.shard.set_scrubbing(false);
        metrics.snapshots_installed.inc();
        info!(shard, index = index.0, "snapshot: installed");
        self.publish();
        Ok(())
    }

    /// Publishes a state machine that was just loaded, and lets the replica serve.
    pub(crate) fn set_machine(&mut self, machine: StateMachine) {
        let (shard, applied) = (&self.shard, self.store.applied());
        shard.set_seal(machine.seal());
        shard.set_watermark(machine.watermark(applied, self.store.log_time()));
        shard.lower_earliest_deadline(0);
        shard.add_lease_hints(LeaseHints { rescan: true, ..LeaseHints::default() });
        shard.applied_index.advance(applied.index);
        shard.set_paused(false);
        self.machine = Some(machine);
    }

    pub(super) fn begin_install(&self, meta: SnapshotMeta) -> Result<Installer, InstallError> {
        match self.store.begin_install(meta) {
            Ok(installer) => Ok(installer),
            Err(error) if error.is_fatal() => self.fatal.exit(&error),
            Err(error) => Err(error.into()),
        }
    }

    /// Starts a checkpoint, even for a stopped replica. Its applied state is intact, since an
    /// aborted transaction leaves no trace, and would otherwise stay in memory.
    pub(super) fn freeze(&mut self, freeze: Freeze) -> Option<CheckpointJob> {
        if self.shard.is_scrubbing() { None } else { freeze(&mut self.store) }
    }

    pub(super) fn stop(&mut self, reason: &str) {
        error!(shard = self.shard.group.0, why = reason, "replica: stopped applying");
        self.stopped = true;
        self.held.clear();
        self.shard.set_damaged(reason);
    }

    pub(super) fn publish(&self) {
        let stats = &self.shard.stats;
        stats.delta_bytes.store(self.store.active_bytes(), Ordering::Relaxed);
        let Some(machine) = &self.machine else { return };
        let sessions = machine.sessions().map_or(0, |table| table.len() as u64);
        stats.sessions.store(sessions, Ordering::Relaxed);
        let keys = machine.idempotency_usage();
        stats.idempotency_bytes.store(keys.bytes, Ordering::Relaxed);
        stats.idempotency_user_bytes.store(keys.principal_bytes, Ordering::Relaxed);
        stats.idempotency_expiry_ms.store(keys.next_expiry_ms, Ordering::Relaxed);
    }
}

pub(super) fn publish_map(machine: &StateMachine, cell: &MapCell) {
    if let Some(map) = machine.map().filter(|map| map.epoch > cell.epoch()) {
        cell.offer(Map::new(map.as_ref().clone()));
    }
}

fn publish_watermark(
    machine: &mut StateMachine,
    shard: &ReplicaHandle,
    applied: LogId,
    log_time: u64,
) {
    // First, so that a write that has waited for the watermark sees the deadlines too.
    if let Some(deadline_ms) = machine.take_earliest_deadline() {
        shard.lower_earliest_deadline(deadline_ms);
    }
    shard.set_watermark(machine.watermark(applied, log_time));
    shard.add_lease_hints(machine.take_lease_hints());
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
    use quorate_raft::{Entry, EntryKind, GroupId, NodeId, Replica, ReplicaId, Term};
    use quorate_storage::{Database, DatabaseOptions, DeltaBudget, ShardInit, ShardSpan};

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
            shard: Arc::new(ReplicaHandle::new(
                group,
                replica,
                ShardSpan::ALL,
                1,
                store.reader(),
                Arc::default(),
            )),
            machine: Some(StateMachine::load(&store, None).expect("a machine")),
            store,
            event_loop: Arc::new(Combiner::stopped()),
            stopped: false,
            held: VecDeque::new(),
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
            applier.held.extend(entries);
            let last = applier
                .apply_held(&MapCell::default(), &mut ResponseBatch::default())
                .expect("they are applied");
            last.map(|last| last.0)
        };
        assert_eq!(reported(1..=3), Some(3));
        // The core counts the entries that it submitted until they are reported, up to a bound.
        assert_eq!(reported(2..=3), Some(3));
        assert_eq!(reported(3..=4), Some(4));
    }
}
