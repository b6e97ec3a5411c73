//! The rows of a CRDT shard, for apply and for readers.
//!
//! Cells are user rows and the ledger is a meta row, so checkpoints, snapshots, digests and quotas
//! treat them like any other. CRDT shards never split or merge.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_crdt::{Ledger, Rows, RowsMut};
use quorate_storage::{RowKey, RowKind, ScanPin, ScanRange, ShardReader};

use crate::error::ApplyError;
use crate::rows::RowTransaction;

/// Returns the key of the [`Ledger`]'s row.
#[must_use]
pub fn ledger_key() -> RowKey {
    RowKey::new(RowKind::Meta, 0, b"crdt")
}

/// The cells and ledger of a shard at one index. Reads may block on the disk.
#[derive(Clone, Debug)]
pub struct CrdtRows {
    pin: ScanPin,
    keyspace: u32,
}

impl CrdtRows {
    /// Pins the current state. Do not hold it while waiting for anything but the disk.
    #[must_use]
    pub fn pin(reader: &ShardReader) -> Self {
        Self { pin: reader.pin_internal(), keyspace: reader.header().span.keyspace() }
    }

    /// Returns the pinned index.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.pin.index().0
    }

    /// Returns the ledger at the pinned index.
    ///
    /// # Errors
    /// A failed read, or a corrupt row.
    pub fn ledger(&self) -> Result<Ledger, ApplyError> {
        Ok(self.pin.get(&ledger_key())?.map(Ledger::decode).transpose()?.unwrap_or_default())
    }
}

impl Rows for CrdtRows {
    type Error = ApplyError;

    fn get(&mut self, row_key: &[u8]) -> Result<Option<Bytes>, ApplyError> {
        Ok(self.pin.get(&RowKey::new(RowKind::User, self.keyspace, row_key))?)
    }

    fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), ApplyError> {
        let start = Bytes::copy_from_slice(start);
        let end = (!end.is_empty()).then(|| Bytes::copy_from_slice(end));
        let range = ScanRange { kind: RowKind::User, keyspace: self.keyspace, start, end };
        for row in self.pin.scan(&range, false) {
            let (key, row) = row?;
            if visit(key.key(), row).is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// The cells of a shard while an entry is applied.
pub(crate) struct CrdtTransaction<'a, R> {
    pub rows: &'a mut R,
    pub keyspace: u32,
}

impl<R: RowTransaction> Rows for CrdtTransaction<'_, R> {
    type Error = ApplyError;

    fn get(&mut self, row_key: &[u8]) -> Result<Option<Bytes>, ApplyError> {
        Ok(self.rows.get(&RowKey::new(RowKind::User, self.keyspace, row_key))?)
    }

    fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), ApplyError> {
        let mut visit = |key: &RowKey, row| visit(key.key(), row);
        Ok(self.rows.scan(RowKind::User, self.keyspace, start, end, false, &mut visit)?)
    }
}

impl<R: RowTransaction> RowsMut for CrdtTransaction<'_, R> {
    fn put(&mut self, row_key: &[u8], row: Vec<u8>) -> Result<(), ApplyError> {
        Ok(self.rows.put(&RowKey::new(RowKind::User, self.keyspace, row_key), row)?)
    }

    fn delete(&mut self, row_key: &[u8]) -> Result<(), ApplyError> {
        Ok(self.rows.delete(&RowKey::new(RowKind::User, self.keyspace, row_key))?)
    }
}
