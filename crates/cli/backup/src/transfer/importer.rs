//! Writes rows in batches, with several requests in flight.
//!
//! A request that was retried can still arrive at any later time. It is harmless in its own round,
//! in which no other request has its keys, and a shard rejects it once it has seen a later round.

mod leased;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::hash::BuildHasher;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use indexmap::IndexMap;
use quorate_client::api::{
    CrdtRow, ImportRequest, ImportResponse, ImportRow, KeyspaceVersion, LeaseRow, Reason,
    WatchEvent,
};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;

use self::leased::LeasePolicy;
pub use self::leased::{Leased, LeasedKeys};
use crate::transfer::cluster::{Cluster, ImportBudget, find};
use crate::transfer::error::{Error, Result};
use crate::transfer::pace::{BATCH_BYTES_MAX, IMPORT_BYTES_MAX, ROW_OVERHEAD};
use crate::transfer::prefetch::task_result;

/// The least size that a request counts for, which limits the number of small ones.
const REQUEST_BYTES_MIN: usize = 64 << 10;

/// The number of keys at which a round ends, so that they need not be remembered any longer.
const ROUND_KEYS_MAX: usize = 100_000;

/// How often an import is repeated if the newest map contradicts its rejection.
const STALE_MAP_RETRIES: u32 = 5;
const STALE_MAP_WAIT: Duration = Duration::from_millis(200);

type Transport =
    Box<dyn Fn(ImportRequest) -> BoxFuture<'static, Result<ImportResponse>> + Send + Sync>;

/// Writes to one keyspace, so that the last row given for each key wins.
///
/// A mode epoch must have only one importer. Its methods are not cancel safe. They can report the
/// failure of earlier rows, such as [`Error::Fenced`], after which no flush succeeds.
pub struct Importer {
    transport: Transport,
    keyspace: KeyspaceVersion,
    budget: ImportBudget,
    leases: LeasePolicy,
    batch: Batch,
    round: u64,
    /// The hashes of the keys sent in this round. A collision only ends the round early.
    sent: HashSet<u64>,
    in_flight: JoinSet<Result<()>>,
    /// The first failure.
    health: Result<()>,
}

#[derive(Default)]
struct Batch {
    rows: IndexMap<Bytes, ImportRow>,
    crdt_rows: Vec<CrdtRow>,
    /// Includes [`ROW_OVERHEAD`].
    bytes: usize,
    reservation: Option<OwnedSemaphorePermit>,
}

impl Importer {
    /// Creates an importer. Those of one cluster share a memory budget.
    #[must_use]
    pub fn new(cluster: &Cluster, keyspace: KeyspaceVersion, leased: LeasedKeys) -> Importer {
        let (budget, cluster) = (cluster.budget.clone(), cluster.clone());
        let transport: Transport = Box::new(move |it| Box::pin(import(cluster.clone(), it)));
        Importer::with_transport(transport, budget, keyspace, leased)
    }

    fn with_transport(
        transport: Transport,
        budget: ImportBudget,
        keyspace: KeyspaceVersion,
        leased: LeasedKeys,
    ) -> Importer {
        Importer {
            transport,
            keyspace,
            budget,
            leases: LeasePolicy::new(leased),
            batch: Batch::default(),
            round: 1,
            sent: HashSet::new(),
            in_flight: JoinSet::new(),
            health: Ok(()),
        }
    }

    /// Adds changes.
    pub async fn changes(&mut self, events: Vec<WatchEvent>) -> Result<()> {
        let convert = |event: WatchEvent| Some(self.leases.convert(event.row?, event.deleted));
        let rows = events.into_iter().filter_map(convert).collect();
        self.write(rows).await
    }

    /// Adds rows, without applying the policy for leased keys.
    pub async fn write(&mut self, rows: Vec<ImportRow>) -> Result<()> {
        let size = |row: &ImportRow| row.key.len() + row.value.len() + ROW_OVERHEAD;
        for row in rows {
            self.make_room(size(&row)).await?;
            // A slice would keep the whole message that it was decoded from in memory.
            let [key, value] = [&row.key, &row.value].map(|bytes| Bytes::copy_from_slice(bytes));
            let replaced = self.batch.rows.insert(key.clone(), ImportRow { key, value, ..row });
            self.batch.bytes -= replaced.as_ref().map_or(0, size);
        }
        self.reserve_or_send().await
    }

    /// Adds rows of a CRDT keyspace.
    pub async fn crdt_rows(&mut self, rows: Vec<CrdtRow>) -> Result<()> {
        for row in rows {
            let bytes = row.key.len() + row.member.len() + row.value.len() + ROW_OVERHEAD;
            self.make_room(bytes).await?;
            self.batch.crdt_rows.push(row);
        }
        self.reserve_or_send().await
    }

    /// Waits until all rows are applied.
    pub async fn flush(&mut self) -> Result<()> {
        self.send().await?;
        self.end_round().await
    }

    /// Deletes all keys of a keyspace that is being restored.
    pub async fn clear(&mut self) -> Result<()> {
        self.batch = Batch::default();
        self.leases.reset();
        self.run_alone(ImportRequest { clear: true, ..Default::default() }).await.map(drop)
    }

    /// Deletes all leases and, `with_keys`, the keys that have one. Returns the number of those.
    pub async fn clear_leases(&mut self, with_keys: bool) -> Result<u64> {
        let request = ImportRequest {
            clear_leases: true,
            clear_leased_keys: with_keys,
            ..Default::default()
        };
        Ok(self.run_alone(request).await?.deleted_keys)
    }

    /// Creates or replaces a page of leases. Returns the owners that the cluster does not know.
    pub async fn write_leases(&mut self, leases: Vec<LeaseRow>) -> Result<Vec<String>> {
        Ok(self.run_alone(ImportRequest { leases, ..Default::default() }).await?.unknown_owners)
    }

    /// Repeats a request, in a round of its own, until nothing remains.
    async fn run_alone(&mut self, request: ImportRequest) -> Result<ImportResponse> {
        self.flush().await?;
        let ImportRequest { keyspace, round, .. } = self.request();
        let (request, mut deleted_keys) = (ImportRequest { keyspace, round, ..request }, 0);
        loop {
            let response = (self.transport)(request.clone()).await;
            let response = response.inspect_err(|error| self.health = Err(error.clone()))?;
            deleted_keys += response.deleted_keys;
            if !response.more {
                self.end_round().await?;
                return Ok(ImportResponse { deleted_keys, ..response });
            }
        }
    }

    /// Returns the keys whose last row had a lease.
    #[must_use]
    pub fn leased(&self) -> Leased {
        self.leases.summary()
    }

    /// Adds `bytes` to the batch's size, after sending the batch if they do not fit.
    async fn make_room(&mut self, bytes: usize) -> Result<()> {
        if self.batch.bytes + bytes > BATCH_BYTES_MAX {
            self.send().await?;
        }
        self.batch.bytes += bytes;
        Ok(())
    }

    /// Keeps a partial batch for more rows only if the shared budget allows it.
    async fn reserve_or_send(&mut self) -> Result<()> {
        self.batch.reservation = None;
        let buffered = Arc::clone(&self.budget.buffered);
        self.batch.reservation = buffered.try_acquire_many_owned(self.batch.bytes as u32).ok();
        if self.batch.reservation.is_none() { self.send().await } else { Ok(()) }
    }

    /// Starts the request for the batch.
    async fn send(&mut self) -> Result<()> {
        let Batch { rows, crdt_rows, bytes, .. } = mem::take(&mut self.batch);
        if rows.is_empty() && crdt_rows.is_empty() {
            return Ok(());
        }
        let hashes: Vec<u64> = rows.keys().map(|key| self.sent.hasher().hash_one(key)).collect();
        if self.sent.len() >= ROUND_KEYS_MAX || hashes.iter().any(|it| self.sent.contains(it)) {
            self.end_round().await?;
        }
        self.sent.extend(hashes);

        let permits = bytes.clamp(REQUEST_BYTES_MIN, IMPORT_BYTES_MAX) as u32;
        let permit = Arc::clone(&self.budget.in_flight).acquire_many_owned(permits).await;
        while self.health.is_ok()
            && let Some(joined) = self.in_flight.try_join_next()
        {
            self.health = task_result(joined);
        }
        self.health.clone()?;

        let rows = rows.into_values().collect();
        let response = (self.transport)(ImportRequest { rows, crdt_rows, ..self.request() });
        self.in_flight.spawn(async move {
            let _permit = permit;
            response.await.map(drop)
        });
        Ok(())
    }

    async fn end_round(&mut self) -> Result<()> {
        while self.health.is_ok()
            && let Some(joined) = self.in_flight.join_next().await
        {
            self.health = task_result(joined);
        }
        self.round += 1;
        self.sent.clear();
        self.sent.shrink_to_fit();
        self.health.clone()
    }

    fn request(&self) -> ImportRequest {
        let keyspace = Some(self.keyspace.clone());
        ImportRequest { keyspace, round: self.round, ..Default::default() }
    }
}

async fn import(cluster: Cluster, mut request: ImportRequest) -> Result<ImportResponse> {
    use Reason::{BadKeyspace, NoPartition, WrongMode};
    request.history_mark = cluster.history_mark();
    let mut retries = 0..STALE_MAP_RETRIES;
    loop {
        let import = |piece| cluster.client().import(piece);
        let sent = cluster.retry(|| cluster.pace.send(request.clone(), import)).await;
        let error = match sent {
            Err(Error::Client(error))
                if matches!(error.reason(), Some(WrongMode | BadKeyspace | NoPartition)) =>
            {
                error
            }
            Err(error) => return Err(error),
            Ok((rows, response)) => {
                cluster.advance_mark(request.history_mark, response.history_mark)?;
                request.rows.drain(..rows.min(request.rows.len()));
                request.crdt_rows.drain(..rows.min(request.crdt_rows.len()));
                if request.rows.is_empty() && request.crdt_rows.is_empty() {
                    return Ok(response);
                }
                request.history_mark = cluster.history_mark();
                continue;
            }
        };
        let KeyspaceVersion { name, id, mode_epoch } = request.keyspace.clone().unwrap_or_default();
        if find(&cluster.map().await?, &name, Some(id))?.mode_epoch > mode_epoch {
            return Err(Error::Fenced { keyspace: name });
        }
        retries.next().ok_or(Error::Client(error))?;
        tokio::time::sleep(STALE_MAP_WAIT).await;
    }
}
