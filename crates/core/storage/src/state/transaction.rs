//! Transactions: the writes of one log entry.

use std::collections::btree_map;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_raft::{LogId, Membership};

use super::counts::size_with_value;
use super::delta::RowWrite;
use super::header::AppliedState;
use super::scan::{Scan, ScanRange};
use super::store::{Found, OldRecord, ShardStore, Slot, Slots};
use super::versions::RECORD_BYTES_MAX;
use crate::error::{Result, check_len};
use crate::keys::{ROW_KEY_BYTES_MAX, RowKey};

/// The most bytes of stored records that a transaction keeps after reading them. The size of an
/// entry does not bound them.
const RETAINED_BYTES_MAX: usize = 4 << 20;

/// The application of one log entry: reads see its own writes, and [`commit`](Transaction::commit)
/// makes all of them visible atomically, together with the new applied index. Dropping it changes
/// nothing.
///
/// An entry without effect is applied by committing an empty transaction.
#[derive(Debug)]
pub struct Transaction<'a> {
    store: &'a mut ShardStore,
    at: LogId,
    log_time: u64,
    slots: Slots,
    retained_bytes: usize,
    membership: Option<Membership>,
}

impl ShardStore {
    /// Starts applying the entry `at`, which must directly follow the last applied one. `log_time`
    /// is raised to the current log time if it is lower.
    ///
    /// # Panics
    /// If an entry is skipped or applied twice: the replica would differ from the others.
    pub fn begin(&mut self, at: LogId, log_time: u64) -> Transaction<'_> {
        let applied = self.applied_state.applied;
        assert!(
            at.index.0 == applied.index.0 + 1 && at.term >= applied.term,
            "{}: entry {at} applied after {applied}",
            self.header().group
        );
        let log_time = log_time.max(self.applied_state.log_time);
        Transaction::new(self, at, log_time)
    }
}

impl<'a> Transaction<'a> {
    fn new(store: &'a mut ShardStore, at: LogId, log_time: u64) -> Transaction<'a> {
        let slots = std::mem::take(&mut store.slots);
        Transaction { store, at, log_time, slots, retained_bytes: 0, membership: None }
    }

    /// Returns the entry being applied.
    #[must_use]
    pub fn at(&self) -> LogId {
        self.at
    }

    /// Returns the log time of the entry.
    #[must_use]
    pub fn log_time(&self) -> u64 {
        self.log_time
    }

    /// Returns the row, including the writes of this transaction.
    ///
    /// # Errors
    /// A failed read, or [`crate::StorageError::Damaged`].
    pub fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>> {
        match self.slots.get(key) {
            Some(Slot { new: Some(new), .. }) => Ok(new.clone()),
            Some(Slot { old: None, .. }) => Ok(None),
            Some(Slot { old: Some(OldRecord::Retained(old)), .. }) => Ok(Some(old.clone())),
            Some(Slot { old: Some(OldRecord::Released { .. }), .. }) => self.store.get(key),
            None => {
                let stored = self.store.get(key)?;
                self.add_slot(key, stored.clone(), None);
                Ok(stored)
            }
        }
    }

    /// Like [`Transaction::get`], but may return only the first [`HEAD_BYTES`](crate::HEAD_BYTES)
    /// of the record. That usually lets a stored user row be replaced without a read.
    ///
    /// # Errors
    /// As [`Transaction::get`].
    pub fn get_head(&mut self, key: &RowKey) -> Result<Option<Bytes>> {
        let is_first = match self.slots.get(key) {
            None => true,
            Some(Slot { old: Some(OldRecord::Released { .. }), new: None }) => false,
            Some(_) => return self.get(key),
        };
        match self.store.get_or_summary(key)? {
            Found::Record(stored) => {
                if is_first {
                    self.add_slot(key, stored.clone(), None);
                }
                Ok(stored)
            }
            Found::Summary(summary) => {
                let (len, hash) = (summary.record_len(), summary.hash());
                let old = Some(OldRecord::Released { len, size: len, hash });
                self.slots.insert(key.clone(), Slot { old, new: None });
                Ok(Some(Bytes::copy_from_slice(summary.head())))
            }
        }
    }

    /// Visits the rows of a range, including the writes of this transaction, until `visit` breaks.
    /// It is exempt from the limit on pins, which would make replicas differ.
    ///
    /// # Errors
    /// A failed read, or [`crate::StorageError::Damaged`].
    pub fn scan(
        &self,
        range: &ScanRange,
        reverse: bool,
        mut visit: impl FnMut(RowKey, Bytes) -> ControlFlow<()>,
    ) -> Result<()> {
        let span = range.span();
        if span.is_empty() {
            return Ok(());
        }
        let mut slots = self.slots.range::<RowKey, _>(span.bounds());
        let mut written =
            std::iter::from_fn(|| if reverse { slots.next_back() } else { slots.next() })
                .filter_map(|(key, slot)| Some((key, slot.new.as_ref()?)))
                .peekable();
        let mut stored = Scan::over(self.store.reader().pin_internal(), &span, reverse);
        loop {
            let row = stored.next().transpose()?;
            let mut is_replaced = false;
            let is_reached = |key: &RowKey| {
                row.as_ref().is_none_or(|(next, _)| if reverse { key >= next } else { key <= next })
            };
            while let Some((key, record)) = written.next_if(|(key, _)| is_reached(key)) {
                is_replaced = row.as_ref().is_some_and(|(next, _)| key == next);
                if let Some(record) = record
                    && visit(key.clone(), record.clone()).is_break()
                {
                    return Ok(());
                }
            }
            let Some((key, record)) = row else { return Ok(()) };
            if !is_replaced && visit(key, record).is_break() {
                return Ok(());
            }
        }
    }

    /// Writes a row. A borrowed record is copied.
    ///
    /// # Errors
    /// [`crate::StorageError::TooLarge`], or a failed read of the row's old record.
    pub fn put(&mut self, key: &RowKey, record: impl Into<Vec<u8>>) -> Result<()> {
        let record = record.into();
        check_lengths(key, &record)?;
        self.write(key, Some(record.into_boxed_slice().into()))
    }

    /// Writes a row that is known not to exist, skipping the lookup of the old record. Debug builds
    /// verify this, because a mistake would corrupt the counts and digest.
    ///
    /// # Errors
    /// [`crate::StorageError::TooLarge`].
    pub fn insert_new(&mut self, key: &RowKey, record: &[u8]) -> Result<()> {
        check_lengths(key, record)?;
        let new = Some(Some(Bytes::copy_from_slice(record)));
        match self.slots.entry(key.clone()) {
            btree_map::Entry::Occupied(slot) => slot.into_mut().new = new,
            btree_map::Entry::Vacant(slot) => {
                debug_assert!(!matches!(self.store.get(key), Ok(Some(_))), "{key:?} exists");
                slot.insert(Slot { old: None, new });
            }
        }
        Ok(())
    }

    /// Deletes a row, if it exists.
    ///
    /// # Errors
    /// A failed read of the row's old record.
    pub fn delete(&mut self, key: &RowKey) -> Result<()> {
        self.write(key, None)
    }

    /// Deletes a row that is known to hold `record`, without reading it or adding it to the cache.
    /// Any other record would corrupt the counts and digest.
    pub fn delete_known(&mut self, key: &RowKey, record: Bytes) {
        match self.slots.get_mut(key) {
            Some(slot) => slot.new = Some(None),
            None => self.add_slot(key, Some(record), Some(None)),
        }
    }

    /// Like [`Transaction::delete_known`] for a value row, given only its length and its
    /// [hash](super::row_hash).
    pub fn delete_value(&mut self, key: &RowKey, len: usize, hash: u128) {
        let old = Some(OldRecord::Released { len, size: len, hash });
        self.slots.entry(key.clone()).or_insert(Slot { old, new: None }).new = Some(None);
    }

    /// Sets the membership of the group, as a membership entry does.
    pub fn set_membership(&mut self, membership: Membership) {
        self.membership = Some(membership);
    }

    /// Atomically publishes the writes and advances the applied index.
    pub fn commit(self) {
        let Transaction { store, at, log_time, mut slots, membership, .. } = self;
        let mut counts = store.applied_state().counts;
        let digest = store.digest_mut();
        for (key, slot) in &slots {
            let Some(new) = &slot.new else { continue };
            if let Some(old) = &slot.old {
                match old {
                    OldRecord::Retained(record) => digest.subtract(key, record),
                    OldRecord::Released { hash, .. } => digest.subtract_hash(*hash),
                }
                counts.subtract(key, old.size(key));
            }
            if let Some(new) = new {
                digest.add(key, new);
                counts.add(key, new);
            }
        }
        let applied_state = AppliedState { applied: at, log_time, counts, digest: digest.sum() };
        // Deleting a row that does not exist writes nothing.
        let writes = std::iter::from_fn(|| slots.pop_first()).filter_map(|(key, slot)| {
            let replaces = slot.old.map(|old| old.len() as u32);
            Some(RowWrite { key, record: slot.new?, replaces }).filter(|write| !write.is_noop())
        });
        store.apply(writes, applied_state, membership);
        assert!(slots.is_empty(), "entry {at} was applied in part");
        store.slots = slots;
    }

    fn write(&mut self, key: &RowKey, record: Option<Bytes>) -> Result<()> {
        match self.slots.get_mut(key) {
            Some(slot) => slot.new = Some(record),
            None => self.add_slot(key, self.store.get(key)?, Some(record)),
        }
        Ok(())
    }

    fn add_slot(&mut self, key: &RowKey, stored: Option<Bytes>, new: Option<Option<Bytes>>) {
        let old = stored.map(|record| {
            let len = record.len();
            if self.retained_bytes + len > RETAINED_BYTES_MAX {
                let hash = self.store.digest_mut().row(key, &record);
                return OldRecord::Released { len, size: size_with_value(key, &record), hash };
            }
            self.retained_bytes += len;
            OldRecord::Retained(record)
        });
        self.slots.insert(key.clone(), Slot { old, new });
    }
}

fn check_lengths(key: &RowKey, record: &[u8]) -> Result<()> {
    check_len("a key", key.key().len(), ROW_KEY_BYTES_MAX)?;
    check_len("a record", record.len(), RECORD_BYTES_MAX)
}
