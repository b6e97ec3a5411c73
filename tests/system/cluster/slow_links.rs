//! Work that outlasts its first time limit on a narrow, delayed link still finishes.

use std::collections::BTreeSet;

use quorate_proto::v1::auth_client::AuthClient;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_proto::v1::{
    AddUser, Copies, CrdtChange, CutRequest, Grant, LoginRequest, PutRequest, ReadRequest, Right,
    UpdateRequest, WatchRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, slots, until_async};
use tokio::time::timeout;

use super::leader_eviction::with_proxies;
use super::membership::{kvctl, map_where};
use super::slow_nodes::{delayed, set_links_of};
use crate::crdt;

const VALUE_BYTES: usize = 4 << 10;
/// Over the link, the rows and the changes take about 8 s each, and two sets in one exchange 12 s.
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
#[ignore = "full tier"]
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
    set_links_of(&cluster, far, delayed(550, 64 << 10));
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
