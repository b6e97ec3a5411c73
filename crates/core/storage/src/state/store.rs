//! The single writer of a replica's state, which also creates its readers and background jobs.

mod damage;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use bytes::Bytes;
use parking_lot::Mutex;
use quorate_raft::{GroupId, Index, LogId, Membership, ReplicaId, SnapshotMeta};

use super::budget::DeltaBudget;
use super::cache::Summary;
use super::checkpoint::{CheckpointJob, FinishedCheckpoint};
use super::counts::size_with_value;
use super::delta::{Layer, RowWrite};
use super::digest::{Digest, DigestHistory};
use super::garbage::Garbage;
use super::gc::GcJob;
use super::generation::Generation;
use super::header::{AppliedState, ShardHeader, ShardSpan};
use super::intent::{CheckpointIntent, HEADERS, header_key, intent_key, orphan_key};
use super::pins::{PinKind, Pins};
use super::reader::ShardReader;
use super::removal::OrphanTree;
use super::scan::Scan;
use super::snapshot::{Installed, Installer, SnapshotSource};
use super::stored::StoredRows;
use super::view::{Generations, Occupied, SharedShard, View};
use crate::database::{Database, Tree};
use crate::error::{Result, StorageError};
use crate::keys::{RowKey, RowKind};

/// The initial state of a shard: without rows, at index 0.
#[derive(Clone, Debug)]
pub struct ShardInit {
    /// The shard, which is also the group that replicates it.
    pub group: GroupId,
    /// The replica on this node.
    pub replica: ReplicaId,
    /// The first membership.
    pub membership: Membership,
    /// The hashes of the keys that the shard owns.
    pub span: ShardSpan,
    /// The epoch of that ownership.
    pub shard_epoch: u64,
}

/// The applied state of one replica: its tree at a checkpoint, and the delta since.
///
/// One thread applies entries to it; [`reader`](ShardStore::reader) gives handles to other threads.
/// Nothing is written to the disk per entry: entries after the last checkpoint are applied again
/// from the log when the shard is opened.
#[derive(Debug)]
pub struct ShardStore {
    shared: Arc<SharedShard>,
    /// The published view; only this store replaces it.
    view: Arc<View>,
    pub(super) applied_state: AppliedState,
    /// The running digest of `applied_state`; it keeps its buffer from entry to entry.
    digest: Digest,
    /// An empty map that transactions borrow to reuse its allocation.
    pub(super) slots: Slots,
    membership: Membership,
    /// The membership after each frozen layer whose checkpoint has not begun, oldest first.
    waiting: VecDeque<Membership>,
    /// The membership after the layer whose checkpoint has begun.
    running: Option<Membership>,
}

/// The rows of a transaction.
pub(super) type Slots = BTreeMap<RowKey, Slot>;

/// A row that a transaction has read, and its new record if it was written.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) old: Option<OldRecord>,
    pub(super) new: Option<Option<Bytes>>,
}

/// The record of a row before a transaction.
#[derive(Debug)]
pub(super) enum OldRecord {
    Retained(Bytes),
    /// Only what the counts and the digest need if the row is replaced.
    Released {
        len: usize,
        size: usize,
        hash: u128,
    },
}

/// What [`ShardStore::get_or_summary`] finds.
pub(super) enum Found {
    Record(Option<Bytes>),
    Summary(Summary),
}

impl OldRecord {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Retained(record) => record.len(),
            Self::Released { len, .. } => *len,
        }
    }

    /// See [`size_with_value`].
    pub(super) fn size(&self, key: &RowKey) -> usize {
        match self {
            Self::Retained(record) => size_with_value(key, record),
            Self::Released { size, .. } => *size,
        }
    }
}

impl ShardStore {
    /// Creates a shard; its header is durable when this returns.
    ///
    /// # Errors
    /// [`StorageError::Invalid`] if the shard exists already, or a failed write.
    pub fn create(
        database: &Database,
        init: ShardInit,
        budget: Arc<DeltaBudget>,
    ) -> Result<ShardStore> {
        let headers = database.tree(HEADERS)?;
        let key = header_key(init.group);
        if headers.get(&key)?.is_some() {
            return Err(StorageError::Invalid {
                what: format!("shard {} exists already", init.group),
            });
        }
        let header = ShardHeader {
            group: init.group,
            replica: init.replica,
            generation: Generation::unused(database, init.group),
            number: 0,
            applied_state: AppliedState::default(),
            membership: init.membership,
            span: init.span,
            shard_epoch: init.shard_epoch,
            log_valid_from: Index(1),
            manifest: None,
        };
        let tree = database.tree(&Generation::tree_name(header.group, header.generation))?;
        database.sync()?;
        headers.insert(&key, &header.encode()?)?;
        database.sync()?;
        let intent = CheckpointIntent::none(&header);
        let generation = Arc::new(Generation::new(header.generation, tree));
        let stored = StoredRows::of_versions(generation, header.number);
        Ok(ShardStore::assemble(headers, stored, header, intent, budget))
    }

    /// Opens every shard that has a header, and cleans up unfinished checkpoints, installs and
    /// creations. A corrupt shard is left untouched and returned as an error in the map.
    ///
    /// If the database has [lost writes](Database::loss), a header may be outdated or missing, so
    /// nothing is deleted. A shard's next checkpoint then cleans up.
    ///
    /// # Errors
    /// A database error, which concerns all shards.
    pub fn open_all(
        database: &Database,
        budget: &Arc<DeltaBudget>,
    ) -> Result<BTreeMap<GroupId, Result<ShardStore>>> {
        let headers = database.tree(HEADERS)?;
        let mut found: BTreeMap<GroupId, Result<ShardHeader>> = BTreeMap::new();
        for entry in headers.range::<&[u8]>(..) {
            let (key, value) = entry?;
            if let Ok(key) = <[u8; 8]>::try_from(&key[..]) {
                let group = GroupId(u64::from_be_bytes(key));
                found.insert(group, ShardHeader::decode(group, &value));
            }
        }
        let mut names = BTreeSet::from_iter(database.tree_names());
        names.extend(database.trees_with_files());
        for name in names.into_iter().filter(|_| database.loss().is_none()) {
            let Some((group, number)) = Generation::parse_name(&name) else { continue };
            let leftover = match found.get(&group) {
                None => true,
                Some(Ok(header)) => header.generation != number,
                Some(Err(_)) => false,
            };
            if leftover && headers.get(&orphan_key(group, number))?.is_none() {
                tracing::info!(
                    shard = group.0,
                    generation = number,
                    "tree: removing an unused one"
                );
                database.discard_tree(&name)?;
            }
        }
        let mut shards = BTreeMap::new();
        for (group, header) in found {
            let open = |header| ShardStore::open(database, &headers, header, Arc::clone(budget));
            match header.and_then(open) {
                Err(error) if error.is_fatal() => return Err(error),
                shard => shards.insert(group, shard),
            };
        }
        Ok(shards)
    }

    /// Opens one shard again, if it has a header. All its earlier handles must have been dropped.
    ///
    /// # Errors
    /// The shard is corrupt, or a database error.
    pub fn reopen(
        database: &Database,
        group: GroupId,
        budget: Arc<DeltaBudget>,
    ) -> Result<Option<ShardStore>> {
        let headers = database.tree(HEADERS)?;
        let Some(bytes) = headers.get(&header_key(group))? else { return Ok(None) };
        ShardStore::open(database, &headers, ShardHeader::decode(group, &bytes)?, budget).map(Some)
    }

    /// Opens the last checkpoint of a detached replica. Its deletion must not have begun.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] if it is missing or corrupt, or a database error.
    pub fn read_detached(
        database: &Database,
        replica: ReplicaId,
        budget: Arc<DeltaBudget>,
    ) -> Result<ShardReader> {
        for tree in OrphanTree::all(database)? {
            if let Some(header) = tree.header(database)?.filter(|it| it.replica == replica) {
                let headers = database.tree(HEADERS)?;
                return Ok(ShardStore::open(database, &headers, header, budget)?.reader());
            }
        }
        Err(StorageError::damaged(format!("the state of replica {} is missing", replica.0)))
    }

    fn open(
        database: &Database,
        headers: &Tree,
        header: ShardHeader,
        budget: Arc<DeltaBudget>,
    ) -> Result<ShardStore> {
        let tree = database.tree(&Generation::tree_name(header.group, header.generation))?;
        let intent = headers.get(&intent_key(header.group))?;
        let intent = intent.map(|bytes| CheckpointIntent::decode(&bytes)).transpose()?;
        let intent = intent.filter(|intent| intent.generation == header.generation);
        let intent = intent.unwrap_or_else(|| CheckpointIntent::none(&header));
        let generation = Arc::new(Generation::new(header.generation, tree));
        let stored = StoredRows::open(generation, &header)?;
        let has_lost = database.loss().is_some();
        if !has_lost {
            stored.remove_unfinished(intent.begun > header.number)?;
            // A power loss can undo the removal of a file, whatever the intent says.
            stored.tables.remove_other_files(stored.tree())?;
        }
        let store = ShardStore::assemble(headers.clone(), stored, header, intent, budget);
        store.shared.has_unfinished.store(has_lost, Ordering::Relaxed);
        Ok(store)
    }

    pub(super) fn assemble(
        headers: Tree,
        stored: StoredRows,
        header: ShardHeader,
        intent: CheckpointIntent,
        budget: Arc<DeltaBudget>,
    ) -> ShardStore {
        let mut garbage = Garbage::default();
        if intent.cleaned != header.number {
            garbage.sweep = stored.boundary.is_some();
            garbage.converted = header.manifest.is_some();
            garbage.leaves = stored.unused_leaves();
        }
        let (applied_state, membership) = (header.applied_state, header.membership.clone());
        let occupied =
            Occupied::new(garbage.is_empty().then(|| stored.bytes(applied_state.counts)));
        let number = header.generation;
        let view = Arc::new(View {
            stored: Arc::new(stored),
            header: Arc::new(header),
            frozen: Vec::new(),
            active: Arc::new(Layer::new(applied_state, Arc::clone(&budget))),
        });
        let shared = Arc::new(SharedShard {
            group: view.header.group,
            database: headers.database().clone(),
            headers,
            budget,
            view: ArcSwap::new(Arc::clone(&view)),
            applied: AtomicU64::new(applied_state.applied.index.0),
            digest_history: Mutex::default(),
            written: Mutex::default(),
            pins: Mutex::new(Pins::default()),
            garbage: Mutex::new(garbage),
            waiting_bytes: AtomicU64::new(0),
            is_collecting: AtomicBool::new(false),
            patch: Mutex::new(None),
            has_unfinished: AtomicBool::new(false),
            intent: Mutex::new(intent),
            generations: Mutex::new(Generations {
                durable: number,
                next: number + 1,
                installing: false,
            }),
            occupied,
        });
        let digest = Digest::from_sum(applied_state.digest);
        let (slots, waiting, running) = Default::default();
        ShardStore { shared, view, applied_state, digest, slots, membership, waiting, running }
    }

    /// Returns the header of the last finished checkpoint.
    #[must_use]
    pub fn header(&self) -> &ShardHeader {
        &self.view.header
    }

    /// Returns whether every stored row is in a table. A read then fails on a missing block,
    /// whereas a missing row version reads as an absent key.
    #[must_use]
    pub fn is_in_tables(&self) -> bool {
        self.view.stored.boundary.is_none()
    }

    /// Returns the last entry applied.
    #[must_use]
    pub fn applied(&self) -> LogId {
        self.applied_state.applied
    }

    /// Returns the log time of the last entry applied.
    #[must_use]
    pub fn log_time(&self) -> u64 {
        self.applied_state.log_time
    }

    /// Returns the digest of all live rows.
    #[must_use]
    pub fn digest(&self) -> u128 {
        self.applied_state.digest
    }

    /// Returns the applied state.
    #[must_use]
    pub fn applied_state(&self) -> AppliedState {
        self.applied_state
    }

    /// Returns the membership as of the last entry applied.
    #[must_use]
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Returns the bytes of the delta that no running checkpoint is writing.
    #[must_use]
    pub fn active_bytes(&self) -> u64 {
        self.view.layers().take(1 + self.waiting.len()).map(|layer| layer.bytes()).sum()
    }

    /// Returns whether a frozen layer waits for its checkpoint to be finished.
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.view.frozen.len() > self.waiting.len()
    }

    /// Returns a handle for readers on other threads.
    #[must_use]
    pub fn reader(&self) -> ShardReader {
        ShardReader::new(Arc::clone(&self.shared))
    }

    /// Returns all rows of a kind, of all keyspaces, in order. The scan holds a pin.
    ///
    /// # Errors
    /// [`StorageError::TooManyPins`].
    pub fn rows(&self, kind: RowKind) -> Result<Scan> {
        self.reader().rows(kind)
    }

    #[cfg(test)]
    pub(super) fn shared(&self) -> &Arc<SharedShard> {
        &self.shared
    }

    pub(super) fn get(&self, key: &RowKey) -> Result<Option<Bytes>> {
        self.shared.get(key)
    }

    /// Like [`ShardStore::get`], but prefers a stored row's summary to its record.
    pub(super) fn get_or_summary(&self, key: &RowKey) -> Result<Found> {
        if let Some(record) = self.view.newest(key) {
            return Ok(Found::Record(record));
        }
        if self.view.stored.excludes(key) {
            return Ok(Found::Record(None));
        }
        // A checkpoint changes only the summaries of its layer, which this view has until `finish`.
        match self.shared.budget.cache().summary(self.view.stored.generation.cache_id, key) {
            Some(summary) => Ok(Found::Summary(summary)),
            None => self.get(key).map(Found::Record),
        }
    }

    /// Returns the running digest, for a transaction to update.
    pub(super) fn digest_mut(&mut self) -> &mut Digest {
        &mut self.digest
    }

    pub(super) fn apply(
        &mut self,
        writes: impl Iterator<Item = RowWrite>,
        applied_state: AppliedState,
        membership: Option<Membership>,
    ) {
        // Hold the lock until the rows are visible, so that a copy that sees a key reads its new
        // value.
        let mut written = self.shared.written.lock();
        let writes =
            writes.inspect(|it| written.iter_mut().for_each(|all| all.push(it.key.clone())));
        self.view.active.apply(writes, applied_state, || self.shared.pins.lock().indexes());
        drop(written);
        self.applied_state = applied_state;
        if DigestHistory::is_due(applied_state.applied.index) {
            self.shared
                .digest_history
                .lock()
                .note(applied_state.applied.index, applied_state.digest);
        }
        if let Some(membership) = membership {
            self.membership = membership;
        }
        // Last, so that a reader that sees the index sees all writes up to it.
        self.shared.applied.store(applied_state.applied.index.0, Ordering::Release);
        if self.view.active.is_full() {
            self.freeze_active();
        }
    }

    /// Freezes the delta so that a checkpoint of it can be written; further entries are applied to
    /// a new one. `None` if nothing was applied since the last checkpoint, or if the last one is
    /// not finished. After many large values, it covers only the [first](CheckpointJob::applied)
    /// entries.
    pub fn freeze(&mut self) -> Option<CheckpointJob> {
        let is_due = self.applied_state.applied != self.header().applied();
        let is_due = (is_due || self.shared.patch.lock().is_some()) && self.has_rows();
        // Enough to convert a new or small shard at once, without delaying the checkpoint.
        let convert_bytes = self.shared.database.partition_bytes() / 64;
        (is_due && !self.is_frozen()).then(|| self.begin_checkpoint(convert_bytes))
    }

    /// Like [`ShardStore::freeze`], for a checkpoint that reclaims space or converts the layout
    /// even if nothing was applied. `None` unless the shard
    /// [needs one](ShardReader::needs_compaction) or
    /// [is slowed by deletions](ShardReader::is_slowed_by_deletions).
    pub fn freeze_to_compact(&mut self) -> Option<CheckpointJob> {
        let convert_bytes = self.shared.database.partition_bytes() / 2;
        let is_due = self.view.stored.needs_compaction() || self.view.is_slowed_by_deletions();
        (is_due && !self.is_frozen()).then(|| self.begin_checkpoint(convert_bytes))
    }

    fn freeze_active(&mut self) {
        let active = Arc::new(Layer::new(self.applied_state, Arc::clone(&self.shared.budget)));
        let frozen = self.view.layers().cloned().collect();
        self.replace(View { frozen, active, ..(*self.view).clone() });
        self.waiting.push_back(self.membership.clone());
    }

    fn begin_checkpoint(&mut self, convert_bytes: u64) -> CheckpointJob {
        if self.waiting.is_empty() {
            self.freeze_active();
        }
        let (Some(membership), Some(layer)) = (self.waiting.pop_front(), self.view.frozen.last())
        else {
            unreachable!("a layer is frozen");
        };
        self.running = Some(membership.clone());
        let (number, applied_state) = (self.header().number + 1, *layer.read().applied_state());
        let header = ShardHeader { number, applied_state, membership, ..self.header().clone() };
        let (shared, stored) = (Arc::clone(&self.shared), Arc::clone(&self.view.stored));
        CheckpointJob { shared, stored, layer: Arc::clone(layer), header, convert_bytes }
    }

    /// Drops the frozen layer, whose checkpoint is durable. Returns the last entry in the last
    /// checkpoint: the log may be purged through it.
    pub fn finish(&mut self, finished: FinishedCheckpoint) -> LogId {
        let FinishedCheckpoint { durable, garbage } = finished;
        // An install may have been adopted since the job ran.
        if let Some((header, stored)) = durable
            && header.generation == self.header().generation
            && self.has_rows()
        {
            assert!(
                header.number == self.header().number + 1 && self.is_frozen(),
                "{}: checkpoint {} finished after {}",
                header.group,
                header.number,
                self.header().number
            );
            let (header, stored) = (Arc::new(header), Arc::new(stored));
            // Garbage is listed only after the view that needs none of it is published.
            let mut view = View { header, stored, ..(*self.view).clone() };
            view.frozen.pop();
            self.replace(view);
            self.shared.add_garbage(&mut self.shared.garbage.lock(), garbage);
        }
        self.header().applied()
    }

    /// See [`ShardReader::gc_job`].
    #[must_use]
    pub fn gc_job(&self) -> Option<GcJob> {
        self.reader().gc_job()
    }

    /// Pins the last checkpoint to send it as a snapshot; at most two at the same time. Dropping
    /// the source releases the pin.
    ///
    /// # Errors
    /// [`StorageError::TooManyPins`].
    pub fn pin_snapshot(&self) -> Result<SnapshotSource> {
        self.view.stored.check_readable()?;
        let (view, guard) = self.shared.pin_checkpoint(PinKind::Snapshot)?;
        Ok(SnapshotSource::new(view, guard))
    }

    /// Begins to install a snapshot into a new tree. The shard keeps its state until the result of
    /// [`Installer::finish`] is [adopted](ShardStore::adopt).
    ///
    /// # Errors
    /// [`StorageError::Invalid`] while another install is in progress, or for a snapshot that is
    /// behind the state; or a failed write.
    pub fn begin_install(&self, meta: SnapshotMeta) -> Result<Installer> {
        Installer::new(Arc::clone(&self.shared), meta)
    }

    /// Publishes an installed snapshot to readers. No entry may be applied between
    /// [`Installer::finish`] and this call.
    ///
    /// # Panics
    /// If entries after the snapshot were applied meanwhile.
    pub fn adopt(&mut self, installed: Installed) {
        let Installed { stored, header } = installed;
        let applied_state = header.applied_state;
        assert!(
            applied_state.applied.index >= self.applied_state.applied.index
                && header.generation > self.header().generation,
            "{}: a snapshot at {} adopted over {}",
            header.group,
            applied_state.applied,
            self.applied_state.applied
        );
        let bytes = stored.bytes(applied_state.counts);
        self.membership = header.membership.clone();
        self.applied_state = applied_state;
        self.digest = Digest::from_sum(applied_state.digest);
        self.shared.digest_history.lock().clear();
        self.replace_tree(stored, header);
        self.shared.applied.store(applied_state.applied.index.0, Ordering::Release);
        self.shared.occupied.add(bytes);
    }

    /// Publishes other rows without a delta, and makes the current tree garbage.
    fn replace_tree(&mut self, stored: Arc<StoredRows>, header: Arc<ShardHeader>) {
        let replaced = self.view.stored.generation.clone();
        let active = Arc::new(Layer::new(self.applied_state, Arc::clone(&self.shared.budget)));
        let shared = Arc::clone(&self.shared);
        let mut garbage = shared.garbage.lock();
        self.waiting.clear();
        self.replace(View { stored, header, frozen: Vec::new(), active });
        garbage.forget_contents();
        shared.add_garbage(&mut garbage, Garbage::of_tree(replaced));
    }

    fn replace(&mut self, view: View) {
        self.view = Arc::new(view);
        self.shared.publish(Arc::clone(&self.view));
    }
}
