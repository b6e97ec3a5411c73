//! The moves, splits and merges that a cluster starts by itself.

#![cfg(feature = "full")]

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use quorate_client::Client;
use quorate_proto::v1::{DiskLevel, WatchRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::disks::SmallDisk;
use quorate_tests::needs::{Need, met};
use quorate_tests::{Cluster, ClusterOptions, until_async};

use crate::cluster::membership::{is_whole, kvctl, map_where, start};
use crate::watch::watcher::{Watcher, keys};

/// Sends 200 requests a second for uniformly chosen keys, a tenth of them puts. None may fail.
async fn uniform_load(client: &Client) {
    let mut ticks = tokio::time::interval(Duration::from_millis(5));
    let numbers = stream::poll_fn(|context| ticks.poll_tick(context).map(Some)).enumerate();
    let request = |(number, _): (usize, _)| async move {
        let key = format!("key-{}", number % 1_999);
        match number % 10 {
            0 => drop(client.put(key, vec![b'v'; 1_024]).await.expect("a put")),
            _ => drop(client.get(key).await.expect("a get")),
        }
    };
    numbers.for_each_concurrent(64, request).await;
}

/// Returns the gets and puts that each node has served.
fn served(cluster: &Cluster) -> Vec<f64> {
    let of_node = |id| {
        let (_, page) = cluster.page(id, "/metrics");
        let lines = page.lines().filter(|line| line.starts_with("quorate_requests_total{"));
        let lines = lines.filter(|line| line.contains("Get\"") || line.contains("Put\""));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
    };
    cluster.ids().into_iter().map(of_node).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn added_nodes_take_their_share_of_the_requests() {
    let mut cluster = start(3, 8, &[]).await;
    let client = cluster.client();
    let growth = async {
        for _ in 0..3 {
            cluster.join().await;
        }
        let (began, mut before) = (Instant::now(), served(&cluster));
        let mut windows = tokio::time::interval(Duration::from_secs(15));
        loop {
            windows.tick().await;
            let now = served(&cluster);
            let counts = Vec::from_iter(now.iter().zip(&before).map(|(now, before)| now - before));
            let mean = counts.iter().sum::<f64>() / 6.0;
            if mean > 400.0 && counts.iter().all(|it| (0.3..=1.3).contains(&(it / mean))) {
                break;
            }
            assert!(began.elapsed() < Duration::from_secs(300), "the nodes serve {counts:?}");
            before = now;
        }
    };
    tokio::select! {
        () = uniform_load(&client) => unreachable!("the load outlasts the test"),
        () = growth => {}
    }
    let shards = cluster.newest_map().await.expect("a map").shards.len();
    assert!((10..=14).contains(&shards), "{shards} shards");
    is_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drained_queue_merges_under_its_watch_and_its_writers() {
    let cluster = start(4, 1, &["--shard-split-bytes=256KiB"]).await;
    kvctl(&cluster, "keyspace create jobs --partition range --split-at m --retention 1h", 0);
    let (client, jobs) = (cluster.client(), cluster.client().keyspace("jobs"));
    let request = WatchRequest { keyspace: "jobs".into(), ordered: true, ..Default::default() };
    let mut watcher = Watcher::open(&cluster, 4, request).await;
    let count = async || {
        let map = client.map().await.expect("a map");
        map.shards_in(map.keyspace_named("jobs").expect("it exists").id).len()
    };
    let mut written = Vec::from_iter((0..200).map(|number| format!("job/{number:03}")));
    for key in &written {
        jobs.put(key.clone(), vec![b'v'; 8 << 10]).await.expect("a put");
    }
    until_async("the queue is split", TIMEOUT, async || (count().await >= 8).then_some(())).await;
    for key in written.clone() {
        jobs.delete(key.clone()).await.expect("a delete");
        written.push(key);
    }

    // Deletes of absent keys reach every shard, and leave it empty.
    let deletes = Cell::new(0);
    let writer = async {
        loop {
            jobs.delete(written[deletes.get() % 200].clone()).await.expect("a delete");
            deletes.set(deletes.get() + 7);
        }
    };
    let minute = Duration::from_secs(60);
    tokio::select! {
        () = writer => {}
        () = until_async("merges", minute, async || (count().await == 2).then_some(())) => {}
    }
    jobs.put("job/last", "v").await.expect("a put");
    written.push("job/last".into());
    assert_eq!(keys(&watcher.take(written.len()).await), written);
    is_whole(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_leave_a_disk_before_it_reaches_its_reserve() {
    if !met("replicas_leave_a_disk", Need::LoopMount) {
        return;
    }
    const MIB: u64 = 1 << 20;
    let small = SmallDisk::new(700 * MIB);
    let mut cluster = Cluster::prepare(ClusterOptions::of(4, 8, &[]));
    cluster.set_data_dir(4, small.path().to_owned());
    cluster.start_all().await;
    let client = cluster.client();
    for number in 0..400 {
        client.put(format!("key-{number}"), vec![number as u8; 256 << 10]).await.expect("a put");
    }
    let held = |map: &quorate_proto::v1::ClusterMap| {
        map.shards.iter().filter(|shard| shard.has_voter_on(4)).count()
    };
    let before = held(&map_where(&cluster, "nothing moves", |_| true).await);
    // 256 MiB of this are the reserve.
    small.leave_free(262 * MIB);
    map_where(&cluster, "a replica has left", |map| held(map) < before).await;
    until_async("the disk has space", TIMEOUT, async || {
        let disk = cluster.status(4).await?.disk?;
        (disk.level() == DiskLevel::Ok && disk.free_bytes + disk.reusable_bytes > 265 * MIB)
            .then_some(())
    })
    .await;
    assert!(kvctl(&cluster, "events", 0).contains("from n4 to"));
}
