//! The rates at which splits copy their rows.

#![cfg(feature = "full")]

use std::time::Instant;

use quorate_tests::{Cluster, ClusterOptions, Exit};

use crate::cluster::membership::{kvctl, map_where};

/// Starts one node that copies 1 MiB a second and never splits by itself, with `mib` of values.
async fn filled(shards: u32, mib: u32) -> Cluster {
    let flags = ["--move-rate=1MiB", "--shard-split-load=0"];
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, shards, &flags));
    cluster.start_node_with(1, &["--shard-split-bytes=0B"]);
    cluster.wait_ready().await;
    let client = cluster.client();
    for number in 0..mib * 16 {
        client.put(format!("key-{number}"), vec![number as u8; 64 << 10]).await.expect("a put");
    }
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn the_splits_of_a_node_share_the_move_rate() {
    const MIB: u32 = 12;
    let (cluster, begun) = (filled(4, MIB).await, Instant::now());
    for shard in 1..=4 {
        kvctl(&cluster, &format!("shard split {shard} --no-wait"), 0);
    }
    map_where(&cluster, "all are split", |map| map.shards.len() == 8).await;
    assert!(begun.elapsed().as_secs() >= u64::from(MIB - 2), "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shard_far_above_its_limit_is_split_faster_than_the_move_rate() {
    const MIB: u32 = 48;
    let mut cluster = filled(1, MIB).await;
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.start_node_with(1, &["--shard-split-bytes=28MiB"]);
    cluster.wait_ready().await;
    let begun = Instant::now();
    map_where(&cluster, "it is split", |map| map.shards.len() == 2).await;
    assert!(begun.elapsed().as_secs() < u64::from(MIB - 2), "{:?}", begun.elapsed());
}
