//! The reads and writes of which an election consists.

use bytes::Bytes;
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, KeyValue, LeaderKey, RangeRequest, TxnRequest, TxnResponse,
};
use quorate_proto::raft::v1::EtcdState;
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::raft::v1::read_etcd_request::Query;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::Failure;
use quorate_state_machine::etcd::key_values;

use crate::access::candidates;
use crate::keyspace::Call;
use crate::transfer::Source;

/// Selects the first candidate in an order by age.
pub(super) fn first(name: &[u8], order: SortOrder) -> RangeRequest {
    let KeyRange { start: key, end: range_end } = candidates(name);
    let (sort_order, sort_target) = (order.into(), SortTarget::Create.into());
    RangeRequest { key, range_end, limit: 1, sort_order, sort_target, ..Default::default() }
}

pub(super) fn delete(key: Bytes) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
}

pub(super) fn delete_unless_first(LeaderKey { name, key, rev, .. }: &LeaderKey) -> Request {
    let KeyRange { start, end } = candidates(name);
    let none_is_older = Compare {
        key: start,
        range_end: end,
        target: CompareTarget::Create.into(),
        result: CompareResult::Greater.into(),
        target_union: Some(TargetUnion::CreateRevision(rev - 1)),
    };
    let failure = vec![delete(key.clone()).into()];
    Request::RequestTxn(TxnRequest { compare: vec![none_is_older], success: Vec::new(), failure })
}

/// Runs an operation if a key has a create or modify revision.
pub(super) fn only_if(key: Bytes, revision: TargetUnion, operation: Request) -> TxnRequest {
    let target = match revision {
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        _ => CompareTarget::Create,
    };
    let compare =
        Compare { key, target: target.into(), target_union: Some(revision), ..Default::default() };
    TxnRequest { compare: vec![compare], ..operation.into() }
}

pub(super) async fn write(call: &Call<'_>, txn: TxnRequest) -> Result<TxnResponse, Failure> {
    txn.check()?;
    call.write(Action::Txn(txn)).await
}

pub(super) async fn read(
    call: &Call<'_>,
    txn: TxnRequest,
) -> Result<(EtcdState, TxnResponse), Failure> {
    let response = call.read(Some(Query::Txn(txn)), false).await?;
    Ok((response.state.unwrap_or_default(), response.txn.unwrap_or_default()))
}

pub(super) async fn read_leader(
    call: &Call<'_>,
    name: &[u8],
) -> Result<(EtcdState, Option<KeyValue>), Failure> {
    let oldest = Request::RequestRange(first(name, SortOrder::Ascend));
    let (state, mut found) = read(call, oldest.into()).await?;
    Source::of(call).resolve(key_values(&mut found)).await?;
    Ok((state, key_values(&mut found).pop().map(std::mem::take)))
}
