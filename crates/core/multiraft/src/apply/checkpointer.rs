//! The thread that checkpoints shards, one at a time, to bound delta memory and log size. It also
//! compacts their tables and reclaims disk space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use quorate_raft::{GroupId, Index};
use quorate_storage::{Database, DeltaBudget, Disk, DiskLevel, ShardStore, StorageError};
use tokio::sync::oneshot;
use tracing::debug;

use crate::apply::pool::applier::Freeze;
use crate::apply::pool::{ApplyInput, ApplyPool};
use crate::fatal::FatalHook;
use crate::limits::EngineLimits;
use crate::log_writer::LogProgress;
use crate::mailbox::combiner::Combiner;
use crate::mailbox::input::Input;
use crate::metrics::EngineMetrics;
use crate::panic_guard::guarded;
use crate::replica::handle::{ReplicaHandle, Shards};

/// How often the thread checks whether a checkpoint is due.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often it checks the delta budget while there are writes, which can fill a small one quickly.
const DELTA_INTERVAL: Duration = Duration::from_millis(10);
/// How often all shards are scanned while nothing is written and no reader skips deleted rows.
const QUIET_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two checkpoints of a shard that only serve to speed up its reads.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// Database pages relocated per garbage collection step.
const COLLECTED_PAGES: u64 = 512;
/// While the disk's reserve is in use, deleted rows are removed this often.
const RECLAIM_INTERVAL: Duration = Duration::from_secs(1);
/// A drop in live bytes that justifies shrinking the file again immediately.
const SHRINK_RETRY_BYTES: u64 = 8 << 20;
/// Initial backoff between other attempts to shrink, doubled each time. A retry can succeed because
/// the database may have been busy with other segments.
const SHRINK_PAUSE_MIN: Duration = Duration::from_secs(2);
/// Maximum backoff. Each attempt rewrites a few segments.
const SHRINK_PAUSE_MAX: Duration = Duration::from_secs(1024);
/// Steps without progress after which shrinking stops. More than one, because the database
/// truncates its file asynchronously.
const MAX_FRUITLESS_STEPS: u32 = 3;
/// A shard with changes is checkpointed at least this often, so that a restart replays little.
const CHECKPOINT_AGE_MAX: Duration = Duration::from_secs(300);

/// The last attempt to shrink the file.
#[derive(Debug, Clone, Copy)]
struct ShrinkAttempt {
    at: Instant,
    /// Live bytes at that time.
    live: u64,
    /// The backoff before a retry, unless live bytes drop.
    pause: Duration,
}

impl ShrinkAttempt {
    /// Whether to retry, given the current `live` bytes.
    fn is_due(self, live: u64, now: Instant) -> bool {
        self.has_less(live) || now.duration_since(self.at) >= self.pause
    }

    /// Records an attempt and computes its backoff.
    fn after(earlier: Option<Self>, live: u64, now: Instant) -> Self {
        let fruitless = earlier.filter(|earlier| !earlier.has_less(live));
        let pause = fruitless.map_or(SHRINK_PAUSE_MIN, |last| SHRINK_PAUSE_MAX.min(last.pause * 2));
        Self { at: now, live, pause }
    }

    fn has_less(self, live: u64) -> bool {
        live < self.live.saturating_sub(SHRINK_RETRY_BYTES)
    }
}

/// When each shard was last checkpointed to remove deleted rows that slowed its reads.
#[derive(Debug, Default)]
struct Purges(BTreeMap<GroupId, Instant>);

impl Purges {
    /// Returns the shard that has waited longest, unless its last purge is too recent.
    fn next(&self, slowed: impl Iterator<Item = GroupId>, now: Instant) -> Option<GroupId> {
        let (last, group) = slowed.map(|group| (self.0.get(&group), group)).min()?;
        last.is_none_or(|last| now.duration_since(*last) >= PURGE_INTERVAL).then_some(group)
    }
}

/// Signals the checkpointer to stop.
#[derive(Debug, Default)]
pub(crate) struct CheckpointControl {
    stop: AtomicBool,
    sleep: Mutex<()>,
    wake: Condvar,
}

impl CheckpointControl {
    pub(crate) fn stop(&self) {
        self.stop.store(true, Ordering::SeqCst);
        self.wake.notify_all();
    }

    fn stopped(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }

    fn pause(&self, time: Duration) {
        let mut guard = self.sleep.lock();
        if !self.stopped() {
            self.wake.wait_for(&mut guard, time);
        }
    }
}

pub(crate) struct Checkpointer {
    pub(crate) control: Arc<CheckpointControl>,
    pub(crate) shards: Arc<Shards>,
    pub(crate) budget: Arc<DeltaBudget>,
    pub(crate) limits: EngineLimits,
    pub(crate) fatal: FatalHook,
    pub(crate) apply: Arc<ApplyPool>,
    pub(crate) loops: Vec<Arc<Combiner>>,
    pub(crate) metrics: Arc<EngineMetrics>,
    pub(crate) progress: Arc<LogProgress>,
    pub(crate) disk: Arc<Disk>,
    pub(crate) database: Database,
}

/// Whether the log size calls for a checkpoint, given the bytes of the longest group's log, of all
/// logs, and on disk. Records on disk can be twice as large as the logs, and include dead ones. No
/// checkpoint frees the quarter of the limit that is retained for slow followers.
fn log_needs_checkpoint(limits: &EngineLimits, longest: u64, all: u64, stored: u64) -> bool {
    longest > limits.log_group / 2
        || all > limits.log_node / 2
        || (stored > limits.log_node && all > limits.log_node / 4)
}

/// Whether a checkpoint would shorten the log. That is possible even with an empty delta, since
/// entries may be no-ops or cancel out.
fn is_past_checkpoint(shard: &ReplicaHandle) -> bool {
    shard.reader.applied() > shard.reader.header().applied().index
}

impl Checkpointer {
    /// Checkpoints the shards that are due until it is stopped, then all shards once more.
    pub(crate) fn run(self) {
        let mut last_all = Instant::now();
        let mut last_reclaim = None::<Instant>;
        // The last attempt since the file became worth shrinking.
        let mut last_shrink = None::<ShrinkAttempt>;
        // Shards whose last checkpoint did not complete; the others go first.
        let mut refused = BTreeSet::new();
        let mut quiet = None::<(Instant, [u64; 3])>;
        let mut purges = Purges::default();
        // Until then, the free space in the database's file does not count.
        self.disk.set_live(self.live_bytes());
        while !self.control.stopped() {
            let activity =
                [self.budget.used(), self.progress.stored_bytes(), self.database.skipped_rows()];
            if quiet.is_some_and(|(at, then)| then == activity && at.elapsed() < QUIET_INTERVAL) {
                self.control.pause(POLL_INTERVAL);
                continue;
            }
            quiet = None;
            match self.most_urgent(&refused) {
                Some(group) if self.checkpoint(group) => {}
                Some(group) => {
                    refused.insert(group);
                }
                None => {
                    refused.clear();
                    // One step for each pause, which throttles it.
                    self.shards.all().values().any(|shard| self.compact(shard));
                    self.purge(&mut purges);
                    // Garbage that readers held, and a replaced tree, which goes in steps.
                    self.shards.all().values().for_each(|shard| self.collect_garbage(shard));
                    // Nothing else frees the database's old buffers once writes have stopped.
                    self.database.reclaim_memory();
                    self.pause_while_delta_has_room();
                    quiet = Some((Instant::now(), activity));
                }
            }
            self.disk.set_live(self.live_bytes());
            if self.disk.is_sparse() {
                self.collect();
                quiet = None;
            }
            if self.disk.level() > DiskLevel::Ok
                && last_reclaim.is_none_or(|last| last.elapsed() >= RECLAIM_INTERVAL)
            {
                self.reclaim_space();
                last_reclaim = Some(Instant::now());
                self.disk.set_live(self.live_bytes());
            }
            if self.should_shrink() {
                let due =
                    |live: &u64| last_shrink.is_none_or(|last| last.is_due(*live, Instant::now()));
                if let Some(live) = self.live_bytes().filter(due)
                    && self.shrink(&refused)
                {
                    last_shrink = Some(ShrinkAttempt::after(last_shrink, live, Instant::now()));
                }
            } else {
                last_shrink = None;
            }
            if last_all.elapsed() >= CHECKPOINT_AGE_MAX {
                self.checkpoint_all();
                last_all = Instant::now();
            }
        }
        self.checkpoint_all();
    }

    /// Pauses for one poll, or until writes have taken the delta to where they are throttled.
    fn pause_while_delta_has_room(&self) {
        let started = Instant::now();
        let threshold = self.budget.used().max(self.budget.limit() / 2);
        while started.elapsed() < POLL_INTERVAL
            && self.budget.used() <= threshold
            && !self.control.stopped()
        {
            self.control.pause(DELTA_INTERVAL);
        }
    }

    /// Returns the live bytes in the database, which determine the free space in its file, or
    /// `None` while any shard's are unknown.
    fn live_bytes(&self) -> Option<u64> {
        let mut live = self.progress.engine_bytes();
        for shard in self.shards.all().values() {
            // Nothing is removed from a shard that does not serve.
            let idle =
                || (!shard.is_serving()).then(|| shard.reader.header().applied_state.counts.bytes);
            live += shard.reader.occupied().or_else(idle)?;
        }
        Some(live)
    }

    /// Runs one garbage collection step, short enough not to delay checkpoints.
    fn collect(&self) -> u64 {
        self.database.compact(COLLECTED_PAGES).unwrap_or_else(|error| self.fatal.exit(&error))
    }

    /// Reclaims the space of deleted rows: a checkpoint shortens the log and supersedes the rows,
    /// and a clean job removes them from the tree.
    fn reclaim_space(&self) {
        for (group, shard) in self.shards.all().iter() {
            if is_past_checkpoint(shard) && self.has_space_for(shard) {
                self.checkpoint(*group);
            }
            self.compact(shard);
            self.collect_garbage(shard);
        }
        // Make their pages reusable.
        while self.collect() == COLLECTED_PAGES && !self.control.stopped() {}
    }

    /// Writes a checkpoint that merges tables or converts their layout, if the shard needs one.
    fn compact(&self, shard: &ReplicaHandle) -> bool {
        shard.is_serving()
            && shard.reader.needs_compaction()
            && self.has_space_for(shard)
            && self.write_compaction(shard.group)
    }

    /// Writes a checkpoint of at most one shard whose reads are slowed by deleted rows.
    fn purge(&self, purges: &mut Purges) {
        let all = self.shards.all();
        let slowed = all.values().filter(|shard| {
            shard.is_serving() && shard.reader.is_slowed_by_deletions() && self.has_space_for(shard)
        });
        if let Some(group) = purges.next(slowed.map(|shard| shard.group), Instant::now()) {
            self.write_compaction(group);
            purges.0.retain(|group, _| all.contains_key(group));
            purges.0.insert(group, Instant::now());
        }
    }

    fn write_compaction(&self, group: GroupId) -> bool {
        // The need may pass meanwhile, and whoever awaits a checkpoint still expects one.
        self.write_checkpoint(group, |store| store.freeze_to_compact().or_else(|| store.freeze()))
    }

    /// Removes what the shard's checkpoints have superseded from its tree.
    fn collect_garbage(&self, shard: &ReplicaHandle) {
        let is_open = !shard.is_damaged() && !shard.is_scrubbing();
        if let Some(job) = is_open.then(|| shard.reader.gc_job()).flatten() {
            self.run_job(shard, || job.run());
        }
    }

    /// Runs a job on a shard's tree. A checkpoint that met an unreadable block is repeated without
    /// it. After other damage the frozen layer stays in memory, because readers may still use it.
    fn run_job<T>(
        &self,
        shard: &ReplicaHandle,
        job: impl FnOnce() -> Result<T, StorageError>,
    ) -> Option<T> {
        let group = shard.group;
        match guarded(job) {
            Ok(Ok(done)) => return Some(done),
            Ok(Err(error)) if error.is_fatal() => self.fatal.exit(&error),
            Ok(Err(error)) => {
                shard.report(&error);
                if error.is_transient() || matches!(error, StorageError::Unreadable { .. }) {
                    debug!(shard = group.0, %error, "checkpoint: failed, and will be repeated");
                    self.apply.push(group, ApplyInput::RetryCheckpoint(group));
                }
            }
            Err(panicked) => {
                self.apply.push(group, ApplyInput::Damaged { group, why: panicked.to_string() });
            }
        }
        None
    }

    fn should_shrink(&self) -> bool {
        self.disk.level() > DiskLevel::Ok || self.disk.is_mostly_free()
    }

    /// Shrinks the database file while that makes progress. Returns whether it tried. Unless the
    /// disk is full, it yields to checkpoints other than those of `refused`.
    fn shrink(&self, refused: &BTreeSet<GroupId>) -> bool {
        let (mut shortest, mut fruitless) = (u64::MAX, 0);
        let continues = || {
            self.should_shrink()
                && (self.disk.level() > DiskLevel::Ok || self.most_urgent(refused).is_none())
                && self.disk.may_shrink()
                && !self.control.stopped()
        };
        while fruitless < MAX_FRUITLESS_STEPS && continues() {
            let length = self.database.shrink().unwrap_or_else(|error| self.fatal.exit(&error));
            fruitless = if length < shortest { 0 } else { fruitless + 1 };
            shortest = shortest.min(length);
            while self.disk.is_sparse() && continues() && self.collect() == COLLECTED_PAGES {}
        }
        shortest < u64::MAX
    }

    /// Whether the disk has space to checkpoint the shard. It always does above the last quarter of
    /// the reserve, because the delta budget bounds a checkpoint's size.
    fn has_space_for(&self, shard: &ReplicaHandle) -> bool {
        let delta = shard.stats.delta_bytes.load(Ordering::Relaxed);
        let free = self.disk.space().map_or(u64::MAX, |space| space.free);
        self.disk.level() < DiskLevel::Critical || delta.saturating_mul(4) < free
    }

    fn checkpoint_all(&self) {
        let groups: Vec<GroupId> = self.shards.all().keys().copied().collect();
        for group in groups {
            self.checkpoint(group);
        }
    }

    /// Picks the next shard to checkpoint, skipping `refused`. Delta memory comes first, then
    /// explicit requests, then log size.
    fn most_urgent(&self, refused: &BTreeSet<GroupId>) -> Option<GroupId> {
        let all = self.shards.all();
        let shards = || all.values().filter(|shard| !refused.contains(&shard.group));
        let delta = |shard: &Arc<ReplicaHandle>| shard.stats.delta_bytes.load(Ordering::Relaxed);
        // Start at half the budget, leaving the rest for writes that arrive during the checkpoint.
        let (used, limit) = (self.budget.used(), self.budget.limit());
        if used > limit / 2 {
            // Earlier layers that readers still hold count as used, so a checkpoint of a nearly
            // empty delta would not help. The bound must stay below a shard's mean, or writes to
            // many shards would be throttled while none is checkpointed.
            let least = if used >= limit { 1 } else { limit / (4 * all.len() as u64).max(256) };
            let worth = shards().filter(|shard| delta(shard) >= least);
            let fullest = worth.max_by_key(|shard| delta(shard));
            if let Some(shard) = fullest {
                return Some(shard.group);
            }
        }
        if let Some(shard) = shards().find(|shard| shard.is_checkpoint_awaited()) {
            return Some(shard.group);
        }
        let log: u64 = all.values().map(|shard| shard.own_log_bytes()).sum();
        let longest =
            shards().filter(|s| is_past_checkpoint(s)).max_by_key(|s| s.own_log_bytes())?;
        let stored = self.progress.stored_bytes();
        log_needs_checkpoint(&self.limits, longest.own_log_bytes(), log, stored)
            .then_some(longest.group)
    }

    /// Writes a checkpoint of a shard; false if there was nothing to write, or it failed.
    fn checkpoint(&self, group: GroupId) -> bool {
        self.write_checkpoint(group, ShardStore::freeze)
    }

    /// Checkpoints the entries that are applied now. With many large values that takes several
    /// steps, each of which releases its memory and its part of the log.
    fn write_checkpoint(&self, group: GroupId, freeze: Freeze) -> bool {
        // Holding the handle prevents a new replica of this group from being created here.
        let Some(shard) = self.shards.get(group) else { return false };
        let mut waiters = shard.take_checkpoint_waiters();
        let applied = shard.reader.applied();
        while let Some(through) = self.write_step(&shard, freeze) {
            if through >= applied {
                waiters.clear();
            }
            // The merged tables would otherwise take disk space until the shard's next checkpoint.
            if !self.control.stopped() {
                let peak = self.live_bytes();
                self.collect_garbage(&shard);
                self.disk.set_live_after_peak(self.live_bytes(), peak);
            }
            if through >= applied {
                return true;
            }
        }
        false
    }

    /// Writes the shard's oldest delta layer, and returns the last index that it covers.
    fn write_step(&self, shard: &ReplicaHandle, freeze: Freeze) -> Option<Index> {
        let (group, started) = (shard.group, Instant::now());
        let (reply, frozen) = oneshot::channel();
        self.apply.push(group, ApplyInput::Freeze { group, freeze, reply });
        let job = frozen.blocking_recv().ok()??;
        debug!(shard = group.0, "checkpoint: started");
        let finished = Box::new(self.run_job(shard, || job.run())?);
        let (reply, through) = oneshot::channel();
        self.apply.push(group, ApplyInput::Finish { group, finished, reply });
        let through = through.blocking_recv().ok()?.index;
        let number = group.0 as usize % self.loops.len();
        self.loops[number].complete(Input::Compact(group, through));
        let took = started.elapsed();
        self.metrics.checkpoint_seconds.observe_duration(took);
        debug!(shard = group.0, index = through.0, ?took, "checkpoint: written");
        Some(through)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_over_by_group_by_node_and_by_the_records_on_disk() {
        let (group, node) = (64 << 20, 512 << 20);
        let limits = EngineLimits { log_group: group, log_node: node, request_queue: 0 };
        assert!(!log_needs_checkpoint(&limits, group / 2, node / 2, node));
        assert!(log_needs_checkpoint(&limits, group / 2 + 1, group, group));
        assert!(log_needs_checkpoint(&limits, group / 2, node / 2 + 1, node));
        assert!(log_needs_checkpoint(&limits, group / 4, node / 4 + 1, node + 1));
        // The part kept for slow followers stays, however large the records on disk are.
        assert!(!log_needs_checkpoint(&limits, group / 4, node / 4, 9 * node));
    }

    #[test]
    fn slowed_shards_are_purged_in_turn_and_not_too_often() {
        let (start, step) = (Instant::now(), PURGE_INTERVAL / 4);
        let mut purges = Purges::default();
        let purge = |steps: u32| {
            let now = start + step * steps;
            let group = purges.next([1, 2].into_iter().map(GroupId), now)?;
            purges.0.insert(group, now);
            Some(group.0)
        };
        let purged = [0, 1, 3, 4, 20, 20, 20].map(purge);
        assert_eq!(purged, [Some(1), Some(2), None, Some(1), Some(2), Some(1), None]);
    }

    #[test]
    fn the_file_is_shrunk_again_when_less_is_live_and_else_less_and_less_often() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let first = ShrinkAttempt::after(None, 100 << 20, start);
        assert!(!first.is_due(100 << 20, start + second));
        assert!(!first.is_due(92 << 20, start + second));
        assert!(first.is_due((92 << 20) - 1, start + second));
        assert!(first.is_due(100 << 20, start + 2 * second));

        let second_in_vain = ShrinkAttempt::after(Some(first), 99 << 20, start);
        assert!(!second_in_vain.is_due(99 << 20, start + 3 * second));
        assert!(second_in_vain.is_due(99 << 20, start + 4 * second));
        let with_less = ShrinkAttempt::after(Some(second_in_vain), 10 << 20, start);
        assert!(with_less.is_due(10 << 20, start + 2 * second));
        let much_later =
            (0..20).fold(first, |last, _| ShrinkAttempt::after(Some(last), last.live, start));
        assert!(much_later.is_due(100 << 20, start + SHRINK_PAUSE_MAX));
    }
}
