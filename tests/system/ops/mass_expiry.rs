//! Measures how soon keys expire, and what a mass expiry costs other writes.
//!
//! `QUORATE_EXPIRY_KEYS` sets the number of keys. It also enforces the targets exactly, which needs
//! release binaries and an idle machine. Without it, the limits allow for a busy one.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::join_all;
use futures::{StreamExt, stream};
use quorate_client::Client;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::key_in;
use quorate_tests::{Cluster, ClusterOptions};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep, sleep_until};

use super::metrics::total;

const SHARDS: u32 = 6;
const KEYS_DEFAULT: u64 = 6_000;
const BATCH_KEYS: u64 = 100;
const WRITERS: u32 = 8;
const BASELINE: Duration = Duration::from_secs(5);

/// Returns how long after its deadline a key was first read as absent.
async fn expiry_delay(client: &Client, number: u32) -> Duration {
    let key = format!("single-{number}");
    let ttl = Duration::from_secs(3) + Duration::from_millis(37) * number;
    client.put(key.clone(), "x").ttl(ttl).await.expect("a put");
    let stored = client.get(key.clone()).await.expect("a get");
    assert!(stored.found, "{key} expired at once");
    let deadline = UNIX_EPOCH + Duration::from_millis(stored.expires_at_ms);
    sleep(deadline.duration_since(SystemTime::now()).unwrap_or_default()).await;
    while client.get(key.clone()).await.expect("a get").found {
        assert!(SystemTime::now() < deadline + TIMEOUT, "{key} does not expire");
        sleep(Duration::from_millis(2)).await;
    }
    deadline.elapsed().unwrap_or_default()
}

/// Writes keys that all expire at `deadline`.
async fn load(client: &Client, keys: u64, deadline: Instant) {
    let write = |number: u64| async move {
        let ttl = (deadline - Instant::now()).max(Duration::from_secs(1));
        let (shard, mut batch) = (number % u64::from(SHARDS) + 1, client.batch());
        for key in number * BATCH_KEYS..keys.min((number + 1) * BATCH_KEYS) {
            let key = key_in(shard, SHARDS, &format!("mass-{key}"));
            batch = batch.put_with_ttl(key, vec![b'x'; 100], ttl);
        }
        batch.timeout(TIMEOUT).await.expect("a batch");
    };
    stream::iter(0..keys.div_ceil(BATCH_KEYS)).for_each_concurrent(8, write).await;
}

/// Returns the 99th percentile of the latency of puts until `end` completes.
async fn put_p99(client: &Client, end: impl Future<Output = ()>) -> Duration {
    let (stop, running) = tokio::sync::watch::channel(());
    let spawn = |writer| {
        let (client, running) = (client.clone(), running.clone());
        tokio::spawn(async move {
            let mut latencies = Vec::new();
            while running.has_changed().is_ok() {
                let (key, began) = (format!("{writer}-{}", latencies.len() % 100), Instant::now());
                client.put(key, vec![b'x'; 100]).await.expect("a put");
                latencies.push(began.elapsed());
            }
            latencies
        })
    };
    let writers: Vec<_> = (0..WRITERS).map(spawn).collect();
    end.await;
    drop(stop);
    let results = join_all(writers).await.into_iter();
    let mut latencies: Vec<_> = results.flat_map(|it| it.expect("a writer")).collect();
    latencies.sort_unstable();
    latencies[latencies.len() * 99 / 100]
}

/// Waits until the count of expired keys is complete, or has stalled: it misses the keys whose
/// leader changed while they were deleted.
async fn until_expired(cluster: &Cluster, expected: f64) {
    let (mut last, mut moved) = (0.0, Instant::now());
    while last < expected && moved.elapsed() < TIMEOUT {
        sleep(Duration::from_millis(500)).await;
        let expired = block_in_place(|| total(cluster, "quorate_expired_keys_total"));
        if expired > last {
            (last, moved) = (expired, Instant::now());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn keys_expire_promptly_and_a_mass_expiry_spares_other_writes() {
    let given = std::env::var("QUORATE_EXPIRY_KEYS").ok().map(|it| it.parse().expect("a number"));
    let (keys, slack) = given.map_or((KEYS_DEFAULT, 10), |keys| (keys, 1));
    // A lower rate makes the few keys exceed the burst too.
    let rate: &[&str] = if given.is_some() { &[] } else { &["--expiry-rate", "500"] };
    let arguments = [&["--memory", "1GiB"], rate].concat();
    let cluster = Cluster::start(ClusterOptions::of(3, SHARDS, &arguments)).await;
    let client = cluster.client();

    let mut delays = join_all((0..50).map(|number| expiry_delay(&client, number))).await;
    delays.sort_unstable();
    let (median, longest) = (delays[delays.len() / 2], delays[delays.len() - 1]);
    eprintln!("single keys: gone after {median:.1?} (median), {longest:.1?} (maximum)");

    // A trial shows how long the load will take. Checkpoints slow the real one down.
    let began = Instant::now();
    load(&client, keys / 5, began + Duration::from_secs(86_400)).await;
    let deadline = Instant::now() + began.elapsed() * 20 + BASELINE * 2;
    load(&client, keys, deadline).await;
    let is_in_time = Instant::now() + BASELINE <= deadline;
    assert!(is_in_time || given.is_none(), "the load left no time for the baseline");
    sleep_until(deadline - BASELINE).await;
    let before = put_p99(&client, sleep(BASELINE)).await;
    let during = put_p99(&client, until_expired(&cluster, keys as f64 + delays.len() as f64)).await;
    let took = deadline.elapsed();
    eprintln!(
        "{keys} keys: gone after {took:.1?}; put p99 {before:.1?} before, {during:.1?} during"
    );

    let left = block_in_place(|| cluster.kvctl(&["scan", "mass-", "--limit", "1"]));
    assert!(left.status.success() && left.stdout.is_empty(), "{left:?}");
    assert!(longest <= Duration::from_millis(200) * slack, "{delays:?}");
    assert!(during <= before * 2 * slack, "p99 rose from {before:?} to {during:?}");
}
