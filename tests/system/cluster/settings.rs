//! Settings that the cluster stores for all its nodes.

use std::time::Instant;

use quorate_tests::{Cluster, ClusterOptions, Exit};

use super::membership::{holders, kvctl, map_where, says, start};

fn shows(cluster: &Cluster, row: &str) {
    says(cluster, "cluster settings --output tsv", 0, row);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_setting_overrides_the_node_at_once_and_until_it_is_unset() {
    let mut cluster = start(1, 1, &["--move-rate=32MiB"]).await;
    shows(&cluster, "move-rate\t32MiB\tn1\tflag\n");
    says(&cluster, "cluster set move-rate 1KiB", 2, "must be at least 1MiB");
    says(&cluster, "cluster set repair-after soon", 2, "expected a duration");
    says(&cluster, "cluster set move-rate 1GiB --dry-run --output table", 0, "dry run");
    shows(&cluster, "move-rate\t32MiB\tn1\tflag\n");

    says(&cluster, "cluster set move-rate 65536KiB", 0, "move-rate is 64MiB on every node");
    shows(&cluster, "move-rate\t64MiB\tn1\tcluster\nmove-rate-busy\t8MiB\tn1\tdefault");
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.start_all().await;
    says(&cluster, "cluster unset repair-after", 0, "each node uses its own value");
    shows(&cluster, "move-rate\t64MiB\tn1\tcluster\n");
    kvctl(&cluster, "cluster unset move-rate", 0);
    shows(&cluster, "move-rate\t32MiB\tn1\tflag\nmove-rate-busy\t4MiB\tn1\tdefault");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_stored_repair_delay_starts_a_repair_that_the_nodes_have_disabled() {
    let mut cluster = start(4, 4, &["--repair-after=0ms"]).await;
    map_where(&cluster, "a replica on n4", |map| holders(map).contains(&4)).await;
    cluster.kill(4);
    kvctl(&cluster, "cluster set repair-after 2s", 0);
    shows(&cluster, "repair-after\t2s\tn1 n2 n3\tcluster\n");
    shows(&cluster, "the settings of n4 are unknown");
    map_where(&cluster, "the repair", |map| holders(map) == [1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn stored_limits_split_a_shard_at_the_stored_rate() {
    const MIB: u32 = 6;
    let cluster = start(1, 1, &["--move-rate=1GiB"]).await;
    let client = cluster.client();
    for number in 0..MIB * 16 {
        client.put(format!("key-{number}"), vec![number as u8; 64 << 10]).await.expect("a put");
    }
    kvctl(&cluster, "cluster set move-rate 1MiB", 0);
    let begun = Instant::now();
    assert!(kvctl(&cluster, "cluster set repair-after 5M", 0).contains("means months"));
    kvctl(&cluster, &format!("cluster set shard-split-bytes {MIB}MiB"), 0);
    map_where(&cluster, "the split", |map| map.shards.len() == 2).await;
    assert!(begun.elapsed().as_secs() >= u64::from(MIB - 2), "{:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn an_older_cluster_stores_nothing() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[]));
    cluster.start_node_with(1, &["--feature-level", "7"]);
    cluster.wait_ready().await;
    says(&cluster, "cluster set repair-after 1h", 5, "require cluster version 8");
    says(&cluster, "node maintain 1 --for 1h", 5, "require cluster version 8");
}
