//! Finds the [value row](crate::value) that a row owns.

use bytes::Bytes;
use quorate_storage::{OWNER_FORMAT, RowKey, RowKind};

use crate::codec::split_number;
use crate::history::row::ChangeRow;
use crate::record::Record;
use crate::value::RowValue;

/// Returns the key and the [hash](quorate_storage::row_hash) of the value row that a user row or a
/// change owns. Returns `None` for any other row.
#[must_use]
pub fn owned_value(key: &RowKey, record: &[u8]) -> Option<(RowKey, u128)> {
    let record = (record.first() == Some(&OWNER_FORMAT)).then(|| Bytes::copy_from_slice(record))?;
    let (owner, user_key) = match key.kind() {
        RowKind::User => (Record::decode(record).ok()?, key.key()),
        RowKind::Change => (ChangeRow::previous_of(record)?, split_number(key).ok()?.1),
        _ => return None,
    };
    let RowValue::Apart(value) = owner.value else { return None };
    Some((value.row_key(key.keyspace(), user_key), value.hash))
}
