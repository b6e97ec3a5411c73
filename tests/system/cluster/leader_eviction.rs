//! Leaders leave the nodes that have a cut link or a slow disk, and return afterwards.

use std::time::{Duration, Instant};

use quorate_harness::links::Link;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{GetRequest, PutRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::raw::within;
use quorate_tests::{Cluster, ClusterOptions, Network, until, until_async};

use super::gossip::{all_see, are_alive};
use super::membership::{kvctl, will_say};
use crate::ops::metrics::total;

pub(super) const SHARDS: u32 = 5;
const SLOW_SYNC: Duration = Duration::from_millis(1_500);
pub(super) const EVICTIONS: &str = "quorate_leader_evictions_total";
pub(super) const MOVED: &str = "; leaders have moved to other nodes";

pub(super) async fn with_proxies(options: ClusterOptions) -> Cluster {
    let cluster = Cluster::start(ClusterOptions { network: Network::Proxies, ..options }).await;
    all_see(&cluster, "all alive", are_alive).await;
    cluster
}

pub(super) async fn with_slow_disks() -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, SHARDS, &[]));
    cluster.use_slow_disks().expect("FUSE");
    cluster.start_all().await;
    leaders_are_preferred(&cluster).await;
    cluster
}

pub(super) async fn leaders_leave(cluster: &Cluster, nodes: &[u64]) {
    let started = Instant::now();
    until_async("other nodes lead every group", TIMEOUT, || async {
        let others = cluster.leaders().await.into_values().filter(|it| !nodes.contains(it));
        (others.count() == SHARDS as usize + 1).then_some(())
    })
    .await;
    eprintln!("the leaders left {nodes:?} after {:?}", started.elapsed());
}

pub(super) async fn leaders_are_preferred(cluster: &Cluster) {
    for id in cluster.ids() {
        until_async("the preferred node leads", 2 * TIMEOUT, || async {
            let (leaders, preferred) = (cluster.leaders().await, cluster.preferred(id).await);
            preferred.iter().all(|group| leaders.get(group) == Some(&id)).then_some(())
        })
        .await;
    }
}

/// Makes `node` lead a group although its link to `peer` is cut. An earlier transfer would not
/// last.
pub async fn lead_across_cut(cluster: &Cluster, group: u64, node: u64, peer: u64) {
    until_cut(cluster, node, peer, true);
    // A transfer to the current leader would succeed at once, even if that is about to step down.
    until_async("another node leads", TIMEOUT, || async {
        cluster.leaders().await.get(&group).filter(|leader| **leader != node).map(drop)
    })
    .await;
    until_async("the transfer", TIMEOUT, || async {
        let output = cluster.kvctl(&["transfer", &group.to_string(), &format!("n{node}")]);
        output.status.success().then_some(())
    })
    .await;
}

fn until_cut(cluster: &Cluster, node: u64, peer: u64, is_cut: bool) {
    let link = format!("quorate_peer_link_cut{{peer=\"{peer}\"}}");
    let holds = || (cluster.metric(node, &link) == 1.0) == is_cut;
    until(&format!("{link} is {is_cut} on n{node}"), TIMEOUT, || holds().then_some(()));
}

/// Waits for more syncs on a node's disk, which an idle node makes as probes.
fn await_syncs(cluster: &Cluster, id: u64, count: u64) {
    let wanted = cluster.slow_disk(id).syncs() + count;
    until("the syncs", 2 * TIMEOUT, || (cluster.slow_disk(id).syncs() >= wanted).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_leave_both_ends_of_a_silent_link() {
    let cluster = with_proxies(ClusterOptions::of(3, SHARDS, &[])).await;
    let meta = cluster.leader(0).await;
    let other = meta % 3 + 1;
    kvctl(&cluster, &format!("transfer 1 n{other}"), 0);
    cluster.cut_link(meta, other);
    leaders_leave(&cluster, &[meta, other]).await;
    will_say(&cluster, "status", &format!("is cut off from n{other}"));
    will_say(&cluster, "status", MOVED);
    lead_across_cut(&cluster, 1, meta, other).await;
    will_say(&cluster, "status", "it still leads shard 1 (pinned");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn quiescent_leaders_of_five_nodes_leave_a_one_way_cut_and_return() {
    let cluster = with_proxies(ClusterOptions::of(5, SHARDS, &["--quiesce-after=1s"])).await;
    for (from, to) in [(1, 4), (3, 2)] {
        leaders_are_preferred(&cluster).await;
        cluster.cut_one_way(from, to);
        leaders_leave(&cluster, &[from, to]).await;
        cluster.links().heal();
    }
    leaders_are_preferred(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_flapping_link_moves_each_leader_once_and_no_pinned_one() {
    let cluster = with_proxies(ClusterOptions::of(3, SHARDS, &[])).await;
    kvctl(&cluster, "node label 2 role=lead", 0);
    kvctl(&cluster, "keyspace create pinned --shards 1 --leaders role=lead", 0);
    leaders_are_preferred(&cluster).await;
    let at_the_ends = cluster.leaders().await.into_values().filter(|it| *it != 3).count();
    for _ in 0..4 {
        cluster.links().set_all(&[(1, 2), (2, 1)], Link::Cut);
        until_cut(&cluster, 1, 2, true);
        will_say(&cluster, "status", &format!("it still leads shard {} (pinned", SHARDS + 1));
        cluster.links().heal();
        until_cut(&cluster, 1, 2, false);
        will_say(&cluster, "status", "n1 recently had a cut link");
    }
    assert_eq!(total(&cluster, EVICTIONS), (at_the_ends - 1) as f64);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn leaders_leave_an_idle_slow_disk_stay_away_and_return() {
    if !met("leaders_leave_an_idle_slow_disk_stay_away_and_return", Need::Fuse) {
        return;
    }
    let cluster = with_slow_disks().await;
    let slow = cluster.leader(0).await;
    cluster.slow_disk(slow).set_sync(SLOW_SYNC);
    leaders_leave(&cluster, &[slow]).await;
    will_say(&cluster, "status", MOVED);
    will_say(&cluster, "status -o json", "has a slow disk");
    assert_eq!(total(&cluster, "quorate_disk_slow"), 1.0);
    await_syncs(&cluster, slow, 12);
    assert_eq!(total(&cluster, EVICTIONS), cluster.preferred(slow).await.len() as f64);

    // The node learns of a new map without its disk.
    cluster.slow_disk(slow).set_sync(10 * SLOW_SYNC);
    await_syncs(&cluster, slow, 1);
    let before = cluster.newest_map().await.expect("the map").epoch;
    let started = Instant::now();
    kvctl(&cluster, "balance off", 0);
    until_async("the new map", TIMEOUT, || async {
        cluster.status(slow).await.filter(|it| it.map_epoch > before)
    })
    .await;
    assert!(started.elapsed() < 5 * SLOW_SYNC, "{:?}", started.elapsed());

    cluster.slow_disk(slow).set_sync(Duration::ZERO);
    leaders_are_preferred(&cluster).await;
    assert_eq!(total(&cluster, "quorate_disk_slow"), 0.0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn no_leader_moves_when_all_disks_are_slow() {
    if !met("no_leader_moves_when_all_disks_are_slow", Need::Fuse) {
        return;
    }
    let cluster = with_slow_disks().await;
    let (client, leaders) = (cluster.client(), cluster.leaders().await);
    for sync in [SLOW_SYNC, Duration::ZERO, SLOW_SYNC, Duration::ZERO] {
        cluster.ids().into_iter().for_each(|id| cluster.slow_disk(id).set_sync(sync));
        await_syncs(&cluster, 1, 5);
        client.put("key", vec![0; 1_024]).timeout(TIMEOUT).await.expect("a write");
    }
    assert_eq!((total(&cluster, EVICTIONS), cluster.leaders().await), (0.0, leaders));
}

/// An election on slow disks takes a random time, so this one never ends.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn requests_wait_longer_for_a_leader_while_syncs_are_slow() {
    if !met("requests_wait_longer_for_a_leader_while_syncs_are_slow", Need::Fuse) {
        return;
    }
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    cluster.use_slow_disks().expect("FUSE");
    cluster.start_all().await;
    let leader = cluster.leader(1).await;
    let [survivor, third] = [leader % 3 + 1, (leader + 1) % 3 + 1];
    cluster.ids().into_iter().for_each(|id| cluster.slow_disk(id).set_sync(SLOW_SYNC / 3));
    await_syncs(&cluster, survivor, 2);
    cluster.kill_together(&[leader, third]);
    let link = format!("quorate_peer_connected{{peer=\"{leader}\"}}");
    until("the link is closed", TIMEOUT, || (cluster.metric(survivor, &link) == 0.0).then_some(()));

    let [mut writer, mut reader] = [(); 2].map(|()| KvClient::new(cluster.channel(survivor)));
    let put = within(TIMEOUT, PutRequest { key: "key".into(), ..Default::default() });
    let get = within(TIMEOUT, GetRequest { key: "key".into(), ..Default::default() });
    let started = Instant::now();
    let (put, get) = tokio::join!(
        async { (writer.put(put).await.expect_err("no leader"), started.elapsed()) },
        async { (reader.get(get).await.expect_err("no leader"), started.elapsed()) },
    );
    for (status, waited) in [put, get] {
        assert!(status.message().contains("no known leader"), "{status:?}");
        // The usual wait is 2.4 s.
        assert!(waited > Duration::from_secs(4), "{waited:?}");
    }
}
