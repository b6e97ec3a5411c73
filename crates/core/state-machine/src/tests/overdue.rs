//! The expiry of overdue keys ahead of a write.

use bytes::Bytes;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest,
};
use quorate_proto::raft::v1::etcd_command::Action;
use quorate_proto::raft::v1::{Command, EtcdCommand, RangeLock};
use quorate_proto::v1::ChangeCause;
use quorate_storage::{HEAD_BYTES, Lookup, RowKey, RowKind};

use super::build::{SMALL, Shard, add, get, keeping_ttl, put, set_ttl, value, when, write};
use super::build_history::{at_version_6, record};
use super::build_txn::{program, scans, txn, with_ttl};
use crate::history::{ChangePosition, read_changes};
use crate::overdue::{among_keys, in_ranges, named_by, ticks};
use crate::{RowView, command};

/// Returns the Ticks that a leader logs before `command`. If `is_cold`, it has no row in memory.
pub fn verdict(shard: &Shard, command: &Command, clock_ms: u64, is_cold: bool) -> Vec<Command> {
    let named = named_by(command).unwrap_or_default();
    let mut keys = among_keys(&named.keys, clock_ms, |key| {
        match shard.rows.row(&RowKey::new(RowKind::User, 0, key)).unwrap() {
            _ if is_cold => Lookup::Tree,
            Some(row) => Lookup::Found(row.slice(..row.len().min(HEAD_BYTES))),
            None => Lookup::Absent,
        }
    });
    keys.extend(in_ranges(&named.ranges, clock_ms, &shard.rows, 0).unwrap());
    ticks(&keys, clock_ms).collect()
}

/// A shard whose keys `a`, `b` and `d` are due at 1,500, and whose keys `c` and `e` never are.
fn shard() -> Shard {
    let mut shard = Shard::new(SMALL);
    for (key, ttl_ms) in [("a", 1_000), ("b", 1_000), ("c", 0), ("d", 1_000), ("e", 0)] {
        shard.accepts(with_ttl(put(key, "7"), ttl_ms, 500));
    }
    shard.accepts(record(true, 1));
    shard
}

#[test]
fn a_write_starts_from_an_absent_key_and_follows_its_expiry_event() {
    for (command, after) in [
        (with_ttl(set_ttl("a"), 9_000, 1_500), None),
        (write(vec![when(put("a", "new"), value("7"))]), None),
        (with_ttl(keeping_ttl(put("a", "new")), 9_000, 1_500), Some(("new", Some(10_500)))),
        (write(vec![add("a", 1)]), Some(("1", None))),
    ] {
        let mut shard = shard();
        let start = ChangePosition::after(shard.now());
        for entry in verdict(&shard, &command, 1_500, false).into_iter().chain([command]) {
            shard.accepts(entry);
        }
        let stored = shard.stored("a").map(|it| (it.value, it.expiry, it.create_revision));
        assert_eq!(stored, after.map(|(value, at)| (Bytes::from(value), at, shard.index)));
        let page = read_changes(&shard.rows, 0, &start, shard.now(), 1 << 20).unwrap();
        let causes = Vec::from_iter(page.events.iter().map(|event| event.cause));
        assert_eq!(causes, [ChangeCause::Ttl, ChangeCause::Write][..=usize::from(after.is_some())]);
    }
}

#[test]
fn reads_and_writes_of_live_keys_need_no_tick() {
    let (mut shard, large) = (shard(), "v".repeat(4_096));
    shard.accepts(at_version_6(write(vec![put("large", large.clone())])));
    for (command, clock_ms) in [
        (write(vec![put("a", "1")]), 1_499),
        (write(vec![put("c", "1"), put("large", "1"), put("absent", "1")]), 1_500),
        (write(vec![get("a")]), 1_500),
        (txn(&program([scans("", "")])), 1_500),
    ] {
        assert!(verdict(&shard, &command, clock_ms, false).is_empty(), "{command:?}");
    }
    // The beginning of this record ends before its deadline does.
    shard.accepts(at_version_6(with_ttl(put("large", large), 1_000, 500)));
    assert_eq!(verdict(&shard, &write(vec![put("large", "1")]), 1_500, false).len(), 1);
}

#[test]
fn a_limited_scan_expires_the_keys_before_its_last_live_row() {
    let shard = shard();
    let due = |limit, reverse| {
        let range = RangeLock { limit, reverse, ..RangeLock::default() };
        in_ranges(&[range], 1_500, &shard.rows, 0).unwrap()
    };
    assert_eq!(due(0, false), ["a", "b", "d"]);
    assert_eq!(due(1, false), ["a", "b"]);
    assert_eq!(due(2, true), ["d"]);
}

#[test]
fn an_etcd_write_names_its_compares_and_both_branches() {
    let expired = |txn: TxnRequest| {
        let mut shard = shard();
        let etcd = EtcdCommand { action: Some(Action::Txn(txn)), ..Default::default() };
        for tick in verdict(&shard, &command::etcd(etcd), 1_500, true) {
            shard.accepts(tick);
        }
        Vec::from_iter(["a", "b", "d"].into_iter().filter(|key| shard.stored(key).is_none()))
    };
    let put = Request::RequestPut(PutRequest { key: "b".into(), ..Default::default() });
    let delete = DeleteRangeRequest { key: "c".into(), range_end: "\0".into(), prev_kv: false };
    let nested = Request::RequestTxn(Request::RequestDeleteRange(delete).into());
    // No key can be this long, which must not keep the others from expiring.
    let keys = [Bytes::from("a"), Bytes::from(vec![b'k'; 5_000])];
    let compare = keys.map(|key| Compare { key, ..Default::default() }).to_vec();
    let all = TxnRequest { compare, success: vec![put.into()], failure: vec![nested.into()] };
    assert_eq!(expired(all), ["a", "b", "d"]);
    let read = Request::RequestRange(RangeRequest { key: "a".into(), ..Default::default() });
    assert!(expired(read.into()).is_empty());
}
