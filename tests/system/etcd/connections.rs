//! The listener, as seen by clients that neither retry nor resume.

#![cfg(feature = "full")]

use std::process::Command;

use futures::future::{join_all, try_join_all};
use quorate_proto::etcdserverpb::WatchCreateRequest;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::v1::WatchRequest;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::{binaries, until, until_async};
use tokio::time::timeout;
use tonic::Code;

use super::gateway::http;
use super::{KEYSPACE, Watch, assert_fails, bytes, connect, prepare, put, start, start_prepared};

#[tokio::test(flavor = "multi_thread")]
async fn many_streams_outlast_the_age_limit_and_leave_room_for_requests() {
    let arguments = ["--max-connection-age=1s", "--max-watches=300"];
    let cluster = start_prepared(prepare(1, &arguments)).await;
    let node = connect(&cluster, 1);
    let open = |_| Watch::open(&node, WatchCreateRequest { key: bytes("a"), ..Default::default() });
    let watches = timeout(TIMEOUT, join_all((0..300).map(open))).await.expect("none waits");
    // Two native connections, one after the other, reach their age.
    for _ in 0..2 {
        let native = WatchRequest { keyspace: KEYSPACE.into(), ..Default::default() };
        let mut native =
            HistoryClient::new(cluster.channel(1)).watch(native).await.unwrap().into_inner();
        timeout(TIMEOUT, async { while native.message().await.is_ok() {} }).await.unwrap();
    }
    let value = "v".repeat(4_096);
    let write = async |key: &str| KvClient::new(node.clone()).put(put(key, &value)).await;
    try_join_all((0..500).map(|it| write(if it == 0 { "a" } else { "b" }))).await.unwrap();
    let mut held = Vec::new();
    for (mut watch, _) in watches {
        assert_eq!(watch.next().await.events.len(), 1);
        held.push(watch);
    }

    let (mut leases, mut renewals) = (LeaseClient::new(node.clone()), Vec::new());
    for _ in 0..256 + 300 {
        renewals.push(leases.lease_keep_alive(futures::stream::pending()).await.unwrap());
    }
    let renew =
        async || leases.clone().lease_keep_alive(futures::stream::pending()).await.map(drop);
    assert_fails(renew().await, Code::ResourceExhausted, "--max-watches");
    write("a").await.unwrap();
    drop(held);
    until_async("there is room again", TIMEOUT, || async { renew().await.ok() }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_starting_node_serves_the_first_write_that_it_accepts() {
    let mut cluster = start(3).await;
    cluster.stop(3);
    cluster.start_node(3);
    let address = cluster.etcd_endpoint(KEYSPACE, 3);
    let write = || http(&address, "POST /v3/kv/put", r#"{"key": "YQ=="}"#);
    let (code, text) = until("a connection", TIMEOUT, write);
    assert_eq!(code, 200, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn python_uses_gzip_health_checks_and_lists_of_addresses() {
    if !met("python_uses_gzip_health_checks_and_lists_of_addresses", Need::PythonGrpc) {
        return;
    }
    let cluster = start(1).await;
    let mut python = Command::new("python3");
    python.arg(binaries::repository().join("tests/protocol/etcd_transport.py"));
    let done =
        python.args([cluster.etcd_endpoint(KEYSPACE, 1), cluster.endpoint(1)]).output().unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}
