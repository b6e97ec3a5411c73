//! Failures after which etcd's Go client must not repeat a write, or give up a watch.

#![cfg(feature = "full")]

use quorate_proto::etcdserverpb::WatchCreateRequest;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use tonic::Code;
use tonic::transport::Channel;

use super::{
    KEYSPACE, Watch, assert_fails, bytes, connect, get, leader, prepare, put, start, start_prepared,
};
use crate::ops::metrics::wait_for;

fn watcher() -> WatchCreateRequest {
    WatchCreateRequest { key: bytes("a"), prev_kv: true, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_a_write_is_unknown_and_watchers_wait() {
    let cluster = start(3).await;
    let leader = leader(&cluster).await;
    let node = connect(&cluster, leader);
    let (mut watch, _) = Watch::open(&node, watcher()).await;
    for id in cluster.ids().into_iter().filter(|id| *id != leader) {
        cluster.pause(id);
    }
    let mut kv = KvClient::new(node);
    assert_fails(kv.put(put("b", "1")).await, Code::Unknown, "request timed out");
    watch.send(RequestUnion::CreateRequest(watcher()));
    // This takes as long as an attempt to create the watcher.
    assert_fails(kv.range(get("a")).await, Code::Unavailable, "etcdserver: ");
    cluster.ids().into_iter().filter(|id| *id != leader).for_each(|id| cluster.resume(id));
    let created = watch.next().await;
    assert!(created.created && !created.canceled, "{created:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_response_is_not_reported_as_cancelled() {
    let cluster = start_prepared(prepare(1, &["--memory", "128MiB"])).await;
    let (mut kv, large) = (KvClient::new(connect(&cluster, 1)), "v".repeat(1_300_000));
    kv.put(put("a", &large)).await.unwrap();
    let endpoint = Channel::from_shared(format!("http://{}", cluster.etcd_endpoint(KEYSPACE, 1)));
    let slow = endpoint.unwrap().initial_stream_window_size(1 << 16).connect_lazy();
    let (mut watch, _) = Watch::open(&slow, watcher()).await;
    kv.put(put("a", &large)).await.unwrap();
    wait_for(&cluster, "etcd_watchers", |it| it == 0.0).await;
    assert_ne!(watch.try_next().await.unwrap_err().code(), Code::Cancelled);
}
