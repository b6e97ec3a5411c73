//! What the comparison with etcd leaves out: progress, fragments, limits, metrics and failures.

use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::watch_client::WatchClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, RangeRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest,
};
use quorate_tests::cluster::TIMEOUT;
use tokio::time::timeout;
use tonic::Code;

use super::{
    Watch, assert_fails, bytes, connect, get, prepare, put, revision, start, start_prepared,
};
use crate::ops::metrics::wait_for;

fn requiring_leader<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().expect("ASCII"));
    request
}

fn all_keys() -> WatchCreateRequest {
    WatchCreateRequest { key: bytes("\0"), range_end: bytes("\0"), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_follows_the_events_and_large_revisions_are_fragmented() {
    let cluster = start_prepared(prepare(1, &["--max-watches", "2"])).await;
    let node = connect(&cluster, 1);
    let (mut kv, large) = (KvClient::new(node.clone()), "v".repeat(700_000));
    let mut revisions = Vec::new();
    for key in ["a", "b", "c"] {
        revisions.push(revision(kv.put(put(key, &large)).await.unwrap().into_inner().header));
    }
    let past = WatchCreateRequest { start_revision: revisions[0], ..all_keys() };
    let past = WatchCreateRequest { prev_kv: true, fragment: true, ..past };
    let (mut watch, _) = Watch::open(&node, past.clone()).await;
    watch.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    let mut seen = Vec::new();
    let progress = loop {
        let response = watch.next().await;
        if response.events.is_empty() {
            break response;
        }
        seen.extend(response.events.into_iter().flat_map(|it| it.kv).map(|kv| kv.mod_revision));
    };
    assert_eq!((&seen, progress.watch_id), (&revisions, -1));
    assert!(revision(progress.header) >= revisions[2]);

    let delete = DeleteRangeRequest { key: bytes("a"), range_end: bytes("z"), prev_kv: false };
    let deleted = revision(kv.delete_range(delete).await.unwrap().into_inner().header);
    let fragments = [watch.next().await, watch.next().await];
    assert_eq!(fragments.map(|it| (it.events.len(), it.fragment)), [(2, true), (1, false)]);
    wait_for(&cluster, "etcd_watch_events_total", |it| it == 6.0).await;

    kv.compact(CompactionRequest { revision: deleted, physical: false }).await.unwrap();
    assert_eq!(Watch::open(&node, past).await.0.next().await.compact_revision, deleted);
    wait_for(&cluster, "etcd_watchers_compacted_total", |it| it == 1.0).await;

    let notified = WatchCreateRequest { progress_notify: true, ..all_keys() };
    let (mut idle, _) = Watch::open(&node, notified).await;
    wait_for(&cluster, "etcd_watchers", |it| it == 2.0).await;
    let (_, refused) = Watch::open(&node, all_keys()).await;
    assert!(refused.canceled && refused.cancel_reason.contains("--max-watches"), "{refused:?}");
    assert!(revision(idle.next().await.header) >= deleted);
    drop((watch, idle));
    wait_for(&cluster, "etcd_watchers", |it| it == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_stream_that_requires_a_leader_ends_without_one() {
    let mut cluster = start(3).await;
    let node = connect(&cluster, 1);
    let silence = requiring_leader(futures::stream::pending());
    let mut renewals =
        LeaseClient::new(node.clone()).lease_keep_alive(silence).await.unwrap().into_inner();
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(all_keys())) };
    let request = requiring_leader(futures::stream::iter([create]));
    let mut strict = WatchClient::new(node.clone()).watch(request).await.unwrap().into_inner();
    assert!(strict.message().await.unwrap().unwrap().created);
    let (mut patient, _) = Watch::open(&node, all_keys()).await;

    cluster.kill_together(&[2, 3]);
    let ended = timeout(TIMEOUT, strict.message()).await.expect("the stream ends");
    assert_fails(ended, Code::Unavailable, "etcdserver: no leader");
    patient.send(RequestUnion::CreateRequest(WatchCreateRequest {
        key: bytes("b"),
        ..Default::default()
    }));
    assert_fails(
        timeout(TIMEOUT, renewals.message()).await.unwrap(),
        Code::Unavailable,
        "no leader",
    );
    let (mut kv, stale) =
        (KvClient::new(node.clone()), RangeRequest { serializable: true, ..get("a") });
    assert_fails(kv.range(requiring_leader(stale.clone())).await, Code::Unavailable, "no leader");
    kv.range(stale).await.unwrap();
    kv.range(get("a")).await.expect_err("this takes as long as an attempt to create the watcher");
    cluster.start_all().await;
    let created = patient.next().await;
    assert!(created.created && !created.canceled, "{created:?}");
    KvClient::new(node).put(put("a", "1")).await.unwrap();
    assert_eq!(patient.next().await.events.len(), 1);
    cluster.send_sigterm(1);
    assert_fails(patient.try_next().await, Code::Unavailable, "etcdserver: server stopped");
}
