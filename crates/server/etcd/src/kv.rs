//! The KV service. Every request but Compact runs as a transaction.

use prost::Message;
use quorate_proto::etcd::{EtcdError, REQUEST_BYTES_MAX};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::raft::v1::read_etcd_request::Query;
use quorate_proto::v1::{Failure, Reason};

use crate::keyspace::Call;

pub(crate) async fn txn(call: Call<'_>, request: TxnRequest) -> Result<TxnResponse, Failure> {
    request.check()?;
    if !request.is_read_only() {
        if request.encoded_len() > REQUEST_BYTES_MAX {
            return Err(EtcdError::RequestTooLarge.into());
        }
        return call.write(Action::Txn(request)).await;
    }
    let allows_stale = |it: &Request| matches!(it, Request::RequestRange(it) if it.serializable);
    let serializable =
        request.operations().next().is_some() && request.operations().all(allows_stale);
    let response = call.read(Some(Query::Txn(request)), serializable).await?;
    let header = call.header(&response.state.unwrap_or_default());
    Ok(TxnResponse { header, ..response.txn.unwrap_or_default() })
}

async fn single(
    call: Call<'_>,
    request: Request,
) -> Result<(Option<ResponseHeader>, Option<Response>), Failure> {
    let TxnResponse { header, mut responses, .. } = txn(call, request.into()).await?;
    Ok((header, responses.pop().and_then(|it| it.response)))
}

fn mismatch() -> Failure {
    Failure::of(Reason::OutcomeUnknown, "the shard returned the wrong kind of response")
}

pub(crate) async fn range(call: Call<'_>, request: RangeRequest) -> Result<RangeResponse, Failure> {
    match single(call, Request::RequestRange(request)).await? {
        (header, Some(Response::ResponseRange(it))) => Ok(RangeResponse { header, ..it }),
        _ => Err(mismatch()),
    }
}

pub(crate) async fn put(call: Call<'_>, request: PutRequest) -> Result<PutResponse, Failure> {
    match single(call, Request::RequestPut(request)).await? {
        (header, Some(Response::ResponsePut(it))) => Ok(PutResponse { header, ..it }),
        _ => Err(mismatch()),
    }
}

pub(crate) async fn delete_range(
    call: Call<'_>,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Failure> {
    match single(call, Request::RequestDeleteRange(request)).await? {
        (header, Some(Response::ResponseDeleteRange(it))) => {
            Ok(DeleteRangeResponse { header, ..it })
        }
        _ => Err(mismatch()),
    }
}

pub(crate) async fn compact(
    call: Call<'_>,
    request: CompactionRequest,
) -> Result<CompactionResponse, Failure> {
    let revision = u64::try_from(request.revision).map_err(|_| EtcdError::Compacted)?;
    Ok(CompactionResponse { header: call.write(Action::Compact(revision)).await?.header })
}
