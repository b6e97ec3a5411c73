//! The keys and changes of an etcd keyspace, addressed by revision.

use std::iter;

use bytes::Bytes;
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::event::EventType;
use quorate_proto::etcdserverpb::{Event, KeyValue};
use quorate_proto::limits::KEY_BYTES_MAX;
use quorate_proto::raft::v1::EtcdChanges;
use quorate_proto::span::KeyRange;
use quorate_storage::{Lookup, RowKey, RowKind, ScanPin};

use super::deferred::{Deferred, deferring};
use crate::error::ApplyError;
use crate::history::{
    ChangeEvent, HistoryError, HistoryState, PastRows, RevisionBounds, changes_in,
};
use crate::leases::{self, Lease};
use crate::log_time::LogTime;
use crate::record::{Record, StoredRecord};
use crate::rows::RowView;
use crate::value::RowValue;

/// A page of events ends with the revision that reaches this size.
const PAGE_BYTES: usize = 256 << 10;
/// It also ends after passing over this much of other keys' changes.
const SKIPPED_BYTES_MAX: usize = 4 << 20;
/// The size of a key or event in memory, apart from its keys and values.
pub(super) const OVERHEAD_BYTES: usize = 128;

/// Why a request has no response.
#[derive(Debug)]
pub enum EtcdFailure {
    /// It is invalid for the stored data, and changed nothing.
    Refused(EtcdError),
    /// A read failed, or a row is corrupt.
    Failed(ApplyError),
}

impl From<EtcdError> for EtcdFailure {
    fn from(error: EtcdError) -> Self {
        Self::Refused(error)
    }
}

impl From<ApplyError> for EtcdFailure {
    fn from(error: ApplyError) -> Self {
        Self::Failed(error)
    }
}

impl From<HistoryError> for EtcdFailure {
    fn from(error: HistoryError) -> Self {
        match error {
            HistoryError::Failed(error) => Self::Failed(error),
            HistoryError::NotRecording | HistoryError::Compacted { .. } => {
                Self::Refused(EtcdError::Compacted)
            }
        }
    }
}

/// The point in a shard's log that its rows reflect.
#[derive(Clone, Copy, Debug)]
pub struct Position {
    /// The keyspace id.
    pub keyspace: u32,
    /// The current revision.
    pub revision: u64,
    /// A log time that no change exceeds.
    pub log_time: LogTime,
    /// The keyspace's minimum revision. Clients know lower ones only from before a restore.
    pub min_revision: u64,
}

impl Position {
    /// Returns the position of pinned rows.
    ///
    /// # Errors
    /// A failed read, or a corrupt row.
    pub fn of(pin: &ScanPin, keyspace: u32, min_revision: u64) -> Result<Self, ApplyError> {
        let revision = HistoryState::read(pin)?.revision_at(pin.index().0);
        let log_time = LogTime(pin.applied_state().log_time);
        Ok(Self { keyspace, revision, log_time, min_revision })
    }

    /// Returns whether [`Self::of`] needs nothing from the disk.
    #[must_use]
    pub fn is_in_memory(pin: &ScanPin) -> bool {
        !matches!(pin.try_get(&HistoryState::key()), Lookup::Tree)
    }

    /// Returns the earliest revision to watch from.
    #[must_use]
    pub fn watchable_revision(&self, history: &HistoryState) -> u64 {
        self.compact_revision(history).max(history.counter.unwrap_or_default().watchable)
    }

    /// Returns the earliest revision to read at.
    fn compact_revision(&self, history: &HistoryState) -> u64 {
        let compacted = history.revisions.unwrap_or_default().compacted;
        compacted.max(self.min_revision.min(self.revision))
    }
}

/// The events of consecutive revisions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EventPage {
    /// The events, with their previous values. Those that are stored apart are [`Deferred`].
    pub events: Vec<Event>,
    /// The last revision that the page covers.
    pub revision: u64,
    /// Its log time; 0 if it is unknown.
    pub log_time: LogTime,
}

type Records<'v> = Box<dyn Iterator<Item = Result<(Bytes, StoredRecord), ApplyError>> + 'v>;

/// The rows of an etcd keyspace.
#[derive(Debug)]
pub struct EtcdRows<V> {
    rows: V,
    pub(super) at: Position,
}

impl<V: RowView + Clone> EtcdRows<V> {
    /// Creates a view of `rows`, which are at the given position.
    pub fn new(rows: V, at: Position) -> Self {
        Self { rows, at }
    }

    pub(crate) fn compact_revision(&self) -> Result<u64, ApplyError> {
        Ok(self.at.compact_revision(&HistoryState::read(&self.rows)?))
    }

    pub(super) fn check_readable(&self, revision: u64) -> Result<(), EtcdFailure> {
        if revision > self.at.revision {
            return Err(EtcdError::FutureRevision.into());
        }
        if revision < self.compact_revision()? {
            return Err(EtcdError::Compacted.into());
        }
        Ok(())
    }

    /// Like [`Self::check_readable`], for a response that has begun. It outlasts a compaction, for
    /// as long as its changes are not trimmed.
    pub(super) fn check_continuable(&self, revision: u64) -> Result<(), EtcdFailure> {
        let is_of_this_shard = (self.at.min_revision..=self.at.revision).contains(&revision);
        if is_of_this_shard { Ok(()) } else { self.check_readable(revision) }
    }

    /// Returns the bounds after a compaction at `revision`, which is above 0.
    pub(crate) fn bounds_from(&self, revision: u64) -> Result<RevisionBounds, EtcdFailure> {
        self.check_readable(revision)?;
        Ok(RevisionBounds { compacted: revision, released: self.time_of(revision - 1)? })
    }

    /// Returns a time that is at or after the changes up to `revision`, and before all later ones.
    ///
    /// # Errors
    /// A failed read, or a corrupt row.
    pub fn time_of(&self, revision: u64) -> Result<LogTime, ApplyError> {
        let HistoryState { oldest: Some(oldest), compacted, .. } = HistoryState::read(&self.rows)?
        else {
            return Ok(self.at.log_time);
        };
        // Changes before `low` are up to the revision, and those from `high` on are later.
        let (mut low, mut high) = (oldest.0.max(compacted.0 + 1), self.at.log_time.0 + 1);
        // Probing at `low` every other time ends the search once no such change is left, long
        // before the interval is empty.
        let mut bisects = false;
        while low < high {
            let probe = if bisects { low + (high - low) / 2 } else { low };
            match changes_in(&self.rows, self.at.keyspace, probe..high).next().transpose()? {
                Some(change) if change.revision <= revision => low = change.time.0 + 1,
                Some(change) if !bisects => return Ok(LogTime(change.time.0 - 1)),
                None if !bisects => break,
                _ => high = probe,
            }
            bisects = !bisects;
        }
        Ok(LogTime(high - 1))
    }

    /// Returns the current record of a key.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<StoredRecord>, ApplyError> {
        if key.len() > KEY_BYTES_MAX {
            return Ok(None);
        }
        let row = self.rows.row(&RowKey::new(RowKind::User, self.at.keyspace, key))?;
        Ok(row.map(Record::decode).transpose()?)
    }

    /// Returns the record that a key had at a readable revision.
    pub(super) fn get_at(
        &self,
        key: &[u8],
        revision: u64,
    ) -> Result<Option<StoredRecord>, EtcdFailure> {
        let current = self.get(key)?;
        if key.len() > KEY_BYTES_MAX || current.as_ref().is_some_and(|it| it.revision <= revision) {
            return Ok(current);
        }
        Ok(self.past(self.time_of(revision)?)?.stored(key)?)
    }

    /// Returns the records of a range in key order, as they are now or were at a time.
    pub(super) fn scan(
        &self,
        range: &KeyRange,
        at: Option<LogTime>,
    ) -> Result<Records<'_>, EtcdFailure> {
        let KeyRange { start, end } = range;
        Ok(match at {
            _ if range.is_empty() => Box::new(iter::empty()),
            Some(at) => Box::new(
                self.past(at)?
                    .scan(start, end, false)
                    .filter_map(|row| row.map(|(key, record)| Some((key, record?))).transpose()),
            ),
            None => {
                let rows = self.rows.range(RowKind::User, self.at.keyspace, start, end, false);
                Box::new(rows.map(|row| {
                    let (key, row) = row?;
                    Ok((Bytes::copy_from_slice(key.key()), Record::decode(row)?))
                }))
            }
        })
    }

    /// Returns the current records that the fields `key` and `range_end` of a request select.
    pub(super) fn select(&self, key: &Bytes, range_end: &[u8]) -> Result<Records<'_>, EtcdFailure> {
        if !range_end.is_empty() {
            return self.scan(&KeyRange::of(key, range_end), None);
        }
        Ok(Box::new(self.get(key)?.map(|record| Ok((key.clone(), record))).into_iter()))
    }

    /// Returns the number of keys that a range has now.
    pub(super) fn count(&self, range: &KeyRange) -> Result<u64, ApplyError> {
        if range.is_empty() {
            return Ok(0);
        }
        Ok(self.rows.count_rows(RowKind::User, self.at.keyspace, &range.start, &range.end)?)
    }

    pub(super) fn load(&self, key: &[u8], record: StoredRecord) -> Result<Record, ApplyError> {
        record.load(self.at.keyspace, key, |it| self.rows.row_once(it))
    }

    /// Reads the deferred values in results from these rows. Only a single key's enters the cache.
    ///
    /// # Errors
    /// A failed read, or a missing row.
    pub fn resolve(&self, kvs: &mut [&mut KeyValue]) -> Result<(), ApplyError> {
        let get = if kvs.len() == 1 { V::row } else { V::row_once };
        for kv in kvs {
            if let Some(Deferred(reference)) = Deferred::of(kv) {
                let value = RowValue::Apart(reference);
                let value = value.load(self.at.keyspace, &kv.key, |it| get(&self.rows, it))?;
                Deferred::resolve(kv, value);
            }
        }
        Ok(())
    }

    fn past(&self, at: LogTime) -> Result<PastRows<V>, HistoryError> {
        PastRows::new(self.rows.clone(), self.at.keyspace, at)
    }

    pub(super) fn live_lease(&self, id: u64) -> Result<Option<Lease>, ApplyError> {
        Ok(leases::get(&self.rows, self.at.keyspace, id)?.filter(Lease::is_alive))
    }

    /// Reads the next page of changes. It has no events if these rows are older than the request.
    ///
    /// # Errors
    /// [`EtcdError::Compacted`], a failed read, or a corrupt row.
    pub fn events(&self, request: &EtcdChanges) -> Result<EventPage, EtcdFailure> {
        let (Position { keyspace, revision, log_time, .. }, after) = (self.at, request.after);
        if after >= revision {
            let log_time = if after == revision { log_time } else { LogTime(request.after_time) };
            return Ok(EventPage { events: Vec::new(), revision: after, log_time });
        }
        let after_time = match request.after_time {
            0 if after + 1 < self.at.watchable_revision(&HistoryState::read(&self.rows)?) => {
                return Err(EtcdError::Compacted.into());
            }
            0 => self.time_of(after)?,
            known => LogTime(known),
        };
        HistoryState::check_covers(&self.rows, after_time)?;
        let keys = KeyRange { start: request.start.clone(), end: request.end.clone() };
        let (mut changes, mut bytes, mut skipped_bytes) = (Vec::new(), 0, 0);
        let (mut end, mut last) = ((revision, log_time), (after, after_time));
        for change in changes_in(&self.rows, keyspace, after_time.0 + 1..log_time.0 + 1) {
            let change = change?;
            let is_full = bytes >= PAGE_BYTES || skipped_bytes >= SKIPPED_BYTES_MAX;
            if is_full && change.time != last.1 {
                end = last;
                break;
            }
            last = (change.revision, change.time);
            let size = OVERHEAD_BYTES + change.size();
            if keys.contains(&change.key) {
                bytes += size;
                changes.push(change);
            } else {
                skipped_bytes += size;
            }
        }
        changes.sort_by_key(|change| (change.revision, change.position));
        let events = changes.into_iter().map(event).collect();
        Ok(EventPage { events, revision: end.0, log_time: end.1 })
    }
}

fn event(ChangeEvent { key, revision, record, previous, .. }: ChangeEvent<RowValue>) -> Event {
    let prev_kv = previous.map(|record| deferring(key.clone(), record));
    let (kind, kv) = match record {
        Some(record) => (EventType::Put, deferring(key, record)),
        None => {
            let mod_revision = revision.cast_signed();
            (EventType::Delete, KeyValue { key, mod_revision, ..KeyValue::default() })
        }
    };
    Event { r#type: kind.into(), kv: Some(kv), prev_kv }
}
