//! Expiry rows: an index of the keys with a TTL, ordered by deadline.
//!
//! The row is in the key's keyspace and has an empty value. Its key is the deadline in Unix
//! milliseconds (8 bytes, big-endian) ‖ the tag 0 ‖ the user key. Other tags are reserved.

use quorate_storage::{RowKey, RowKind};

use crate::error::DecodeError;

const TAG_KEY: u8 = 0;

/// Returns the key of an expiry row. With an empty `key`, it precedes all rows of the deadline.
#[must_use]
pub fn expiry_key(keyspace: u32, deadline_ms: u64, key: &[u8]) -> RowKey {
    let key = [&deadline_ms.to_be_bytes()[..], &[TAG_KEY], key].concat();
    RowKey::new(RowKind::Expiry, keyspace, &key)
}

/// Returns the deadline and the user key of an expiry row.
///
/// # Errors
/// The row key is corrupt.
pub fn decode_expiry_key(row_key: &RowKey) -> Result<(u64, &[u8]), DecodeError> {
    match row_key.key().split_first_chunk() {
        Some((deadline, [TAG_KEY, key @ ..])) => Ok((u64::from_be_bytes(*deadline), key)),
        _ => Err(DecodeError::new("the key of an expiry row", "it is not a deadline and a key")),
    }
}

/// The earliest deadline that was written since it was last taken.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeadlineHint(Option<u64>);

impl DeadlineHint {
    pub fn note(&mut self, deadline_ms: u64) {
        self.0 = Some(self.0.map_or(deadline_ms, |earliest| earliest.min(deadline_ms)));
    }

    pub fn take(&mut self) -> Option<u64> {
        self.0.take()
    }
}
