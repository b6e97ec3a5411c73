//! Recording and trimming under holds.

#![cfg(feature = "full")]

use quorate_proto::v1::HoldRequest;

use super::*;
use crate::backup::support::fill;

fn hold(time: u64) -> HoldRequest {
    HoldRequest {
        keyspaces: vec!["default".into()],
        name: "test".into(),
        time,
        ..Default::default()
    }
}

async fn wait_compacted(client: &Client, time: u64) {
    let read = || async { client.get("k").at(time).await.err() };
    assert_eq!(until_async("a trim", TIMEOUT, read).await.reason(), Some(Reason::Compacted));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_alone_keeps_a_history_until_it_is_released() {
    let cluster = small_cluster().await;
    let client = cluster.client();
    client.hold(hold(0)).await.unwrap();
    let time = client.put("k", "old").await.unwrap().log_time;
    client.put("k", "new").await.unwrap();
    assert_eq!(client.get("k").at(time).await.unwrap().value, "old");
    let mut watch = client.watch().after(time).await.unwrap();
    assert_eq!(watch.next().await.unwrap().unwrap().row.unwrap().value, "new");

    let has_history =
        async |wanted| ((cluster.metric(1, "quorate_history_bytes") > 0.0) == wanted).then_some(());
    until_async("the history is counted", TIMEOUT, || has_history(true)).await;
    client.hold(HoldRequest { release: true, ..hold(0) }).await.unwrap();
    assert_eq!(watch.next().await.unwrap_err().reason(), Some(Reason::NotRecording));
    until_async("the history is removed", TIMEOUT, || has_history(false)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hold_outlasts_the_retention_but_not_the_size_limit() {
    let cluster = small_cluster().await;
    kvctl(&cluster, "keyspace alter default --retention 1s --retention-bytes 4KiB", 0);
    kvctl(&cluster, "keyspace create free --shards 1 --retention 2s", 0);
    let (client, free) = (cluster.client(), cluster.client().keyspace("free"));
    client.hold(hold(0)).await.unwrap();
    let put =
        async |client: &Client, value: &'static str| client.put("k", value).await.unwrap().log_time;
    let (first, second) = (put(&client, "1").await, put(&client, "2").await);
    put(&client, "3").await;
    wait_compacted(&free, put(&free, "later").await - 1).await;
    assert_eq!(client.get("k").at(first).await.unwrap().value, "1");

    client.hold(hold(second)).await.unwrap();
    wait_compacted(&client, first).await;
    assert_eq!(client.get("k").at(second).await.unwrap().value, "2");
    fill(&client, "more", 400).await;
    wait_compacted(&client, second).await;

    // The overrun hold keeps nothing more, although there is room again.
    kvctl(&cluster, "keyspace alter default --retention-bytes 1GiB", 0);
    wait_compacted(&client, put(&client, "4").await - 1).await;
}
