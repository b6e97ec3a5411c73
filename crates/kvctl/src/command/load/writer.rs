//! The requests that store one record of a load.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_client::{Client, Error};

use super::loader::StoredRecord;
use crate::failure::{Failure, Result};
use crate::wire::{AckLevel, Receipt};

/// How records are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// Only if the key has another value. A new key takes one conditional write, and a changed key
    /// takes a second, unconditional one.
    IfChanged,
    /// Unconditionally, so that the leader may acknowledge the write early.
    Overwrite,
    /// Under a new key.
    Append,
}

/// Stores records, and collects their receipts.
pub struct RecordWriter {
    client: Client,
    mode: WriteMode,
    /// Only each shard's last receipt. One per record would flood the output.
    receipts: RefCell<BTreeMap<u64, Receipt>>,
}

impl RecordWriter {
    pub fn new(client: Client, mode: WriteMode) -> RecordWriter {
        RecordWriter { client, mode, receipts: RefCell::default() }
    }

    pub async fn store(&self, key: Bytes, value: Bytes) -> Result<StoredRecord> {
        if self.mode == WriteMode::Append {
            let appended = self.client.append(value).await.map_err(|it| self.append_failure(it))?;
            let stored = self.stored(appended.revision, appended.receipt);
            return Ok(StoredRecord { appended_key: Some(appended.key), ..stored });
        }
        if self.mode == WriteMode::IfChanged {
            let put = self.client.put(key.clone(), value.clone());
            let first = put.if_absent().return_previous().await?;
            let unchanged = first.previous.is_some_and(|it| !it.value_omitted && it.value == value);
            if first.applied || unchanged {
                return Ok(StoredRecord {
                    unchanged,
                    ..self.stored(first.revision, first.receipt)
                });
            }
        }
        let put = self.client.put(key, value).await?;
        Ok(self.stored(put.revision, put.receipt))
    }

    /// Returns each shard's last receipt.
    pub fn into_receipts(self) -> Vec<Receipt> {
        self.receipts.into_inner().into_values().collect()
    }

    fn stored(&self, revision: u64, receipt: Option<Receipt>) -> StoredRecord {
        let mut stored = StoredRecord { revision, ..StoredRecord::default() };
        if let Some(receipt) = receipt {
            stored.shard = receipt.shard;
            stored.uncommitted = (receipt.ack() == AckLevel::Leader).then(|| receipt.clone());
            self.receipts.borrow_mut().insert(receipt.shard, receipt);
        }
        stored
    }

    /// Adds the way to resolve an unknown outcome. Loading the record again could duplicate it.
    fn append_failure(&self, error: Error) -> Failure {
        let failure = Failure::from(error);
        let Some(id) = failure.write() else { return failure };
        let message = format!(
            "{}; retry it with `kvctl -k {} append --write-id {id} VALUE`",
            failure.message,
            self.client.keyspace_name()
        );
        Failure { message, ..failure }
    }
}
