//! Intents: the locks of prepared transactions, and their index in memory.
//!
//! An intent is shared or exclusive on a key, or shared on a range. It holds no value. The index is
//! changed only by adding and removing rows, so it always equals a reload.

pub(crate) mod row;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use quorate_proto::raft::v1::{LockSet, RangeLock, TxnAttempt};
use quorate_proto::span::is_before;
use quorate_proto::v1::TxnRange;
use quorate_storage::{RowKey, StorageError};

use self::row::{Grant, IntentRow};
use crate::error::{ApplyError, DecodeError};
use crate::log_time::LogTime;
use crate::range_set::RangeSet;
use crate::rows::RowTransaction;
use crate::txn_table::TxnTable;

/// The bytes charged per row for its structures in memory and on disk, besides key and value.
const ROW_OVERHEAD_BYTES: usize = 64;

/// The intents of a shard, by attempt.
pub type IntentTable = TxnTable<Holder>;

/// The intents that one attempt holds in a shard.
#[derive(Clone, Debug, PartialEq)]
pub struct Holder {
    /// The attempt.
    pub attempt: TxnAttempt,
    keys: BTreeMap<Bytes, Grant>,
    /// The union of the ranges in `range_rows`.
    ranges: RangeSet,
    range_rows: BTreeMap<RowKey, LogTime>,
}

impl Eq for Holder {}

impl Holder {
    /// Returns the log time of the oldest intent.
    #[must_use]
    pub fn prepared_at(&self) -> LogTime {
        let of_keys = self.keys.values().map(|grant| grant.stamp);
        of_keys.chain(self.range_rows.values().copied()).min().unwrap_or_default()
    }

    /// Returns whether the attempt is a strict cut. It has no anchor and never has a decision, so
    /// any leader may abort it.
    #[must_use]
    pub fn is_cut(&self) -> bool {
        self.attempt.anchor.is_empty()
    }

    /// Returns the locked keys in order, and for each whether its intent is exclusive.
    pub fn keys(&self) -> impl Iterator<Item = (&Bytes, bool)> {
        self.keys.iter().map(|(key, grant)| (key, grant.exclusive))
    }

    /// Returns the locked ranges, sorted and disjoint.
    #[must_use]
    pub fn ranges(&self) -> &[TxnRange] {
        self.ranges.ranges()
    }

    /// Returns the number of locked keys and ranges.
    #[must_use]
    pub fn intent_count(&self) -> usize {
        self.keys.len() + self.ranges().len()
    }

    /// Returns a key on which these intents conflict with `locks`.
    #[must_use]
    pub fn conflict_with(&self, locks: &LockSet) -> Option<Bytes> {
        let lock = locks.keys.iter().find(|lock| self.blocks(&lock.key, lock.exclusive));
        let in_range = || locks.ranges.iter().find_map(|lock| self.blocked_in(lock));
        lock.map(|lock| &lock.key).or_else(in_range).cloned()
    }

    /// Returns the priority in conflicts; the lower one is the older transaction.
    pub(crate) fn priority(&self) -> (u64, &[u8]) {
        (self.attempt.arrived_us, &self.attempt.first_id)
    }

    /// Returns whether these intents keep another request from reading, or writing, a key.
    pub(crate) fn blocks(&self, key: &[u8], writes: bool) -> bool {
        match self.keys.get(key) {
            Some(grant) => writes || grant.exclusive,
            None => writes && self.ranges.contains(key),
        }
    }

    /// A range delete conflicts with every intent that it overlaps, whether or not the keys are
    /// present. A leader can therefore predict conflicts without reading rows.
    fn blocked_in<'a>(&'a self, lock: &'a RangeLock) -> Option<&'a Bytes> {
        let mut keys = self.keys_in(&lock.start, &lock.end);
        if let Some((key, _)) = keys.find(|(_, grant)| lock.deletes || grant.exclusive) {
            return Some(key);
        }
        let range = self.ranges.overlapping(&lock.start, &lock.end)?;
        lock.deletes.then(|| Ord::max(&range.start, &lock.start))
    }

    /// Returns the key and stamp of each exclusive intent in `start..end`.
    pub(crate) fn exclusive_in(
        &self,
        start: &[u8],
        end: &[u8],
    ) -> impl Iterator<Item = (&Bytes, LogTime)> {
        let keys = self.keys_in(start, end);
        keys.filter_map(|(key, grant)| grant.exclusive.then_some((key, grant.stamp)))
    }

    /// Returns whether a commit at `commit_time` writes `key` in this shard.
    ///
    /// A commit is later than the intents that it relies on. A later intent comes from a Prepare
    /// that was repeated after the write had been applied, and must not apply it again.
    pub(crate) fn permits_write(&self, key: &[u8], commit_time: LogTime) -> bool {
        self.keys.get(key).is_some_and(|grant| grant.exclusive && grant.stamp < commit_time)
    }

    fn keys_in(&self, start: &[u8], end: &[u8]) -> impl Iterator<Item = (&Bytes, &Grant)> {
        let from = self.keys.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        from.take_while(move |(key, _)| is_before(key, end))
    }
}

/// What a Prepare asks for, and the entry that it is in.
pub(crate) struct IntentRequest<'a> {
    pub attempt: &'a TxnAttempt,
    /// For each key, whether the intent is exclusive.
    pub keys: BTreeMap<Bytes, bool>,
    pub ranges: RangeSet,
    pub shard: u64,
    pub index: u64,
    pub stamp: LogTime,
}

/// The rows that grant a request.
#[derive(Default)]
pub(crate) struct NewIntents {
    added: Vec<(RowKey, Bytes)>,
    /// Shared intents that become exclusive. Their size stays the same.
    upgraded: Vec<(RowKey, Bytes)>,
}

impl NewIntents {
    /// Returns the bytes by which the table would grow.
    pub fn bytes(&self) -> u64 {
        self.added.iter().map(|(key, value)| row_cost(key, value)).sum()
    }
}

impl IntentTable {
    /// Builds the table from all intent rows of a shard.
    ///
    /// # Errors
    /// A failed read, or a corrupt row.
    pub fn load(
        rows: impl IntoIterator<Item = Result<(RowKey, Bytes), StorageError>>,
    ) -> Result<Self, ApplyError> {
        let mut table = Self::default();
        for row in rows {
            let (key, value) = row?;
            table.load_row(&key, value)?;
        }
        Ok(table)
    }

    /// Returns the stamps of the exclusive intents in `start..end`, which bound its resolved time.
    pub(crate) fn exclusive_stamps(
        &self,
        start: &[u8],
        end: &[u8],
    ) -> impl Iterator<Item = LogTime> {
        self.iter().flat_map(move |holder| holder.exclusive_in(start, end)).map(|(_, stamp)| stamp)
    }

    pub(crate) fn load_row(&mut self, key: &RowKey, value: Bytes) -> Result<(), DecodeError> {
        self.index_row(key, row_cost(key, &value), value)
    }

    /// Returns the rows for the intents that the attempt lacks. The others keep their stamps, which
    /// the commit time may already depend on.
    pub(crate) fn missing(&self, request: &IntentRequest<'_>) -> NewIntents {
        let IntentRequest { attempt, shard, index, stamp, .. } = *request;
        let holder = self.get(&attempt.id);
        let mut new = NewIntents::default();
        for (key, &exclusive) in &request.keys {
            let rows = match holder.and_then(|holder| holder.keys.get(key)) {
                None => &mut new.added,
                Some(held) if exclusive && !held.exclusive => &mut new.upgraded,
                Some(_) => continue,
            };
            let value = row::encode(attempt, Grant { exclusive, stamp }, &[]);
            rows.push((row::key_of_key(attempt, key), value));
        }
        let ranges = request.ranges.ranges();
        if !ranges.iter().all(|range| holder.is_some_and(|holder| holder.ranges.covers(range))) {
            let value = row::encode(attempt, Grant { exclusive: false, stamp }, ranges);
            new.added.push((row::key_of_ranges(attempt, shard, index), value));
        }
        new
    }

    pub(crate) fn grant(
        &mut self,
        new: NewIntents,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        for (key, value) in new.added {
            rows.insert_new(&key, &value)?;
            self.load_row(&key, value)?;
        }
        for (key, value) in new.upgraded {
            rows.put(&key, value.to_vec())?;
            self.index_row(&key, 0, value)?;
        }
        Ok(())
    }

    /// Removes and returns the intents of an attempt.
    pub(crate) fn release(
        &mut self,
        id: &[u8],
        rows: &mut impl RowTransaction,
    ) -> Result<Option<Arc<Holder>>, ApplyError> {
        let Some(holder) = self.remove(id) else { return Ok(None) };
        for key in holder.keys.keys() {
            rows.delete(&row::key_of_key(&holder.attempt, key))?;
        }
        for key in holder.range_rows.keys() {
            rows.delete(key)?;
        }
        Ok(Some(holder))
    }

    fn index_row(&mut self, key: &RowKey, cost: u64, value: Bytes) -> Result<(), DecodeError> {
        let IntentRow { id, attempt, grant, ranges } = row::decode(key, value)?;
        let holder = Arc::make_mut(self.charge(id, cost, || Holder {
            attempt,
            keys: BTreeMap::new(),
            ranges: RangeSet::default(),
            range_rows: BTreeMap::new(),
        }));
        if let Some(locked) = row::locked_key(key) {
            holder.keys.insert(Bytes::copy_from_slice(locked), grant);
        } else {
            holder.ranges.add(ranges);
            holder.range_rows.insert(key.clone(), grant.stamp);
        }
        Ok(())
    }
}

fn row_cost(key: &RowKey, value: &[u8]) -> u64 {
    (key.as_bytes().len() + value.len() + ROW_OVERHEAD_BYTES) as u64
}
