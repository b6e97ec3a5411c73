//! Real nodes keep each keyspace where its placement says, through changes and failures.

#![cfg(feature = "full")]

use std::collections::BTreeSet;

use quorate_proto::v1::{ClusterMap, MapShard};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::{Cluster, ClusterOptions, until, until_async};

use crate::cluster::membership::{kvctl, map_where, says, will_say};

const KEYS: u32 = 10;

/// Starts one node in each of `regions`.
async fn start_in(regions: &[&str], arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::of(regions.len() as u64, 1, arguments));
    for (id, region) in (1..).zip(regions) {
        cluster.start_node_with(id, &["--locality", &format!("region={region}")]);
    }
    cluster.wait_ready().await;
    cluster
}

/// Returns whether the shard has exactly these voters and read replicas.
fn is_on(shard: &MapShard, voters: &[u64], readers: &[u64]) -> bool {
    let nodes = |reader| -> BTreeSet<u64> {
        shard.replicas.iter().filter(|it| it.reader == reader).map(|it| it.node_id).collect()
    };
    shard.is_settled() && nodes(false).iter().eq(voters) && nodes(true).iter().eq(readers)
}

/// Waits until the first shard of the named keyspace is on these nodes, and returns its id.
async fn placed(cluster: &Cluster, voters: &[u64], readers: &[u64]) -> u64 {
    let what = format!("voters on {voters:?} and read replicas on {readers:?}");
    let holds =
        |map: &ClusterMap| map.keyspace_shards.first().is_some_and(|it| is_on(it, voters, readers));
    map_where(cluster, &what, holds).await.keyspace_shards[0].id
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pinned_partition_follows_its_placement() {
    let cluster = start_in(&["eu", "eu", "eu", "us"], &[]).await;
    let create = "keyspace create users --partition list --list eu=de --list us=us \
                  --place eu:region=eu --place us:region=us";
    says(&cluster, create, 5, "partition us of keyspace users needs 3 replicas");
    kvctl(&cluster, &format!("{create} --replicas us:1"), 0);
    let shard = placed(&cluster, &[1, 2, 3], &[]).await;
    let users = cluster.client().keyspace("users");
    fill(&users, "de/", KEYS).await;
    says(&cluster, "node decommission 3", 5, "on nodes with region=eu, but only n1 n2");

    kvctl(&cluster, "keyspace alter users --place eu:region=us --replicas eu:1", 0);
    placed(&cluster, &[4], &[]).await;
    until_async("only n4 stores the partition", TIMEOUT, || async {
        let mut holders = cluster.statuses().await;
        holders.retain(|_, status| status.replicas.iter().any(|it| it.shard == shard));
        holders.into_keys().eq([4]).then_some(())
    })
    .await;

    kvctl(&cluster, "node label 3 region=us", 0);
    kvctl(&cluster, "node decommission 4", 0);
    let map = map_where(&cluster, "n4 has left", |map| map.nodes[3].is_gone()).await;
    assert!(map.keyspace_shards.iter().all(|shard| is_on(shard, &[3], &[])), "{map:?}");
    check(&users, "de/", KEYS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_is_stuck_until_a_node_has_the_required_labels() {
    let mut cluster = start_in(&["eu", "eu", "eu", "us"], &["--repair-after=1s"]).await;
    kvctl(&cluster, "keyspace create users --shards 1 --place region=eu", 0);
    let users = cluster.client().keyspace("users");
    fill(&users, "user", KEYS).await;
    cluster.kill(3);
    will_say(
        &cluster,
        "moves",
        "is stuck: keyspace users needs 3 replicas on nodes with region=eu",
    );
    placed(&cluster, &[1, 2, 3], &[]).await;

    kvctl(&cluster, "node label 4 region=eu", 0);
    let shard = placed(&cluster, &[1, 2, 4], &[]).await;
    check(&users, "user", KEYS).await;
    map_where(&cluster, "n3 holds nothing", |map| {
        map.groups().flat_map(|(_, replicas)| replicas).all(|it| it.node_id != 3)
    })
    .await;
    says(&cluster, "verify", 0, &format!("{shard}\tn1 sound, n2 sound, n4 sound"));
}

#[tokio::test(flavor = "multi_thread")]
async fn read_replicas_return_after_a_split_and_a_lost_node() {
    let mut cluster = start_in(&["eu", "eu", "eu", "us"], &["--repair-after=2s"]).await;
    kvctl(&cluster, "keyspace create users --shards 1 --place region=eu --readers region=us:1", 0);
    let users = cluster.client().keyspace("users");
    fill(&users, "user", KEYS).await;
    let shard = placed(&cluster, &[1, 2, 3], &[4]).await;
    says(&cluster, &format!("transfer {shard} 4"), 2, "that votes");

    let both_have_one = |map: &ClusterMap| {
        map.keyspace_shards.iter().filter(|shard| is_on(shard, &[1, 2, 3], &[4])).count() == 2
    };
    kvctl(&cluster, &format!("shard split {shard}"), 0);
    map_where(&cluster, "both children have a read replica", both_have_one).await;

    let wait_misplaced = |cluster: &Cluster, count| {
        let misplaced = || cluster.metric(1, "quorate_shards_misplaced");
        until("the gauge", TIMEOUT, || (misplaced() == count).then_some(()));
    };
    cluster.kill(4);
    wait_misplaced(&cluster, 2.0);
    will_say(&cluster, "moves", "1 read replica on nodes with region=us, but n4 is unreachable");
    cluster.start_node_with(4, &["--locality", "region=us"]);
    map_where(&cluster, "the read replicas are rebuilt", both_have_one).await;
    wait_misplaced(&cluster, 0.0);
    says(&cluster, "verify", 0, "n1 sound, n2 sound, n3 sound, n4 sound");
    check(&users, "user", KEYS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_follows_the_leader_labels() {
    let cluster = start_in(&["eu", "eu", "eu", "us"], &[]).await;
    kvctl(&cluster, "keyspace create users --shards 1 --place region=eu", 0);
    let shard = placed(&cluster, &[1, 2, 3], &[]).await;
    kvctl(&cluster, "keyspace alter users --clear place --leaders region=us", 0);
    until_async("n4 leads", TIMEOUT, || async { (cluster.leader(shard).await == 4).then_some(()) })
        .await;
}
