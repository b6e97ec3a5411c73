//! The tests of lab 5A that use static shards.

use std::time::Duration;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::key_in;

use quorate_harness::links::Link;

use super::{SERVERS, partition, start};

const SHARDS: u32 = 12;

/// The first configuration can be read.
#[tokio::test(flavor = "multi_thread")]
async fn test_init_query() {
    let cluster = start(SERVERS, SHARDS).await;
    for id in cluster.ids() {
        let client = cluster.client_of(&[id]);
        client.locate("a").await.expect("the map is there");
        let map = client.known_map().expect("it was fetched");
        assert_eq!(map.shards.len(), SHARDS as usize, "n{id}");
        assert!(map.epoch >= 1);
    }
}

/// A client finds the new leader when it is cut off from the old one.
#[tokio::test(flavor = "multi_thread")]
async fn test_static_one_shard_group() {
    let cluster = start(SERVERS, SHARDS).await;
    let client = cluster.client();
    let keys: Vec<String> =
        (1..=SHARDS).map(|shard| key_in(shard.into(), SHARDS, "static")).collect();
    for key in &keys {
        client.put(key.clone(), key.clone()).await.expect("a put");
    }
    let leader = cluster.leader(1).await;
    partition(&cluster, &[leader], true, Link::Open);
    for key in &keys {
        let got = client.get(key.clone()).timeout(TIMEOUT).await.expect("a read");
        assert_eq!(got.value, key.as_bytes());
    }
    cluster.links().heal();
    cluster.wait_ready().await;
}

/// Every key is there after all servers have ended and come back.
#[tokio::test(flavor = "multi_thread")]
async fn test_shutdown() {
    let mut cluster = start(3, SHARDS).await;
    let client = cluster.client();
    let keys: Vec<String> =
        (1..=SHARDS).map(|shard| key_in(shard.into(), SHARDS, "shutdown")).collect();
    for key in &keys {
        client.put(key.clone(), key.clone()).await.expect("a put");
    }
    cluster.kill_all();
    let gone = client.get("any").timeout(Duration::from_secs(1)).await;
    assert!(gone.is_err(), "no server is there");
    cluster.start_all().await;
    for key in &keys {
        let got = client.get(key.clone()).timeout(TIMEOUT).await.expect("a read");
        assert_eq!(got.value, key.as_bytes());
    }
}
