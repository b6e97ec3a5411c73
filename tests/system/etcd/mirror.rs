//! An etcd keyspace moves to a standby cluster through `kvctl mirror`.

#![cfg(feature = "full")]

use std::process::Command;

use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest,
    WatchCreateRequest,
};
use quorate_tests::{WatchedProcess, binaries};

use super::revisions::FIFTEEN_DIGITS;
use super::{KEYSPACE, Watch, bytes, connect, get, prepare, put, revision, start, wait_serving};
use crate::cluster::membership::kvctl;

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_keeps_the_keys_and_invalidates_old_revisions() {
    let (source, mut standby) = (start(1).await, prepare(1, &[]));
    standby.start_all().await;
    let mut old = KvClient::new(connect(&source, 1));
    for key in ["copied", "copied", "deleted", "followed"] {
        old.put(put(key, "before")).await.unwrap();
    }
    let from = format!("{KEYSPACE} --from {}", source.endpoints());
    let run = format!("--endpoints {} mirror run {from}", standby.endpoints());
    let mut mirror =
        WatchedProcess::spawn(Command::new(binaries::path("kvctl")).args(run.split(' ')));
    mirror.line(&["following"]);
    let delete = DeleteRangeRequest { key: bytes("deleted"), ..Default::default() };
    old.delete_range(delete).await.unwrap();
    let grant = LeaseGrantRequest { ttl: 3_600, id: -7 };
    LeaseClient::new(connect(&source, 1)).lease_grant(grant).await.unwrap();
    let leased = PutRequest { lease: -7, ..put("followed", "after") };
    let last = revision(old.put(leased).await.unwrap().into_inner().header);

    let node = connect(&standby, 1);
    let mut new = KvClient::new(node.clone());
    new.put(put("refused", "")).await.expect_err("a standby accepts no writes");
    kvctl(&standby, &format!("mirror switchover {from}"), 0);
    old.put(put("refused", "")).await.expect_err("the source has become the standby");

    wait_serving(&node).await;
    let all = RangeRequest { range_end: bytes("\0"), ..get("\0") };
    let before = old.range(all.clone()).await.unwrap().into_inner().kvs;
    let found = new.range(all).await.unwrap().into_inner().kvs;
    let [expected, attributes] = [&before, &found]
        .map(|kvs| Vec::from_iter(kvs.iter().map(|kv| (kv.create_revision, kv.version, kv.lease))));
    assert_eq!(attributes, expected);
    let rows: Vec<_> = found.iter().map(|kv| (kv.key.clone(), kv.value.clone())).collect();
    assert_eq!(rows, [(bytes("copied"), bytes("before")), (bytes("followed"), bytes("after"))]);
    let next = revision(new.put(put("new", "")).await.unwrap().into_inner().header);
    assert!((last + 1..FIFTEEN_DIGITS).contains(&next), "{next}");

    let resumed =
        WatchCreateRequest { key: bytes("followed"), start_revision: last, ..Default::default() };
    let (mut watch, _) = Watch::open(&node, resumed).await;
    assert!(watch.next().await.compact_revision > last);

    LeaseClient::new(node).lease_revoke(LeaseRevokeRequest { id: -7 }).await.unwrap();
    assert_eq!(new.range(get("followed")).await.unwrap().into_inner().count, 0);
}
