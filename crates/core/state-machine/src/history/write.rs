//! How apply starts, extends and trims the history.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::limits::TXN_VISITED_BYTES_MAX;
use quorate_proto::raft::v1::{HistorySettings, TrimHistory};
use quorate_storage::{RowKey, RowKind, size_with_value};

use super::counter::RevisionCounter;
use super::row::{ChangeRow, Links, change_key, decode_marker, encode_marker, marker_key};
use super::state::{HistoryState, RevisionBounds};
use crate::codec::split_number;
use crate::error::ApplyError;
use crate::log_time::LogTime;
use crate::record::StoredRecord;
use crate::rows::RowTransaction;

/// The most change rows that one Tick removes.
const TRIM_ROWS_MAX: usize = 4_096;

impl HistoryState {
    /// Starts or stops recording as of `time` and `revision`, unless the settings are outdated.
    pub(crate) fn configure(
        &mut self,
        settings: &HistorySettings,
        (time, revision): (LogTime, u64),
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        let HistorySettings { recording, map_epoch, etcd, .. } = *settings;
        if map_epoch < self.map_epoch {
            return Ok(());
        }
        let mut next = Self { recording, map_epoch, ..*self };
        if recording != self.recording {
            next.compacted = time;
            next.revisions = (etcd || self.revisions.is_some())
                .then_some(RevisionBounds { compacted: revision, released: time });
        }
        if let Some(counter) = next.counter.as_mut().filter(|_| !recording) {
            // A restore replaces the keys unseen, so it must end even the watches that are current.
            counter.last += u64::from(self.recording);
            counter.forget(counter.last);
        }
        self.store(next, rows)
    }

    /// Starts the counter at `revision`, unless that is 0 or the shard has a counter.
    pub(crate) fn start_counter(
        &mut self,
        revision: u64,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        let new = (revision != 0).then(|| RevisionCounter { last: revision, ..Default::default() });
        self.store(Self { counter: self.counter.or(new), ..*self }, rows)
    }

    /// Marks `revision` as used by a change at `time`.
    pub(crate) fn count(
        &mut self,
        revision: u64,
        time: LogTime,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        let Some(counter) = self.counter else { return Ok(()) };
        let counter = Some(RevisionCounter { last: revision, time, ..counter });
        self.store(Self { counter, ..*self }, rows)
    }

    /// Takes a revision without a change if the current one lacks its changes.
    pub(crate) fn skip_unwatchable(
        &mut self,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        match self.counter {
            Some(it) if it.last < it.watchable => self.count(it.last + 1, it.time, rows),
            _ => Ok(()),
        }
    }

    /// Moves the bounds of an etcd keyspace forward. Later Ticks remove the rows.
    pub(crate) fn compact(
        &mut self,
        bounds: RevisionBounds,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        self.store(Self { revisions: Some(bounds), ..*self }, rows)
    }

    /// Returns whether a change needs a row. A transaction that was prepared before the compaction
    /// point can commit before it too, where no reader looks.
    pub(crate) fn records(&self, time: LogTime) -> bool {
        self.recording && time > self.compacted
    }

    /// Records a change of the user row `key`.
    pub(crate) fn append(
        &mut self,
        key: &RowKey,
        time: LogTime,
        change: &ChangeRow<&StoredRecord>,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        let (keyspace, key) = (key.keyspace(), key.key());
        let before = match change.previous {
            Some(record) => LogTime(record.log_time),
            None => decode_marker(rows.get(&marker_key(keyspace, key))?)?,
        };
        let mut links = Links { before, skip: before };
        if before.millis() / 1_000 == time.millis() / 1_000
            && self.records(before)
            && let Some(row) = rows.get(&change_key(keyspace, before, key))?
        {
            links.skip = ChangeRow::decode(row)?.1.skip;
        }
        // The times of a key increase, so the row is new.
        rows.insert_new(&change_key(keyspace, time, key), &change.encode(links))?;
        if change.record.is_none() {
            rows.put(&marker_key(keyspace, key), encode_marker(time))?;
        }
        let oldest = Some(self.oldest.map_or(time, |oldest| oldest.min(time)));
        self.store(Self { oldest, ..*self }, rows)
    }

    /// Removes the oldest changes, and moves the compaction point to the last one.
    pub(crate) fn trim(
        &mut self,
        trim: &TrimHistory,
        keyspace: u32,
        resolved: LogTime,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        // Starting at the first key would step over the tombstones of earlier trims.
        let Some(start) = self.oldest.map(|time| time.0.to_be_bytes()) else { return Ok(()) };
        let mut next = Self { oldest: None, ..*self };
        let (mut removed, mut bytes, mut freed) = (Vec::new(), 0, 0);
        rows.scan(RowKind::Change, keyspace, &start, &[], false, &mut |key, row| {
            // `remove` reports a corrupt key.
            let time = LogTime(split_number(key).map_or(0, |(time, _)| time));
            let is_kept = trim.keep_after != 0 && time.0 > trim.keep_after;
            let is_requested = time.0 <= trim.up_to || !is_kept && (freed as u64) < trim.free_bytes;
            let qualifies = !next.records(time) || is_requested && time <= resolved;
            if !qualifies || removed.len() == TRIM_ROWS_MAX || bytes >= TXN_VISITED_BYTES_MAX {
                next.oldest = Some(time);
                return ControlFlow::Break(());
            }
            next.compacted = next.compacted.max(time);
            bytes += key.key().len() + row.len();
            freed += key.key().len() + size_with_value(key, &row);
            removed.push((key.clone(), row));
            ControlFlow::Continue(())
        })?;
        if let (Some(bounds), Some((_, last))) = (&mut next.revisions, removed.last()) {
            let revision = ChangeRow::decode(last.clone())?.0.revision;
            // A counter may still be at this revision, so its state must stay readable.
            let readable = revision + u64::from(next.counter.is_none());
            bounds.compacted = bounds.compacted.max(readable);
            if let Some(counter) = &mut next.counter {
                counter.forget(revision);
            }
        }
        removed.into_iter().try_for_each(|(key, row)| remove(&key, row, rows))?;
        self.store(next, rows)
    }

    fn store(&mut self, next: Self, rows: &mut impl RowTransaction) -> Result<(), ApplyError> {
        if *self != next {
            rows.put(&Self::key(), next.encode())?;
            *self = next;
        }
        Ok(())
    }
}

/// Removes a change row and the value that it owns, and its deletion marker unless a later deletion
/// has replaced that.
fn remove(row_key: &RowKey, row: Bytes, rows: &mut impl RowTransaction) -> Result<(), ApplyError> {
    let (time, key) = split_number(row_key)?;
    let (ChangeRow { record, previous, .. }, _) = ChangeRow::decode(row.clone())?;
    if let Some(owned) = previous.as_ref().and_then(|it| it.value_replaced_by(record.as_ref())) {
        owned.release(row_key.keyspace(), key, rows);
    }
    if record.is_none() {
        let marker = marker_key(row_key.keyspace(), key);
        if decode_marker(rows.get(&marker)?)?.0 == time {
            rows.delete(&marker)?;
        }
    }
    rows.delete_known(row_key, row);
    Ok(())
}
