//! DeleteRange in a keyspace that has the setting `delete_in_parts`.
//!
//! The node that received the request divides the range, and each part is an ordinary DeleteRange.

use std::time::Duration;

use bytes::Bytes;
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, RangeRequest, TxnRequest,
};
use quorate_proto::raft::v1::ReadEtcdRequest;
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::raft::v1::read_etcd_request::Query;
use quorate_proto::v1::{Failure, Reason};

use crate::keyspace::Call;
use crate::status::mismatch;
use crate::transfer::after;

/// The most keys in a part. It is far below the limit of a write, because other writes wait for it.
const PART_KEYS_MAX: i64 = 4_096;
/// How often in a row a part may fail because its keys changed after they were listed.
const REPEATS_MAX: usize = 16;

/// Returns whether a request may run in parts. The previous values of all would not fit in memory.
pub(crate) fn is_divisible(call: &Call<'_>, request: &DeleteRangeRequest) -> bool {
    let Some(map) = call.node_ctx.map.get() else { return false };
    let is_allowed = map.proto().keyspace(call.id).is_some_and(|it| it.settings().delete_in_parts);
    is_allowed && !request.range_end.is_empty() && !request.prev_kv
}

/// Deletes a range atomically if it fits in one write, and otherwise in parts, in key order.
/// `timeout` is the client's.
pub(crate) async fn delete_range(
    call: &Call<'_>,
    mut rest: DeleteRangeRequest,
    timeout: Option<Duration>,
) -> Result<DeleteRangeResponse, Failure> {
    match delete(&call.with_renewed_deadline(timeout), rest.clone()).await {
        Err(failure) if has_too_many_rows(&failure) => {}
        result => return result,
    }
    // It may take minutes, with one step in flight at a time.
    let _parked = call.context.park();
    let (mut deleted, mut keys_max, mut repeats) = (0, PART_KEYS_MAX, 0);
    let failure = loop {
        match delete_part(&call.with_renewed_deadline(timeout), &rest, keys_max).await {
            Ok((part, Some(next))) => {
                (deleted, rest.key, repeats) = (deleted + part.deleted, next, 0);
            }
            Ok((part, None)) => {
                return Ok(DeleteRangeResponse { deleted: deleted + part.deleted, ..part });
            }
            Err(failure) if repeats == REPEATS_MAX => break failure,
            Err(failure) if failure.reason() == Reason::Compacted => repeats += 1,
            Err(failure) if has_too_many_rows(&failure) => {
                (keys_max, repeats) = ((keys_max / 2).max(1), repeats + 1);
            }
            Err(failure) => break failure,
        }
    };
    if deleted == 0 {
        return Err(failure);
    }
    // Any other error would tell the client that nothing has changed.
    let cause = failure.message;
    let message = format!("the deletion in parts stopped after {deleted} keys; repeat it: {cause}");
    Err(Failure::of(Reason::OutcomeUnknown, message))
}

/// Deletes the first keys of `rest`. Unless those were all, it also returns where to continue.
async fn delete_part(
    call: &Call<'_>,
    rest: &DeleteRangeRequest,
    keys_max: i64,
) -> Result<(DeleteRangeResponse, Option<Bytes>), Failure> {
    if call.keyspace.middleware.lifecycle().refuses() {
        return Err(Failure::of(Reason::Draining, "the node is shutting down"));
    }
    if call.context.remaining().is_zero() {
        return Err(Failure::of(Reason::ReadTimeout, "the deadline has passed"));
    }
    let next = end_of_part(call, rest, keys_max).await?;
    let range_end = next.clone().unwrap_or_else(|| rest.range_end.clone());
    Ok((delete(call, DeleteRangeRequest { range_end, ..rest.clone() }).await?, next))
}

/// Returns the bound after the first `keys_max` keys of a range, or `None` if it has fewer.
///
/// It reads like the continuation of a large response, because a Range would count all keys.
async fn end_of_part(
    call: &Call<'_>,
    range: &DeleteRangeRequest,
    keys_max: i64,
) -> Result<Option<Bytes>, Failure> {
    let state = call.state(false).await?;
    let mut unread = RangeRequest {
        key: range.key.clone(),
        range_end: range.range_end.clone(),
        limit: keys_max,
        revision: state.revision.cast_signed(),
        keys_only: true,
        ..RangeRequest::default()
    };
    while unread.limit > 0 {
        let request = ReadEtcdRequest {
            keyspace: call.id,
            serializable: true,
            defers: true,
            query: Some(Query::Txn(Request::RequestRange(unread.clone()).into())),
            continues: state.revision,
            log_time: state.log_time,
            ..ReadEtcdRequest::default()
        };
        let read = call.keyspace.shards.read(&call.node_ctx, &call.context, request).await?;
        let only = read.txn.and_then(|mut it| it.responses.pop()?.response);
        let Some(Response::ResponseRange(found)) = only else { return Err(mismatch()) };
        let Some(last) = found.kvs.last() else { return Ok(None) };
        unread.key = after(&last.key);
        unread.limit -= found.kvs.len() as i64;
    }
    Ok(Some(unread.key))
}

async fn delete(
    call: &Call<'_>,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Failure> {
    let txn = TxnRequest::from(Request::RequestDeleteRange(request));
    txn.check()?;
    let mut results = call.write(Action::Txn(txn)).await?;
    match results.responses.pop().and_then(|it| it.response) {
        Some(Response::ResponseDeleteRange(it)) => {
            Ok(DeleteRangeResponse { header: results.header, ..it })
        }
        _ => Err(mismatch()),
    }
}

/// Returns whether the failure is [`EtcdError::TooManyRows`]. The leader may run a release with
/// another text or limit.
fn has_too_many_rows(failure: &Failure) -> bool {
    failure.reason() == Reason::TooLarge && failure.field == EtcdError::FIELD && failure.limit != 0
}
