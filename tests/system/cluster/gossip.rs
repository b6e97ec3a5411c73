//! Gossip membership, and the repairs that depend on it.

use std::time::Instant;

use quorate_harness::links::Link;
use quorate_proto::v1::{MemberState, MemberStatus};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::{Cluster, ClusterOptions, Network, until, until_async};

use super::membership::{KEYS, holders, kvctl, map_where, will_say};

/// Waits until the view of each running node satisfies a condition.
async fn all_see(cluster: &Cluster, what: &str, holds: impl Fn(&[MemberStatus]) -> bool) {
    for id in cluster.ids().into_iter().filter(|id| cluster.is_running(*id)) {
        until_async(&format!("n{id} sees {what}"), 3 * TIMEOUT, || async {
            cluster.status(id).await.filter(|it| !it.members.is_empty() && holds(&it.members))
        })
        .await;
    }
}

fn is(node: u64, state: MemberState) -> impl Fn(&[MemberStatus]) -> bool {
    move |members| members.iter().any(|it| it.node_id == node && it.state() == state)
}

fn are_alive(members: &[MemberStatus]) -> bool {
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
    kvctl(&cluster, &format!("transfer 0 n{controller}"), 0);
    let victim = holders(&map).into_iter().find(|id| *id != controller).expect("three holders");

    cluster.links().set_all(&[(controller, victim), (victim, controller)], Link::Cut);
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
#[ignore = "full tier"]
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
#[ignore = "full tier"]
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

/// `QUORATE_NODES` overrides the size. CI runs this test alone, because it starves others.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier"]
async fn many_nodes_form_one_cluster() {
    let size = std::env::var("QUORATE_NODES").map_or(25, |it| it.parse().expect("a number"));
    let flags = ["--memory=128MiB", "--heartbeat=500ms", "--election-min=3s", "--election-max=6s"];
    let started = Instant::now();
    let mut cluster = Cluster::prepare(ClusterOptions::of(size, 4, &flags));
    cluster.start_missing();
    all_see(&cluster, "all alive", |it| it.len() as u64 == size && are_alive(it)).await;
    cluster.wait_ready().await;
    println!("{size} nodes formed a cluster in {:?}", started.elapsed());
    fill(&cluster.client_of(&[size]), "before", KEYS).await;

    cluster.kill(size);
    let killed = Instant::now();
    all_see(&cluster, "the node down", is(size, MemberState::Down)).await;
    println!("a killed node was down everywhere after {:?}", killed.elapsed());
    check(&cluster.client(), "before", KEYS).await;
    let rate = metric(&cluster, 1, "sent_bytes_total") / started.elapsed().as_secs_f64();
    println!("n1 sent {rate:.0} B/s of gossip");
}
