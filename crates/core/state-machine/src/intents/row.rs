//! The stored form of intents. The rows are in the shard's keyspace.
//!
//! | row | key |
//! |---|---|
//! | one key | 0 ‖ attempt id (16) ‖ key |
//! | the ranges of a Prepare | 1 ‖ attempt id (16) ‖ shard (8) ‖ index of the entry (8) |
//!
//! Numbers in keys are big-endian. Shards lock different ranges for one attempt, so the key of a
//! range row names its entry: in a merge, equal keys then have equal values.
//!
//! | bytes | field of the value |
//! |---|---|
//! | 1 | format = 1 |
//! | 1 | 0 shared · 1 exclusive; ranges are always shared |
//! | 8 | log time of the Prepare |
//! | var, var | the coordinator's shard and term |
//! | 8, 16 | priority: arrival time and first id |
//! | var, n | anchor key |
//! | var | range rows only: number of ranges |
//! | var, n, var, n | each range: start and end |

use bytes::Bytes;
use quorate_proto::raft::v1::TxnAttempt;
use quorate_proto::v1::TxnRange;
use quorate_storage::{RowKey, RowKind};

use crate::codec::{RowReader, put_bytes, put_varint};
use crate::error::DecodeError;
use crate::log_time::LogTime;
use crate::txn_table::{TXN_ID_BYTES, TxnId};

const FORMAT: u8 = 1;
const TAG_KEY: u8 = 0;
const TAG_RANGES: u8 = 1;

/// The mode of an intent, and the log time at which it was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Grant {
    pub exclusive: bool,
    pub stamp: LogTime,
}

/// A decoded row.
pub(super) struct IntentRow {
    pub id: TxnId,
    pub attempt: TxnAttempt,
    pub grant: Grant,
    /// Empty in the row of a key.
    pub ranges: Vec<TxnRange>,
}

pub(super) fn key_of_key(attempt: &TxnAttempt, key: &[u8]) -> RowKey {
    RowKey::new(RowKind::Intent, attempt.keyspace, &[&[TAG_KEY], &attempt.id[..], key].concat())
}

pub(super) fn key_of_ranges(attempt: &TxnAttempt, shard: u64, index: u64) -> RowKey {
    let key = [&[TAG_RANGES], &attempt.id[..], &shard.to_be_bytes(), &index.to_be_bytes()].concat();
    RowKey::new(RowKind::Intent, attempt.keyspace, &key)
}

/// Returns the key that an intent row locks; `None` for a row of ranges.
pub(crate) fn locked_key(row_key: &RowKey) -> Option<&[u8]> {
    row_key.key().strip_prefix(&[TAG_KEY])?.get(TXN_ID_BYTES..)
}

pub(super) fn encode(attempt: &TxnAttempt, grant: Grant, ranges: &[TxnRange]) -> Bytes {
    let mut out = Vec::with_capacity(48 + attempt.anchor.len());
    out.extend_from_slice(&[FORMAT, u8::from(grant.exclusive)]);
    out.extend_from_slice(&grant.stamp.0.to_le_bytes());
    put_varint(&mut out, attempt.coordinator_shard);
    put_varint(&mut out, attempt.coordinator_term);
    out.extend_from_slice(&attempt.arrived_us.to_le_bytes());
    out.extend_from_slice(&attempt.first_id);
    put_bytes(&mut out, &attempt.anchor);
    if !ranges.is_empty() {
        put_varint(&mut out, ranges.len() as u64);
    }
    for range in ranges {
        put_bytes(&mut out, &range.start);
        put_bytes(&mut out, &range.end);
    }
    out.into()
}

pub(super) fn decode(key: &RowKey, value: Bytes) -> Result<IntentRow, DecodeError> {
    let mut reader = RowReader::new(value, "an intent row");
    let Some(&[tag @ (TAG_KEY | TAG_RANGES), ref id @ ..]) =
        key.key().first_chunk::<{ 1 + TXN_ID_BYTES }>()
    else {
        return Err(reader.damaged("its key does not begin with a tag and an id"));
    };
    if reader.u8()? != FORMAT {
        return Err(reader.damaged("its format is not 1"));
    }
    let exclusive = match (reader.u8()?, tag) {
        (0, _) => false,
        (1, TAG_KEY) => true,
        _ => return Err(reader.damaged("it has an unknown mode")),
    };
    let grant = Grant { exclusive, stamp: LogTime(reader.u64()?) };
    let attempt = TxnAttempt {
        id: Bytes::copy_from_slice(id),
        keyspace: key.keyspace(),
        coordinator_shard: reader.varint()?,
        coordinator_term: reader.varint()?,
        arrived_us: reader.u64()?,
        first_id: reader.take(TXN_ID_BYTES)?,
        anchor: reader.bytes()?,
    };
    let mut ranges = Vec::new();
    if tag == TAG_RANGES {
        for _ in 0..reader.varint()? {
            ranges.push(TxnRange { start: reader.bytes()?, end: reader.bytes()? });
        }
    }
    reader.end().map(|()| IntentRow { id: *id, attempt, grant, ranges })
}
