//! The requests that store one record of a load.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use quorate_client::limits::TTL_MIN;
use quorate_client::{Client, Error};

use super::loader::StoredRecord;
use crate::cli::lease::Fence;
use crate::command::crdt::records::CrdtImporter;
use crate::command::write::fenced;
use crate::failure::{Failure, Result};
use crate::wire::{AckLevel, ReadLevel, Receipt};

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
    /// Replaces `mode` in a CRDT keyspace.
    crdt: Option<CrdtImporter>,
    /// The lease of the records that have no deadline.
    lease: Option<u64>,
    fence: Option<Fence>,
    /// Only each shard's last receipt. One per record would flood the output.
    receipts: RefCell<BTreeMap<u64, Receipt>>,
}

impl RecordWriter {
    pub fn new(
        client: Client,
        mode: WriteMode,
        crdt: Option<CrdtImporter>,
        lease: Option<u64>,
        fence: Option<Fence>,
    ) -> RecordWriter {
        RecordWriter { client, mode, crdt, lease, fence, receipts: RefCell::default() }
    }

    pub async fn store(
        &self,
        key: Bytes,
        value: Bytes,
        expires_at_ms: u64,
    ) -> Result<StoredRecord> {
        if let Some(crdt) = &self.crdt {
            if expires_at_ms != 0 {
                return Err(Failure::usage("the keys of a CRDT keyspace cannot expire"));
            }
            let receipt = Box::pin(crdt.store(&key, value)).await?;
            return Ok(StoredRecord { unchanged: receipt.is_none(), ..self.stored(0, receipt) });
        }
        if expires_at_ms == 0 {
            return self.write(key, value, None).await;
        }
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        match Duration::from_millis(expires_at_ms).checked_sub(now) {
            Some(ttl) => self.write(key, value, Some(ttl.max(TTL_MIN))).await,
            None => Ok(StoredRecord { expired: true, ..StoredRecord::default() }),
        }
    }

    async fn write(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<StoredRecord> {
        if self.mode == WriteMode::Append {
            let mut append = self.client.append(value);
            if let Some(ttl) = ttl {
                append = append.ttl(ttl);
            }
            let appended = append.await.map_err(|it| self.append_failure(it))?;
            let stored = self.stored(appended.revision, appended.receipt);
            return Ok(StoredRecord { appended_key: Some(appended.key), ..stored });
        }
        if self.mode == WriteMode::IfChanged && ttl.is_none() && self.lease.is_none() {
            let put = fenced!(self.client.put(key.clone(), value.clone()), self.fence.clone());
            let first = put.if_absent().return_previous().await?;
            let is_same = first.previous.is_some_and(|it| !it.value_omitted && it.value == value);
            let unchanged = is_same && self.is_permanent(&key).await?;
            if first.applied || unchanged {
                return Ok(StoredRecord {
                    unchanged,
                    ..self.stored(first.revision, first.receipt)
                });
            }
        }
        let mut put = fenced!(self.client.put(key, value), self.fence.clone());
        if let Some(ttl) = ttl {
            put = put.ttl(ttl);
        } else if let Some(lease) = self.lease {
            put = put.lease(lease);
        }
        let put = put.await?;
        Ok(self.stored(put.revision, put.receipt))
    }

    /// Returns whether a key exists and does not expire, which a write's response does not tell.
    async fn is_permanent(&self, key: &Bytes) -> Result<bool> {
        let stored = self.client.get(key.clone()).level(ReadLevel::Linearizable).await?;
        Ok(stored.found && stored.expires_at_ms == 0 && stored.lease_id == 0)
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
