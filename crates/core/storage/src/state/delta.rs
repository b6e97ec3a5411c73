//! Delta layers (memtables): a shard's writes since its last checkpoint.
//!
//! A layer is *active* while entries are applied to it, then *frozen* while a checkpoint writes it
//! to the tree. A frozen layer never changes; readers that still need it hold it by its `Arc`.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use indexmap::IndexMap;
use indexmap::map::Entry;
use parking_lot::{RwLock, RwLockReadGuard};
use quorate_raft::SMALL_BYTES;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::budget::{DeltaBudget, SizeChange};
use super::header::AppliedState;
use super::page::{PAGE_BYTES, PAGE_ROWS, Page, RowSpan};
use super::skips::SkipCount;
use crate::database::Database;
use crate::error::{Result, StorageError};
use crate::keys::{RowKey, RowKind};

/// The overhead in bytes of the first version of a row: its slots in map and order (at a usual
/// fill), and the header of its record.
const ROW_OVERHEAD: u64 = 240;
/// The overhead in bytes of each further version of a row.
const VERSION_OVERHEAD: u64 = 112;

/// A layer is full once its values take this fraction of the budget. Values are appended, so small
/// checkpoints of them cause no additional merges, unlike those of other rows.
const FULL_DIVISOR: u64 = 8;

/// The maximum number of rows that one page visits while it holds the layer's lock.
const VISITED_MAX: usize = 512;

/// A change to one row, by an entry or by a whole layer.
#[derive(Debug)]
pub(crate) struct RowWrite {
    pub(crate) key: RowKey,
    /// `None` deletes it.
    pub(crate) record: Option<Bytes>,
    /// The length of the record that it replaces, if the row existed.
    pub(crate) replaces: Option<u32>,
}

impl RowWrite {
    /// Returns whether it deletes a row that does not exist.
    pub(crate) fn is_noop(&self) -> bool {
        self.record.is_none() && self.replaces.is_none()
    }
}

/// A row's record as an entry left it; `None` is a deletion.
#[derive(Clone, Debug)]
struct Version {
    index: u64,
    record: Option<Bytes>,
    /// The checksum of key and record, from when they were applied.
    sum: u64,
}

fn checksum(key: &RowKey, record: Option<&[u8]>) -> u64 {
    let of_key = xxh3_64(key.as_bytes());
    record.map_or(of_key, |record| xxh3_64_with_seed(record, of_key))
}

impl Version {
    fn bytes(&self) -> u64 {
        self.record.as_ref().map_or(0, Bytes::len) as u64
    }

    /// Loads the record's first cache lines. In a tight loop, the cache misses of many records
    /// overlap.
    fn prefetch(&self) {
        let lines = self.record.as_deref().unwrap_or_default().iter().step_by(64).take(8);
        std::hint::black_box(lines.fold(0, |all, byte| all ^ byte));
    }

    /// Returns the record's size if it exceeds [`SMALL_BYTES`], and otherwise 0.
    fn large(&self) -> u64 {
        Some(self.bytes()).filter(|bytes| *bytes > SMALL_BYTES).unwrap_or(0)
    }
}

/// The versions of one row in one layer.
#[derive(Debug)]
struct VersionChain {
    newest: Version,
    /// Versions that a pinned reader still needs, oldest first. Empty unless there are pins.
    older: Vec<Version>,
    /// The length of the row's record below this layer. Without one a deletion has nothing to hide.
    replaces: Option<u32>,
}

impl VersionChain {
    /// Returns the newest version that an entry at or before `index` wrote.
    fn at(&self, index: u64) -> Option<&Version> {
        if self.newest.index <= index {
            return Some(&self.newest);
        }
        self.older.iter().rev().find(|version| version.index <= index)
    }

    /// Adds a version and drops those that no pin needs. A pin needs the newest version at or
    /// before its index. Returns the growth of the chain.
    fn push(&mut self, next: Version, pins: &[u64]) -> SizeChange {
        let before = (self.bytes(), self.large());
        let top = next.index;
        assert!(top > self.newest.index, "version {top} written on top of {}", self.newest.index);
        if pins.is_empty() {
            (self.newest, self.older) = (next, Vec::new());
            return self.grown(before);
        }
        self.older.push(std::mem::replace(&mut self.newest, next));
        let mut until = top;
        for at in (0..self.older.len()).rev() {
            let from = self.older[at].index;
            if pins.iter().any(|pin| (from..until).contains(pin)) {
                until = from;
            } else {
                // There is no pin between the dropped version and `until`, so `until` bounds the
                // version below it as well.
                self.older.remove(at);
            }
        }
        if self.older.is_empty() {
            self.older = Vec::new();
        }
        self.grown(before)
    }

    /// Returns the size change since the given total and large byte counts.
    fn grown(&self, (bytes, large): (u64, u64)) -> SizeChange {
        let all = self.bytes() as i64 - bytes as i64;
        SizeChange { all, large: self.large() as i64 - large as i64 }
    }

    fn bytes(&self) -> u64 {
        let older: u64 = self.older.iter().map(|old| old.bytes() + VERSION_OVERHEAD).sum();
        self.newest.bytes() + older
    }

    fn large(&self) -> u64 {
        self.older.iter().map(Version::large).sum::<u64>() + self.newest.large()
    }
}

/// The rows of a layer, and the applied state that they represent.
#[derive(Debug)]
pub(crate) struct LayerRows {
    /// A hash map, because a B-tree lookup would miss the CPU cache at each level.
    map: IndexMap<RowKey, VersionChain>,
    /// The same keys, for scans and checkpoints.
    order: BTreeSet<RowKey>,
    /// The applied state after this layer's last entry, or at its creation if there is none.
    applied_state: AppliedState,
    bytes: u64,
    /// The part of `bytes` that is in large records.
    large: u64,
    /// The part of `bytes` that is in value rows.
    values: i64,
}

impl LayerRows {
    pub(crate) fn applied_state(&self) -> &AppliedState {
        &self.applied_state
    }

    /// Returns the newest record of a row: `None` if the row is not in this layer, `Some(None)` if
    /// it was deleted here.
    pub(crate) fn newest(&self, key: &RowKey) -> Option<&Option<Bytes>> {
        self.map.get(key).map(|chain| &chain.newest.record)
    }

    /// Returns the record of a row as of `index`.
    pub(crate) fn at(&self, key: &RowKey, index: u64) -> Option<&Option<Bytes>> {
        self.map.get(key)?.at(index).map(|version| &version.record)
    }

    /// Returns the next rows of `span` as of `index`.
    pub(crate) fn page(&self, span: &RowSpan, index: u64, reverse: bool) -> Page {
        let mut page = Page::default();
        if span.is_empty() {
            return page;
        }
        let mut range = self.order.range::<RowKey, _>(span.bounds());
        let mut bytes = 0;
        for visited in 1.. {
            let next = if reverse { range.next_back() } else { range.next() };
            let Some(key) = next else { break };
            if let Some(version) = self.map[key].at(index) {
                bytes += key.as_bytes().len() + version.bytes() as usize;
                page.rows.push((key.clone(), version.record.clone()));
            }
            if page.rows.len() >= PAGE_ROWS || bytes >= PAGE_BYTES || visited >= VISITED_MAX {
                page.rest = span.after(key.clone(), reverse);
                break;
            }
        }
        page
    }

    /// Verifies one page of rows before position `end`, and returns its start. Runs backwards so
    /// that a concurrent `swap_remove` cannot move a row out of the unverified part.
    fn audit_page(&self, end: usize) -> Result<usize> {
        let rows = &self.map[..end.min(self.map.len())];
        let (mut start, mut bytes) = (rows.len(), 0);
        while start > 0 && bytes < PAGE_BYTES as u64 {
            start -= 1;
            rows[start].newest.prefetch();
            bytes += rows[start].newest.bytes() + ROW_OVERHEAD;
        }
        for (key, VersionChain { newest, .. }) in &rows[start..] {
            if newest.sum != checksum(key, newest.record.as_deref()) {
                let what = format!("a row that entry {} wrote has changed in memory", newest.index);
                return Err(StorageError::damaged(what));
            }
        }
        Ok(start)
    }

    /// Returns the layer's change to each of its rows, in key order.
    pub(crate) fn writes(&self) -> impl Iterator<Item = RowWrite> {
        self.order.iter().map(|key| {
            let VersionChain { newest, replaces, .. } = &self.map[key];
            RowWrite { key: key.clone(), record: newest.record.clone(), replaces: *replaces }
        })
    }

    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    pub(crate) fn contains(&self, key: &RowKey) -> bool {
        self.map.contains_key(key)
    }

    /// Applies the writes of one entry. `pins` are the indexes that readers have pinned; no reader
    /// can pin this layer while its lock is held for writing.
    fn apply(
        &mut self,
        writes: impl Iterator<Item = RowWrite>,
        applied_state: AppliedState,
        pins: &[u64],
    ) -> SizeChange {
        let index = applied_state.applied.index.0;
        let mut grown = SizeChange::default();
        for RowWrite { key, record, replaces } in writes {
            let version = Version { index, sum: checksum(&key, record.as_deref()), record };
            let slot = (2 * key.as_bytes().len() as u64 + ROW_OVERHEAD) as i64;
            let is_value = key.kind() == RowKind::Value;
            let by = match self.map.entry(key) {
                // The row never reached the tree, so it needs no tombstone. This is the usual case
                // for cached responses.
                Entry::Occupied(row)
                    if version.record.is_none()
                        && row.get().replaces.is_none()
                        && pins.is_empty() =>
                {
                    self.order.remove(row.key());
                    let chain = row.swap_remove();
                    SizeChange { all: -slot - chain.bytes() as i64, large: -(chain.large() as i64) }
                }
                Entry::Occupied(mut row) => row.get_mut().push(version, pins),
                Entry::Vacant(row) => {
                    self.order.insert(row.key().clone());
                    let chain = VersionChain { newest: version, older: Vec::new(), replaces };
                    let by = row.insert(chain).grown((0, 0));
                    SizeChange { all: slot + by.all, ..by }
                }
            };
            grown.all += by.all;
            grown.large += by.large;
            self.values += if is_value { by.all } else { 0 };
        }
        self.applied_state = applied_state;
        for (count, by) in [(&mut self.bytes, grown.all), (&mut self.large, grown.large)] {
            *count = count
                .checked_add_signed(by)
                .unwrap_or_else(|| unreachable!("a layer of {count} bytes grew by {by}"));
        }
        grown
    }
}

/// A layer that counts its bytes against the node's budget until its last holder drops it.
#[derive(Debug)]
pub(crate) struct Layer {
    rows: RwLock<LayerRows>,
    pub(super) skips: SkipCount,
    budget: Arc<DeltaBudget>,
}

impl Layer {
    /// Creates an empty layer on top of the state at `applied_state`.
    pub(crate) fn new(applied_state: AppliedState, budget: Arc<DeltaBudget>) -> Layer {
        let rows = LayerRows {
            map: IndexMap::new(),
            order: BTreeSet::new(),
            applied_state,
            bytes: 0,
            large: 0,
            values: 0,
        };
        Layer { rows: RwLock::new(rows), skips: SkipCount::default(), budget }
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, LayerRows> {
        self.rows.read()
    }

    /// Returns the bytes that this layer counts against the budget.
    pub(crate) fn bytes(&self) -> u64 {
        self.rows.read().bytes
    }

    /// Returns whether it has so many values that it should be frozen.
    pub(crate) fn is_full(&self) -> bool {
        self.rows.read().values.cast_unsigned() > self.budget.limit() / FULL_DIVISOR
    }

    /// Returns the rows that it creates in `span` less those that it deletes, as of a pinned
    /// `index`. Blocks apply for one page at a time.
    pub(crate) fn added_rows(&self, database: &Database, span: &RowSpan, index: u64) -> i64 {
        let (mut rest, mut added, mut tombstones) = (Some(span.clone()), 0, 0);
        while let Some(span) = rest.take() {
            let rows = self.read();
            for (visited, key) in rows.order.range::<RowKey, _>(span.bounds()).enumerate() {
                let chain = &rows.map[key];
                if let Some(Version { record, .. }) = chain.at(index) {
                    added += i64::from(record.is_some()) - i64::from(chain.replaces.is_some());
                    tombstones += u64::from(record.is_none());
                }
                if visited == VISITED_MAX {
                    rest = span.after(key.clone(), false);
                    break;
                }
            }
        }
        self.skips.add(database, tombstones);
        added
    }

    /// Verifies the checksum of each row's newest version, blocking apply for one page at a time.
    pub(crate) fn audit(&self) -> Result<()> {
        let mut end = usize::MAX;
        while end > 0 {
            end = self.read().audit_page(end)?;
        }
        Ok(())
    }

    /// Applies the writes of one entry, which become visible atomically. `pins` is called for the
    /// pinned indexes while no reader can pin this layer.
    pub(crate) fn apply(
        &self,
        writes: impl Iterator<Item = RowWrite>,
        applied_state: AppliedState,
        pins: impl FnOnce() -> Vec<u64>,
    ) {
        let mut rows = self.rows.write();
        let pins = pins();
        let grown = rows.apply(writes, applied_state, &pins);
        drop(rows);
        self.budget.grow(grown);
    }
}

impl Drop for Layer {
    fn drop(&mut self) {
        let LayerRows { bytes, large, .. } = *self.rows.get_mut();
        self.budget.grow(SizeChange { all: -(bytes as i64), large: -(large as i64) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_audit_finds_any_row_whichever_other_is_removed_between_its_pages() {
        let key = |number: u8| RowKey::new(RowKind::User, 0, &[number]);
        let write = |number, record| RowWrite { key: key(number), record, replaces: None };
        let pairs = (0..5).flat_map(|one| (1..5).map(move |step| (one, (one + step) % 5)));
        for (changed, removed) in pairs {
            let layer = Layer::new(AppliedState::default(), Arc::default());
            let rows = (0..5).map(|number| write(number, Some(vec![0; PAGE_BYTES / 2].into())));
            layer.apply(rows, AppliedState::default(), Vec::new);
            layer.audit().unwrap();
            layer.rows.write().map[&key(changed)].newest.sum ^= 1;
            assert!(layer.audit().is_err());
            let mut end = layer.read().audit_page(usize::MAX);
            layer.apply([write(removed, None)].into_iter(), AppliedState::default(), Vec::new);
            while let Ok(before @ 1..) = end {
                end = layer.read().audit_page(before);
            }
            assert!(end.is_err(), "row {changed} was missed when row {removed} was removed");
        }
    }
}
