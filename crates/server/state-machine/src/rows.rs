//! The state machine's interface to storage, and an in-memory implementation for tests.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_storage::{RowKey, RowKind, StorageError, Transaction};

/// Access to a group's rows while one entry is applied. The entry sees its own writes immediately;
/// readers see them atomically at commit.
pub trait RowTransaction {
    /// Returns the row's bytes, or `None` if there is no such row.
    ///
    /// # Errors
    /// A failed read.
    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError>;
    /// Stores a row, replacing an existing one.
    ///
    /// # Errors
    /// A failed read of the existing row.
    fn put(&mut self, key: &RowKey, row: Vec<u8>) -> Result<(), StorageError>;
    /// Stores a row that is known not to exist, skipping the lookup of the old value.
    ///
    /// # Errors
    /// The row is too large.
    fn insert_new(&mut self, key: &RowKey, row: &[u8]) -> Result<(), StorageError>;
    /// Removes a row, if it exists.
    ///
    /// # Errors
    /// A failed read of the existing row.
    fn delete(&mut self, key: &RowKey) -> Result<(), StorageError>;
}

impl RowTransaction for Transaction<'_> {
    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        Transaction::get(self, key)
    }

    fn put(&mut self, key: &RowKey, row: Vec<u8>) -> Result<(), StorageError> {
        Transaction::put(self, key, row)
    }

    fn insert_new(&mut self, key: &RowKey, row: &[u8]) -> Result<(), StorageError> {
        Transaction::insert_new(self, key, row)
    }

    fn delete(&mut self, key: &RowKey) -> Result<(), StorageError> {
        Transaction::delete(self, key)
    }
}

/// Rows in memory, for tests and models.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryRows(BTreeMap<RowKey, Bytes>);

impl MemoryRows {
    /// Returns the rows of one kind in key order, like a storage scan.
    pub fn of_kind(
        &self,
        kind: RowKind,
    ) -> impl Iterator<Item = Result<(RowKey, Bytes), StorageError>> + '_ {
        self.0
            .iter()
            .filter(move |(key, _)| key.kind() == kind)
            .map(|(key, row)| Ok((key.clone(), row.clone())))
    }
}

impl RowTransaction for MemoryRows {
    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        Ok(self.0.get(key).cloned())
    }

    fn put(&mut self, key: &RowKey, row: Vec<u8>) -> Result<(), StorageError> {
        self.0.insert(key.clone(), row.into());
        Ok(())
    }

    fn insert_new(&mut self, key: &RowKey, row: &[u8]) -> Result<(), StorageError> {
        let before = self.0.insert(key.clone(), Bytes::copy_from_slice(row));
        assert!(before.is_none(), "{key:?} exists already");
        Ok(())
    }

    fn delete(&mut self, key: &RowKey) -> Result<(), StorageError> {
        self.0.remove(key);
        Ok(())
    }
}
