//! A mirror under node failures, splits and outages of both clusters.

#![cfg(feature = "full")]

use quorate_tests::{Cluster, ClusterOptions};

use super::{Bank, assert_balanced, caught_up, fenced, follow, from, snapshot};
use crate::backup::support::{kvctl, kvctl_json, two_clusters};

async fn assert_exact([source, standby]: &[Cluster; 2], bank: &Bank) {
    bank.advance();
    caught_up(source, standby, "default").await;
    let status = kvctl_json(standby, "mirror status --timeout 60s");
    let rows = snapshot(&standby.client(), &status["standby_time"]).await;
    assert_eq!(rows, snapshot(&source.client(), &status["time"]).await);
    assert_balanced(&rows);
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoints_are_exact_through_kills_and_splits() {
    let start = || Cluster::start(ClusterOptions::of(3, 2, &[]));
    let mut clusters: [Cluster; 2] = tokio::join!(start(), start()).into();
    kvctl(&clusters[0], "keyspace alter default --retention 1h");
    let bank = Bank::open(&[&clusters[0]]);
    let mirror = follow(&clusters[0], &clusters[1], "");
    for side in 0..2 {
        let shard = clusters[side].client().map().await.unwrap().shards[0].id;
        kvctl(&clusters[side], &format!("shard split {shard}"));
        assert_exact(&clusters, &bank).await;
        let leader = clusters[side].leader(0).await;
        clusters[side].kill(leader);
        assert_exact(&clusters, &bank).await;
        clusters[side].start_all().await;
    }
    let [source, standby] = &clusters;
    kvctl(standby, &from(source, "switchover"));
    assert!(!fenced(mirror).contains("copying again"));
    bank.close(&standby.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_waits_out_an_outage_and_notices_a_promotion_during_one() {
    let mut clusters: [Cluster; 2] = two_clusters().await.into();
    kvctl(&clusters[0], "keyspace alter default --retention 1h");
    let bank = Bank::open(&[&clusters[0]]);
    let mut mirror = follow(&clusters[0], &clusters[1], "--timeout 2s");
    for (side, name) in ["source", "standby"].into_iter().enumerate() {
        clusters[side].kill_all();
        mirror.line(&[&format!("waiting for the {name}")]);
        clusters[side].start_all().await;
        mirror.line(&["resumed"]);
        assert_exact(&clusters, &bank).await;
    }
    clusters[0].kill_all();
    kvctl(&clusters[1], "mirror promote");
    fenced(mirror);
}
