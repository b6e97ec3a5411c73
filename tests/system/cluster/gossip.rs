//! Gossip membership, and the repairs that depend on it.

use std::time::Duration;

use quorate_harness::links::Link;
use quorate_proto::v1::{MemberState, MemberStatus};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Network, until, until_async};

use super::leader_eviction::lead_across_cut;
use super::membership::{holders, kvctl, map_where, will_say};

/// Waits until the view of each running node satisfies a condition.
pub(super) async fn all_see(
    cluster: &Cluster,
    what: &str,
    holds: impl Fn(&[MemberStatus]) -> bool,
) {
    for id in cluster.ids().into_iter().filter(|id| cluster.is_running(*id)) {
        until_async(&format!("n{id} sees {what}"), 3 * TIMEOUT, || async {
            cluster.status(id).await.filter(|it| !it.members.is_empty() && holds(&it.members))
        })
        .await;
    }
}

pub(super) fn is(node: u64, state: MemberState) -> impl Fn(&[MemberStatus]) -> bool {
    move |members| members.iter().any(|it| it.node_id == node && it.state() == state)
}

pub(super) fn are_alive(members: &[MemberStatus]) -> bool {
    members.iter().all(|it| it.state() == MemberState::Alive && it.cannot_reach.is_empty())
}

fn metric(cluster: &Cluster, id: u64, name: &str) -> f64 {
    cluster.metric(id, &format!("quorate_gossip_{name}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_link_causes_no_repair_but_a_killed_node_does() {
    let options = ClusterOptions::of(4, 1, &["--repair-after=3s"]);
    let mut cluster = Cluster::start(ClusterOptions { network: Network::Proxies, ..options }).await;
    kvctl(&cluster, "balance off", 0);
    all_see(&cluster, "all alive", are_alive).await;
    let map = map_where(&cluster, "the first placement", |_| true).await;
    let controller = map.meta_replicas[0].node_id;
    let victim = holders(&map).into_iter().find(|id| *id != controller).expect("three holders");

    cluster.links().set_all(&[(controller, victim), (victim, controller)], Link::Cut);
    lead_across_cut(&cluster, 0, controller, victim).await;
    will_say(&cluster, "nodes", &format!("n{victim} is alive, but n{controller} cannot reach it"));
    until("the metric", TIMEOUT, || {
        (metric(&cluster, controller, "members_unreachable") == 1.0).then_some(())
    });
    // This appears once `--repair-after` has passed.
    will_say(&cluster, "moves", &format!("the repair of n{victim} waits: other nodes reach it"));
    assert_eq!(holders(&cluster.newest_map().await.expect("the map")), holders(&map));

    cluster.kill(victim);
    all_see(&cluster, "the node down", is(victim, MemberState::Down)).await;
    map_where(&cluster, "the repair", |map| !holders(map).contains(&victim)).await;
    let nodes = kvctl(&cluster, "nodes", 0);
    assert!(nodes.contains(" down ") && !nodes.contains("cannot reach it"), "{nodes}");
    assert!(metric(&cluster, controller, "members_down") >= 1.0);
    assert!(metric(&cluster, controller, "suspicions_total") >= 1.0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn nodes_with_tls_spread_departures_restarts_and_epochs() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(4, 1, &[]));
    cluster.secure();
    cluster.start_all().await;
    all_see(&cluster, "all alive", are_alive).await;
    cluster.stop(4);
    all_see(&cluster, "the departure", is(4, MemberState::Left)).await;
    kvctl(&cluster, "balance off", 0);
    let epoch = cluster.newest_map().await.expect("the map").epoch;
    cluster.start_all().await;
    all_see(&cluster, "the epoch", |members| {
        are_alive(members) && members.iter().all(|it| it.map_epoch >= epoch && it.free_bytes > 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn repair_needs_no_gossip_until_every_node_is_upgraded() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(4, 4, &["--repair-after=2s"]));
    cluster.start_node_with(4, &["--feature-level", "4"]);
    cluster.start_all().await;
    map_where(&cluster, "a replica on n4", |map| holders(map).contains(&4)).await;
    cluster.kill(4);
    map_where(&cluster, "the repair", |map| holders(map) == [1, 2, 3]).await;
    all_see(&cluster, "no verdict", is(4, MemberState::Unspecified)).await;
    assert_eq!(metric(&cluster, 1, "sent_bytes_total"), 0.0);
    cluster.start_all().await;
    all_see(&cluster, "all alive", are_alive).await;
}

/// A paused node closes no connection, and no request wakes the shards.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn quiescent_shards_replace_a_leader_that_falls_silent() {
    const SHARDS: u32 = 24;
    let cluster = Cluster::start(ClusterOptions::of(3, SHARDS, &["--quiesce-after=1s"])).await;
    let sent = || {
        let (_, page) = cluster.page(1, "/metrics");
        let lines = page.lines().filter(|it| it.starts_with("quorate_peer_messages_sent_total"));
        lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u32>().ok()).sum::<u32>()
    };
    until_async("pulses replace the heartbeats", TIMEOUT, || async {
        let before = sent();
        tokio::time::sleep(Duration::from_secs(2)).await;
        (1..6 * SHARDS).contains(&(sent() - before)).then_some(())
    })
    .await;
    let silent = cluster.leader(1).await;
    cluster.pause(silent);
    until_async("the others lead every group", TIMEOUT, || async {
        (cluster.leaders().await.len() == SHARDS as usize + 1).then_some(())
    })
    .await;
    cluster.client_of(&[silent % 3 + 1]).put("key", "value").await.expect("a write");
}
