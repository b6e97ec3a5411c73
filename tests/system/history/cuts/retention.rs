//! Trimming by age, by size and for the disk reserve.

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
#[ignore = "full tier"]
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
#[ignore = "full tier"]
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
#[ignore = "full tier"]
async fn a_disk_at_its_reserve_gives_up_its_history() {
    if !met("a_disk_at_its_reserve_gives_up_its_history", Need::LoopMount) {
        return;
    }
    let disk = SmallDisk::new(420 << 20);
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[RETAIN]));
    cluster.set_data_dir(1, disk.path().to_owned());
    cluster.start_all().await;
    let at = cut(&cluster, 1, false).await.unwrap();
    put(&cluster, "key", "new").await;
    assert!(!get(&cluster, 1, "key", at).await.unwrap().found);
    disk.leave_free(128 << 20);
    wait_compacted(&cluster, at).await;
    assert_eq!(get(&cluster, 1, "key", FRESH).await.unwrap().value, "new");
}
