//! Trimming by age, by size and for the disk reserve.

#![cfg(feature = "full")]

use std::time::Instant;

use futures::future::join_all;
use quorate_tests::disks::SmallDisk;
use quorate_tests::needs::{Need, met};

use super::*;

async fn wait_compacted(cluster: &Cluster, at: u64) -> Failure {
    let refused = || async { get(cluster, 1, "key", at).await.err() };
    let refused = until_async("the time is compacted", TIMEOUT, refused).await;
    assert_eq!(refused.reason(), Reason::Compacted);
    refused
}

#[tokio::test(flavor = "multi_thread")]
async fn trimming_under_a_reader_is_an_error() {
    let cluster = start(1, 1, &[]).await;
    kvctl(&cluster, "keyspace alter default --retention 1s", 0);
    put(&cluster, "first", "old").await;
    put(&cluster, "key", "old").await;
    let mut request = scan_request(FRESH, 1);
    let at = page(&cluster, 1, &mut request).await.unwrap().receipts[0].log_time;
    let (started, replaced) = (Instant::now(), put(&cluster, "key", "new").await);
    assert_eq!(wait_compacted(&cluster, at).await.log_time, replaced);
    assert!(started.elapsed() >= Duration::from_millis(990));
    assert_eq!(page(&cluster, 1, &mut request).await.unwrap_err().reason(), Reason::Compacted);

    assert_eq!(scan(&cluster, 1, scan_request(replaced, 0)).await, ["old", "new"]);
    wait_for_total(&cluster, "history_bytes", |bytes| bytes == 0.0).await;
    assert_eq!(total(&cluster, "history_early_trims_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_size_limit_trims_the_history_and_no_retention_deletes_it() {
    let cluster = start(3, 1, &[]).await;
    kvctl(&cluster, "keyspace alter default --retention-bytes 64KiB", 0);
    let first = put(&cluster, "key", "first").await;
    for _ in 0..10 {
        join_all((0..16).map(|_| put_many(&cluster, "hot", 100))).await;
    }
    let last = put(&cluster, "key", "last").await;
    wait_compacted(&cluster, first).await;
    wait_for_total(&cluster, "history_bytes", |bytes| (50e3..=65_536.0).contains(&bytes)).await;
    assert_eq!(get(&cluster, 2, "key", last - 1).await.unwrap().value, "first");
    assert!(total(&cluster, "history_early_trims_total") > 0.0);

    kvctl(&cluster, "keyspace alter default --retention 0s", 0);
    wait_for_total(&cluster, "history_bytes", |bytes| bytes == 0.0).await;
    assert_eq!(get(&cluster, 2, "key", last).await.unwrap_err().reason(), Reason::NotRecording);
    put(&cluster, "key", "unrecorded").await;
    kvctl(&cluster, "keyspace alter default --retention 1h", 0);
    assert_eq!(get(&cluster, 3, "key", FRESH).await.unwrap().value, "unrecorded");
    assert_eq!(get(&cluster, 3, "key", last).await.unwrap_err().reason(), Reason::Compacted);
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_at_its_reserve_gives_up_its_history() {
    if !met("a_disk_at_its_reserve_gives_up_its_history", Need::LoopMount) {
        return;
    }
    let disk = SmallDisk::new(800 << 20);
    let (cluster, at) = with_large_history(1, &disk).await;
    disk.leave_free(240 << 20);
    wait_compacted(&cluster, at).await;
    assert_eq!(get(&cluster, 1, "key", FRESH).await.unwrap().value, "new");
    put(&cluster, "key", "accepted again").await;
}

/// Starts a cluster whose first node is on `disk`. Returns a time before 100 MiB of history.
async fn with_large_history(nodes: u64, disk: &SmallDisk) -> (Cluster, u64) {
    let mut cluster = Cluster::prepare(ClusterOptions::of(nodes, 1, &[RETAIN]));
    cluster.set_data_dir(1, disk.path().to_owned());
    cluster.start_all().await;
    kvctl(&cluster, "keyspace alter default --retention-bytes 1GiB", 0);
    let at = cut(&cluster, 1, false).await.unwrap();
    for _ in 0..200 {
        put(&cluster, "key", &"v".repeat(512 << 10)).await;
    }
    put(&cluster, "key", "new").await;
    // A node that lags would get a snapshot, and later free the space of its old state.
    cluster.wait_converged().await;
    // A restart writes a checkpoint, after which the log has no space left to give back.
    (1..=nodes).for_each(|id| _ = cluster.stop(id));
    cluster.start_all().await;
    assert!(!get(&cluster, 1, "key", at).await.unwrap().found);
    (cluster, at)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_costs_history_only_once_the_majority_needs_it() {
    if !met("a_full_disk_costs_history", Need::LoopMount) {
        return;
    }
    let disk = SmallDisk::new(800 << 20);
    let (mut cluster, at) = with_large_history(3, &disk).await;
    kvctl(&cluster, "transfer 1 1", 0);
    disk.leave_free(240 << 20);
    // Longer than a node waits before it asks for a trim, or gets a leadership back.
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(15) {
        put(&cluster, "key", "newer").await;
        assert!(!get(&cluster, 2, "key", at).await.unwrap().found);
    }
    assert!(cluster.status(1).await.unwrap().disk.unwrap().writes_refused);
    assert!(cluster.leaders().await.values().all(|leader| *leader != 1));

    cluster.kill(3);
    let is_compacted = || async { get(&cluster, 2, "key", at).await.err() };
    let refused = until_async("a trim", TIMEOUT * 2, is_compacted).await;
    assert_eq!(refused.reason(), Reason::Compacted);
    put(&cluster, "key", "accepted again").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_does_not_trim_by_a_map_that_may_be_outdated() {
    let mut cluster = start(3, 1, &[]).await;
    kvctl(&cluster, "keyspace create one --shards 1 --replicas 1 --retention-bytes 4KiB", 0);
    let client = cluster.client().keyspace("one");
    let at = client.cut().await.unwrap().time;
    let (_, leader) = cluster.leaders().await.pop_last().unwrap();
    let others = Vec::from_iter((1..=3).filter(|id| *id != leader));
    client.put("key", "first").await.unwrap();
    cluster.kill_together(&others);
    let started = Instant::now();
    // The limit is exceeded only after the last confirmation of the map has expired.
    while started.elapsed() < Duration::from_secs(7) {
        if started.elapsed() > Duration::from_secs(3) {
            client.put("key", vec![0; 1_000]).timeout(TIMEOUT).await.unwrap();
        }
        assert!(!client.get("key").at(at).await.unwrap().found);
    }
    cluster.start_node(others[0]);
    let read = || async { client.get("key").at(at).await.err() };
    assert_eq!(until_async("a trim", TIMEOUT, read).await.reason(), Some(Reason::Compacted));
}
