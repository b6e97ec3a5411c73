//! Keys that are due together expire even if they exceed the burst of `--expiry-rate`.
//! `kvbench expiry` measures how long that takes, and what it costs other writes.

#![cfg(feature = "full")]

use std::time::{Duration, Instant};

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::key_in;
use quorate_tests::{Cluster, ClusterOptions, until_async};

const SHARDS: u32 = 6;
const BATCHES: u64 = 60;
const BATCH_KEYS: u64 = 100;

#[tokio::test(flavor = "multi_thread")]
async fn thousands_of_keys_that_are_due_together_expire() {
    let cluster = Cluster::start(ClusterOptions::of(3, SHARDS, &["--expiry-rate", "500"])).await;
    let (client, deadline) = (cluster.client(), Instant::now() + Duration::from_secs(10));
    client.put("mass-kept", "x").await.expect("a put");
    for number in 0..BATCHES {
        let ttl = deadline.saturating_duration_since(Instant::now()).max(Duration::from_secs(1));
        let (shard, mut batch) = (number % u64::from(SHARDS) + 1, client.batch());
        for key in 0..BATCH_KEYS {
            let key = key_in(shard, SHARDS, &format!("mass-{number}-{key}"));
            batch = batch.put_with_ttl(key, "x", ttl);
        }
        batch.timeout(TIMEOUT).await.expect("a batch");
    }
    until_async("only the key without a TTL is left", 2 * TIMEOUT, || async {
        (client.scan().count().await.ok()? == 1).then_some(())
    })
    .await;
    assert!(client.get("mass-kept").await.expect("a get").found);
}
