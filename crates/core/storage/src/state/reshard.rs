//! Online copying of rows from parent shards to their children, for splits and merges.
//!
//! Each shard has its own tree, and sled cannot cut a tree, whether at a key or by hash. All rows
//! are copied once, and then those written in the meantime are copied repeatedly, so that few
//! remain when the parents are sealed. Until it has a header, a child's tree counts as
//! [`OrphanTree`], so a crash or cancellation leaks nothing.
//!
//! The caller chooses each row's [`Destination`]. The final set of broadcast rows is only known
//! after the seal, while requests wait. Those rows are therefore written early and also kept in
//! memory, so that only the differences remain to be written then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use quorate_bugs::{CrashPoint, crash_point};
use quorate_raft::LogId;

use super::budget::DeltaBudget;
use super::builder::{FIRST_CHECKPOINT, TreeBuilder};
use super::counts::{RowCounts, size_with_value};
use super::digest::Digest;
use super::generation::Generation;
use super::header::{AppliedState, ShardHeader};
use super::intent::{CheckpointIntent, HEADERS, header_key, orphan_key};
use super::page::RowSpan;
use super::reader::ShardReader;
use super::removal::OrphanTree;
use super::scan::Scan;
use super::store::{ShardInit, ShardStore};
use crate::database::Database;
use crate::error::{Result, StorageError};
use crate::keys::{RowKey, RowKind};

/// The backlog at which the copy counts as caught up.
const CAUGHT_UP_ROWS: usize = 256;

/// Where a row goes in a split or merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination<'k> {
    /// To the child that owns this routing key.
    OwnerOf(&'k [u8]),
    /// To every child. These rows are held in memory during the copy.
    Broadcast,
    /// To no child. These rows are held in memory during the copy.
    Discard,
}

/// A copy in progress. A shard can be the parent of only one at a time.
#[derive(Debug)]
pub struct ReshardCopy {
    database: Database,
    parents: Vec<Parent>,
    children: Children,
    /// The number of rows recopied in the previous round.
    behind: usize,
}

#[derive(Debug)]
struct Parent {
    /// The position among the parents.
    number: usize,
    reader: ShardReader,
    /// The parent's generation when the copy started.
    generation: u64,
    /// Where the first pass resumes, or `None` once it is complete.
    next: Option<RowKey>,
    /// The last value row when the first pass reached them, and so the end of that pass. Each
    /// overwrite appends one, so a throttled pass might never reach the current end.
    last: Option<RowKey>,
    /// Rows that were written after they were copied.
    outdated: BTreeSet<RowKey>,
    /// The rows that no child gets, kept for the digest check.
    discarded: BTreeMap<RowKey, Bytes>,
}

#[derive(Debug)]
struct Children {
    all: Vec<Child>,
    route: fn(&RowKey) -> Destination<'_>,
    /// Whether every row so far had a child. After a crash, one of two children may already exist.
    is_complete: bool,
    /// Whether the only child gets every row, whatever its key.
    is_exact: bool,
    /// Each parent's broadcast rows. The trees hold their union, in which the first parent wins.
    /// Counts and digests do not include them yet.
    broadcast: Vec<BTreeMap<RowKey, Bytes>>,
}

#[derive(Debug)]
struct Child {
    init: ShardInit,
    generation: u64,
    rows: TreeBuilder,
    counts: RowCounts,
    /// The bytes of values that `counts` includes with their owners, less those that were copied.
    missing_bytes: i64,
    digest: Digest,
}

impl ReshardCopy {
    /// Starts a copy. `route` chooses each row's destination.
    ///
    /// # Errors
    /// A database error.
    pub fn start(
        database: &Database,
        parents: Vec<ShardReader>,
        children: Vec<ShardInit>,
        route: fn(&RowKey) -> Destination<'_>,
    ) -> Result<Self> {
        let all = children.into_iter().map(|init| Child::new(database, init));
        let children = Children {
            all: all.collect::<Result<_>>()?,
            route,
            is_complete: true,
            is_exact: false,
            broadcast: vec![BTreeMap::new(); parents.len()],
        };
        let parents = parents.into_iter().enumerate().map(Parent::new).collect();
        Ok(Self { database: database.clone(), parents, children, behind: usize::MAX })
    }

    /// Starts a copy of all rows into one child.
    ///
    /// # Errors
    /// A database error.
    pub fn exact(database: &Database, parent: ShardReader, child: ShardInit) -> Result<Self> {
        let mut copy = Self::start(database, vec![parent], vec![child], |key| {
            Destination::OwnerOf(key.key())
        })?;
        copy.children.is_exact = true;
        Ok(copy)
    }

    /// Returns the bytes copied so far, without those of broadcast rows.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        let copied = |it: &Child| it.counts.total_bytes().saturating_add_signed(-it.missing_bytes);
        self.children.all.iter().map(copied).sum()
    }

    /// Returns each parent's broadcast rows as of the last [`copy`](ReshardCopy::copy).
    #[must_use]
    pub fn broadcast_rows(&self) -> &[BTreeMap<RowKey, Bytes>] {
        &self.children.broadcast
    }

    /// Returns the number of rows that must be copied again.
    #[must_use]
    pub fn outdated(&self) -> usize {
        self.parents.iter().map(|parent| parent.outdated.len()).sum()
    }

    /// Returns whether `tree` belongs to one of the children.
    #[must_use]
    pub fn writes_to(&self, tree: &OrphanTree) -> bool {
        self.children
            .all
            .iter()
            .any(|it| (it.init.group, it.generation) == (tree.group, tree.generation))
    }

    /// Copies rows while `continues`, which receives each row's size, returns true. Returns whether
    /// the children have caught up as far as they can while the parents accept writes.
    ///
    /// # Errors
    /// [`StorageError::TooManyPins`] may be retried. All other errors end the copy, including
    /// [`StorageError::Invalid`] if a parent has installed a snapshot.
    pub fn copy(&mut self, mut continues: impl FnMut(usize) -> bool) -> Result<bool> {
        self.parents.iter_mut().for_each(Parent::collect_writes);
        for parent in &mut self.parents {
            parent.copy_next(&mut self.children, &mut continues)?;
            if parent.next.is_some() {
                return Ok(false);
            }
        }
        let behind = self.parents.iter().map(|parent| parent.outdated.len()).sum();
        self.parents.iter_mut().try_for_each(|parent| parent.copy_outdated(&mut self.children))?;
        self.children.all.iter_mut().try_for_each(|child| child.rows.flush())?;
        let before = std::mem::replace(&mut self.behind, behind);
        Ok(behind <= CAUGHT_UP_ROWS || behind >= before)
    }

    /// Durably turns the children into shards that have applied `at`. The parents must be sealed.
    /// `inherited`, which must be sorted, replaces the broadcast rows in every child.
    ///
    /// # Errors
    /// As [`ReshardCopy::copy`], and [`StorageError::Damaged`] if the rows do not match the
    /// parents' digests.
    pub fn finish(
        mut self,
        (at, log_time): (LogId, u64),
        inherited: &[(RowKey, Bytes)],
        budget: &Arc<DeltaBudget>,
    ) -> Result<Vec<ShardStore>> {
        self.copy(|_| true)?;
        self.check_digests()?;
        let (database, headers) = (&self.database, self.database.tree(HEADERS)?);
        self.children.finish_broadcast(inherited)?;
        let mut written = Vec::new();
        for Child { init, generation, rows, counts, digest, .. } in self.children.all {
            let ShardInit { group, replica, membership, span, shard_epoch } = init;
            let stored = rows.finish()?;
            let header = ShardHeader {
                group,
                replica,
                generation,
                number: FIRST_CHECKPOINT,
                applied_state: AppliedState { applied: at, log_time, counts, digest: digest.sum() },
                membership,
                span,
                shard_epoch,
                log_valid_from: at.index.next(),
                manifest: stored.manifest_leaf(),
            };
            headers.remove(&orphan_key(group, generation))?;
            written.push((header, stored));
        }
        // A header may only reference durable rows.
        database.sync()?;
        crash_point(CrashPoint::ChildrenWritten);
        let stores = written.into_iter().map(|(header, stored)| {
            headers.insert(&header_key(header.group), &header.encode()?)?;
            database.sync()?;
            crash_point(CrashPoint::ChildBorn);
            let intent = CheckpointIntent::none(&header);
            Ok(ShardStore::assemble(headers.clone(), stored, header, intent, budget.clone()))
        });
        stores.collect()
    }

    /// Verifies the copy against the parents' digests, so that corrupt rows do not get a valid
    /// digest.
    fn check_digests(&self) -> Result<()> {
        let mut expected = 0_u128;
        for (parent, broadcast) in self.parents.iter().zip(&self.children.broadcast) {
            let mut digest = Digest::from_sum(parent.reader.status().digest);
            for (key, record) in broadcast.iter().chain(&parent.discarded) {
                digest.subtract(key, record);
            }
            expected = expected.wrapping_add(digest.sum());
        }
        let found = self.children.all.iter().map(|it| it.digest.sum()).fold(0, u128::wrapping_add);
        if found == expected || !self.children.is_complete {
            return Ok(());
        }
        Err(StorageError::damaged(format!(
            "the rows that were copied have digest {found:032x}, not {expected:032x}"
        )))
    }
}

impl Parent {
    fn new((number, reader): (usize, ShardReader)) -> Self {
        let (generation, next) = (reader.header().generation, RowKey::new(RowKind::ALL[0], 0, b""));
        *reader.shared.written.lock() = Some(Vec::new());
        Self {
            number,
            reader,
            generation,
            next: Some(next),
            last: None,
            outdated: BTreeSet::new(),
            discarded: BTreeMap::new(),
        }
    }

    fn collect_writes(&mut self) {
        let written = self.reader.shared.written.lock().replace(Vec::new()).unwrap_or_default();
        let is_ahead = |key: &RowKey| {
            self.next.as_ref().is_some_and(|next| key >= next)
                && self.last.as_ref().is_none_or(|last| key <= last)
        };
        self.outdated.extend(written.into_iter().filter(|key| !is_ahead(key)));
    }

    /// Continues the first pass. Pins anew on each call, so that old deltas can be freed.
    fn copy_next(
        &mut self,
        children: &mut Children,
        continues: &mut impl FnMut(usize) -> bool,
    ) -> Result<()> {
        let Some(next) = self.next.clone() else { return Ok(()) };
        let span = RowSpan::new(next, None);
        let (pin, mut has_time) = (self.reader.pin()?, true);
        for row in Scan::over(pin.clone(), &span, false) {
            let (key, record) = row?;
            if key.kind() == RowKind::Value && self.last.is_none() {
                let values = RowSpan::new(key.clone(), Some(RowKey::after_kind(RowKind::Value)));
                let last = Scan::over(pin.clone(), &values, true).next().transpose()?;
                self.last = last.map(|(key, _)| key);
            }
            if self.last.as_ref().is_some_and(|last| key > *last) {
                break;
            }
            if !has_time {
                self.next = Some(key);
                return Ok(());
            }
            let bytes = key.key().len() + record.len();
            match (children.route)(&key) {
                Destination::OwnerOf(routing_key) => {
                    children
                        .owner_of(routing_key)
                        .map_or(Ok(()), |child| child.set(&key, None, Some(&record)))?;
                }
                Destination::Broadcast => {
                    children.set_broadcast(self.number, &key, Some(record))?;
                }
                Destination::Discard => update(&mut self.discarded, &key, Some(record)),
            }
            has_time = continues(bytes);
        }
        self.next = None;
        Ok(())
    }

    fn copy_outdated(&mut self, children: &mut Children) -> Result<()> {
        for key in std::mem::take(&mut self.outdated) {
            let read = || self.reader.get(&key);
            match (children.route)(&key) {
                Destination::OwnerOf(routing_key) => {
                    if let Some(child) = children.owner_of(routing_key) {
                        let old = child.rows.get(&key)?;
                        child.set(&key, old.as_deref(), read()?.as_deref())?;
                    }
                }
                Destination::Broadcast => children.set_broadcast(self.number, &key, read()?)?,
                Destination::Discard => update(&mut self.discarded, &key, read()?),
            }
        }
        if self.reader.header().generation == self.generation {
            return Ok(());
        }
        let what = format!("{} has installed a snapshot during its copy", self.reader.group());
        Err(StorageError::Invalid { what })
    }
}

fn update(rows: &mut BTreeMap<RowKey, Bytes>, key: &RowKey, record: Option<Bytes>) {
    match record {
        Some(record) => rows.insert(key.clone(), record),
        None => rows.remove(key),
    };
}

impl Drop for Parent {
    fn drop(&mut self) {
        *self.reader.shared.written.lock() = None;
    }
}

impl Children {
    fn owner_of(&mut self, routing_key: &[u8]) -> Option<&mut Child> {
        let child =
            self.all.iter_mut().find(|it| self.is_exact || it.init.span.contains(routing_key));
        self.is_complete &= child.is_some();
        child
    }

    /// Returns the broadcast row that is currently in the trees.
    fn broadcast_row(&self, key: &RowKey) -> Option<&Bytes> {
        self.broadcast.iter().find_map(|rows| rows.get(key))
    }

    /// Updates or, for `None`, removes a parent's broadcast row.
    fn set_broadcast(&mut self, parent: usize, key: &RowKey, record: Option<Bytes>) -> Result<()> {
        let before = self.broadcast_row(key).cloned();
        update(&mut self.broadcast[parent], key, record);
        let after = self.broadcast_row(key).cloned();
        self.rewrite(key, before.as_ref(), after.as_ref())
    }

    /// Replaces the broadcast rows with `kept`, and adds them to the counts and digests.
    fn finish_broadcast(&mut self, kept: &[(RowKey, Bytes)]) -> Result<()> {
        assert!(kept.is_sorted_by(|(one, _), (next, _)| one < next), "inherited rows out of order");
        let mut written = BTreeMap::new();
        self.broadcast.iter_mut().rev().for_each(|rows| written.append(rows));
        let mut written = written.into_iter().peekable();
        for (key, record) in kept {
            while let Some((gone, old)) = written.next_if(|(other, _)| other < key) {
                self.rewrite(&gone, Some(&old), None)?;
            }
            let old = written.next_if(|(other, _)| other == key).map(|(_, old)| old);
            self.rewrite(key, old.as_ref(), Some(record))?;
            self.all.iter_mut().for_each(|child| child.count(key, record));
        }
        written.try_for_each(|(gone, old)| self.rewrite(&gone, Some(&old), None))
    }

    /// Replaces a row in all trees.
    fn rewrite(&mut self, key: &RowKey, old: Option<&Bytes>, new: Option<&Bytes>) -> Result<()> {
        let (old, new) = (old.map(|it| &it[..]), new.map(|it| &it[..]));
        let mut children = self.all.iter_mut().filter(|_| old != new);
        children.try_for_each(|child| child.rows.set(key, old, new))
    }
}

impl Child {
    fn new(database: &Database, init: ShardInit) -> Result<Self> {
        let generation = Generation::unused(database, init.group);
        let tree = database.tree(&Generation::tree_name(init.group, generation))?;
        database.tree(HEADERS)?.insert(&orphan_key(init.group, generation), b"")?;
        let rows = TreeBuilder::new(Arc::new(Generation::new(generation, tree)));
        let (counts, digest) = Default::default();
        Ok(Self { init, generation, rows, counts, missing_bytes: 0, digest })
    }

    fn count(&mut self, key: &RowKey, record: &[u8]) {
        self.counts.add(key, record);
        self.digest.add(key, record);
    }

    /// Replaces a row whose record is `old`, and updates counts and digest.
    fn set(&mut self, key: &RowKey, old: Option<&[u8]>, new: Option<&[u8]>) -> Result<()> {
        if let Some(old) = old {
            self.counts.subtract(key, size_with_value(key, old));
            self.digest.subtract(key, old);
        }
        new.inspect(|new| self.count(key, new));
        let missing = |record: &[u8]| match key.kind() {
            RowKind::Value => -(record.len() as i64),
            _ => (size_with_value(key, record) - record.len()) as i64,
        };
        self.missing_bytes += new.map_or(0, missing) - old.map_or(0, missing);
        self.rows.set(key, old, new)
    }
}
