//! Reads of the user rows as they were at an earlier time.

use std::cmp::Ordering;
use std::iter::Peekable;

use bytes::Bytes;
use quorate_storage::{RowKey, RowKind, ScanPin};

use super::row::{ChangeRow, Links, change_key, decode_marker, marker_key};
use super::state::{HistoryError, HistoryState};
use crate::error::{ApplyError, DecodeError};
use crate::log_time::LogTime;
use crate::record::{Record, StoredRecord};
use crate::rows::RowView;

/// The records of a keyspace after all changes up to a time. Reads may block on the disk.
#[derive(Clone, Debug)]
pub struct PastRows<V = ScanPin> {
    rows: V,
    keyspace: u32,
    at: LogTime,
}

impl<V: RowView + Clone> PastRows<V> {
    /// Creates the view. The resolved time of the keys to be read must have reached `at` before
    /// `rows` was pinned.
    ///
    /// # Errors
    /// The history does not reach back to `at`, a read failed, or a row is corrupt.
    pub fn new(rows: V, keyspace: u32, at: LogTime) -> Result<Self, HistoryError> {
        HistoryState::check_covers(&rows, at)?;
        Ok(Self { rows, keyspace, at })
    }

    /// Returns the record of a key.
    ///
    /// # Errors
    /// A failed read, or a corrupt row.
    pub fn get(&self, key: &[u8]) -> Result<Option<Record>, ApplyError> {
        let load = |record: StoredRecord| record.load(self.keyspace, key, |it| self.rows.row(it));
        self.stored(key)?.map(load).transpose()
    }

    /// Like [`PastRows::get`], without reading a value that is stored apart.
    pub(crate) fn stored(&self, key: &[u8]) -> Result<Option<StoredRecord>, ApplyError> {
        match self.rows.row(&RowKey::new(RowKind::User, self.keyspace, key))? {
            Some(row) => self.rewind_record(key, row),
            None => self.rewind_marker(key, self.rows.row(&marker_key(self.keyspace, key))?),
        }
    }

    /// Scans `start..end`. An empty `end` is no bound.
    #[must_use]
    pub fn scan(&self, start: &[u8], end: &[u8], reverse: bool) -> PastScan<V> {
        let [records, markers] = [RowKind::User, RowKind::Deletion]
            .map(|kind| self.rows.range(kind, self.keyspace, start, end, reverse).peekable());
        PastScan { past: self.clone(), records, markers, reverse }
    }

    fn rewind_record(&self, key: &[u8], row: Bytes) -> Result<Option<StoredRecord>, ApplyError> {
        let record = Record::decode(row)?;
        let time = LogTime(record.log_time);
        if time <= self.at { Ok(Some(record)) } else { self.rewind(key, time) }
    }

    fn rewind_marker(
        &self,
        key: &[u8],
        row: Option<Bytes>,
    ) -> Result<Option<StoredRecord>, ApplyError> {
        let time = decode_marker(row)?;
        if time <= self.at { Ok(None) } else { self.rewind(key, time) }
    }

    /// Follows the links from the change at `time` to the key's first change after `self.at`, and
    /// returns the record that it replaced.
    fn rewind(&self, key: &[u8], mut time: LogTime) -> Result<Option<StoredRecord>, ApplyError> {
        while let Some(row) = self.rows.row(&change_key(self.keyspace, time, key))? {
            let (change, Links { before, skip }) = ChangeRow::decode(row)?;
            match [skip, before].into_iter().find(|earlier| *earlier > self.at) {
                None => return Ok(change.previous),
                Some(earlier) if earlier < time => time = earlier,
                Some(_) => break,
            }
        }
        Err(DecodeError::new("the change history", format!("a link is broken at {time}")).into())
    }
}

/// An iterator over a range of [`PastRows`]. It also yields the keys that existed only at other
/// times, without a record, so that callers can limit their work.
#[derive(Debug)]
pub struct PastScan<V: RowView = ScanPin> {
    past: PastRows<V>,
    records: Peekable<V::Range>,
    markers: Peekable<V::Range>,
    reverse: bool,
}

impl<V: RowView> PastScan<V> {
    /// Returns the rows that hold the values of its records.
    pub fn rows(&self) -> &V {
        &self.past.rows
    }
}

impl<V: RowView + Clone> Iterator for PastScan<V> {
    type Item = Result<(Bytes, Option<StoredRecord>), ApplyError>;

    fn next(&mut self) -> Option<Self::Item> {
        let order = match (self.records.peek(), self.markers.peek()) {
            (Some(Ok((record, _))), Some(Ok((marker, _)))) => {
                let order = record.key().cmp(marker.key());
                if self.reverse { order.reverse() } else { order }
            }
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            (None, _) | (_, Some(Err(_))) => Ordering::Greater,
        };
        if order.is_eq() {
            // The key was created again.
            self.markers.next();
        }
        let row = if order.is_le() { self.records.next() } else { self.markers.next() }?;
        Some(row.map_err(ApplyError::from).and_then(|(key, row)| {
            let record = match key.kind() {
                RowKind::User => self.past.rewind_record(key.key(), row),
                _ => self.past.rewind_marker(key.key(), Some(row)),
            };
            Ok((Bytes::copy_from_slice(key.key()), record?))
        }))
    }
}
