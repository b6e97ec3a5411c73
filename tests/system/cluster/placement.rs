//! Placement across zones, and what real nodes report about it and about their disks.

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::{Cluster, ClusterOptions, until, until_async};

use crate::cluster::membership::{KEYS, kvctl, map_where, start, will_say};

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_survives_the_loss_of_its_largest_zone() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(5, 3, &[]));
    for (id, zone) in (1..).zip("abcaa".chars()) {
        cluster.start_node_with(id, &["--locality", &format!("zone={zone}")]);
    }
    cluster.wait_ready().await;
    fill(&cluster.client(), "before", KEYS).await;
    map_where(&cluster, "three meta voters", |map| map.meta_replicas.len() == 3).await;
    will_say(&cluster, "status", "survives the loss of any one of these zones: a, b, c");
    cluster.settle().await.expect("the moves end");
    cluster.kill_together(&[1, 4, 5]);
    kvctl(&cluster, "balance off", 0);
    check(&cluster.client(), "before", KEYS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn zone_risk_is_reported_until_it_is_fixed() {
    let cluster = start(4, 4, &[]).await;
    kvctl(&cluster, "balance off", 0);
    for (id, zone) in (1..).zip("aabc".chars()) {
        kvctl(&cluster, &format!("node label {id} zone={zone}"), 0);
    }
    let at_risk = || cluster.metric(1, "quorate_groups_at_zone_risk");
    until("the gauge rises", TIMEOUT, || (at_risk() > 1.0).then_some(()));
    assert_eq!(cluster.metric(1, "quorate_node_failures_tolerated"), 1.0);
    will_say(&cluster, "status", "cause: balancing is off");
    kvctl(&cluster, "balance now", 0);
    until("the gauge falls", TIMEOUT, || (at_risk() == 0.0).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn disk_usage_includes_the_log() {
    let cluster = start(1, 1, &["--log-store=file"]).await;
    cluster.client().put("large", vec![7; 512 << 10]).timeout(TIMEOUT).await.expect("a put");
    let size = |name: &str| -> u64 {
        let files = std::fs::read_dir(cluster.node(1).data.join(name)).expect("a directory");
        files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len())).sum()
    };
    until_async("the reported size is that of the files", TIMEOUT, || async {
        let used = cluster.status(1).await?.disk?.used_bytes;
        (used.abs_diff(size("sled") + size("log")) < 128 << 10).then_some(())
    })
    .await;
}
