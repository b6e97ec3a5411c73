//! The handle through which an interactive transaction reads and writes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::limits::TXN_STEPS_MAX;
use quorate_proto::span::is_before;
use quorate_proto::v1::{ReadLevel, Reason, ScanRow, TxnRange};
use tokio::sync::OnceCell;

use super::buffer::{Buffer, Write};
use super::operation;
use crate::attempt::AttemptError;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::kv::ResponseFuture;

/// The time that all runs of a transaction share.
#[derive(Clone, Copy, Debug)]
pub(super) struct TimeLimit {
    pub deadline: Instant,
    timeout: Duration,
}

impl TimeLimit {
    pub fn new(timeout: Duration) -> TimeLimit {
        TimeLimit { deadline: Instant::now() + timeout, timeout }
    }

    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns the time for the next request, or an error that does not blame the cluster.
    pub fn check(&self) -> Result<Duration> {
        Some(self.remaining()).filter(|time| !time.is_zero()).ok_or_else(|| {
            let message = format!(
                "the transaction's timeout of {:?} ended while its function was running; make \
                 the function faster, or raise `timeout`",
                self.timeout
            );
            AttemptError::too_late(message).into_error("")
        })
    }
}

/// One run of an interactive transaction; see [`Client::transact`].
///
/// Reads see the run's own writes, and may be concurrent. Writes are buffered until the closure
/// returns; later ones are ignored.
#[derive(Debug)]
pub struct Transaction {
    pub(super) client: Client,
    pub(super) limit: TimeLimit,
    pub(super) buffer: Arc<Mutex<Buffer>>,
    /// The cut of all reads, or `None` if they are linearizable. The first read sets it.
    pub(super) cut: OnceCell<Option<u64>>,
}

impl Transaction {
    /// Returns the value of a key, or `None` if it is absent.
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>> {
        let key = key.into();
        if let Some(known) = self.buffer.lock().lookup(&key) {
            return Ok(known);
        }
        let get = self.client.get(key.clone()).level(ReadLevel::Linearizable);
        let get = match self.cut().await? {
            Some(time) => get.at(time),
            None => get,
        };
        let response = self.in_time(|time| get.timeout(time).into_future()).await?;
        let value = response.found.then_some(response.value);
        self.buffer.lock().record_read(key, value.clone(), response.revision);
        Ok(value)
    }

    /// Reads the keys and values of a [range](super::range) or [prefix](super::prefix).
    pub fn scan(&self, range: impl Into<TxnRange>) -> TransactionScan<'_> {
        TransactionScan { txn: self, range: range.into(), limit: usize::MAX, reverse: false }
    }

    /// Writes a key.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.buffer.lock().write(key.into(), Write::Put { value: value.into(), ttl: None });
    }

    /// Writes a key that is deleted `ttl` after the commit.
    pub fn put_with_ttl(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) {
        self.buffer.lock().write(key.into(), Write::Put { value: value.into(), ttl: Some(ttl) });
    }

    /// Writes a key that is deleted when the lease ends.
    pub fn put_with_lease(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, id: u64) {
        self.buffer.lock().write(key.into(), Write::PutWithLease { value: value.into(), id });
    }

    /// Writes a key and keeps its deadline or lease. `ttl` applies only if it has neither.
    pub fn put_keeping_ttl(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Option<Duration>,
    ) {
        let (key, mut buffer) = (key.into(), self.buffer.lock());
        buffer.write_value(key.clone(), value.into());
        if ttl.is_some() {
            buffer.expire(key.clone(), operation::expire(key, ttl).keep_ttl().into());
        }
    }

    /// Sets or removes the deadline of a key, like [`Client::expire`]. It reads the key, and
    /// returns whether it is present.
    ///
    /// # Errors
    /// Fails like [`Client::get`].
    pub async fn expire(&self, key: impl Into<Bytes>, ttl: Option<Duration>) -> Result<bool> {
        let key = key.into();
        let is_present = self.get(key.clone()).await?.is_some();
        if is_present {
            self.buffer.lock().expire(key.clone(), operation::expire(key, ttl).into());
        }
        Ok(is_present)
    }

    /// Deletes a key.
    pub fn delete(&self, key: impl Into<Bytes>) {
        self.buffer.lock().write(key.into(), Write::Delete);
    }

    async fn cut(&self) -> Result<Option<u64>> {
        self.cut.get_or_try_init(|| self.take_cut()).await.copied()
    }

    async fn take_cut(&self) -> Result<Option<u64>> {
        self.client.inner.ensure_map(self.limit.deadline).await;
        let table = self.client.inner.router.table();
        let keyspace = table.keyspace(self.client.keyspace_name());
        if keyspace.and_then(|keyspace| keyspace.settings().history_retention()).is_none() {
            return Ok(None);
        }
        match self.in_time(|time| self.client.cut().timeout(time).into_future()).await {
            // The cached map is outdated.
            Err(error) if error.reason() == Some(Reason::NotRecording) => Ok(None),
            cut => Ok(Some(cut?.time)),
        }
    }

    /// Gives a read the remaining time, and records if it fails by using that up.
    async fn in_time<T, F>(&self, read: impl FnOnce(Duration) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let time = self
            .limit
            .check()
            .map_err(|late| self.buffer.lock().late_read.clone().unwrap_or(late))?;
        let result = read(time).await;
        if let Some(error) = result.as_ref().err().filter(|_| self.limit.check().is_err()) {
            self.buffer.lock().late_read = Some(error.clone());
        }
        result
    }
}

/// A read of a range, created by [`Transaction::scan`]. It yields keys with their values.
#[derive(Debug)]
#[must_use = "a request is not sent until it is awaited"]
pub struct TransactionScan<'a> {
    txn: &'a Transaction,
    range: TxnRange,
    limit: usize,
    reverse: bool,
}

impl TransactionScan<'_> {
    /// Limits the number of rows. 0 means no limit. Changes beyond the rows that had to be read are
    /// not conflicts.
    pub fn limit(self, rows: u64) -> Self {
        let limit = usize::try_from(rows).ok().filter(|rows| *rows != 0);
        Self { limit: limit.unwrap_or(usize::MAX), ..self }
    }

    /// Returns keys in descending order.
    pub fn reverse(self) -> Self {
        Self { reverse: true, ..self }
    }

    async fn run(self) -> Result<Vec<(Bytes, Bytes)>> {
        if !is_before(&self.range.start, &self.range.end) {
            return Ok(Vec::new());
        }
        let writes = self.txn.buffer.lock().writes_in(&self.range);
        // Each buffered delete may hide one stored row.
        let deletes = writes.iter().filter(|(_, write)| matches!(write, Write::Delete)).count();
        let stored = self.read_stored(self.limit.saturating_add(deletes)).await?;
        let mut rows: BTreeMap<_, _> = stored.into_iter().map(|row| (row.key, row.value)).collect();
        for (key, write) in writes {
            match write.value() {
                Some(value) => rows.insert(key, value),
                None => rows.remove(&key),
            };
        }
        Ok(match self.reverse {
            true => rows.into_iter().rev().take(self.limit).collect(),
            false => rows.into_iter().take(self.limit).collect(),
        })
    }

    /// Reads and records up to `limit` stored rows.
    async fn read_stored(&self, limit: usize) -> Result<Vec<ScanRow>> {
        let mut range = self.range.clone();
        let scan = self.txn.client.scan().start(range.start.clone()).end(range.end.clone());
        let scan = match self.txn.cut().await? {
            Some(time) => scan.at(time),
            None => scan.level(ReadLevel::Linearizable),
        };
        let scan = if self.reverse { scan.reverse() } else { scan };
        let scan = scan.limit(limit.min(TXN_STEPS_MAX) as u64);
        let rows = self.txn.in_time(|time| scan.timeout(time).collect()).await?;
        if rows.len() >= TXN_STEPS_MAX {
            let message = format!(
                "the scan has too many rows; each needs a compare, and the limit of a transaction \
                 is {TXN_STEPS_MAX} compares and operations"
            );
            return Err(Error::invalid(Reason::TooLarge, message));
        }
        // Nothing is known beyond the last row, which its own revision covers.
        match rows.last().filter(|_| rows.len() == limit) {
            Some(last) if self.reverse => range.start = last.key.clone(),
            Some(last) => range.end = last.key.clone(),
            None => {}
        }
        self.txn.buffer.lock().record_scan(range, &rows);
        Ok(rows)
    }
}

impl<'a> IntoFuture for TransactionScan<'a> {
    type Output = Result<Vec<(Bytes, Bytes)>>;
    type IntoFuture = ResponseFuture<'a, Vec<(Bytes, Bytes)>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
