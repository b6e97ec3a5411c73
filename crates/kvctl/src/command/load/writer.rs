//! The requests that store the records of a load, alone or in batches.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::join_all;
use quorate_cli_format::records::Record;
use quorate_client::limits::TTL_MIN;
use quorate_client::{Client, Error, WriteId, WriteIdSlot};
use tokio::sync::Semaphore;

use super::loader::StoredRecord;
use crate::cli::lease::Fence;
use crate::command::crdt::records::CrdtImporter;
use crate::command::write::{condition_from_flags, fenced};
use crate::exit::Exit;
use crate::failure::{Failure, Result};
use crate::wire::batch_operation::Action;
use crate::wire::{AckLevel, BatchOperation, PutAction, ReadLevel, Receipt};

/// How records are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteMode {
    /// Only if the key has another value. A batch reads its keys first. Alone, a new key takes one
    /// conditional write, and a changed key takes a second, unconditional one.
    IfChanged,
    /// Only if the key is absent. A batch reads its keys first, and has a condition on each.
    IfAbsent,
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
    /// The TTL of the records that have no deadline.
    ttl: Option<Duration>,
    fence: Option<Fence>,
    /// The write id of each line whose append is in flight.
    appends: RefCell<BTreeMap<u64, WriteIdSlot>>,
    /// Limits the records that are written alone at one time.
    alone: Semaphore,
    /// Only each shard's last receipt. One per record would flood the output.
    receipts: RefCell<BTreeMap<u64, Receipt>>,
}

/// When a record expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expiry {
    Never,
    After(Duration),
    Passed,
}

impl Expiry {
    fn of(record: &Record, default: Option<Duration>) -> Expiry {
        if record.expires_at_ms == 0 {
            return default.map_or(Expiry::Never, Expiry::After);
        }
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let left = Duration::from_millis(record.expires_at_ms).checked_sub(now);
        left.map_or(Expiry::Passed, |ttl| Expiry::After(ttl.max(TTL_MIN)))
    }
}

/// The result of a record in a batch, or `None` while it is open.
type Pending = Option<Result<StoredRecord>>;

impl RecordWriter {
    pub fn new(
        client: Client,
        mode: WriteMode,
        crdt: Option<CrdtImporter>,
        lease: Option<u64>,
        fence: Option<Fence>,
        alone_max: usize,
    ) -> RecordWriter {
        let (alone, receipts) = (Semaphore::new(alone_max), RefCell::default());
        let appends = RefCell::default();
        RecordWriter { client, mode, crdt, lease, ttl: None, fence, appends, alone, receipts }
    }

    /// Sets the TTL of the records that have no deadline.
    pub fn with_ttl(self, ttl: Option<Duration>) -> RecordWriter {
        RecordWriter { ttl, ..self }
    }

    /// Returns whether [`RecordWriter::store_batch`] may be used.
    pub fn can_batch(&self) -> bool {
        matches!(self.mode, WriteMode::IfChanged | WriteMode::IfAbsent)
            && self.crdt.is_none()
            && self.fence.is_none()
    }

    /// Stores records of one shard with distinct keys, and returns the result of each. If the batch
    /// is refused they are written alone, which finds the ones at fault and follows a split.
    pub async fn store_batch(&self, records: Vec<Record>) -> Vec<Result<StoredRecord>> {
        let mut results: Vec<Pending> = records.iter().map(|_| None).collect();
        if records.len() > 1 && self.find_unchanged(&records, &mut results).await {
            self.put_rest(&records, &mut results).await;
        }
        let finish = async |(record, result): (Record, Pending)| match result {
            Some(result) => result,
            None => Box::pin(self.store(record)).await,
        };
        join_all(records.into_iter().zip(results).map(finish)).await
    }

    /// Sets the result of each record that its key already has. Returns false if a read is refused.
    async fn find_unchanged(&self, records: &[Record], results: &mut [Pending]) -> bool {
        let if_absent = self.mode == WriteMode::IfAbsent;
        let may_stay = |record: &Record| match Expiry::of(record, self.ttl) {
            Expiry::Passed => false,
            expiry => if_absent || expiry == Expiry::Never && self.lease.is_none(),
        };
        let compared = records.iter().zip(results).filter(|(record, _)| may_stay(record));
        let compared: Vec<_> = compared.collect();
        let keys = compared.iter().map(|(record, _)| record.key.clone());
        let found = self.client.multi_get(keys).level(ReadLevel::Linearizable).await;
        for ((record, result), found) in compared.into_iter().zip(found) {
            *result = match found.map_err(Failure::from) {
                Ok(it) if it.found && (if_absent || it.value == record.value) => {
                    let stored = self.stored(it.revision, it.receipt);
                    let is_same = if_absent || it.expires_at_ms == 0 && it.lease_id == 0;
                    is_same.then_some(Ok(StoredRecord { unchanged: true, ..stored }))
                }
                Ok(_) => None,
                Err(failure) if failure.exit == Exit::Unavailable => Some(Err(failure)),
                Err(_) => return false,
            };
        }
        true
    }

    /// Writes the records that have no result as one batch.
    async fn put_rest(&self, records: &[Record], results: &mut [Pending]) {
        let (mut batch, mut written) = (self.client.batch(), Vec::new());
        for (record, result) in records.iter().zip(results).filter(|(_, it)| it.is_none()) {
            let (ttl, lease_id) = match Expiry::of(record, self.ttl) {
                Expiry::Passed => continue,
                Expiry::After(ttl) => (ttl.try_into().ok(), 0),
                Expiry::Never => (None, self.lease.unwrap_or(0)),
            };
            batch = batch.operation(BatchOperation {
                key: record.key.clone(),
                action: Some(Action::Put(PutAction { value: record.value.clone() })),
                condition: condition_from_flags(self.mode == WriteMode::IfAbsent, None),
                ttl,
                keep_ttl: false,
                lease_id,
                return_previous: false,
            });
            written.push(result);
        }
        if written.is_empty() {
            return;
        }
        let outcome = match batch.await.map_err(Failure::from) {
            // A key has appeared since it was read.
            Ok(response) if !response.applied => return,
            Ok(response) => Ok(self.stored(response.revision, response.receipt)),
            // The client has retried these until its deadline.
            Err(mut failure) if matches!(failure.exit, Exit::Unknown | Exit::Unavailable) => {
                // The id of the batch cannot retry one of its records.
                failure.request.iter_mut().for_each(|request| request.write = None);
                Err(failure)
            }
            Err(_) => return,
        };
        written.into_iter().for_each(|result| *result = Some(outcome.clone()));
    }

    /// Stores one record.
    pub async fn store(&self, record: Record) -> Result<StoredRecord> {
        let _permit = self.alone.acquire().await;
        let (expiry, Record { key, value, line, .. }) = (Expiry::of(&record, self.ttl), record);
        if let Some(crdt) = &self.crdt {
            if expiry != Expiry::Never {
                return Err(Failure::usage("the keys of a CRDT keyspace cannot expire"));
            }
            let receipt = Box::pin(crdt.store(&key, value)).await?;
            return Ok(StoredRecord { unchanged: receipt.is_none(), ..self.stored(0, receipt) });
        }
        let ttl = match expiry {
            Expiry::Never => None,
            Expiry::After(ttl) => Some(ttl),
            Expiry::Passed => return Ok(StoredRecord { expired: true, ..StoredRecord::default() }),
        };
        match self.mode {
            WriteMode::Append => self.append(line, value, ttl).await,
            _ => self.write(key, value, ttl).await,
        }
    }

    async fn append(&self, line: u64, value: Bytes, ttl: Option<Duration>) -> Result<StoredRecord> {
        let slot = WriteIdSlot::default();
        let mut append = self.client.append(value).note_write_id(&slot);
        if let Some(ttl) = ttl {
            append = append.ttl(ttl);
        }
        self.appends.borrow_mut().insert(line, slot);
        let appended = append.await;
        self.appends.borrow_mut().remove(&line);
        let appended = appended.map_err(|it| self.append_failure(it))?;
        let stored = self.stored(appended.revision, appended.receipt);
        Ok(StoredRecord { appended_key: Some(appended.key), ..stored })
    }

    async fn write(&self, key: Bytes, value: Bytes, ttl: Option<Duration>) -> Result<StoredRecord> {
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
        let if_absent = self.mode == WriteMode::IfAbsent;
        if if_absent {
            put = put.if_absent();
        }
        let put = put.await?;
        let unchanged = if_absent && !put.applied;
        Ok(StoredRecord { unchanged, ..self.stored(put.revision, put.receipt) })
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
        let message = format!("{}; {}", failure.message, self.append_retry(id));
        Failure { message, ..failure }
    }

    /// Returns the way to resolve each append that was sent, but not waited for.
    pub fn abandoned_appends(&self) -> Vec<String> {
        let sent =
            self.appends.take().into_iter().filter_map(|(line, slot)| Some((line, slot.get()?)));
        sent.map(|(line, id)| format!("line {line}: {}", self.append_retry(&id))).collect()
    }

    fn append_retry(&self, id: &WriteId) -> String {
        let keyspace = self.client.keyspace_name();
        let ttl = self.ttl.map(|ttl| format!(" --ttl {}ms", ttl.as_millis())).unwrap_or_default();
        format!("retry it with `kvctl -k {keyspace} append --write-id {id}{ttl} VALUE`")
    }
}

#[cfg(test)]
mod tests;
