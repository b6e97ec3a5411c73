//! Work that outlasts its first time limit on a narrow, delayed link still finishes.

#![cfg(feature = "full")]

use std::collections::BTreeSet;

use quorate_proto::v1::auth_client::AuthClient;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_proto::v1::keyspaces_client::KeyspacesClient;
use quorate_proto::v1::{
    AddUser, Copies, CrdtChange, CreateKeyspaceRequest, CutRequest, Grant, KeyspaceSettings,
    LabelMatch, LoginRequest, Placement, PutRequest, ReadRequest, Right, UpdateRequest,
    WatchRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Network, slots, until_async};
use tokio::time::timeout;

use super::leader_eviction::with_proxies;
use super::membership::{kvctl, map_where};
use super::slow_nodes::{delayed, set_links_of};
use crate::crdt;
use crate::durability::repairs::{assert_repaired_in_place, flip_value, stopped};
use crate::durability::value_files::value;

const VALUE_BYTES: usize = 4 << 10;
/// Over the link, the rows and the changes take about 8 s each, and each set 6 s. Two sets in one
/// exchange would delay its pings until the connection is closed.
const ROWS: u64 = 100;
const CHANGES: u64 = 100;
const MEMBERS: u32 = 240;

async fn fill(cluster: &Cluster, keyspace: &str, count: u64) {
    for number in 0..count {
        let (key, value) = (format!("key{number}").into(), vec![7; VALUE_BYTES].into());
        let put = PutRequest { key, value, keyspace: keyspace.into(), ..Default::default() };
        cluster.kv(1).put(put).await.expect("a put");
    }
}

/// Adds a user with a password, and enough grants that the auth state takes over 1 s to arrive.
async fn add_users(cluster: &Cluster) {
    let grant = |number: u32| {
        let [start, end] = ["a", "b"].map(|it| format!("{number:02}{}", it.repeat(2_000)));
        let right = Right::Read.into();
        Grant { right, start: start.into(), end: end.into(), ..Default::default() }
    };
    cluster.add_user("tenant", (0..12).map(grant).collect()).await;
    let ada = AddUser { user: "ada".into(), password: "correct horse".into(), roles: Vec::new() };
    cluster.change_auth(Change::AddUser(ada)).await;
}

async fn watch_changes(cluster: &Cluster, node: u64, after: u64) {
    let request = WatchRequest { keyspace: "watched".into(), after, ..Default::default() };
    let watch = HistoryClient::new(cluster.channel(node)).watch(request).await;
    let (mut responses, mut keys) = (watch.expect("a watch").into_inner(), BTreeSet::new());
    while (keys.len() as u64) < CHANGES {
        let response = responses.message().await.expect("the watch goes on").expect("a response");
        for row in response.events.into_iter().filter_map(|event| event.row) {
            assert_eq!(row.value, vec![7; VALUE_BYTES]);
            keys.insert(row.key);
        }
    }
    assert!(cluster.metric(node, "quorate_watch_remote_pages_total") > 0.0);
}

/// Adds members of 1 KiB to a set.
fn addition(key: &str, members: u32) -> UpdateRequest {
    let add = |number: u32| CrdtChange {
        member: format!("{number:01024}").into(),
        action: Some(Action::Add(true)),
        ..Default::default()
    };
    let (key, changes) = (key.to_owned().into(), (0..members).map(add).collect());
    UpdateRequest { keyspace: "sets".into(), key, changes, ..Default::default() }
}

async fn converge_sets(cluster: &mut Cluster, node: u64) {
    until_async("all four writers are open", TIMEOUT, || async {
        let copies = Some(Copies { count: 4, rule: 0 });
        crdt::stub(cluster, 1).update(UpdateRequest { copies, ..addition("first", 1) }).await.ok()
    })
    .await;
    // Without a quorum, the log cannot carry the updates in place of the exchanges.
    cluster.kill_together(&[2, 3]);
    let keys = ["a", "b", "c"];
    for key in keys {
        crdt::stub(cluster, 1).update(addition(key, MEMBERS)).await.expect("an update");
    }
    for key in keys {
        until_async("the slow node has the set", TIMEOUT, || async {
            let (keyspace, key) = ("sets".into(), key.into());
            let read = ReadRequest { keyspace, key, limit: MEMBERS, ..Default::default() };
            let response = crdt::stub(cluster, node).read(read).await.ok()?.into_inner();
            let is_whole = response.value?.entries.len() == MEMBERS as usize;
            (is_whole && response.receipt?.node_id == node).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_behind_a_slow_link_joins_and_catches_up() {
    slots::run_alone();
    let flags = ["--election-min", "3s", "--election-max", "4s"];
    let mut cluster = with_proxies(ClusterOptions::of(3, 1, &flags)).await;
    // The watched shard must stay on the other side of the link.
    kvctl(&cluster, "balance off", 0);
    kvctl(&cluster, "keyspace create watched --shards 1 --retention 1h", 0);
    crdt::create(&cluster, "sets", "--type set").await;
    add_users(&cluster).await;
    let cut = CutRequest { keyspace: "watched".into(), ..Default::default() };
    let cut = HistoryClient::new(cluster.channel(1)).cut(cut).await.expect("a cut").into_inner();
    fill(&cluster, "", ROWS).await;
    fill(&cluster, "watched", CHANGES).await;

    let far = cluster.add_node();
    cluster.set_env(far, "QUORATE_LOCALITY", "site=far");
    set_links_of(&cluster, far, delayed(550, 41 << 10));
    cluster.start_node(far);
    cluster.wait_ready().await;

    kvctl(&cluster, "keyspace alter default --readers site=far:1", 0);
    kvctl(&cluster, "keyspace alter sets --readers site=far:1", 0);
    until_async("the slow node accepts the login", TIMEOUT, || async {
        let (user, password) = ("ada".into(), "correct horse".into());
        let login = LoginRequest { user, password, ..Default::default() };
        AuthClient::new(cluster.channel(far)).login(login).await.ok()
    })
    .await;
    timeout(TIMEOUT, watch_changes(&cluster, far, cut.time)).await.expect("all changes arrive");
    map_where(&cluster, "the slow node has both replicas", |map| {
        let replicas = map.all_shards().flat_map(|shard| &shard.replicas);
        replicas.filter(|replica| replica.node_id == far).count() == 2
    })
    .await;
    until_async("the slow node has the rows", TIMEOUT, || async {
        cluster.status(far).await?.replicas.into_iter().find(|replica| replica.keys == ROWS)
    })
    .await;
    converge_sets(&mut cluster, far).await;
}

/// Creates a keyspace on nodes 1 to 3 whose placement adds 0.5 MiB to the map.
async fn create_wide_keyspace(cluster: &Cluster) {
    let names = Vec::from_iter((0..60).map(|number| format!("label{number}")));
    let values = Vec::from_iter((0..64).map(|number| format!("{number:064}")));
    let labels = Vec::from_iter(names.iter().map(|name| format!("{name}={}", values[0])));
    for node in 1..=3 {
        kvctl(cluster, &format!("node label {node} {}", labels.join(" ")), 0);
    }
    let all = names.into_iter().map(|key| LabelMatch { key, values: values.clone() });
    let required = Vec::from_iter(all);
    let placement = Some(Placement { leaders: required.clone(), required, ..Default::default() });
    let settings = Some(KeyspaceSettings { placement, ..Default::default() });
    let create =
        CreateKeyspaceRequest { name: "wide".into(), shards: 1, settings, ..Default::default() };
    KeyspacesClient::new(cluster.channel(1)).create_keyspace(create).await.expect("a keyspace");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_behind_a_slow_link_fetches_a_large_map() {
    let cluster = with_proxies(ClusterOptions::of(4, 1, &[])).await;
    set_links_of(&cluster, 4, delayed(10, 64 << 10));
    create_wide_keyspace(&cluster).await;
    let map = map_where(&cluster, "the keyspace", |map| map.keyspace_named("wide").is_some()).await;
    assert!(map.meta_replicas.iter().all(|it| it.node_id != 4), "no log carries the map to n4");

    // One copy of the map takes 8 s. A request for the keyspace would start a fetch of its own.
    until_async("the slow node has the map", TIMEOUT / 2, || async {
        cluster.status(4).await.filter(|status| status.map_epoch >= map.epoch)
    })
    .await;
    until_async("the slow node serves the keyspace", TIMEOUT, || async {
        let put = PutRequest { key: "key".into(), keyspace: "wide".into(), ..Default::default() };
        cluster.kv(4).put(put).await.ok()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_behind_a_slow_link_repairs_large_values_without_a_snapshot() {
    // Each is just below 1 MiB, and takes 16 s over the link.
    let (keys, large) = ([1, 2], |key: u32| value(key, 0).repeat(16));
    let options = ClusterOptions { network: Network::Proxies, ..ClusterOptions::of(3, 1, &[]) };
    let cluster = Cluster::start(options).await;
    for key in keys {
        cluster.client().put(key.to_string(), large(key)).timeout(TIMEOUT).await.expect("a put");
    }
    let mut cluster = stopped(cluster, 0).await;
    for key in keys {
        flip_value(&cluster, 3, key);
    }
    set_links_of(&cluster, 3, delayed(10, 64 << 10));
    let earlier = cluster.log(3).len();
    cluster.start_all().await;

    assert_repaired_in_place(&cluster, &[3]).await;
    let log = cluster.log(3).split_off(earlier);
    assert!(log.contains("repair: fetched values"), "{log}");
    assert!(!log.contains("snapshot: receiving"), "n3 copied the shard: {log}");
    for key in keys {
        let got = cluster.client().get(key.to_string()).timeout(TIMEOUT).await.expect("a get");
        assert!(got.value == large(key), "key {key}");
    }
}
