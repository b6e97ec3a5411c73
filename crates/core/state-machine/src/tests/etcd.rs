//! The values that requests of the etcd API read, and ranges that are read in parts.

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcd::EtcdError;
use quorate_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::range_request::SortTarget;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::response_op::Response;
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RangeResponse, TxnRequest,
    TxnResponse,
};
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::raft::v1::{EtcdChanges, EtcdCommand, EtcdRest, HistorySettings, Tick};
use quorate_storage::RowKind;

use super::build::{SMALL, Shard};
use super::build_history::at_version_6;
use crate::etcd::{Deferred, EtcdRows, Evaluator, Extent, Position, key_values, loaded_len};
use crate::{CommandResponse, EtcdResponse, LogTime, MemoryRows, command};

/// Returns an etcd keyspace with `count` keys.
fn filled(count: usize, value_bytes: usize) -> Shard {
    let mut shard = Shard::new(SMALL);
    let settings =
        HistorySettings { recording: true, etcd: true, map_epoch: 1, ..Default::default() };
    let tick = Tick { settings: Some(settings), ..Tick::default() };
    shard.accepts(at_version_6(command::tick(tick, 0)));
    let puts: Vec<_> = (0..count).map(|it| put(&format!("k{it:04}"), value_bytes).into()).collect();
    for puts in puts.chunks((1 << 20) / value_bytes) {
        write(&mut shard, TxnRequest { success: puts.to_vec(), ..Default::default() }).unwrap();
    }
    shard
}

fn put(key: &str, value_bytes: usize) -> Request {
    let (key, value) = (key.to_owned().into(), vec![7; value_bytes].into());
    Request::RequestPut(PutRequest { key, value, prev_kv: true, ..Default::default() })
}

fn all() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn delete_all() -> Request {
    let RangeRequest { key, range_end, .. } = all();
    Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: true })
}

fn write(shard: &mut Shard, txn: impl Into<TxnRequest>) -> Result<Box<TxnResponse>, EtcdError> {
    let command = EtcdCommand { action: Some(Action::Txn(txn.into())), ..Default::default() };
    match shard.run(at_version_6(command::etcd(command))) {
        CommandResponse::Etcd(EtcdResponse(result)) => result,
        other => panic!("{other:?}"),
    }
}

fn view(shard: &Shard) -> EtcdRows<MemoryRows> {
    let at =
        Position { keyspace: 0, revision: shard.index, log_time: shard.now(), min_revision: 0 };
    EtcdRows::new(shard.rows.clone(), at)
}

fn range(
    shard: &Shard,
    request: RangeRequest,
    extent: Extent,
) -> (RangeResponse, Option<EtcdRest>) {
    let txn = Request::RequestRange(request).into();
    let (mut txn, rest) =
        Evaluator::read(view(shard), &txn, extent, &mut None, &mut |_| true).unwrap();
    let Some(Response::ResponseRange(range)) = txn.responses.remove(0).response else { panic!() };
    (range, rest)
}

/// Removes the value rows, so that any read of one fails. Returns the rows as they were.
fn forbid_values(shard: &mut Shard) -> MemoryRows {
    let others =
        shard.rows.all().flatten().filter(|(key, _)| key.kind() != RowKind::Value).collect();
    std::mem::replace(&mut shard.rows, others)
}

#[test]
fn no_value_is_read_to_count_list_filter_sort_or_watch() {
    let mut shard = filled(5, 4_096);
    let past = shard.index.cast_signed();
    write(&mut shard, put("k0000", 600)).unwrap();
    forbid_values(&mut shard);
    let sort_target = SortTarget::Version.into();
    for (request, returned, deferred) in [
        (RangeRequest { count_only: true, ..all() }, 0, 0),
        (RangeRequest { keys_only: true, ..all() }, 5, 0),
        (RangeRequest { limit: 2, ..all() }, 2, 2),
        (RangeRequest { limit: 2, revision: past, ..all() }, 2, 2),
        (RangeRequest { min_mod_revision: past + 1, ..all() }, 1, 1),
    ] {
        let (RangeResponse { kvs, count, .. }, _) = range(&shard, request, Extent::Whole);
        let found = kvs.iter().filter_map(Deferred::of).count();
        assert_eq!((count, kvs.len(), found), (5, returned, deferred));
    }
    let (sorted, _) = range(&shard, RangeRequest { sort_target, ..all() }, Extent::Whole);
    assert_eq!(sorted.kvs[4].key, "k0000");
    let changes = EtcdChanges { after: 1, ..Default::default() };
    assert_eq!(view(&shard).events(&changes).unwrap().events.len(), 6);
}

#[test]
fn a_write_reads_no_value_and_its_results_refer_to_the_previous_ones() {
    let mut shard = filled(40, 1_000_000);
    let before = forbid_values(&mut shard);
    let (key, target) = ("k0000".into(), CompareTarget::Version.into());
    let target_union = Some(TargetUnion::Version(1));
    let compare = vec![Compare { key, target, target_union, ..Default::default() }];
    assert!(write(&mut shard, TxnRequest { compare, ..put("k0000", 1).into() }).unwrap().succeeded);
    let mut deleted = write(&mut shard, delete_all()).unwrap();
    assert_eq!(shard.count(RowKind::User), 0);
    let mut previous = key_values(&mut deleted);
    assert_eq!((previous.len(), &previous[0].value[..]), (40, &[7][..]));

    let kv = previous.pop().unwrap();
    let (deferred, len) = (Deferred::of(kv).unwrap(), loaded_len(kv));
    assert_eq!(deferred.read(&shard.rows, 0, &kv.key).unwrap(), None);
    // A restored shard may have another value in that row.
    let other = [(deferred.row_key(0, &kv.key), Bytes::from(vec![8; 1_000_000]))];
    assert_eq!(deferred.read(&MemoryRows::from_iter(other), 0, &kv.key).unwrap(), None);
    let value = deferred.read(&before, 0, &kv.key).unwrap().unwrap();
    Deferred::resolve(kv, value);
    assert_eq!((kv.version, kv.value.len(), kv.encoded_len()), (1, 1_000_000, len));
}

#[test]
fn the_values_that_a_write_compares_count_towards_its_limit() {
    let mut shard = filled(34, 1_000_000);
    let compare = |range_end: &'static str| {
        let (key, range_end, target) = ("k".into(), range_end.into(), CompareTarget::Value.into());
        let target_union = Some(TargetUnion::Value(vec![7; 1_000_000].into()));
        let compare = vec![Compare { key, range_end, target, target_union, ..Default::default() }];
        TxnRequest { compare, ..put("other", 1).into() }
    };
    assert!(write(&mut shard, compare("k0033")).unwrap().succeeded);
    assert_eq!(write(&mut shard, compare("l")), Err(EtcdError::TooManyRows));
}

#[test]
fn the_parts_of_a_range_have_the_announced_size_despite_later_writes() {
    let mut shard = filled(2_000, 500);
    let (request, revision) = (RangeRequest { limit: 1_900, ..all() }, shard.index.cast_signed());
    let (whole, _) = range(&shard, request.clone(), Extent::Whole);
    let (mut joined, rest) = range(&shard, request, Extent::FirstPart);
    let rest = rest.unwrap();
    assert_eq!(joined.encoded_len() + rest.bytes as usize, whole.encoded_len());
    write(&mut shard, delete_all()).unwrap();
    let mut limit = rest.keys.cast_signed();
    while limit > 0 {
        let KeyValue { key, .. } = joined.kvs.last().unwrap();
        let next =
            RangeRequest { key: [&key[..], &b"\0"[..]].concat().into(), limit, revision, ..all() };
        let (part, _) = range(&shard, next, Extent::NextPart(LogTime(rest.log_time)));
        assert!((1..1_000).contains(&part.kvs.len()));
        limit -= part.kvs.len() as i64;
        joined.kvs.extend(part.kvs);
    }
    assert!(joined == whole);
}
