//! Creates the child replicas of splits and merges by copying rows from their local parents.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_bugs::{CrashPoint, crash_point};
use quorate_multiraft::panic_guard::guarded;
use quorate_multiraft::{Shard, replica_init};
use quorate_proto::map::voters;
use quorate_proto::v1::{ClusterMap, MapRecovery, MapReplica, MapResharding, MapShard};
use quorate_raft::{GroupId, Index, LogId, NodeId, Replica, ReplicaId, Term};
use quorate_router::node_context::NodeContext;
use quorate_state_machine::{
    ApplyError, Seal, amend_recovered, inherited_rows, raise_revision, row_destination,
};
use quorate_storage::{
    Database, DiskLevel, OrphanTree, ReshardCopy, RowKey, ShardInit, ShardStore, StorageError,
};
use quorate_util::token_bucket::TokenBucket;
use tracing::{info, warn};

use crate::consistency_checker::verify_rows;
use crate::throttle::{ClientLoad, LoadMonitor};

/// How long to copy before checking the map again. Ten times longer once a parent is sealed,
/// because requests are then blocked.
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
}

impl ChildBuilder {
    pub(crate) fn new(node_ctx: Arc<NodeContext>, database: Database) -> Self {
        Self { node_ctx, database, load_monitor: LoadMonitor::default(), copies: BTreeMap::new() }
    }

    /// Advances each split and merge in `map`, which must be durable on this node.
    pub(crate) fn advance(&mut self, map: &ClusterMap) -> Result<(), StorageError> {
        self.copies.retain(|id, _| map.resharding_of(*id).is_some());
        for resharding in map.reshardings.iter().filter(|resharding| resharding.has_begun()) {
            let here = |id: &u64| self.node_ctx.engine.shards().get(GroupId(*id));
            let parents: Vec<Arc<Shard>> = resharding.parents.iter().filter_map(here).collect();
            let children = || resharding.children.iter().filter_map(|id| map.shard(*id));
            let missing: Vec<_> = children().filter_map(|child| self.missing(child)).collect();
            let parents_ready =
                parents.iter().filter(|it| it.is_serving()).count() == resharding.parents.len();
            let min_index = Index(children().map(|it| it.min_revision).max().unwrap_or(0));
            let recovery = map.shard(resharding.parents[0]).and_then(|parent| parent.recovery);
            let start = ChildStart { min_index, recovery };
            if missing.is_empty()
                || !parents_ready
                || !self.try_step(resharding, &parents, missing, start)?
            {
                self.copies.remove(&resharding.id());
                publish_progress(&parents, 0, 0);
            }
            children().for_each(|child| self.campaign(child));
        }
        Ok(())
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

    /// Makes the preferred leader campaign until the other replicas exist and can vote. Later
    /// elections follow the normal Raft timeouts.
    fn campaign(&self, child: &MapShard) {
        let Some(shard) = self.node_ctx.engine.shards().get(GroupId(child.id)) else { return };
        let now = shard.leadership();
        let is_first = now.leader.is_none() && now.term <= shard.reader.header().applied().term;
        if is_first
            && voters(&child.replicas).next().is_some_and(|it| it.node_id == self.node_ctx.node.0)
        {
            self.node_ctx.engine.campaign(shard.group);
        }
    }

    /// Advances one copy. Returns `false` if it must be discarded.
    fn try_step(
        &mut self,
        resharding: &MapResharding,
        parents: &[Arc<Shard>],
        missing: Vec<ShardInit>,
        start: ChildStart,
    ) -> Result<bool, StorageError> {
        // Finish a caught-up copy even on a full disk: its last rows fit in the reserve, and
        // deleting the parents frees space.
        let is_caught_up = parents[0].stats.copied_for.load(Ordering::Relaxed) == resharding.id();
        if self.node_ctx.disk.level() == DiskLevel::Critical && !is_caught_up {
            return Ok(true);
        }
        let reason = match guarded(|| self.step(resharding.id(), parents, missing, start)) {
            Ok(Ok(()) | Err(ApplyError::Storage(StorageError::TooManyPins { .. }))) => {
                return Ok(true);
            }
            Ok(Err(ApplyError::Storage(error))) if error.is_fatal() => return Err(error),
            Ok(Err(error)) => error.to_string(),
            Err(panicked) => panicked.to_string(),
        };
        warn!(shard = resharding.id(), why = reason, "copy: failed");
        // The copy restarts, unless this finds a parent damaged.
        for parent in parents {
            verify_rows(&self.node_ctx.engine, parent);
        }
        Ok(false)
    }

    fn step(
        &mut self,
        id: u64,
        parents: &[Arc<Shard>],
        missing: Vec<ShardInit>,
        start: ChildStart,
    ) -> Result<(), ApplyError> {
        let size: u64 = parents.iter().map(|it| it.reader.status().counts.total_bytes()).sum();
        let mut entry = match self.copies.entry(id) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => {
                info!(shard = id, "copy: started");
                let readers = parents.iter().map(|parent| parent.reader.clone()).collect();
                let copy = ReshardCopy::start(&self.database, readers, missing, row_destination)?;
                let allowance = TokenBucket::empty(
                    self.node_ctx.config.move_rate.0 as f64,
                    f64::INFINITY,
                    Instant::now(),
                );
                entry.insert_entry(ChildCopy { copy, initial_size: size, allowance })
            }
        };
        let applied =
            |it: &Arc<Shard>| it.seal().filter(|seal| it.applied_index.applied() >= seal.at.index);
        let seals: Vec<Seal> = parents.iter().filter_map(applied).collect();
        let (ChildCopy { copy, initial_size, allowance }, now) = (entry.get_mut(), Instant::now());
        // Copy rows written since the start at the full rate, or the copy might never catch up.
        let is_throttled = copy.bytes() < *initial_size
            && copy.outdated() < OUTDATED_MAX
            && self.load_monitor.load(self.node_ctx.engine.shards()) >= ClientLoad::Busy;
        let (rate, busy_rate) =
            (self.node_ctx.config.move_rate.0, self.node_ctx.config.move_rate_busy.0);
        let rate = if is_throttled { busy_rate.min(rate) } else { rate };
        allowance.set_rate(rate as f64);
        // Growth is exempt, or a shard that grows faster than the limit would never be split.
        let allowed = allowance.balance(now + SLICE) as u64 + size.saturating_sub(*initial_size);
        let mut bytes = copy.bytes();
        if bytes >= allowed && seals.is_empty() {
            return Ok(());
        }
        let is_caught_up = copy.copy(|row| {
            bytes += row as u64;
            match seals[..] {
                [] => now.elapsed() < SLICE && bytes < allowed,
                _ => now.elapsed() < SLICE * 10,
            }
        })?;
        crash_point(if seals.is_empty() {
            CrashPoint::RowsCopied
        } else {
            CrashPoint::SealApplied
        });
        publish_progress(parents, copy.bytes(), if is_caught_up { id } else { 0 });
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
fn publish_progress(parents: &[Arc<Shard>], bytes: u64, ready_for: u64) {
    for parent in parents {
        parent.stats.copied_bytes.store(bytes, Ordering::Relaxed);
        parent.stats.copied_for.store(ready_for, Ordering::Relaxed);
    }
}
