//! Reads the records of keys together with their values.

use std::cell::RefCell;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_storage::{Lookup, RowKey, RowKind, ShardReader};

use crate::error::ApplyError;
use crate::program::RowSource;
use crate::record::{Record, StoredRecord};
use crate::rows::{RowTransaction, RowView, TransactionView};
use crate::value::RowValue;

/// The records of one keyspace at one index.
#[derive(Debug)]
pub struct UserRows<V> {
    rows: V,
    keyspace: u32,
}

impl<V: RowView> UserRows<V> {
    /// Creates a view of the user rows in `keyspace`.
    pub fn new(rows: V, keyspace: u32) -> Self {
        Self { rows, keyspace }
    }
}

/// Calls `read` with the records of the entry that is being applied.
pub(crate) fn read_in<R: RowTransaction, T>(
    rows: &mut R,
    keyspace: u32,
    read: impl FnOnce(&mut UserRows<TransactionView<'_, '_, R>>) -> T,
) -> T {
    read(&mut UserRows::new(TransactionView(&RefCell::new(rows)), keyspace))
}

impl<V: RowView> RowSource for UserRows<V> {
    type Error = ApplyError;

    fn get(&mut self, key: &[u8]) -> Result<Option<Record>, ApplyError> {
        let row = self.rows.row(&RowKey::new(RowKind::User, self.keyspace, key))?;
        let load =
            |row| StoredRecord::decode(row)?.load(self.keyspace, key, |it| self.rows.row(it));
        row.map(load).transpose()
    }

    fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        with_values: bool,
        visit: &mut dyn FnMut(Bytes, Record) -> ControlFlow<()>,
    ) -> Result<(), ApplyError> {
        for row in self.rows.range(RowKind::User, self.keyspace, start, end, reverse) {
            let (key, row) = row?;
            let (key, stored) = (Bytes::copy_from_slice(key.key()), StoredRecord::decode(row)?);
            let record = match with_values {
                true => stored.load(self.keyspace, &key, |it| self.rows.row_once(it))?,
                false => stored.unloaded(),
            };
            if visit(key, record).is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// Returns the latest record of a user row if memory has all of it, and never waits for the disk.
/// After `None`, use [`latest_record`], which also reports a corrupt row.
#[must_use]
pub fn cached_record(reader: &ShardReader, key: &RowKey) -> Option<Option<Record>> {
    let stored = match reader.try_get(key) {
        Lookup::Found(row) => StoredRecord::decode(row).ok()?,
        Lookup::Absent => return Some(None),
        Lookup::Tree => return None,
    };
    let record = stored.try_map(|value| match value {
        RowValue::Inline(value) => Ok(value),
        RowValue::Apart(it) => match reader.try_get(&it.row_key(key.keyspace(), key.key())) {
            Lookup::Found(value) => Ok(value),
            // A write in between has deleted an absent row.
            Lookup::Absent | Lookup::Tree => Err(()),
        },
    });
    record.ok().map(Some)
}

/// Returns the latest record of a user row. It may block on the disk.
///
/// # Errors
/// A failed read, or a corrupt row.
pub fn latest_record(reader: &ShardReader, key: &RowKey) -> Result<Option<Record>, ApplyError> {
    UserRows::new(reader.pin_internal(), key.keyspace()).get(key.key())
}
