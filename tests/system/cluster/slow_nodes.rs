//! Leaders leave a node that is slow for any reason, and stay where they are if no node is better.

use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_harness::links::Link;
use quorate_proto::v1::PutRequest;
use quorate_testkit::cgroups::{Cgroup, Limit};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::raw::within;
use quorate_tests::{Cluster, ClusterOptions, slots, until, until_async};

use super::leader_eviction::{
    EVICTIONS, MOVED, SHARDS, leaders_are_preferred, leaders_leave, with_proxies, with_slow_disks,
};
use super::membership::{kvctl, will_say};
use crate::ops::metrics::total;

const SLOW: &str = "quorate_node_slow";

pub(super) fn set_links_of(cluster: &Cluster, node: u64, link: Link) {
    let peers = cluster.ids().into_iter().filter(|id| *id != node);
    let links = Vec::from_iter(peers.flat_map(|peer| [(node, peer), (peer, node)]));
    cluster.links().set_all(&links, link);
}

pub(super) fn delayed(millis: u64, bytes_per_second: u64) -> Link {
    Link::Slow { delay: Duration::from_millis(millis), jitter: Duration::ZERO, bytes_per_second }
}

/// Writes 16 keys at once through a node, and returns how many failed.
async fn put_all(cluster: &Cluster, node: u64, bytes: usize) -> usize {
    let puts = (0..16).map(async |number| {
        let (key, value) = (format!("key{number}").into(), vec![0; bytes].into());
        let put = within(Duration::from_secs(3), PutRequest { key, value, ..Default::default() });
        cluster.kv(node).put(put).await
    });
    join_all(puts).await.iter().filter(|it| it.is_err()).count()
}

async fn load(cluster: &Cluster, node: u64, bytes: usize, period: Duration) {
    let started = Instant::now();
    while started.elapsed() < period {
        put_all(cluster, node, bytes).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn even_a_pinned_leader_leaves_a_node_that_loses_large_packets() {
    let cluster = with_proxies(ClusterOptions::of(3, SHARDS, &[])).await;
    kvctl(&cluster, "node label 1 role=lead", 0);
    kvctl(&cluster, "keyspace create pinned --shards 1 --leaders role=lead", 0);
    let pinned = u64::from(SHARDS) + 1;
    let is_led = async |by_n1| (cluster.leader(pinned).await == 1) == by_n1;
    until_async("n1 leads", TIMEOUT, || async { is_led(true).await.then_some(()) }).await;

    set_links_of(&cluster, 1, Link::SmallPackets);
    // Entries that n1 cannot deliver keep an ordinary transfer from finishing.
    until_async("the writes succeed", TIMEOUT, || async {
        (put_all(&cluster, 2, 2_000).await == 0).then_some(())
    })
    .await;
    until_async("n1 does not lead", TIMEOUT, || async { is_led(false).await.then_some(()) }).await;
    will_say(&cluster, "status", &format!("(its messages are late or lost){MOVED}"));
    assert_eq!((cluster.is_serving(1), cluster.metric(1, SLOW)), (false, 1.0));

    cluster.links().heal();
    until("n1 serves", TIMEOUT, || cluster.is_serving(1).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn leaders_leave_both_ends_of_a_slow_link_and_return() {
    let cluster = with_proxies(ClusterOptions::of(3, SHARDS, &[])).await;
    cluster.links().set_all(&[(1, 2), (2, 1)], delayed(400, 4 << 20));
    leaders_leave(&cluster, &[1, 2]).await;
    will_say(&cluster, "status", &format!("has a slow link to n2{MOVED}"));
    cluster.links().heal();
    leaders_are_preferred(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn leaders_leave_a_node_whose_reads_are_slow() {
    if !met("leaders_leave_a_node_whose_reads_are_slow", Need::Fuse) {
        return;
    }
    let cluster = with_slow_disks().await;
    cluster.slow_disk(1).set_read(Duration::from_secs(1));
    leaders_leave(&cluster, &[1]).await;
    will_say(&cluster, "status", &format!("reads its disk too slowly){MOVED}"));
    assert!(cluster.is_serving(1));
    assert_eq!(put_all(&cluster, 1, 2_000).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn leaders_leave_a_node_that_is_short_of_cpu_time() {
    if !met("leaders_leave_a_node_that_is_short_of_cpu_time", Need::ControlGroups) {
        return;
    }
    slots::run_alone();
    let cluster = with_proxies(ClusterOptions::of(3, SHARDS, &[])).await;
    let [quota, period] = [3, 100].map(Duration::from_millis);
    let limit = Cgroup::new(cluster.pid(1), Limit::Cpu { quota, period }).unwrap();
    let names_the_cause = || async {
        let (status, why) = cluster.page(1, "/servingz");
        (status == 503 && why.contains("almost no CPU time")).then_some(())
    };
    tokio::select! {
        () = load(&cluster, 2, 2_000, Duration::MAX) => {}
        () = async {
            leaders_leave(&cluster, &[1]).await;
            until_async("its probe names the cause", TIMEOUT, names_the_cause).await;
        } => {}
    }
    drop(limit);
    until("n1 serves", TIMEOUT, || cluster.is_serving(1).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_node_that_freezes_repeatedly_is_named_and_gets_no_leader_back() {
    let cluster = with_proxies(ClusterOptions::of(3, SHARDS, &[])).await;
    for _ in 0..2 {
        leaders_are_preferred(&cluster).await;
        cluster.pause(1);
        load(&cluster, 2, 2_000, Duration::from_secs(3)).await;
        cluster.resume(1);
        until("n1 knows", TIMEOUT, || (cluster.metric(1, SLOW) == 1.0).then_some(()));
    }
    will_say(&cluster, "status", "n1 recently had a cut link or was slow");
    // After the first freeze, the leaders returned sooner than this.
    load(&cluster, 2, 2_000, Duration::from_secs(14)).await;
    assert!(cluster.leaders().await.values().all(|leader| *leader != 1));
    leaders_are_preferred(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn distance_and_overload_move_no_leader() {
    slots::run_alone();
    let cluster = with_proxies(ClusterOptions::of(3, SHARDS, &[])).await;
    leaders_are_preferred(&cluster).await;
    let period = Duration::from_secs(8);
    load(&cluster, 2, 256 << 10, period).await;
    for (nodes, link, loaded) in [
        (1, delayed(75, 4 << 20), 2..=2),
        (3, delayed(150, 4 << 20), 2..=2),
        // If only one node saturated its links, they could be narrower than those of the others.
        (3, delayed(0, 1 << 20), 1..=3),
    ] {
        (1..=nodes).for_each(|node| set_links_of(&cluster, node, link));
        join_all(loaded.map(|node| load(&cluster, node, 64 << 10, period))).await;
        assert_eq!((total(&cluster, EVICTIONS), total(&cluster, SLOW)), (0.0, 0.0), "{link:?}");
    }
}
