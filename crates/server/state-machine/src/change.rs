//! The only code that changes user rows. It keeps the rows that are derived from them consistent.

use bytes::Bytes;
use quorate_storage::RowKey;

use crate::error::ApplyError;
use crate::expiry::{DeadlineHint, expiry_key};
use crate::log_time::LogTime;
use crate::record::Record;
use crate::rows::RowTransaction;

/// A change to one key.
pub(crate) struct Change<'a> {
    pub key: &'a RowKey,
    /// The stored record, which callers have read already.
    pub current: Option<&'a Record>,
    /// The new value; `None` deletes the key.
    pub value: Option<Bytes>,
    /// The deadline of the new value, in Unix milliseconds.
    pub expiry: Option<u64>,
    /// The index of the entry being applied.
    pub revision: u64,
    /// The entry's log time, or the commit time of the transaction that it resolves.
    pub commit_time: LogTime,
}

/// Makes a change, and returns the key's create revision afterwards; 0 if it is absent.
pub(crate) fn change(
    Change { key, current, value, expiry, revision, commit_time }: Change<'_>,
    rows: &mut impl RowTransaction,
    hint: &mut DeadlineHint,
) -> Result<u64, ApplyError> {
    let old_expiry = current.and_then(|record| record.expiry);
    let expiry = expiry.filter(|_| value.is_some());
    if old_expiry != expiry {
        if let Some(deadline) = old_expiry {
            rows.delete(&expiry_key(key.keyspace(), deadline, key.key()))?;
        }
        if let Some(deadline) = expiry {
            rows.insert_new(&expiry_key(key.keyspace(), deadline, key.key()), &[])?;
            hint.note(deadline);
        }
    }
    let Some(value) = value else {
        if current.is_some() {
            rows.delete(key)?;
        }
        return Ok(0);
    };
    let create_revision = current.map_or(revision, |record| record.create_revision);
    let record = Record { create_revision, revision, log_time: commit_time.0, expiry, value };
    rows.put(key, record.encode())?;
    Ok(create_revision)
}
