//! The number and the size of a shard's rows.

use crate::keys::{RowKey, RowKind};

/// The first byte of a user row or change that owns a [value row](RowKind::Value). The length of
/// the value follows as a little-endian `u32`.
pub const OWNER_FORMAT: u8 = 0x80;

/// Returns the size of a record together with the value row that it owns.
#[must_use]
pub fn size_with_value(key: &RowKey, record: &[u8]) -> usize {
    let owned = match (key.kind(), record) {
        (RowKind::User | RowKind::Change, &[OWNER_FORMAT, a, b, c, d, ..]) => {
            u32::from_le_bytes([a, b, c, d])
        }
        _ => 0,
    };
    record.len() + owned as usize
}

/// The size of a state. The bytes of a value row count towards the row that owns it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowCounts {
    /// Live rows of all kinds.
    pub rows: u64,
    /// Live user rows.
    pub keys: u64,
    /// Live value rows.
    pub values: u64,
    /// The bytes of the keys and records of the live user rows.
    pub bytes: u64,
    /// The bytes of the keys and records of all other live rows. Session and meta rows are
    /// excluded, because older headers do not record their size.
    pub other_bytes: u64,
    /// The part of `other_bytes` that is in the change history, including the row of its state.
    pub history_bytes: u64,
}

impl RowCounts {
    /// Returns the bytes that a copy of the shard needs.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.other_bytes)
    }

    /// Adds a live row.
    pub fn add(&mut self, key: &RowKey, record: &[u8]) {
        self.update(key, size_with_value(key, record), u64::wrapping_add);
    }

    /// Subtracts a row, given its [size](size_with_value). Wraps on underflow: wrong counts are
    /// corruption for a scrub to report, and must not crash the process.
    pub(crate) fn subtract(&mut self, key: &RowKey, size: usize) {
        self.update(key, size, u64::wrapping_sub);
    }

    fn update(&mut self, key: &RowKey, size: usize, operator: impl Fn(u64, u64) -> u64) {
        let count = |field: &mut u64, by: u64| *field = operator(*field, by);
        let bytes = (key.key().len() + size) as u64;
        count(&mut self.rows, 1);
        match key.kind() {
            RowKind::User => {
                count(&mut self.keys, 1);
                count(&mut self.bytes, bytes);
            }
            RowKind::Change | RowKind::Deletion | RowKind::Recording => {
                count(&mut self.other_bytes, bytes);
                count(&mut self.history_bytes, bytes);
            }
            RowKind::Lease
            | RowKind::Intent
            | RowKind::Decision
            | RowKind::Expiry
            | RowKind::Attachment => count(&mut self.other_bytes, bytes),
            RowKind::Value => count(&mut self.values, 1),
            RowKind::Session | RowKind::Meta => {}
        }
    }
}
