//! The KV service. Every request but Compact runs as a transaction.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, KeyValue,
    PutRequest, PutResponse, RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader,
    TxnRequest, TxnResponse,
};
use quorate_proto::raft::v1::ReadEtcdResponse;
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::raft::v1::read_etcd_request::Query;
use quorate_proto::v1::{Failure, Reason};
use quorate_state_machine::etcd::{Deferred, key_values, loaded_len};
use tokio::time::timeout_at;

use crate::deletion;
use crate::keyspace::{Call, Reply};
use crate::outline::Outlined;
use crate::range_stream::RangeStreamRequest;
use crate::shards::{FRAME_BYTES, HistoryHold, single_range};
use crate::status::{self, mismatch};
use crate::transfer::{Rest, Source, Transfer};

/// How often a read is repeated after waiting for memory, or because its revision was trimmed.
const REPEATS_MAX: usize = 3;

/// The results of a transaction.
struct Results {
    txn: TxnResponse,
    /// Present if they are large, or incomplete.
    transfer: Option<Box<Transfer>>,
    is_write: bool,
}

/// The sizes of some keys.
struct Sizes {
    encoded: usize,
    in_memory: usize,
    has_deferred: bool,
}

impl Sizes {
    fn of(txn: &mut TxnResponse) -> Self {
        let mut sizes = Self { encoded: 0, in_memory: 0, has_deferred: false };
        for kv in key_values(txn) {
            sizes.encoded += loaded_len(kv);
            sizes.in_memory += size_of::<KeyValue>() + kv.key.len() + kv.value.len();
            sizes.has_deferred |= Deferred::of(kv).is_some();
        }
        sizes
    }
}

async fn run(call: Call<'_>, request: TxnRequest) -> Result<Results, Failure> {
    request.check()?;
    if !request.is_read_only() {
        return write(&call, request).await;
    }
    match read(&call, &request, 0).await? {
        Ok(results) => Ok(results),
        Err(bytes) => Box::pin(read_with_permit(&call, &request, bytes)).await,
    }
}

async fn write(call: &Call<'_>, request: TxnRequest) -> Result<Results, Failure> {
    let (mut txn, mut transfer) = (call.write(Action::Txn(request)).await?, None);
    let sizes = Sizes::of(&mut txn);
    let revision = txn.header.unwrap_or_default().revision.cast_unsigned();
    let history =
        sizes.has_deferred.then(|| HistoryHold::of_write(&call.node_ctx, call.id, revision));
    if sizes.encoded > FRAME_BYTES {
        // It cannot be repeated, so it is sent even if there is no room. Apply limits its size.
        let source = Source::of(call);
        let _held = source.reserve(sizes.in_memory);
        transfer = Some(Box::new(Transfer { source, rest: None, _held, history }));
    } else if sizes.has_deferred {
        let source = Source::of(call);
        let resolved = timeout_at(call.context.deadline, source.resolve(key_values(&mut txn)));
        let late = |_| Err(Failure::of(Reason::ReadTimeout, "the deadline has passed"));
        Box::pin(resolved).await.unwrap_or_else(late).map_err(|it| applied(&it))?;
    }
    Ok(Results { txn, transfer, is_write: true })
}

/// Converts a failure to send the results of a write.
fn applied(failure: &Failure) -> Failure {
    let cause = &failure.message;
    Failure::of(Reason::OutcomeUnknown, format!("the write's results cannot be sent: {cause}"))
}

/// Reads once, after `repeat` earlier attempts. The inner error asks for another, and is the memory
/// that the results need. The last attempt sends results even if their revision may be trimmed.
async fn read(
    call: &Call<'_>,
    request: &TxnRequest,
    repeat: usize,
) -> Result<Result<Results, usize>, Failure> {
    let allows_stale = |it: &Request| matches!(it, Request::RequestRange(it) if it.serializable);
    let serializable =
        request.operations().next().is_some() && request.operations().all(allows_stale);
    let ReadEtcdResponse { state, txn, rest, .. } =
        match call.read(Some(Query::Txn(request.clone())), serializable).await {
            Ok(response) => response,
            Err(failure) if status::is_response_too_large(&failure) => {
                return Ok(Err(usize::MAX));
            }
            Err(failure) => return Err(failure),
        };
    let state = state.unwrap_or_default();
    let mut txn = TxnResponse { header: call.header(&state), ..txn.unwrap_or_default() };
    let sizes = Sizes::of(&mut txn);
    if sizes.encoded <= FRAME_BYTES && !sizes.has_deferred && rest.is_none() {
        return Ok(Ok(Results { txn, transfer: None, is_write: false }));
    }
    let source = Source::of(call);
    let held = match source.reserve(sizes.in_memory) {
        Some(held) => held,
        None if repeat == 0 => return Ok(Err(sizes.in_memory)),
        // Others have taken the room during the read, and could do so each time. A keyspace
        // repeats one read at a time, so this one may keep its results while it waits.
        None => Box::pin(source.reserve_when_free(sizes.in_memory, call.context.deadline)).await?,
    };
    let past = request.earliest_revision();
    let log_time = rest.map(|it| it.log_time).or(past.is_none().then_some(state.log_time));
    let (revision, log_time) = (past.unwrap_or(state.revision), log_time.unwrap_or(0));
    let mut history = None;
    if sizes.has_deferred || rest.is_some() {
        let hold = HistoryHold::of_read(&call.node_ctx, call.id, revision, log_time).await;
        if hold.is_late && repeat < REPEATS_MAX {
            return Ok(Err(sizes.in_memory));
        }
        history = Some(hold);
    }
    let rest = match (rest, single_range(request), key_values(&mut txn).last()) {
        (None, ..) => None,
        (Some(rest), Some(range), Some(last)) => {
            Some(Rest::new(range.clone(), revision, &last.key, rest))
        }
        _ => return Err(mismatch()),
    };
    let transfer = Some(Box::new(Transfer { source, rest, _held: Some(held), history }));
    Ok(Ok(Results { txn, transfer, is_write: false }))
}

/// Queues a read that must be repeated. It holds nothing while it is queued.
async fn read_with_permit(
    call: &Call<'_>,
    request: &TxnRequest,
    mut bytes: usize,
) -> Result<Results, Failure> {
    let (deadline, source) = (call.context.deadline, Source::of(call));
    if let Ok(_permit) = timeout_at(deadline, call.keyspace.large_reads.take(source.user, 1)).await
    {
        for repeat in 1..=REPEATS_MAX {
            source.wait_to_reserve(bytes, deadline).await?;
            match read(call, request, repeat).await? {
                Ok(results) => return Ok(results),
                Err(needed) => bytes = needed,
            }
        }
    }
    Err(source.shed())
}

impl Results {
    /// Replies with the response that `select` makes of the transaction's.
    fn reply<M: Outlined>(
        self,
        select: impl FnOnce(TxnResponse) -> Option<M>,
    ) -> Result<Reply<M>, Failure> {
        let Self { txn, transfer, is_write } = self;
        let response = select(txn).ok_or_else(mismatch)?;
        let Some(transfer) = transfer else { return Ok(Reply::Whole(response)) };
        let outline = response.outline(transfer.rest.as_ref().map_or(0, |rest| rest.bytes));
        let report = move |failure| if is_write { applied(&failure) } else { failure };
        let (len, frames) = (outline.len, transfer.frames(outline).map_err(report)?);
        let frames = frames.map_err(move |failure| status::of_failure(&report(failure))).boxed();
        Ok(Reply::InFrames { len, frames })
    }
}

fn only(mut txn: TxnResponse) -> (Option<ResponseHeader>, Option<Response>) {
    (txn.header, txn.responses.pop().and_then(|it| it.response))
}

fn only_range(txn: TxnResponse) -> Option<RangeResponse> {
    match only(txn) {
        (header, Some(Response::ResponseRange(it))) => Some(RangeResponse { header, ..it }),
        _ => None,
    }
}

pub(crate) async fn txn(
    call: Call<'_>,
    request: TxnRequest,
) -> Result<Reply<TxnResponse>, Failure> {
    run(call, request).await?.reply(Some)
}

pub(crate) async fn range(
    call: Call<'_>,
    request: RangeRequest,
) -> Result<Reply<RangeResponse>, Failure> {
    run(call, Request::RequestRange(request).into()).await?.reply(only_range)
}

/// `timeout` is the client's. Kubernetes gives none, and asks for a whole resource at once.
pub(crate) async fn range_stream(
    call: Call<'_>,
    request: RangeStreamRequest,
    timeout: Option<Duration>,
) -> Result<Reply<RangeStreamResponse>, Failure> {
    let as_txn = TxnRequest::from(Request::RequestRange(request.0.clone()));
    // As in etcd, the errors of Range come first.
    as_txn.check()?;
    request.check_options()?;
    let Results { txn, transfer, .. } =
        Box::pin(run(call.with_renewed_deadline(timeout), as_txn)).await?;
    let range = only_range(txn).ok_or_else(mismatch)?;
    let Some(transfer) = transfer else {
        return Ok(Reply::Whole(RangeStreamResponse { range_response: Some(range) }));
    };
    let rest = transfer.rest.as_ref().map_or(0, |rest| rest.bytes);
    let len = range.kvs.iter().map(loaded_len).sum::<usize>() + rest;
    let frames = transfer.chunks(range).map_err(|failure| status::of_failure(&failure)).boxed();
    Ok(Reply::InFrames { len, frames })
}

pub(crate) async fn put(
    call: Call<'_>,
    request: PutRequest,
) -> Result<Reply<PutResponse>, Failure> {
    run(call, Request::RequestPut(request).into()).await?.reply(|txn| match only(txn) {
        (header, Some(Response::ResponsePut(it))) => Some(PutResponse { header, ..it }),
        _ => None,
    })
}

pub(crate) async fn delete_range(
    call: Call<'_>,
    request: DeleteRangeRequest,
    timeout: Option<Duration>,
) -> Result<Reply<DeleteRangeResponse>, Failure> {
    if deletion::is_divisible(&call, &request) {
        return Box::pin(deletion::delete_range(&call, request, timeout)).await.map(Reply::Whole);
    }
    run(call, Request::RequestDeleteRange(request).into()).await?.reply(|txn| match only(txn) {
        (header, Some(Response::ResponseDeleteRange(it))) => {
            Some(DeleteRangeResponse { header, ..it })
        }
        _ => None,
    })
}

pub(crate) async fn compact(
    call: Call<'_>,
    request: CompactionRequest,
) -> Result<CompactionResponse, Failure> {
    let revision = u64::try_from(request.revision).map_err(|_| EtcdError::Compacted)?;
    let header = call.write(Action::Compact(revision)).await?.header;
    // A compaction has no revision for later serializable reads to wait for, so this waits for the
    // local replica instead. If that fails, they may be stale.
    let _ = call.state(false).await;
    Ok(CompactionResponse { header })
}
