//! Value rows, which hold large values apart from their keys.
//!
//! A record then has only a [`ValueRef`], so that counts, overwrites, deletions and the change
//! history neither read nor copy the value. The key of a value row is the index of the entry that
//! wrote it (8, big-endian) ‖ the user key, and its record is the value.
//!
//! One row *owns* each value row, and deletes it: first the user row and then, with a change
//! history, the change that replaced it. The change that wrote the value, and those that changed
//! only its deadline, just refer to it. That is safe because changes are trimmed in the order of
//! time.

use bytes::Bytes;
use quorate_proto::version::VALUES_LEVEL;
use quorate_storage::{OWNER_FORMAT, RowKey, RowKind, StorageError, row_hash};

use crate::error::{ApplyError, DecodeError};
use crate::rows::RowTransaction;

/// The longest value that stays in its record. Part of [`VALUES_LEVEL`].
pub const INLINE_BYTES_MAX: usize = 512;

/// The value of a stored record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RowValue {
    /// It is small, or was written below [`VALUES_LEVEL`].
    Inline(Bytes),
    /// It is in a value row.
    Apart(ValueRef),
}

impl RowValue {
    /// Stores the new value of the user row `key`, for an entry of a feature `level` at `index`.
    pub(crate) fn store(
        value: Bytes,
        key: &RowKey,
        (level, index): (u32, u64),
        rows: &mut impl RowTransaction,
    ) -> Result<Self, StorageError> {
        if level < VALUES_LEVEL || value.len() <= INLINE_BYTES_MAX {
            return Ok(Self::Inline(value));
        }
        let row_key = value_key(key.keyspace(), index, key.key());
        // An entry changes a key at most once.
        rows.insert_new(&row_key, &value)?;
        let hash = row_hash(&row_key, &value);
        Ok(Self::Apart(ValueRef { index, len: value.len() as u32, hash }))
    }

    /// Deletes the value row, if there is one, without reading it.
    pub(crate) fn release(&self, keyspace: u32, key: &[u8], rows: &mut impl RowTransaction) {
        if let Self::Apart(it) = self {
            rows.delete_value(&it.row_key(keyspace, key), it.len as usize, it.hash);
        }
    }

    /// Returns the length of the value, wherever it is stored.
    #[must_use]
    pub fn size(&self) -> usize {
        match self {
            Self::Inline(value) => value.len(),
            Self::Apart(it) => it.len as usize,
        }
    }

    /// Returns the bytes that are in the record: none for a value that is stored apart.
    #[must_use]
    pub fn inline(&self) -> &[u8] {
        match self {
            Self::Inline(value) => value,
            Self::Apart(_) => &[],
        }
    }

    /// Returns the value of `key`, reading its row with `get` if necessary.
    ///
    /// # Errors
    /// A failed read, or a missing row.
    pub fn load(
        self,
        keyspace: u32,
        key: &[u8],
        get: impl FnOnce(&RowKey) -> Result<Option<Bytes>, StorageError>,
    ) -> Result<Bytes, ApplyError> {
        match self {
            Self::Inline(value) => Ok(value),
            Self::Apart(it) => {
                let row = get(&it.row_key(keyspace, key))?;
                let missing = || DecodeError::new("a value row", "it is missing or truncated");
                Ok(row.filter(|row| row.len() == it.len as usize).ok_or_else(missing)?)
            }
        }
    }
}

/// Identifies a value row, and has what its deletion needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValueRef {
    pub(crate) index: u64,
    pub(crate) len: u32,
    /// The row's part of the shard's digest.
    pub(crate) hash: u128,
}

impl ValueRef {
    /// Returns the key of the value row of a user key. The row never changes, so it can be read
    /// without a pin for as long as it exists.
    #[must_use]
    pub fn row_key(&self, keyspace: u32, key: &[u8]) -> RowKey {
        value_key(keyspace, self.index, key)
    }

    /// Appends the bytes with which the owner of the value row begins.
    pub(crate) fn encode_owner(&self, out: &mut Vec<u8>) {
        out.push(OWNER_FORMAT);
        out.extend_from_slice(&self.len.to_le_bytes());
    }
}

fn value_key(keyspace: u32, index: u64, key: &[u8]) -> RowKey {
    RowKey::new(RowKind::Value, keyspace, &[&index.to_be_bytes(), key].concat())
}
