//! Thread-safe handles through which the rest of the node observes each replica.

pub(crate) mod damage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use quorate_raft::{GroupId, Index, Membership, NodeId, Replica, Term, Ticks};
use quorate_state_machine::{KeyspaceMode, Seal, Watermark, leases::LeaseHints};
use quorate_storage::{ShardReader, ShardSpan};
use tokio::sync::{oneshot, watch};

use self::damage::Condition;
use crate::clock::{Clock, TICK};
use crate::replica::applied_index::AppliedIndexWaiter;
use crate::replica::changes::ChangedShards;
use crate::replica::key_sampler::KeySampler;

/// The leadership of a group, as this replica knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The term of this replica.
    pub term: Term,
    /// The node of the leader of that term; `None` while this replica knows of none.
    pub leader: Option<NodeId>,
    /// Whether this replica is the leader and accepts proposals, which it does once the first entry
    /// of its term commits.
    pub is_leader: bool,
    /// Whether this replica is neither a voter nor the leader, so requests should go elsewhere.
    pub is_non_voter: bool,
    /// Whether this replica is a member without a vote: a read replica, or a future voter.
    pub is_learner: bool,
}

impl Leadership {
    /// Whether this replica has left its group, or has yet to join it.
    #[must_use]
    pub fn is_outside_group(&self) -> bool {
        self.is_non_voter && !self.is_learner
    }
}

/// Statistics of a replica. Each is updated independently, so they are not a consistent snapshot.
#[derive(Debug, Default)]
pub struct ShardStats {
    /// Bytes of the log in memory.
    pub log_bytes: AtomicU64,
    /// Bytes of the log that are kept only for receivers of snapshots, as of the last checkpoint.
    pub receiver_bytes: AtomicU64,
    /// Bytes of compacted entries that this leader keeps in files for lagging members.
    pub backlog_bytes: AtomicU64,
    /// Applied bytes that no finished or running checkpoint covers.
    pub delta_bytes: AtomicU64,
    /// Sessions in the shard's state.
    pub sessions: AtomicU64,
    /// Bytes in the shard's table of idempotency keys.
    pub idempotency_bytes: AtomicU64,
    /// The most of those bytes that belong to one user.
    pub idempotency_user_bytes: AtomicU64,
    /// When the oldest idempotency key expires, in Unix milliseconds; 0 without any.
    pub idempotency_expiry_ms: AtomicU64,
    /// Bytes received of the latest snapshot.
    pub received_bytes: AtomicU64,
    /// Bytes copied to the children of a split or merge.
    pub copied_bytes: AtomicU64,
    /// The first child's id once the copy lacks only the latest writes; otherwise 0.
    pub copied_for: AtomicU64,
    /// Times the replica learnt of another leader.
    pub leader_changes: AtomicU64,
    /// Commands applied since the replica was opened. Elections and moves add none.
    pub commands: AtomicU64,
    /// Read requests received.
    pub reads: AtomicU64,
    /// The keys of recent reads and writes.
    pub accesses: KeySampler,
    /// The node of the voter with the shortest log, updated while a write waits for all voters.
    pub slowest_voter: AtomicU64,
}

/// One replica on this node.
#[derive(Debug)]
pub struct ReplicaHandle {
    /// The group; 0 is the meta group.
    pub group: GroupId,
    /// The replica, with this node.
    pub replica: Replica,
    /// The range that the shard owns, according to its own state.
    pub span: ShardSpan,
    /// The epoch of that range.
    pub epoch: u64,
    /// Reads the applied state.
    pub reader: ShardReader,
    /// Lets readers wait for an applied index.
    pub applied_index: AppliedIndexWaiter,
    /// Statistics for status, metrics and the checkpointer.
    pub stats: ShardStats,
    /// A lower bound, in Unix milliseconds, on the deadlines of the keys written since the sweeper
    /// last raised this value. It is 0 after a load or an install.
    pub earliest_deadline: AtomicU64,
    /// A lower bound on the deadlines of all other keys, which the sweeper maintains.
    pub unswept_deadline: AtomicU64,
    /// The commit index with which the replica was opened.
    pub(crate) restored_commit: Index,
    watermark: watch::Sender<Watermark>,
    /// Mirrors the watermark, so that requests to a shard without intents take no lock.
    has_intents: AtomicBool,
    /// The number of the watermark's mode, for the same reason.
    mode: AtomicI32,
    /// The term of the watermark, for the same reason.
    applied_term: AtomicU64,
    lease_hints: Mutex<LeaseHints>,
    changes: Arc<ChangedShards>,
    leadership: watch::Sender<Leadership>,
    members: Mutex<Membership>,
    min_read_index: AtomicU64,
    seal: OnceLock<Seal>,
    /// When the leader was lost; `None` while one is known.
    leaderless_since: Mutex<Option<Instant>>,
    /// The newest (clock reading, index) such that a state which has applied the index is no older
    /// than the reading. It stays true under later leaders.
    freshness: Mutex<Option<(Ticks, Index)>>,
    pub(crate) condition: Condition,
    /// Callers waiting for the next checkpoint.
    awaits_checkpoint: Mutex<Vec<oneshot::Sender<()>>>,
}

impl ReplicaHandle {
    /// A handle of a replica that has just been opened.
    pub(crate) fn new(
        group: GroupId,
        replica: Replica,
        span: ShardSpan,
        epoch: u64,
        reader: ShardReader,
        changes: Arc<ChangedShards>,
    ) -> Self {
        let applied_index = AppliedIndexWaiter::new(reader.applied());
        let leadership = watch::Sender::new(Leadership::default());
        Self {
            group,
            replica,
            span,
            epoch,
            reader,
            applied_index,
            stats: ShardStats::default(),
            earliest_deadline: AtomicU64::new(0),
            unswept_deadline: AtomicU64::new(u64::MAX),
            restored_commit: Index(0),
            watermark: watch::Sender::default(),
            has_intents: AtomicBool::new(false),
            mode: AtomicI32::new(KeyspaceMode::Active.into()),
            applied_term: AtomicU64::new(0),
            lease_hints: Mutex::default(),
            changes,
            leadership,
            members: Mutex::default(),
            min_read_index: AtomicU64::new(0),
            seal: OnceLock::new(),
            leaderless_since: Mutex::new(Some(Instant::now())),
            freshness: Mutex::new(None),
            condition: Condition::default(),
            awaits_checkpoint: Mutex::default(),
        }
    }

    /// The applied position and its intents. It covers an entry before the entry's proposer or a
    /// waiting reader wakes. Rows may be newer, so read them afterwards.
    #[must_use]
    pub fn watermark(&self) -> Watermark {
        self.watermark.borrow().clone()
    }

    /// Subscribes to the watermark. The value is always current, but only a change of the intents,
    /// decisions, extent of the history, mode epoch, term or seal wakes the receiver.
    #[must_use]
    pub fn watch_watermark(&self) -> watch::Receiver<Watermark> {
        self.watermark.subscribe()
    }

    /// Whether the watermark has any intent.
    #[must_use]
    pub fn has_intents(&self) -> bool {
        self.has_intents.load(Ordering::Acquire)
    }

    /// The mode in the watermark.
    #[must_use]
    pub fn mode(&self) -> KeyspaceMode {
        KeyspaceMode::try_from(self.mode.load(Ordering::Acquire)).unwrap_or_default()
    }

    /// Whether the mode lets clients write, and keys and leases expire.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.mode() == KeyspaceMode::Active
    }

    pub(crate) fn set_watermark(&self, mut watermark: Watermark) {
        let changed = self.watermark.send_if_modified(|current| {
            // Swapped, so that the old tables are freed outside the lock.
            std::mem::swap(current, &mut watermark);
            let changed = (current.term, current.sealed) != (watermark.term, watermark.sealed)
                || current.mode.epoch != watermark.mode.epoch
                || !current.history.has_same_extent(&watermark.history)
                || !current.intents.ptr_eq(&watermark.intents)
                || !current.decisions.ptr_eq(&watermark.decisions);
            if changed {
                self.applied_term.store(current.term, Ordering::Release);
                self.mode.store(current.mode.mode.into(), Ordering::Release);
                self.has_intents.store(!current.intents.is_empty(), Ordering::Release);
            }
            changed
        });
        if changed {
            self.changes.mark(self.group);
        }
    }

    /// Whether it has applied an entry of its current term, and so all entries of earlier leaders.
    #[must_use]
    pub fn has_applied_its_term(&self) -> bool {
        self.applied_term.load(Ordering::Acquire) >= self.leadership().term.0
    }

    /// A lower bound on the deadlines of all applied keys, in Unix milliseconds.
    #[must_use]
    pub fn deadline_bound(&self) -> u64 {
        // The sweeper lowers the second before it raises the first.
        let earliest_ms = self.earliest_deadline.load(Ordering::Acquire);
        earliest_ms.min(self.unswept_deadline.load(Ordering::Acquire))
    }

    pub(crate) fn lower_earliest_deadline(&self, deadline_ms: u64) {
        if self.earliest_deadline.fetch_min(deadline_ms, Ordering::AcqRel) > deadline_ms {
            self.changes.mark(self.group);
        }
    }

    /// Returns what has happened to leases since the last call. The rows already reflect it.
    #[must_use]
    pub fn take_lease_hints(&self) -> LeaseHints {
        std::mem::take(&mut self.lease_hints.lock())
    }

    pub(crate) fn add_lease_hints(&self, hints: LeaseHints) {
        if hints != LeaseHints::default() && self.lease_hints.lock().merge(hints) {
            self.changes.mark(self.group);
        }
    }

    /// The leadership, as this replica knows it.
    #[must_use]
    pub fn leadership(&self) -> Leadership {
        *self.leadership.borrow()
    }

    /// Subscribes to leadership changes.
    #[must_use]
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    pub(crate) fn set_leadership(&self, now: Leadership) {
        let changed = self.leadership.send_if_modified(|current| {
            let changed = *current != now;
            if changed {
                let since = now.leader.is_none().then(Instant::now);
                let mut leaderless = self.leaderless_since.lock();
                // A new term without a leader does not restart the timer.
                *leaderless = since.map(|since| leaderless.unwrap_or(since));
            }
            *current = now;
            changed
        });
        if changed {
            self.changes.mark(self.group);
        }
    }

    /// The current membership; empty until a new replica learns it.
    #[must_use]
    pub fn members(&self) -> Membership {
        self.members.lock().clone()
    }

    /// The index that must be applied before serving any read. A new replica is promoted once it
    /// has the log, when it may still have applied less than its predecessor on this node.
    #[must_use]
    pub fn min_read_index(&self) -> Index {
        Index(self.min_read_index.load(Ordering::Acquire))
    }

    pub(crate) fn set_min_read_index(&self, index: Index) {
        self.min_read_index.store(index.0, Ordering::Release);
    }

    /// The seal that closed this shard, set before readers can observe its index. Later writes go
    /// to the children, so a sealed shard may be arbitrarily stale.
    #[must_use]
    pub fn seal(&self) -> Option<Seal> {
        self.seal.get().copied()
    }

    pub(crate) fn set_seal(&self, seal: Option<Seal>) {
        if let Some(seal) = seal {
            self.seal.get_or_init(|| seal);
        }
    }

    /// Clamps the index that a read reports to the seal, since later indexes belong to the
    /// children.
    #[must_use]
    pub fn clamp_to_seal(&self, index: Index) -> Index {
        self.seal().map_or(index, |seal| seal.at.index.min(index))
    }

    /// Clamps the log time that a read reports to the seal, since the children continue from there.
    #[must_use]
    pub fn clamp_time_to_seal(&self, log_time: u64) -> u64 {
        self.seal().map_or(log_time, |seal| seal.log_time.min(log_time))
    }

    pub(crate) fn set_members(&self, members: &Membership) {
        self.members.lock().clone_from(members);
    }

    /// How long this replica has known no leader; `None` while it knows one.
    #[must_use]
    pub fn leaderless_for(&self) -> Option<Duration> {
        self.leaderless_since.lock().map(|since| since.elapsed())
    }

    pub(crate) fn set_freshness(&self, known: (Ticks, Index)) {
        *self.freshness.lock() = Some(known);
    }

    /// Returns the maximum staleness of a state that has applied the returned index, or `None`
    /// until a quorum has confirmed one since startup.
    #[must_use]
    pub fn age(&self) -> Option<(Duration, Index)> {
        let (since, index) = (*self.freshness.lock())?;
        // Round up, because both readings are truncated to whole ticks.
        let ticks = Clock.now().since(since).0.saturating_add(1);
        Some((TICK.saturating_mul(u32::try_from(ticks).unwrap_or(u32::MAX)), index))
    }

    /// Whether this replica is serving and has applied the commit index that it read from disk. In
    /// a CRDT keyspace, that covers everything it had applied before the restart.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        self.is_serving() && self.applied_index.applied() >= self.restored_commit
    }

    /// The number of sessions in the shard's state.
    #[must_use]
    pub fn sessions(&self) -> u64 {
        self.stats.sessions.load(Ordering::Relaxed)
    }

    /// Bytes of the log in memory, without those kept only for receivers of snapshots: the part
    /// that checkpoints keep short.
    #[must_use]
    pub fn own_log_bytes(&self) -> u64 {
        self.log_bytes().saturating_sub(self.stats.receiver_bytes.load(Ordering::Relaxed))
    }

    /// Bytes of the log in memory.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.stats.log_bytes.load(Ordering::Relaxed)
    }

    /// Requests a checkpoint of all applied entries and waits until it completes or fails. Never
    /// returns if the replica or the engine stops first.
    pub async fn checkpoint(&self) {
        let (waiter, ended) = oneshot::channel();
        self.awaits_checkpoint.lock().push(waiter);
        let _ = ended.await;
    }

    pub(crate) fn is_checkpoint_awaited(&self) -> bool {
        !self.awaits_checkpoint.lock().is_empty()
    }

    /// Takes the waiters for a checkpoint that is starting. Dropping them signals its end.
    pub(crate) fn take_checkpoint_waiters(&self) -> Vec<oneshot::Sender<()>> {
        std::mem::take(&mut self.awaits_checkpoint.lock())
    }
}

/// All replicas of this node, by group. Lookups take no lock.
#[derive(Debug, Default)]
pub struct Shards {
    by_group: ArcSwap<BTreeMap<GroupId, Arc<ReplicaHandle>>>,
    pub(crate) changes: Arc<ChangedShards>,
    opened_or_removed: watch::Sender<()>,
}

impl Shards {
    /// The replica of a group on this node.
    #[must_use]
    pub fn get(&self, group: GroupId) -> Option<Arc<ReplicaHandle>> {
        self.by_group.load().get(&group).cloned()
    }

    /// All replicas, in the order of their groups.
    #[must_use]
    pub fn all(&self) -> Arc<BTreeMap<GroupId, Arc<ReplicaHandle>>> {
        self.by_group.load_full()
    }

    /// Waits for replicas that were opened or removed, or whose leadership, intents, decisions,
    /// history state, seal, lease hints or earliest deadline changed. Most writes change none.
    ///
    /// Each change is returned to only one caller. Cancelling the wait loses none.
    pub async fn changed(&self) -> BTreeSet<GroupId> {
        self.changes.take().await
    }

    /// Waits until a replica's state is found damaged, or a replica pauses. For one caller.
    pub async fn repair_wanted(&self) {
        self.changes.repair_wanted.notified().await;
    }

    /// Subscribes to the opening and removal of replicas.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<()> {
        self.opened_or_removed.subscribe()
    }

    pub(crate) fn remove(&self, group: GroupId) {
        self.by_group.rcu(|current| {
            let mut next = BTreeMap::clone(current);
            next.remove(&group);
            next
        });
        self.changes.mark(group);
        self.opened_or_removed.send_replace(());
    }

    pub(crate) fn insert(&self, shard: &Arc<ReplicaHandle>) {
        self.by_group.rcu(|current| {
            let mut next = BTreeMap::clone(current);
            next.insert(shard.group, shard.clone());
            next
        });
        self.changes.mark(shard.group);
        self.opened_or_removed.send_replace(());
    }
}
