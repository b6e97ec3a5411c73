//! Creates the child replicas of splits and merges by copying rows from their local parents.

use std::cmp;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_bugs::{CrashPoint, crash_point};
use quorate_multiraft::panic_guard::guarded;
use quorate_multiraft::{ReplicaHandle, replica_init};
use quorate_placement::resharding::speedup;
use quorate_proto::map::voters;
use quorate_proto::v1::{ClusterMap, MapRecovery, MapReplica, MapResharding, MapShard};
use quorate_raft::{GroupId, Index, LogId, NodeId, Replica, ReplicaId, Term};
use quorate_router::node_context::NodeContext;
use quorate_state_machine::{
    ApplyError, Seal, SessionLimits, amend_recovered, drop_expired_responses, inherited_rows,
    raise_revision, row_destination,
};
use quorate_storage::{
    Database, DiskLevel, OrphanTree, ReshardCopy, RowKey, ShardInit, ShardStore, StorageError,
};
use quorate_transport::CopyPace;
use quorate_util::token_bucket::TokenBucket;
use tracing::{info, warn};

use crate::consistency_checker::verify_rows;
use crate::throttle::LoadMonitor;

/// How long all copies together run before the map is checked again. One with a sealed parent runs
/// ten times longer, because requests are then blocked.
const SLICE: Duration = Duration::from_millis(40);

/// Throttling stops once this many copied rows are outdated, because their keys are held in memory.
const OUTDATED_MAX: usize = 50_000;

/// Runs the copies of all splits and merges on this node.
pub(crate) struct ChildBuilder {
    node_ctx: Arc<NodeContext>,
    database: Database,
    load_monitor: LoadMonitor,
    /// Keyed by the id of the first child.
    copies: BTreeMap<u64, ChildCopy>,
}

struct ChildCopy {
    copy: ReshardCopy,
    /// Total size of the parents in bytes when the copy started.
    initial_size: u64,
    /// Total bytes that the rate limit has allowed so far.
    allowance: TokenBucket,
}

/// What the map says about the children's first state.
#[derive(Clone, Copy)]
struct ChildStart {
    min_index: Index,
    recovery: Option<MapRecovery>,
    /// Whether expired responses are left out. All replicas must agree on this, so it depends on
    /// the parents and not on the cluster version, which can rise during a copy.
    drops_expired: bool,
}

/// A split or merge whose children this node can copy now.
struct Job<'m> {
    resharding: &'m MapResharding,
    parents: Vec<Arc<ReplicaHandle>>,
    missing: Vec<ShardInit>,
    start: ChildStart,
    urgency: Urgency,
}

/// The order in which copies run, the greatest first.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
struct Urgency {
    is_sealed: bool,
    /// Above 1 for the split of a shard that has outgrown its limit.
    speedup: f64,
}

impl Job<'_> {
    fn is_caught_up(&self) -> bool {
        self.parents[0].stats.copied_for.load(Ordering::Relaxed) == self.resharding.id()
    }
}

/// What the copies of one call of [`ChildBuilder::advance`] share.
#[derive(Clone, Copy)]
struct Round {
    /// When the slice ends. Copies that come later only collect their writes and copy a row.
    ends: Instant,
    /// The number of copies among which the rate is divided.
    sharers: usize,
}

impl Round {
    /// Returns a copy's multiple of the node's rate. That rate is divided evenly, but what a late
    /// split gains on top of it is its own.
    fn share(self, speedup: f64) -> f64 {
        1.0 / self.sharers.max(1) as f64 + (speedup - 1.0)
    }
}

impl ChildBuilder {
    pub(crate) fn new(node_ctx: Arc<NodeContext>, database: Database) -> Self {
        Self { node_ctx, database, load_monitor: LoadMonitor::default(), copies: BTreeMap::new() }
    }

    /// Advances each split and merge in `map`, which must be durable on this node.
    pub(crate) fn advance(&mut self, map: &ClusterMap) -> Result<(), StorageError> {
        self.copies.retain(|id, _| map.resharding_of(*id).is_some());
        let mut jobs = Vec::new();
        for resharding in map.reshardings.iter().filter(|resharding| resharding.has_begun()) {
            if let Some(job) = self.job(map, resharding) {
                jobs.push(job);
            } else {
                self.discard(resharding);
                self.campaign(map, resharding);
            }
        }
        jobs.sort_by(|a, b| b.urgency.partial_cmp(&a.urgency).unwrap_or(cmp::Ordering::Equal));
        let unsealed = || jobs.iter().filter(|job| !job.urgency.is_sealed);
        let sharers = unsealed().filter(|job| !job.is_caught_up()).count();
        let unsealed: Vec<_> = unsealed().map(|job| job.resharding).collect();
        let round = Round { ends: Instant::now() + SLICE, sharers };
        jobs.into_iter().try_for_each(|job| self.run(map, job, round))?;
        // A parent that was sealed during the slice does not wait for the next one.
        for resharding in unsealed {
            if let Some(job) = self.job(map, resharding).filter(|job| job.urgency.is_sealed) {
                self.run(map, job, round)?;
            }
        }
        Ok(())
    }

    fn parents(&self, resharding: &MapResharding) -> Vec<Arc<ReplicaHandle>> {
        let here = |id: &u64| self.node_ctx.engine.shards().get(GroupId(*id));
        resharding.parents.iter().filter_map(here).collect()
    }

    /// Returns `None` if no child is missing, or a parent is.
    fn job<'m>(&self, map: &ClusterMap, resharding: &'m MapResharding) -> Option<Job<'m>> {
        let parents = self.parents(resharding);
        let children = || resharding.children.iter().filter_map(|id| map.shard(*id));
        let missing: Vec<_> = children().filter_map(|child| self.missing(child)).collect();
        let serving = parents.iter().filter(|it| it.is_serving() && !it.has_damage()).count();
        if missing.is_empty() || serving < resharding.parents.len() {
            return None;
        }
        let min_index = Index(children().map(|it| it.min_revision).max().unwrap_or(0));
        let recovery = map.shard(resharding.parents[0]).and_then(|parent| parent.recovery);
        let limit = self.node_ctx.tunables().shard_split_bytes.0 as u64;
        let is_split = resharding.children.len() > parents.len();
        let bytes = parents[0].reader.status().counts.bytes;
        let urgency = Urgency {
            is_sealed: parents.iter().any(|it| it.seal().is_some()),
            speedup: if is_split { speedup(bytes, limit) } else { 1.0 },
        };
        let is_automatic = |id: &u64| map.shard(*id).is_some_and(|it| it.boundary != 0);
        let drops_expired = resharding.parents.iter().any(is_automatic);
        let start = ChildStart { min_index, recovery, drops_expired };
        Some(Job { resharding, parents, missing, start, urgency })
    }

    fn run(&mut self, map: &ClusterMap, job: Job<'_>, round: Round) -> Result<(), StorageError> {
        let resharding = job.resharding;
        if !self.try_step(job, round)? {
            self.discard(resharding);
        }
        self.campaign(map, resharding);
        Ok(())
    }

    fn discard(&mut self, resharding: &MapResharding) {
        self.copies.remove(&resharding.id());
        publish_progress(&self.parents(resharding), 0, 0);
    }

    /// Creates a first voter of a new shard whose log starts after `index`, as a child without
    /// parents.
    pub(crate) fn create_empty(&self, init: ShardInit, index: Index) -> Result<(), StorageError> {
        let copy = ReshardCopy::start(&self.database, Vec::new(), vec![init], row_destination)?;
        let stores = copy.finish((LogId::new(Term(1), index), 0), &[], &self.node_ctx.budget)?;
        self.start_children(stores, &[]);
        Ok(())
    }

    /// Returns whether a running copy writes to `tree`.
    pub(crate) fn fills(&self, tree: &OrphanTree) -> bool {
        self.copies.values().any(|job| job.copy.writes_to(tree))
    }

    fn missing(&self, child: &MapShard) -> Option<ShardInit> {
        let (group, node_ctx) = (GroupId(child.id), &self.node_ctx);
        let is_here = node_ctx.engine.shards().get(group).is_some()
            || node_ctx.damaged.lock().contains_key(&group);
        // Include lost replicas: all replicas must start with the same membership.
        let member =
            |it: &MapReplica| Replica { id: ReplicaId(it.replica_id), node: NodeId(it.node_id) };
        let members: Vec<Replica> = child.replicas.iter().map(member).collect();
        let span = child.span();
        replica_init(group, &members, node_ctx.node, span, child.epoch)
            .filter(|_| !is_here && child.has_voter_on(node_ctx.node.0))
    }

    /// Makes the preferred leader of each child campaign until the other replicas exist and can
    /// vote. Later elections follow the normal Raft timeouts.
    fn campaign(&self, map: &ClusterMap, resharding: &MapResharding) {
        let NodeContext { engine, node, .. } = &*self.node_ctx;
        for child in resharding.children.iter().filter_map(|id| map.shard(*id)) {
            let Some(shard) = engine.shards().get(GroupId(child.id)) else { continue };
            let now = shard.leadership();
            let is_first = now.leader.is_none() && now.term <= shard.reader.header().applied().term;
            if is_first && voters(&child.replicas).next().is_some_and(|it| it.node_id == node.0) {
                engine.campaign(shard.group);
            }
        }
    }

    /// Advances one copy. Returns `false` if it must be discarded.
    fn try_step(&mut self, job: Job<'_>, round: Round) -> Result<bool, StorageError> {
        // Finish a caught-up copy even on a full disk: its last rows fit in the reserve, and
        // deleting the parents frees space.
        if self.node_ctx.disk.level() == DiskLevel::Critical && !job.is_caught_up() {
            return Ok(true);
        }
        let resharding = job.resharding;
        let reason = match guarded(|| self.step(job, round)) {
            Ok(Ok(()) | Err(ApplyError::Storage(StorageError::TooManyPins { .. }))) => {
                return Ok(true);
            }
            Ok(Err(ApplyError::Storage(error))) if error.is_fatal() => return Err(error),
            Ok(Err(error)) => error.to_string(),
            Err(panicked) => panicked.to_string(),
        };
        warn!(shard = resharding.id(), why = reason, "copy: failed");
        // The copy restarts, unless this finds a parent damaged.
        for parent in self.parents(resharding) {
            verify_rows(&self.node_ctx.engine, &parent);
        }
        Ok(false)
    }

    fn step(&mut self, job: Job<'_>, round: Round) -> Result<(), ApplyError> {
        let Job { resharding, parents, missing, start, urgency } = job;
        let (id, rates) = (resharding.id(), self.node_ctx.tunables());
        let size: u64 = parents.iter().map(|it| it.reader.status().counts.total_bytes()).sum();
        let mut entry = match self.copies.entry(id) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => {
                info!(shard = id, "copy: started");
                let readers = parents.iter().map(|parent| parent.reader.clone()).collect();
                let copy = ReshardCopy::start(&self.database, readers, missing, row_destination)?;
                let allowance =
                    TokenBucket::empty(rates.move_rate.0 as f64, f64::INFINITY, Instant::now());
                entry.insert_entry(ChildCopy { copy, initial_size: size, allowance })
            }
        };
        let applied = |it: &Arc<ReplicaHandle>| {
            it.seal().filter(|seal| it.applied_index.applied() >= seal.at.index)
        };
        let seals: Vec<Seal> = parents.iter().filter_map(applied).collect();
        let (ChildCopy { copy, initial_size, allowance }, now) = (entry.get_mut(), Instant::now());
        // Copy rows written since the start at the full rate, or the copy might never catch up.
        let has_time = copy.bytes() < *initial_size && copy.outdated() < OUTDATED_MAX;
        let rate = match self.load_monitor.load(self.node_ctx.engine.shards()).pace() {
            CopyPace::Spare if has_time => rates.move_rate_spare,
            CopyPace::Busy if has_time => rates.move_rate_busy,
            _ => rates.move_rate,
        };
        allowance.set_rate(rate.0.min(rates.move_rate.0) as f64 * round.share(urgency.speedup));
        // Growth is exempt, or a shard that grows faster than the limit would never be split.
        let growth = size.saturating_sub(*initial_size);
        let allowed = (allowance.balance(now + SLICE) as u64).saturating_add(growth);
        let mut bytes = copy.bytes();
        if bytes >= allowed && seals.is_empty() {
            return Ok(());
        }
        let is_caught_up = copy.copy(|row| {
            bytes += row as u64;
            match seals[..] {
                [] => Instant::now() < round.ends && bytes < allowed,
                _ => now.elapsed() < SLICE * 10,
            }
        })?;
        crash_point(if seals.is_empty() {
            CrashPoint::RowsCopied
        } else {
            CrashPoint::SealApplied
        });
        publish_progress(&parents, copy.bytes(), if is_caught_up { id } else { 0 });
        if is_caught_up && seals.len() == parents.len() {
            let copy = entry.remove().copy;
            self.create_children(copy, &seals, start)?;
        }
        Ok(())
    }

    /// Persists the children and starts them.
    fn create_children(
        &self,
        copy: ReshardCopy,
        seals: &[Seal],
        start: ChildStart,
    ) -> Result<(), ApplyError> {
        let budget = &self.node_ctx.budget;
        let Seal { mut at, mut log_time } = seals.iter().copied().fold(seals[0], Seal::join);
        at.index = at.index.max(start.min_index);
        let mut inherited = inherited_rows(copy.broadcast_rows())?;
        if let Some(recovery) = &start.recovery {
            log_time = log_time.max(recovery.log_time);
            amend_recovered(&mut inherited, recovery)?;
        }
        raise_revision(&mut inherited, start.min_index.0)?;
        if start.drops_expired {
            drop_expired_responses(&mut inherited, log_time, SessionLimits::LEVEL_1)?;
        }
        self.start_children(copy.finish((at, log_time), &inherited, budget)?, &inherited);
        Ok(())
    }

    fn start_children(&self, stores: Vec<ShardStore>, inherited: &[(RowKey, Bytes)]) {
        let NodeContext { damaged, engine, .. } = &*self.node_ctx;
        for store in stores {
            let (group, replica) = (store.header().group, store.header().replica);
            if let Err(error) = engine.add_child(store, inherited) {
                warn!(shard = group.0, %error, "replica: not opened, damaged");
                damaged.lock().insert(group, replica);
            }
        }
    }
}

/// Publishes the progress of a copy for the next node report.
fn publish_progress(parents: &[Arc<ReplicaHandle>], bytes: u64, ready_for: u64) {
    for parent in parents {
        parent.stats.copied_bytes.store(bytes, Ordering::Relaxed);
        parent.stats.copied_for.store(ready_for, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_share_the_rate_and_a_late_split_keeps_what_it_gains() {
        let share = |sharers, bytes, limit| {
            Round { ends: Instant::now(), sharers }.share(speedup(bytes, limit))
        };
        assert_eq!([0, 1, 4].map(|sharers| share(sharers, 800, 800)), [1.0, 1.0, 0.25]);
        assert_eq!([900, 1_200].map(|bytes| share(1, bytes, 800)), [2.0, 16.0]);
        assert_eq!(share(4, 1_200, 800), 15.25);
        assert_eq!(share(1, u64::MAX, 0), 1.0);
        assert!(share(1, u64::MAX, 1).is_finite());
    }

    #[test]
    fn a_sealed_parent_goes_before_the_latest_split() {
        let urgency = |is_sealed, speedup| Urgency { is_sealed, speedup };
        assert!(urgency(true, 1.0) > urgency(false, 16.0));
        assert!(urgency(false, 16.0) > urgency(false, 1.0));
    }
}
