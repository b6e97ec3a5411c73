//! The stored form of a user value and its metadata.
//!
//! Format 1, with little-endian integers:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | format = 1 |
//! | 1 | flags: bits 0 to 3 select the optional fields; the others are 0 |
//! | 8 | create revision |
//! | 8 | revision |
//! | 8 | log time |
//! | 8 | expiry in Unix milliseconds, only with flag bit 0 |
//! | 8 | lease id, only with flag bit 1 |
//! | 8 | overwrites, only with flag bit 2; never 0 |
//! | 8 | takeover revision, only with flag bit 3 |
//! | rest | the value |
//!
//! A record whose value is [stored apart](crate::value) begins with `0x80` and the value's length
//! (4) instead of the format. In place of the value it has the row's index (8) and hash (16).
//!
//! A row that fails to decode is treated as corrupt even if its storage checksum is valid.

use bytes::Bytes;
use quorate_proto::v1::ScanRow;
use quorate_storage::{OWNER_FORMAT, RowKey, StorageError};

use crate::codec::RowReader;
use crate::error::{ApplyError, DecodeError};
use crate::value::{RowValue, ValueRef};

const FORMAT: u8 = 1;
const FLAG_EXPIRY: u8 = 1;
const FLAG_LEASE: u8 = 2;
const FLAG_OVERWRITES: u8 = 4;
const FLAG_TAKEOVER: u8 = 8;
const HEADER_BYTES: usize = 26;
/// What a [`ValueRef`] adds to a record.
const REFERENCE_BYTES: usize = 4 + 8 + 16;

/// A key's current value and its revisions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record<V = Bytes> {
    /// The revision at which the key was created, or created again after a delete; never 0.
    pub create_revision: u64,
    /// The revision of the last write; never below `create_revision`.
    pub revision: u64,
    /// The log time of the last write: Unix milliseconds << 16 | logical.
    pub log_time: u64,
    /// The deadline in Unix milliseconds; `None` means never. The key remains present until a Tick
    /// deletes it.
    pub expiry: Option<u64>,
    /// The lease whose end deletes the key, if any.
    pub lease: Option<u64>,
    /// The number of writes since the key was created. Only etcd keyspaces count them.
    pub overwrites: u64,
    /// The revision of the last write that attached the existing key to another lease.
    pub takeover: Option<u64>,
    /// The value.
    pub value: V,
}

/// A record as its row holds it.
pub type StoredRecord = Record<RowValue>;

impl<V> Record<V> {
    /// Returns the fence of the key's holder, if the key is used as a lock.
    #[must_use]
    pub fn fence(&self) -> u64 {
        self.create_revision.max(self.takeover.unwrap_or(0))
    }

    /// Replaces the value, and returns the old one too.
    pub(crate) fn replace_value<W>(self, value: W) -> (Record<W>, V) {
        let Self {
            create_revision, revision, log_time, expiry, lease, overwrites, takeover, ..
        } = self;
        let record = Record {
            create_revision,
            revision,
            log_time,
            expiry,
            lease,
            overwrites,
            takeover,
            value,
        };
        (record, self.value)
    }

    /// Converts the value.
    ///
    /// # Errors
    /// That of `convert`.
    pub fn try_map<W, E>(self, convert: impl FnOnce(V) -> Result<W, E>) -> Result<Record<W>, E> {
        let (record, value) = self.replace_value(());
        Ok(record.replace_value(convert(value)?).0)
    }
}

impl Record {
    /// Converts the record of `key` to its form in the API.
    #[must_use]
    pub fn into_row(self, key: Bytes) -> ScanRow {
        let Self { create_revision, revision, log_time, expiry, lease, overwrites, value, .. } =
            self;
        let (expires_at_ms, lease_id) = (expiry.unwrap_or(0), lease.unwrap_or(0));
        ScanRow {
            key,
            value,
            revision,
            create_revision,
            log_time,
            expires_at_ms,
            lease_id,
            overwrites,
            takeover_revision: self.takeover.unwrap_or(0),
        }
    }
}

impl StoredRecord {
    /// Returns the record of `key` with its value, reading a value row with `get` if necessary.
    ///
    /// # Errors
    /// A failed read, or a missing row.
    pub fn load(
        self,
        keyspace: u32,
        key: &[u8],
        get: impl FnOnce(&RowKey) -> Result<Option<Bytes>, StorageError>,
    ) -> Result<Record, ApplyError> {
        self.try_map(|value| value.load(keyspace, key, get))
    }

    /// Returns the value, unless the key's `next` record has taken over its value row.
    pub(crate) fn value_replaced_by(&self, next: Option<&Self>) -> Option<&RowValue> {
        let is_apart = matches!(self.value, RowValue::Apart(_));
        let is_kept = is_apart && next.is_some_and(|next| next.value == self.value);
        (!is_kept).then_some(&self.value)
    }

    /// Returns the record without reading anything. A value that is stored apart becomes empty.
    #[must_use]
    pub fn unloaded(self) -> Record {
        match self.replace_value(Bytes::new()) {
            (record, RowValue::Inline(value)) => Record { value, ..record },
            (record, RowValue::Apart(_)) => record,
        }
    }

    /// Encodes the record.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len());
        self.encode_into(&mut out);
        out
    }

    pub(crate) fn encoded_len(&self) -> usize {
        let value = match &self.value {
            RowValue::Inline(value) => value.len(),
            RowValue::Apart(_) => REFERENCE_BYTES,
        };
        HEADER_BYTES + 8 * self.optional_fields().count() + value
    }

    /// The flag and the value of each optional field that is present.
    fn optional_fields(&self) -> impl Iterator<Item = (u8, u64)> {
        let overwrites = (self.overwrites != 0).then_some(self.overwrites);
        [
            (FLAG_EXPIRY, self.expiry),
            (FLAG_LEASE, self.lease),
            (FLAG_OVERWRITES, overwrites),
            (FLAG_TAKEOVER, self.takeover),
        ]
        .into_iter()
        .filter_map(|(flag, field)| Some((flag, field?)))
    }

    pub(crate) fn encode_into(&self, out: &mut Vec<u8>) {
        match &self.value {
            RowValue::Inline(_) => out.push(FORMAT),
            RowValue::Apart(reference) => reference.encode_owner(out),
        }
        out.push(self.optional_fields().fold(0, |flags, (flag, _)| flags | flag));
        out.extend_from_slice(&self.create_revision.to_le_bytes());
        out.extend_from_slice(&self.revision.to_le_bytes());
        out.extend_from_slice(&self.log_time.to_le_bytes());
        self.optional_fields().for_each(|(_, field)| out.extend_from_slice(&field.to_le_bytes()));
        match &self.value {
            RowValue::Inline(value) => out.extend_from_slice(value),
            RowValue::Apart(ValueRef { index, hash, .. }) => {
                out.extend_from_slice(&index.to_le_bytes());
                out.extend_from_slice(&hash.to_le_bytes());
            }
        }
    }

    /// Decodes a record without copying its value.
    ///
    /// # Errors
    /// The bytes are not a record.
    pub fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = RowReader::new(row, "a value record");
        let len = match reader.u8()? {
            FORMAT => None,
            OWNER_FORMAT => Some(u32::from_le_bytes(reader.array()?)),
            _ => return Err(reader.damaged("it has an unknown format")),
        };
        let flags = reader.u8()?;
        if flags & !(FLAG_EXPIRY | FLAG_LEASE | FLAG_OVERWRITES | FLAG_TAKEOVER) != 0 {
            return Err(reader.damaged("it has unknown flags"));
        }
        let create_revision = reader.u64()?;
        let revision = reader.u64()?;
        if create_revision == 0 || revision < create_revision {
            return Err(reader.damaged("its revisions contradict each other"));
        }
        let log_time = reader.u64()?;
        let expiry = if flags & FLAG_EXPIRY != 0 { Some(reader.u64()?) } else { None };
        let lease = if flags & FLAG_LEASE != 0 { Some(reader.u64()?) } else { None };
        let overwrites = if flags & FLAG_OVERWRITES != 0 { Some(reader.u64()?) } else { None };
        if overwrites == Some(0) {
            return Err(reader.damaged("it stores 0 overwrites"));
        }
        let takeover = if flags & FLAG_TAKEOVER != 0 { Some(reader.u64()?) } else { None };
        let value = match len {
            None => RowValue::Inline(reader.rest()),
            Some(len) => {
                let (index, hash) = (reader.u64()?, u128::from_le_bytes(reader.array()?));
                reader.end()?;
                RowValue::Apart(ValueRef { index, len, hash })
            }
        };
        let overwrites = overwrites.unwrap_or(0);
        Ok(Self { create_revision, revision, log_time, expiry, lease, overwrites, takeover, value })
    }
}

/// Returns whether a stored record is due at `clock_ms`, or `head` is too short a part to tell.
pub(crate) fn head_may_be_due(head: &[u8], clock_ms: u64) -> bool {
    let flags_at = if head.first() == Some(&OWNER_FORMAT) { 5 } else { 1 };
    if head.get(flags_at).is_some_and(|flags| flags & FLAG_EXPIRY == 0) {
        return false;
    }
    // Two revisions and the log time are between the flags and the deadline.
    let deadline = head.get(flags_at + 25..).and_then(|rest| rest.first_chunk::<8>());
    deadline.is_none_or(|deadline| u64::from_le_bytes(*deadline) <= clock_ms)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record() -> impl Strategy<Value = StoredRecord> {
        (
            1..u64::MAX / 2,
            0..u64::MAX / 2,
            any::<u64>(),
            any::<[Option<u64>; 4]>(),
            any::<Vec<u8>>(),
        )
            .prop_map(
                |(
                    create_revision,
                    more,
                    log_time,
                    [expiry, lease, overwrites, takeover],
                    value,
                )| Record {
                    create_revision,
                    revision: create_revision + more,
                    log_time,
                    expiry,
                    lease,
                    overwrites: overwrites.unwrap_or(0),
                    takeover,
                    value: RowValue::Inline(value.into()),
                },
            )
    }

    proptest! {
        #[test]
        fn a_record_comes_back(record in record()) {
            prop_assert_eq!(Record::decode(Bytes::from(record.encode())).unwrap(), record);
        }

        #[test]
        fn any_bytes_are_one_record_or_damage(bytes: Vec<u8>) {
            let bytes = Bytes::from(bytes);
            if let Ok(record) = Record::decode(bytes.clone()) {
                prop_assert_eq!(record.encode(), &bytes[..]);
            }
        }
    }

    #[test]
    fn the_bytes_of_format_1_are_fixed() {
        let record = Record {
            create_revision: 5,
            revision: 0x0102,
            log_time: 7,
            expiry: None,
            lease: None,
            overwrites: 0,
            takeover: None,
            value: RowValue::Inline("v".into()),
        };
        assert_eq!(
            hex::encode(record.encode()),
            concat!("0100", "0500000000000000", "0201000000000000", "0700000000000000", "76")
        );
        let with_expiry = Record { expiry: Some(9), ..record.clone() };
        assert_eq!(
            hex::encode(with_expiry.encode()),
            concat!(
                "0101",
                "0500000000000000",
                "0201000000000000",
                "0700000000000000",
                "0900000000000000",
                "76"
            )
        );
        let overwritten = Record { lease: Some(3), overwrites: 4, ..record.clone() };
        let bytes = hex::encode(overwritten.encode());
        assert_eq!((&bytes[..4], &bytes[52..]), ("0106", "0300000000000000040000000000000076"));
        let taken_over = Record { takeover: Some(6), ..overwritten.clone() };
        let bytes = hex::encode(taken_over.encode());
        assert_eq!((&bytes[..4], &bytes[84..]), ("010e", "060000000000000076"));
        let value = RowValue::Apart(ValueRef { index: 9, len: 0x0300, hash: 0x0a0b });
        let apart = Record { value, ..record.clone() };
        assert_eq!(
            hex::encode(apart.encode()),
            concat!(
                "800003000000",
                "050000000000000002010000000000000700000000000000",
                "0900000000000000",
                "0b0a0000000000000000000000000000"
            )
        );
        for record in [record, with_expiry, overwritten, taken_over, apart] {
            assert_eq!(Record::decode(record.encode().into()), Ok(record));
        }
    }

    #[test]
    fn a_broken_record_is_damaged() {
        let good = Record {
            create_revision: 5,
            revision: 6,
            log_time: 7,
            expiry: None,
            lease: None,
            overwrites: 0,
            takeover: None,
            value: RowValue::Inline(Bytes::new()),
        }
        .encode();
        for cut in 0..good.len() {
            assert!(Record::decode(Bytes::copy_from_slice(&good[..cut])).is_err(), "cut at {cut}");
        }
        for (at, byte) in [(0, 2), (0, 0), (1, 2), (1, 0x80), (2, 0), (2, 7)] {
            let mut broken = good.clone();
            broken[at] = byte;
            assert!(Record::decode(Bytes::from(broken)).is_err(), "byte {at} = {byte}");
        }
    }
}
