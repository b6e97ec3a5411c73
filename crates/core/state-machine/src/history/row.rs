//! The stored form of changes and deletion markers. The rows are in the shard's keyspace.
//!
//! The key of a change row is the commit time (8, big-endian) ‖ the user key.
//!
//! | bytes | field of the value |
//! |---|---|
//! | 1 | format = 1, or 2 if the position is not 0 |
//! | 1 | cause: 1 write · 2 TTL · 3 lease |
//! | var | revision |
//! | var | position, only in format 2 |
//! | 8, 8 | [`Links`]: `before` and `skip` |
//! | var, n | the new record; empty for a deletion |
//! | rest | the previous record; empty if the key was absent |
//!
//! If the previous value is [stored apart](crate::value) and the new record does not refer to it
//! too, the change owns it, and all of this follows `0x80` and the value's length (4).
//!
//! A marker has the user key as its key. Its value is the format byte 1 and the time of the key's
//! last deletion (8). It lasts as long as that change row, and is ignored while the key exists.

use bytes::Bytes;
use quorate_proto::limits::VALUE_BYTES_CEILING;
use quorate_proto::v1::ChangeCause;
use quorate_storage::{OWNER_FORMAT, RECORD_BYTES_MAX, RowKey, RowKind};

use crate::codec::{RowReader, put_varint, split_number};
use crate::error::{ApplyError, DecodeError};
use crate::log_time::LogTime;
use crate::record::{Record, StoredRecord};
use crate::rows::RowView;
use crate::value::RowValue;

const FORMAT: u8 = 1;
const FORMAT_WITH_POSITION: u8 = 2;

/// An upper bound on the fields before the records.
const HEADER_BYTES_MAX: usize = 48;

const _: () = assert!(2 * (VALUE_BYTES_CEILING + 1_024) <= RECORD_BYTES_MAX);

/// One change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeEvent<V = Bytes> {
    /// The key.
    pub key: Bytes,
    /// The commit time.
    pub time: LogTime,
    /// The revision of the entry that made the change.
    pub revision: u64,
    /// In a write through the etcd API, the number of operations that ran before its own.
    pub position: u64,
    /// What changed the key.
    pub cause: ChangeCause,
    /// The new record; `None` for a deletion.
    pub record: Option<Record<V>>,
    /// The record that was replaced, if any.
    pub previous: Option<Record<V>>,
}

/// The times of earlier changes of the same key; 0 if there is none.
#[derive(Clone, Copy)]
pub(super) struct Links {
    /// The previous change.
    pub before: LogTime,
    /// The last change in an earlier second, so that a read passes a hot key's second in one step.
    pub skip: LogTime,
}

/// The value of a change row without its links. `R` is an owned or a borrowed [`StoredRecord`].
pub(crate) struct ChangeRow<R = StoredRecord> {
    pub cause: ChangeCause,
    pub revision: u64,
    pub position: u64,
    pub record: Option<R>,
    pub previous: Option<R>,
}

impl ChangeRow<&StoredRecord> {
    pub(super) fn encode(&self, links: Links) -> Vec<u8> {
        let records = [self.record, self.previous];
        let [new_bytes, old_bytes] = records.map(|it| it.map_or(0, Record::encoded_len));
        let mut out = Vec::with_capacity(HEADER_BYTES_MAX + new_bytes + old_bytes);
        let replaced = self.previous.and_then(|it| it.value_replaced_by(self.record));
        if let Some(RowValue::Apart(owned)) = replaced {
            owned.encode_owner(&mut out);
        }
        let format = if self.position == 0 { FORMAT } else { FORMAT_WITH_POSITION };
        out.extend_from_slice(&[format, self.cause as u8]);
        put_varint(&mut out, self.revision);
        if format == FORMAT_WITH_POSITION {
            put_varint(&mut out, self.position);
        }
        out.extend_from_slice(&links.before.0.to_le_bytes());
        out.extend_from_slice(&links.skip.0.to_le_bytes());
        put_varint(&mut out, new_bytes as u64);
        records.into_iter().flatten().for_each(|record| record.encode_into(&mut out));
        out
    }
}

impl ChangeRow {
    /// Returns the record that a stored change has replaced.
    pub(crate) fn previous_of(row: Bytes) -> Option<StoredRecord> {
        Self::decode(row).ok()?.0.previous
    }

    pub(super) fn decode(row: Bytes) -> Result<(Self, Links), DecodeError> {
        let is_owner = row.first() == Some(&OWNER_FORMAT);
        let mut reader = RowReader::new(row, "a change row");
        if is_owner {
            // The previous record repeats the length.
            reader.array::<5>()?;
        }
        let [format, cause] = reader.array()?;
        let cause = match (format, cause) {
            (FORMAT | FORMAT_WITH_POSITION, 1) => ChangeCause::Write,
            (FORMAT, 2) => ChangeCause::Ttl,
            (FORMAT, 3) => ChangeCause::Lease,
            _ => return Err(reader.damaged("it has an unknown format or cause")),
        };
        let revision = reader.varint()?;
        let position = if format == FORMAT_WITH_POSITION { reader.varint()? } else { 0 };
        let links = Links { before: LogTime(reader.u64()?), skip: LogTime(reader.u64()?) };
        let decode = |bytes: Bytes| (!bytes.is_empty()).then(|| Record::decode(bytes)).transpose();
        let (record, previous) = (decode(reader.bytes()?)?, decode(reader.rest())?);
        Ok((Self { cause, revision, position, record, previous }, links))
    }
}

impl ChangeEvent<RowValue> {
    pub(super) fn decode(row_key: &RowKey, row: Bytes) -> Result<Self, DecodeError> {
        let (time, key) = split_number(row_key)?;
        let (ChangeRow { cause, revision, position, record, previous }, _) =
            ChangeRow::decode(row)?;
        let (key, time) = (Bytes::copy_from_slice(key), LogTime(time));
        Ok(Self { key, time, revision, position, cause, record, previous })
    }

    /// Returns the size of the key and of both values.
    pub(crate) fn size(&self) -> usize {
        let values = self.record.iter().chain(&self.previous).map(|it| it.value.size());
        self.key.len() + values.sum::<usize>()
    }

    /// Reads the values that are stored apart. The change must be after the compaction point.
    pub(crate) fn load(
        self,
        rows: &impl RowView,
        keyspace: u32,
    ) -> Result<ChangeEvent, ApplyError> {
        let Self { key, time, revision, position, cause, record, previous } = self;
        let load = |record: StoredRecord| record.load(keyspace, &key, |it| rows.row_once(it));
        let (record, previous) = (record.map(load).transpose()?, previous.map(load).transpose()?);
        Ok(ChangeEvent { key, time, revision, position, cause, record, previous })
    }
}

pub(super) fn change_key(keyspace: u32, time: LogTime, key: &[u8]) -> RowKey {
    RowKey::new(RowKind::Change, keyspace, &[&time.0.to_be_bytes(), key].concat())
}

pub(super) fn marker_key(keyspace: u32, key: &[u8]) -> RowKey {
    RowKey::new(RowKind::Deletion, keyspace, key)
}

pub(super) fn encode_marker(time: LogTime) -> Vec<u8> {
    [&[FORMAT][..], &time.0.to_le_bytes()].concat()
}

/// Returns the time of a marker; 0 if there is none.
pub(super) fn decode_marker(row: Option<Bytes>) -> Result<LogTime, DecodeError> {
    let Some(row) = row else { return Ok(LogTime(0)) };
    let mut reader = RowReader::new(row, "a deletion marker");
    if reader.u8()? != FORMAT {
        return Err(reader.damaged("its format is not 1"));
    }
    let time = LogTime(reader.u64()?);
    reader.end().map(|()| time)
}
