//! Results refer to the values that are stored apart, which are read only when they are sent.
//!
//! The reference takes the place of the value in a [`KeyValue`], and a negated version marks it.
//! Results therefore keep their types between the replicas and the node that serves the client.

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::encoded_len_varint;
use prost::{Message, length_delimiter_len};
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{KeyValue, TxnResponse};
use quorate_storage::{RowKey, row_hash};

use crate::error::ApplyError;
use crate::record::{Record, StoredRecord};
use crate::rows::RowView;
use crate::value::{RowValue, ValueRef};

const REFERENCE_BYTES: usize = 8 + 4 + 16;

/// A value that has not been read. Any replica that has applied [`Deferred::index`] has it, until
/// the change that replaced it is trimmed.
#[derive(Clone, Copy, Debug)]
pub struct Deferred(pub(super) ValueRef);

impl Deferred {
    /// Returns the reference that `kv` has in place of its value, if any.
    #[must_use]
    pub fn of(kv: &KeyValue) -> Option<Self> {
        let mut bytes = &kv.value[..];
        (kv.version < 0 && bytes.len() == REFERENCE_BYTES).then(|| {
            let (index, len, hash) = (bytes.get_u64_le(), bytes.get_u32_le(), bytes.get_u128_le());
            Self(ValueRef { index, len, hash })
        })
    }

    /// Replaces the reference in `kv` with its value.
    pub fn resolve(kv: &mut KeyValue, value: Bytes) {
        (kv.version, kv.value) = (kv.version.saturating_abs(), value);
    }

    /// Returns the length of the value.
    #[must_use]
    pub fn size(&self) -> usize {
        self.0.len as usize
    }

    /// Returns the index of the entry that stored the value.
    #[must_use]
    pub fn index(&self) -> u64 {
        self.0.index
    }

    /// Returns the key of the row that has the value of `key`.
    #[must_use]
    pub fn row_key(&self, keyspace: u32, key: &[u8]) -> RowKey {
        self.0.row_key(keyspace, key)
    }

    /// Reads the value from rows that may be newer than the reference, or of a restored shard.
    /// Returns `None` if they do not have it.
    ///
    /// # Errors
    /// A failed read.
    pub fn read(
        &self,
        rows: &impl RowView,
        keyspace: u32,
        key: &[u8],
    ) -> Result<Option<Bytes>, ApplyError> {
        let key = self.row_key(keyspace, key);
        Ok(rows.row_once(&key)?.filter(|value| row_hash(&key, value) == self.0.hash))
    }
}

/// Returns the encoded length that `kv` has with its value.
#[must_use]
pub fn loaded_len(kv: &KeyValue) -> usize {
    let Some(deferred) = Deferred::of(kv) else { return kv.encoded_len() };
    let fields = |version, bytes| encoded_len_varint(version) + length_delimiter_len(bytes) + bytes;
    kv.encoded_len() - fields(kv.version.cast_unsigned(), REFERENCE_BYTES)
        + fields(kv.version.unsigned_abs(), deferred.size())
}

/// Returns the keys in the results of a transaction, at every depth.
pub fn key_values(txn: &mut TxnResponse) -> Vec<&mut KeyValue> {
    let mut all = Vec::new();
    for response in txn.responses.iter_mut().filter_map(|it| it.response.as_mut()) {
        match response {
            Response::ResponseRange(range) => all.extend(&mut range.kvs),
            Response::ResponsePut(put) => all.extend(&mut put.prev_kv),
            Response::ResponseDeleteRange(delete) => all.extend(&mut delete.prev_kvs),
            Response::ResponseTxn(nested) => all.extend(key_values(nested)),
        }
    }
    all
}

/// Converts a record, and defers its value if that is stored apart.
pub(super) fn deferring(key: Bytes, record: StoredRecord) -> KeyValue {
    let RowValue::Apart(ValueRef { index, len, hash }) = record.value else {
        return key_value(key, record.unloaded());
    };
    let mut reference = Vec::with_capacity(REFERENCE_BYTES);
    reference.put_u64_le(index);
    reference.put_u32_le(len);
    reference.put_u128_le(hash);
    let kv = key_value(key, record.unloaded());
    KeyValue { version: -kv.version, value: reference.into(), ..kv }
}

pub(super) fn key_value(key: Bytes, record: Record) -> KeyValue {
    KeyValue {
        key,
        create_revision: record.create_revision.cast_signed(),
        mod_revision: record.revision.cast_signed(),
        version: record.overwrites.cast_signed() + 1,
        value: record.value,
        lease: record.lease.unwrap_or(0).cast_signed(),
    }
}
