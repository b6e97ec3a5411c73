//! Reads a local replica.

use std::sync::Arc;
use std::time::Duration;

use quorate_admission::{Budget, User};
use quorate_multiraft::ReplicaHandle;
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{KeyValue, RangeRequest, TxnRequest};
use quorate_proto::raft::v1::read_etcd_request::Query;
use quorate_proto::raft::v1::{EtcdChanges, EtcdState, ReadEtcdRequest, ReadEtcdResponse};
use quorate_proto::v1::{Failure, KeyspaceMode, MapKeyspace};
use quorate_raft::Index;
use quorate_router::context::RequestContext;
use quorate_router::metrics::ShedReason;
use quorate_router::node_context::NodeContext;
use quorate_router::read::{self, Consistency, ReadRoute, from_disk};
use quorate_state_machine::etcd::{
    Deferred, EtcdFailure, EtcdRows, Evaluator, EventPage, Extent, Position, key_values,
};
use quorate_state_machine::{LogTime, RowValue, StoredRecord, leases, wrong_mode};
use quorate_storage::{Lookup, RowKey, RowKind, ScanPin};
use tokio::time::{Instant, timeout_at};

use super::listings::Listings;

/// The size of the frames of a large response. A smaller one has no deferred values.
pub(crate) const FRAME_BYTES: usize = 256 << 10;
/// The values that a page of changes has at most. Otherwise each watcher reads them for itself.
const EVENT_VALUES_BYTES_MAX: usize = 4 << 20;
/// How long a read of changes waits for one, and a continuation for its state.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Few, so that watchers that are far behind leave the CPU to writers.
const CATCH_UP_THREADS: u64 = 2;
/// Results are charged to the response budget in steps of this size, except for the first.
const RESERVATION_BYTES: usize = 256 << 10;
/// The most keys that are listed for a lease.
const LEASE_KEYS_MAX: usize = 1 << 20;

/// The result of asking the local replica.
#[expect(clippy::large_enum_variant, reason = "nearly every read has the large variant")]
pub(super) enum Served {
    Here(ReadEtcdResponse),
    /// It is behind, joining or leaving.
    Elsewhere,
    /// The shard has a successor.
    Sealed,
}

/// What the reads of all local replicas share.
pub(super) struct Replicas {
    listings: Listings,
    catch_up_threads: Budget,
}

impl Default for Replicas {
    fn default() -> Self {
        let catch_up_threads = Budget::new(CATCH_UP_THREADS);
        Self { listings: Listings::default(), catch_up_threads }
    }
}

impl Replicas {
    pub async fn read(
        self: &Arc<Self>,
        node_ctx: &Arc<NodeContext>,
        context: &RequestContext,
        keyspace: &MapKeyspace,
        shard: Arc<ReplicaHandle>,
        request: &Arc<ReadEtcdRequest>,
    ) -> Result<Served, Failure> {
        if let Some(Query::Changes(changes)) = &request.query {
            if !Box::pin(wait_for_changes(node_ctx, &shard, changes)).await {
                return Ok(Served::Elsewhere);
            }
        } else {
            if request.continues > 0 && !Box::pin(wait_to_continue(&shard, request)).await {
                return Ok(Served::Elsewhere);
            }
            let level =
                if request.serializable { Consistency::Stale } else { Consistency::Linearizable };
            match read::ready(node_ctx, context, &shard, &level).await? {
                ReadRoute::Local(_) => {}
                ReadRoute::Forward => return Ok(Served::Elsewhere),
                ReadRoute::Reroute => return Ok(Served::Sealed),
            }
        }
        if shard.mode() == KeyspaceMode::Restoring && shard.seal().is_none() {
            return Err(wrong_mode(KeyspaceMode::Restoring));
        }
        let read = Read {
            replicas: self.clone(),
            user: context.principal,
            node_ctx: node_ctx.clone(),
            shard: shard.clone(),
            min_revision: keyspace.min_revision,
            request: request.clone(),
        };
        let threads = self.threads(node_ctx, request);
        let result = match read.pin_in_memory() {
            Some(pin) => read.run(&pin),
            None => {
                let run = move || read.run(&read.shard.reader.pin_internal());
                Box::pin(from_disk(context, threads, run)).await?
            }
        };
        match result {
            // An index after a seal means nothing to the shard's successor.
            _ if shard.seal().is_some() => Ok(Served::Sealed),
            Ok(response) => Ok(Served::Here(response)),
            Err(EtcdFailure::Refused(error)) => Err(error.into()),
            Err(EtcdFailure::Failed(error)) => Err(read::read_failure(node_ctx, &shard, &error)),
        }
    }

    fn threads<'a>(&'a self, node_ctx: &'a NodeContext, request: &ReadEtcdRequest) -> &'a Budget {
        match &request.query {
            // Only a node's feed reads all keys. A watcher's range has a start.
            Some(Query::Changes(changes)) if changes.start.is_empty() => &node_ctx.read_threads,
            Some(Query::Changes(_)) => &self.catch_up_threads,
            Some(Query::Txn(txn)) if single_key(txn).is_some() => &node_ctx.read_threads,
            None => &node_ctx.read_threads,
            _ => &node_ctx.scan_threads,
        }
    }
}

/// Waits until the replica has reached a revision, or is sealed and never will.
pub(super) async fn wait_for_revision(shard: &ReplicaHandle, revision: u64) {
    loop {
        // The watermark covers an entry before the index does.
        let next = Index(shard.applied_index.applied().0 + 1);
        if shard.watermark().revision() >= revision || shard.seal().is_some() {
            return;
        }
        shard.applied_index.wait(next).await;
    }
}

/// Waits a while for the state from which a response continues. Returns `false` if it is missing.
async fn wait_to_continue(shard: &ReplicaHandle, request: &ReadEtcdRequest) -> bool {
    let deadline = Instant::now() + POLL_TIMEOUT;
    match request.query {
        Some(_) => timeout_at(deadline, wait_for_revision(shard, request.continues)).await,
        None => timeout_at(deadline, shard.applied_index.wait(Index(request.continues))).await,
    }
    .is_ok()
}

/// Waits a while for a revision after the given one. Returns `false` if the replica is stale.
async fn wait_for_changes(
    node_ctx: &NodeContext,
    shard: &ReplicaHandle,
    changes: &EtcdChanges,
) -> bool {
    let deadline = Instant::now() + POLL_TIMEOUT;
    if shard.seal().is_some() {
        return true;
    }
    if shard.leadership().is_outside_group() || !read::is_current(node_ctx, shard, deadline).await {
        return false;
    }
    // Without one, the page is empty.
    let _ = timeout_at(deadline, wait_for_revision(shard, changes.after.saturating_add(1))).await;
    true
}

/// Returns the range of a transaction that consists of nothing else.
pub(crate) fn single_range(txn: &TxnRequest) -> Option<&RangeRequest> {
    match (&txn.compare[..], &txn.success[..]) {
        ([], [only]) => match &only.request {
            Some(Request::RequestRange(range)) => Some(range),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the key of a transaction that only reads its current value.
fn single_key(txn: &TxnRequest) -> Option<&[u8]> {
    single_range(txn).filter(|it| it.range_end.is_empty() && it.revision <= 0).map(|it| &*it.key)
}

/// One read of a replica that is ready for it.
struct Read {
    replicas: Arc<Replicas>,
    user: User,
    node_ctx: Arc<NodeContext>,
    shard: Arc<ReplicaHandle>,
    min_revision: u64,
    request: Arc<ReadEtcdRequest>,
}

impl Read {
    /// Returns a pin if the read needs nothing from the disk.
    fn pin_in_memory(&self) -> Option<ScanPin> {
        let ReadEtcdRequest { keyspace, ref query, ref deferred, .. } = *self.request;
        let key = match query {
            None => None,
            Some(Query::Txn(txn)) => Some(single_key(txn)?),
            Some(_) => return None,
        };
        let pin = self.shard.reader.pin_internal();
        let is_known = |row: RowKey| !matches!(pin.try_get(&row), Lookup::Tree);
        let has_record = |key| match pin.try_get(&RowKey::new(RowKind::User, keyspace, key)) {
            Lookup::Found(row) => match StoredRecord::decode(row).map(|record| record.value) {
                Ok(RowValue::Apart(value)) => is_known(value.row_key(keyspace, key)),
                _ => true,
            },
            Lookup::Absent => true,
            Lookup::Tree => false,
        };
        let has_value = |kv: &KeyValue| {
            Deferred::of(kv).is_none_or(|it| is_known(it.row_key(keyspace, &kv.key)))
        };
        let has_rows = key.is_none_or(has_record) && deferred.iter().all(has_value);
        (has_rows && Position::is_in_memory(&pin)).then_some(pin)
    }

    fn run(&self, pin: &ScanPin) -> Result<ReadEtcdResponse, EtcdFailure> {
        let (applied, keyspace) = (pin.applied_state(), self.request.keyspace);
        let at = Position::of(pin, keyspace, self.min_revision)?;
        let (leadership, request) = (self.shard.leadership(), &*self.request);
        let mut state = EtcdState {
            revision: at.revision,
            index: applied.applied.index.0,
            log_time: applied.log_time,
            term: leadership.term.0,
            compact_revision: 0,
            leader: leadership.leader.map_or(0, |leader| leader.0),
            bytes: applied.counts.bytes + applied.counts.other_bytes,
        };
        let (rows, mut response) = (EtcdRows::new(pin.clone(), at), ReadEtcdResponse::default());
        match &self.request.query {
            Some(Query::Txn(txn)) => {
                let (listings, range) = (&self.replicas.listings, single_range(txn));
                let extent = match range {
                    Some(_) if request.continues > 0 => Extent::NextPart(LogTime(request.log_time)),
                    Some(_) if request.defers => Extent::FirstPart,
                    _ => Extent::Whole,
                };
                let page = range.filter(|_| request.continues == 0);
                let mut listing = page.and_then(|page| listings.take(keyspace, page));
                let mut reserve = reservations(&self.node_ctx.response_budget, self.user);
                let view = EtcdRows::new(pin.clone(), at);
                let (mut results, rest) =
                    Evaluator::read(view, txn, extent, &mut listing, &mut reserve)?;
                listing.into_iter().for_each(|listing| listings.insert(keyspace, listing));
                let bytes_max = if single_key(txn).is_some() { usize::MAX } else { FRAME_BYTES };
                self.resolve(&rows, key_values(&mut results), bytes_max)?;
                (response.txn, response.rest) = (Some(results), rest);
            }
            Some(Query::Changes(changes)) => match rows.events(changes) {
                Ok(EventPage { mut events, revision, log_time }) => {
                    let has_previous = !(changes.defers_previous && request.defers);
                    let kvs = events.iter_mut().flat_map(|event| {
                        event.kv.iter_mut().chain(event.prev_kv.as_mut().filter(|_| has_previous))
                    });
                    self.resolve(&rows, kvs.collect(), EVENT_VALUES_BYTES_MAX)?;
                    (response.events, state.revision, state.log_time) =
                        (events, revision, log_time.0);
                }
                Err(EtcdFailure::Refused(EtcdError::Compacted)) => response.compacted = true,
                Err(failure) => return Err(failure),
            },
            Some(Query::LeaseKeys(id)) => {
                response.keys = leases::attached_keys(pin, keyspace, *id, LEASE_KEYS_MAX + 1)?;
                let bytes = response.keys.iter().map(|key| key.len()).sum();
                if response.keys.len() > LEASE_KEYS_MAX
                    || !reservations(&self.node_ctx.response_budget, self.user)(bytes)
                {
                    self.node_ctx.metrics.shed.record(ShedReason::Bodies);
                    return Err(EtcdError::ResponseTooLarge.into());
                }
            }
            None => {
                for kv in &request.deferred {
                    let value = Deferred::of(kv).map(|it| it.read(pin, keyspace, &kv.key));
                    response.values.push(value.transpose()?.flatten().ok_or(EtcdError::Compacted)?);
                }
            }
        }
        if response.txn.is_none() {
            state.compact_revision = at.watchable_revision(&self.shard.watermark().history);
        }
        Ok(ReadEtcdResponse { state: Some(state), ..response })
    }

    /// Reads the deferred values among `kvs`, unless they exceed `bytes_max` and may stay deferred.
    fn resolve(
        &self,
        rows: &EtcdRows<ScanPin>,
        mut kvs: Vec<&mut KeyValue>,
        bytes_max: usize,
    ) -> Result<(), EtcdFailure> {
        let bytes: usize = kvs.iter().filter_map(|kv| Some(Deferred::of(kv)?.size())).sum();
        let mut reserve = reservations(&self.node_ctx.response_budget, self.user);
        match self.request.defers {
            true if bytes > bytes_max => Ok(()),
            false if !reserve(bytes) => Err(EtcdError::ResponseTooLarge.into()),
            _ => Ok(rows.resolve(&mut kvs)?),
        }
    }
}

/// Returns a function that grows a reservation to a given size, and says whether that fits.
fn reservations(budget: &Budget, user: User) -> impl FnMut(usize) -> bool {
    let mut held = Vec::new();
    move |bytes| {
        while held.len() < bytes / RESERVATION_BYTES {
            let Some(step) = budget.try_take(user, RESERVATION_BYTES as u64) else {
                return false;
            };
            held.push(step);
        }
        true
    }
}
