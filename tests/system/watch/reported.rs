//! The times that reads and watches report and accept.

#![cfg(feature = "full")]

use std::time::{Duration, UNIX_EPOCH};

use quorate_proto::v1::{
    GetRequest, MultiGetRequest, ReadLevel, Reason, ScanRequest, WatchRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{at, failure, key_in};
use quorate_tests::{ClusterOptions, until_async};

use super::watcher::{Watcher, call, keys, start};
use crate::cluster::membership::kvctl;

const SECOND: u64 = 1_000 << 16;

fn now() -> u64 {
    (UNIX_EPOCH.elapsed().expect("a clock").as_millis() as u64) << 16
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cut_of_a_fresh_read_covers_the_shards_that_it_does_not_read() {
    let cluster = start(ClusterOptions::of(1, 1, &[])).await;
    kvctl(&cluster, "keyspace create two --partition range --split-at m --retention 1h", 0);
    let (client, mut kv) = (cluster.client().keyspace("two"), cluster.kv(1));
    client.put("a", "").await.unwrap();
    for method in ["Get", "MultiGet", "Scan"] {
        let before = client.put("z", "").await.unwrap().log_time;
        let (keyspace, read, key) = ("two".to_owned(), at(ReadLevel::Snapshot), "a".into());
        let receipt = match method {
            "Get" => {
                let get = GetRequest { keyspace, read, key, ..Default::default() };
                kv.get(get).await.unwrap().into_inner().receipt
            }
            "MultiGet" => {
                let get = MultiGetRequest { keyspace, read, keys: vec![key], ..Default::default() };
                let mut stream = kv.multi_get(get).await.unwrap().into_inner();
                stream.message().await.unwrap().unwrap().receipts.pop()
            }
            _ => {
                let scan = ScanRequest { keyspace, read, prefix: key, ..Default::default() };
                let mut stream = kv.scan(scan).await.unwrap().into_inner();
                stream.message().await.unwrap().unwrap().receipts.pop()
            }
        };
        let after = client.put("z", "").await.unwrap().log_time;
        assert!((before..after).contains(&receipt.unwrap().log_time), "{method}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_never_skips_a_write_that_follows_its_start() {
    let cluster = start(ClusterOptions::of(1, 2, &[])).await;
    let starting = |after| WatchRequest { after, ..WatchRequest::default() };
    for after in [now() + 3_600 * SECOND, u64::MAX] {
        let refused = call(&cluster, 1, &starting(after)).await.unwrap_err();
        assert_eq!(failure(&refused).reason(), Reason::TimeAhead);
    }
    // The client's clock is slightly fast.
    let mut watcher = Watcher::open(&cluster, 1, starting(now() + SECOND * 3 / 2)).await;
    cluster.client().put("key", "").await.unwrap();
    assert_eq!(keys(&watcher.take(1).await), ["key"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_until_now_may_start_after_the_last_write() {
    let cluster = start(ClusterOptions::of(1, 1, &[])).await;
    let after = cluster.client().put("key", "").await.unwrap().log_time + 1;
    assert_eq!(kvctl(&cluster, &format!("watch --after {after} --until now"), 0), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_outlasts_the_retention_through_a_merge_with_an_idle_shard() {
    let cluster = start(ClusterOptions::of(1, 2, &[])).await;
    kvctl(&cluster, "keyspace alter default --retention 16s", 0);
    let (client, busy) = (cluster.client(), key_in(1, 2, "busy"));
    let mut watcher = Watcher::open(&cluster, 1, WatchRequest::default()).await;
    let first = client.put(busy.clone(), "").await.unwrap().log_time;
    watcher.take(1).await;
    // Long enough for the idle shard's position to matter, which nothing else advances.
    while now() < first + 6 * SECOND {
        let _ = tokio::time::timeout(Duration::from_millis(100), watcher.next()).await;
    }
    let request = watcher.request.clone();
    drop(watcher);
    kvctl(&cluster, "shard merge 1", 0);
    until_async("the first write is trimmed", TIMEOUT, || async {
        let refused = client.get(busy.clone()).at(first - 1).await.err()?;
        (refused.reason() == Some(Reason::Compacted)).then_some(())
    })
    .await;
    client.put("missed", "").await.unwrap();
    assert_eq!(keys(&Watcher::open(&cluster, 1, request).await.take(1).await), ["missed"]);
}
