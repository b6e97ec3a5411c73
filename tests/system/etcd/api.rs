//! Keys and leases, seen through both APIs and from every node.

use std::collections::BTreeSet;

use quorate_proto::etcdserverpb::cluster_client::ClusterClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{
    AlarmRequest, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, MemberListRequest,
    MoveLeaderRequest, PutRequest, RangeRequest, RequestOp, StatusRequest, TxnRequest,
    WatchCreateRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::send_raw;
use quorate_tests::{Cluster, Exit, until, until_async};
use tonic::Code;

use super::{
    KEYSPACE, Watch, assert_fails, bytes, connect, get, prepare, put, revision, start, wait_serving,
};
use crate::cluster::membership::{kvctl, says};

#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_the_keys_of_the_native_api() {
    // One of four nodes has no replica.
    let cluster = start(4).await;
    let native = cluster.client().keyspace(KEYSPACE);
    for id in cluster.ids() {
        let (node, key) = (connect(&cluster, id), format!("key-{id}"));
        let watcher = WatchCreateRequest { key: bytes(&key), ..Default::default() };
        let ((mut watch, _), mut kv) = (Watch::open(&node, watcher).await, KvClient::new(node));
        let created = revision(kv.put(put(&key, "etcd")).await.unwrap().into_inner().header);
        let read = native.get(key.clone()).await.unwrap();
        assert_eq!((&read.value[..], read.revision as i64), (&b"etcd"[..], created));

        let changed = native.put(key.clone(), "native").await.unwrap().revision as i64;
        let now = kv.range(get(&key)).await.unwrap().into_inner().kvs.remove(0);
        assert_eq!((now.create_revision, now.mod_revision, now.version), (created, changed, 2));
        let past = kv.range(RangeRequest { revision: changed - 1, ..get(&key) }).await.unwrap();
        let mut events = Vec::new();
        while events.len() < 2 {
            events.extend(watch.next().await.events.into_iter().flat_map(|it| it.kv));
        }
        assert_eq!(events, [past.into_inner().kvs.remove(0), now]);
        assert_eq!(events[0].value, "etcd");
    }
    says(&cluster, "-k k8s get key-1", 0, "native");

    let node = connect(&cluster, 1);
    let listed = ClusterClient::new(node.clone()).member_list(MemberListRequest::default()).await;
    let members = listed.unwrap().into_inner().members;
    let urls: BTreeSet<_> = members.into_iter().flat_map(|it| it.client_ur_ls).collect();
    let url = |id| format!("http://{}", cluster.etcd_endpoint(KEYSPACE, id));
    assert_eq!(urls, cluster.ids().into_iter().map(url).collect());
    let mut maintenance = MaintenanceClient::new(node);
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert!(status.leader > 0 && status.db_size > 0 && status.errors.is_empty(), "{status:?}");
    let mut leaders = 0;
    for target_id in cluster.ids() {
        match maintenance.move_leader(MoveLeaderRequest { target_id }).await {
            Ok(_) => leaders += u32::from(super::leader(&cluster).await == target_id),
            refused => assert_fails(refused, Code::FailedPrecondition, "bad leader transferee"),
        }
    }
    assert_eq!(leaders, 3);
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn revisions_leases_and_compactions_survive_restarts() {
    let mut cluster = start(1).await;
    let node = connect(&cluster, 1);
    let (mut kv, mut leases) = (KvClient::new(node.clone()), LeaseClient::new(node.clone()));
    let mut revisions = Vec::new();
    for value in ["1", "2", "3"] {
        revisions.push(revision(kv.put(put("a", value)).await.unwrap().into_inner().header));
    }
    kv.compact(CompactionRequest { revision: revisions[1], physical: true }).await.unwrap();
    let lease = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap();
    let lease = lease.into_inner().id;
    kv.put(PutRequest { lease, ..put("leased", "v") }).await.unwrap();
    // The first start replays the log, and the second opens a checkpoint.
    for is_graceful in [false, true] {
        match is_graceful {
            true => assert_eq!(cluster.stop(1), Exit::Code(0)),
            false => _ = cluster.kill(1),
        }
        cluster.start_all().await;
        wait_serving(&node).await;
        let at = |revision| RangeRequest { revision, ..get("a") };
        assert_fails(kv.range(at(revisions[0])).await, Code::OutOfRange, "has been compacted");
        let past = kv.range(at(revisions[1])).await.unwrap().into_inner().kvs.remove(0);
        assert_eq!((&past.value[..], past.version), (&b"2"[..], 2));
        assert_eq!(kv.range(get("leased")).await.unwrap().into_inner().kvs[0].lease, lease);
    }
    kvctl(&cluster, &format!("-k k8s lease revoke {}", lease as u64), 0);
    assert_eq!(kv.range(get("leased")).await.unwrap().into_inner().count, 0);

    let short = leases.lease_grant(LeaseGrantRequest { ttl: 1, id: 7 }).await.unwrap();
    assert_eq!((short.get_ref().id, short.get_ref().ttl), (7, 2));
    kv.put(PutRequest { lease: 7, ..put("leased", "v") }).await.unwrap();
    until_async("the lease expires", TIMEOUT, || async {
        (kv.clone().range(get("leased")).await.ok()?.into_inner().count == 0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn errors_name_their_cause() {
    let mut cluster = prepare(1, &[]);
    cluster.start_all().await;
    let node = connect(&cluster, 1);
    let mut kv = KvClient::new(node.clone());
    let advice = "kvctl keyspace create k8s --etcd";
    assert_fails(kv.put(put("a", "1")).await, Code::FailedPrecondition, advice);
    says(&cluster, "status", 0, advice);
    until("the log says so", TIMEOUT, || cluster.log(1).contains(advice).then_some(()));
    kvctl(&cluster, "keyspace create k8s --shards 1", 0);
    assert_fails(kv.put(put("a", "1")).await, Code::FailedPrecondition, "without --etcd");
    kvctl(&cluster, "keyspace drop k8s --yes", 0);
    until_async("the name is free", TIMEOUT, || async {
        cluster.client().create_etcd_keyspace(KEYSPACE).await.ok()
    })
    .await;
    wait_serving(&node).await;
    assert!(!kvctl(&cluster, "status", 0).contains("--etcd-listen"));
    says(&cluster, "keyspace show k8s -o json", 0, "315576000000");

    assert_fails(kv.put(put(&"k".repeat(4_097), "")).await, Code::InvalidArgument, "4096 bytes");
    let large = "v".repeat(1_600_000);
    assert_fails(kv.put(put("a", &large)).await, Code::InvalidArgument, "request is too large");
    kv.put(put("a", &large[..1_500_000])).await.expect("etcd accepts this size");
    let garbage = send_raw(&node, "/etcdserverpb.KV/Put", vec![b"\xff"]).await;
    assert_fails(garbage, Code::InvalidArgument, "cannot be read");
    for (path, advice) in [
        ("/etcdserverpb.Maintenance/Downgrade", "Maintenance/Downgrade"),
        ("/etcdserverpb.Cluster/MemberAdd", "`kvctl node`"),
        ("/etcdserverpb.Auth/AuthEnable", "`kvctl auth enable`"),
        ("/quorate.v1.Kv/Get", "--listen"),
    ] {
        assert_fails(send_raw(&node, path, vec![b""]).await, Code::Unimplemented, advice);
    }

    kvctl(&cluster, "keyspace alter k8s --max-bytes 1", 0);
    let full = until_async("the quota is enforced", TIMEOUT, || async {
        kv.clone().put(put("b", "1")).await.err()
    });
    assert_fails(Err::<(), _>(full.await), Code::ResourceExhausted, "database space exceeded");
    let alarms = MaintenanceClient::new(node).alarm(AlarmRequest::default()).await.unwrap();
    assert_eq!(alarms.into_inner().alarms.len(), 1);
    let delete = DeleteRangeRequest { key: bytes("a"), ..Default::default() };
    assert_eq!(kv.delete_range(delete).await.unwrap().into_inner().deleted, 1);
}

fn txn(operations: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = operations.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
    TxnRequest { success, ..Default::default() }
}

pub async fn a_transaction_beyond_a_limit_changes_nothing(cluster: &Cluster) {
    let mut kv = KvClient::new(connect(cluster, 1));
    let puts = |count| (0..count).map(|it: u32| Request::RequestPut(put(&format!("k{it:04}"), "")));
    assert_fails(kv.txn(txn(puts(4_097))).await, Code::InvalidArgument, "too many operations");
    let nested = (0..8).fold(txn(puts(1)), |inner, _| txn([Request::RequestTxn(inner)]));
    assert_fails(kv.txn(nested).await, Code::InvalidArgument, "the limit is 8");
    let from_key = DeleteRangeRequest { key: bytes("k"), range_end: bytes("\0"), prev_kv: false };
    let twice = txn(puts(1).chain([Request::RequestDeleteRange(from_key)]));
    assert_fails(kv.txn(twice).await, Code::InvalidArgument, "duplicate key");

    kv.txn(txn(puts(1_000))).await.unwrap();
    let all = RangeRequest { range_end: bytes("\0"), count_only: true, ..get("k") };
    let counts = std::iter::repeat_n(Request::RequestRange(all.clone()), 66);
    let large = txn([Request::RequestPut(put("new", ""))].into_iter().chain(counts));
    assert_fails(kv.txn(large).await, Code::InvalidArgument, "at most 65536 keys");
    assert_eq!(kv.range(all).await.unwrap().into_inner().count, 1_000);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_pages_of_a_list_count_the_keys_left_at_its_revision() {
    let cluster = start(1).await;
    let mut kv = KvClient::new(connect(&cluster, 1));
    let puts = (0..10).map(|it| Request::RequestPut(put(&format!("k{it}"), "old")));
    let listed = revision(kv.txn(txn(puts)).await.unwrap().into_inner().header);
    // The third page follows one that another node could have served, and the last one repeats.
    for (start, left) in [("k", 10), ("k1\0", 8), ("k5\0", 4), ("k7\0", 2), ("k1\0", 8)] {
        let page = RangeRequest { range_end: bytes("l"), limit: 2, revision: listed, ..get(start) };
        let page = kv.range(page).await.unwrap().into_inner();
        assert_eq!((page.count, page.more, page.kvs.len()), (left, left > 2, 2), "{start}");
        assert!(page.kvs.iter().all(|kv| kv.value == "old"));
        let delete = DeleteRangeRequest { key: bytes("k8"), ..Default::default() };
        let puts = ["k6", "k60"].map(|key| Request::RequestPut(put(key, "new")));
        kv.txn(txn(puts.into_iter().chain([Request::RequestDeleteRange(delete)]))).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_restore_keeps_the_keys_and_invalidates_old_revisions() {
    let cluster = start(1).await;
    let node = connect(&cluster, 1);
    let mut kv = KvClient::new(node.clone());
    kv.put(put("a", "saved")).await.unwrap();
    let backups = cluster.directory().join("backups").display().to_string();
    kvctl(&cluster, &format!("backup create {backups} --keyspaces k8s"), 0);
    let lost = revision(kv.put(put("a", "lost")).await.unwrap().into_inner().header);
    kvctl(&cluster, "keyspace drop k8s --yes", 0);
    until_async("the name is free", TIMEOUT, || async {
        cluster.client().map().await.ok()?.keyspace_named(KEYSPACE).is_none().then_some(())
    })
    .await;
    kvctl(&cluster, &format!("backup restore {backups} --keyspaces k8s"), 0);
    wait_serving(&node).await;

    let restored = kv.range(get("a")).await.unwrap().into_inner().kvs.remove(0);
    assert!(restored.value == "saved" && restored.mod_revision > lost, "{restored:?}");
    let resumed =
        WatchCreateRequest { key: bytes("a"), start_revision: lost, ..Default::default() };
    let (mut watch, _) = Watch::open(&node, resumed).await;
    assert!(watch.next().await.compact_revision > lost);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn another_lease_changes_the_fence_of_a_lock_but_not_its_create_revision() {
    let cluster = start(1).await;
    let (client, mut kv) =
        (cluster.client().keyspace(KEYSPACE), KvClient::new(connect(&cluster, 1)));
    let grant = async || client.grant_lease(10 * TIMEOUT).await.unwrap().id;
    let (old, lease) = (client.lock("job", grant().await).await.unwrap(), grant().await);
    kv.put(PutRequest { lease: lease.cast_signed(), ..put("job", "next") }).await.unwrap();
    assert!(client.lock("job", lease).await.unwrap().fence() > old.fence());
    let found = kv.range(get("job")).await.unwrap().into_inner();
    assert_eq!(found.kvs[0].create_revision, old.fence().cast_signed());
}
