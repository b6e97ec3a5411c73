//! Creating, altering and dropping keyspaces, also while nodes fail.

use std::process::Command;
use std::time::Duration;

use quorate_client::Order;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{
    ClusterMap, CreateKeyspaceRequest, DropKeyspaceRequest, GetMapRequest, MapKeyspace,
    Partitioner, PutRequest, Reason,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{failure, within};
use quorate_tests::watched::WatchedProcess;
use quorate_tests::{Cluster, ClusterOptions, Exit, Network, binaries, until, until_async};
use serde_json::{Value, json};

use crate::cluster::membership::{is_whole, kvctl, map_where, says, start, will_say};

/// Writes through one node, without a client's map or retries.
async fn put_at(
    cluster: &Cluster,
    id: u64,
    keyspace: &str,
    key: &'static str,
) -> Result<(), Reason> {
    let put = PutRequest { keyspace: keyspace.into(), key: key.into(), ..PutRequest::default() };
    let result = cluster.kv(id).put(within(Duration::from_secs(3), put)).await;
    result.map(drop).map_err(|status| failure(&status).reason())
}

async fn map_at(cluster: &Cluster, id: u64) -> ClusterMap {
    let response = ClusterClient::new(cluster.channel(id)).get_map(GetMapRequest::default()).await;
    response.expect("the node responds").into_inner().map.expect("its map")
}

fn show(cluster: &Cluster, name: &str) -> Value {
    serde_json::from_str(&kvctl(cluster, &format!("keyspace show {name} -o json"), 0))
        .expect("JSON")
}

fn will_export(cluster: &Cluster, series: &str, is_present: bool) {
    until(series, TIMEOUT, || {
        (cluster.page(1, "/metrics").1.contains(series) == is_present).then_some(())
    });
}

fn will_delete(cluster: &Cluster, id: u64, replicas: usize) {
    let deleted = || cluster.log(id).matches("replica: deleted").count();
    until("the rows are deleted", TIMEOUT, || (deleted() >= replicas).then_some(()));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn each_partitioner_works_from_the_command_line() {
    let mut cluster = start(3, 1, &[]).await;
    kvctl(&cluster, "keyspace create logs --partition range --split-at g,p", 0);
    kvctl(&cluster, "-k logs put apple 1", 0);
    let scan = kvctl(&cluster, "-k logs scan a -v", 0);
    assert!(scan.contains("apple") && scan.matches("· shard ").count() == 1, "{scan}");
    kvctl(&cluster, "keyspace create users --partition list --list eu=de,fr --list us=us", 0);
    kvctl(&cluster, "-k users put de/1 x", 0);
    kvctl(&cluster, "-k users put jp/1 x", 2);
    kvctl(&cluster, "keyspace create events --partition round-robin", 0);
    let key = kvctl(&cluster, "-k events append hello", 0);
    says(&cluster, &format!("-k events get {}", key.trim()), 0, "hello");
    kvctl(&cluster, "put a 1 --ack all", 0);
    says(&cluster, "keyspaces -o tsv", 0, "events\tround-robin\t4\t3\t");

    kvctl(&cluster, "keyspace alter users --list us=de --default-read bounded:5s", 0);
    says(&cluster, "keyspace show users", 0, "us=de,us");
    says(&cluster, "keyspace show users", 0, "de/*");
    assert_eq!(show(&cluster, "users")["default_max_staleness_ms"], 5000);
    kvctl(&cluster, "keyspace alter users --clear default-read", 0);
    says(&cluster, "-k users get de/1 -v", 0, "linearizable");

    let plan = kvctl(&cluster, "keyspace alter users --replicas eu:1 --dry-run", 0);
    assert!(plan.contains("fewer failures"), "{plan}");
    assert_eq!(plan.matches("too many replicas").count(), 2, "{plan}");

    cluster.kill_together(&[2, 3]);
    says(&cluster, "keyspaces", 0, "logs");
}

pub async fn bad_input_and_dry_runs_change_nothing(cluster: &Cluster) {
    kvctl(cluster, "keyspace create a --shards 1", 0);
    let before = map_at(cluster, 1).await;
    for (command, code, words) in [
        ("create Logs", 2, "a-z"),
        ("create a", 5, "already exists"),
        ("create b --split-at g", 2, "--partition range"),
        ("create b --place region=mars", 5, "region=mars"),
        ("create b --ack all --async-lag 1s", 2, "--async-lag 0"),
        ("create b --partition list --list eu=de --place us:a=b", 2, "us has no values"),
        ("alter a", 2, "no setting"),
        ("alter a --max-bytes 1 --replicas 5", 5, "--join"),
        ("alter a --max-bytes 1 --clear max-bytes", 2, "--clear"),
        ("alter a --list eu=de", 2, "only list keyspaces"),
        ("show b", 2, "`kvctl keyspaces`"),
        ("drop b --yes", 2, "does not exist"),
        ("drop default --yes", 5, "cannot be dropped"),
        ("drop a", 2, "--yes"),
        ("create b --dry-run", 0, "dry run: keyspace b is created"),
        ("alter a --max-bytes 1 --dry-run", 0, "dry run"),
        ("drop a --dry-run", 0, "dry run"),
    ] {
        says(cluster, &format!("keyspace {command}"), code, words);
    }
    let long_keys = (0..4000).map(|number| format!("{number:0256}").into()).collect();
    let mut huge = CreateKeyspaceRequest {
        name: "b".into(),
        split_at: long_keys,
        dry_run: true,
        ..Default::default()
    };
    huge.set_partitioner(Partitioner::Range);
    let error = cluster.client().create_keyspace(huge).await.expect_err("too large");
    assert!(error.to_string().contains("the cluster map would have"), "{error}");
    let after = map_at(cluster, 1).await;
    assert_eq!((after.keyspaces, after.events), (before.keyspaces, before.events));

    for (answer, code, remaining) in [("n\n", 1, 1), ("y\n", 0, 0)] {
        let mut command = Command::new(binaries::path("kvctl"));
        command.args(["--endpoints", &cluster.endpoints(), "keyspace", "drop", "a"]);
        let mut terminal = WatchedProcess::spawn_on_terminal(&mut command);
        terminal.type_in(answer);
        terminal.line(&["Drop keyspace a", "[y/N]"]);
        assert_eq!(terminal.wait_exit(), Exit::Code(code));
        assert_eq!(map_at(cluster, 1).await.keyspaces.len(), remaining);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn every_node_sees_a_change_as_soon_as_it_returns() {
    // Node 4 is outside the meta group, and has to fetch each map.
    let cluster = start(4, 1, &[]).await;
    for (command, key, expected) in [
        ("create a --partition list --list eu=de", "de/1", Ok(())),
        ("alter a --list asia=jp", "jp/1", Ok(())),
        ("alter a --max-bytes 1", "jp/1", Err(Reason::Quota)),
        ("alter a --max-bytes 1MiB", "jp/1", Ok(())),
        ("drop a --yes", "de/1", Err(Reason::BadKeyspace)),
        ("create a --shards 1", "other", Ok(())),
    ] {
        kvctl(&cluster, &format!("keyspace {command}"), 0);
        let maps = futures::future::join_all([1, 2, 3, 4].map(|id| map_at(&cluster, id))).await;
        assert!(maps.iter().all(|map| map.keyspaces == maps[0].keyspaces), "{command}");
        for id in [4, 3, 2, 1] {
            assert_eq!(put_at(&cluster, id, "a", key).await, expected, "{command}, n{id}");
        }
    }
    kvctl(&cluster, "-k a get de/1", 1);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_full_quota_clears_by_itself_after_deletes() {
    let cluster = start(1, 1, &[]).await;
    kvctl(&cluster, "keyspace create a --shards 2 --max-bytes 1KiB", 0);
    kvctl(&cluster, &format!("-k a put large {}", "x".repeat(2000)), 0);
    will_export(&cluster, "quorate_keyspace_over_quota{keyspace=\"a\"} 1", true);
    will_export(&cluster, "quorate_keyspace_bytes{keyspace=\"a\"} 20", true);
    let full = show(&cluster, "a");
    assert!(full["bytes"].as_u64() > Some(2000) && full["over_quota"] == json!(true), "{full}");
    assert_eq!(put_at(&cluster, 1, "a", "k").await, Err(Reason::Quota));
    assert_eq!(put_at(&cluster, 1, "", "k").await, Ok(()));
    kvctl(&cluster, "-k a del large", 0);
    until_async("writes resume", TIMEOUT, || async { put_at(&cluster, 1, "a", "k").await.ok() })
        .await;

    says(&cluster, "keyspace alter default --max-bytes 1", 0, "over its quota");
    assert_eq!(put_at(&cluster, 1, "", "k").await, Err(Reason::Quota));
    kvctl(&cluster, "keyspace drop a --yes", 0);
    will_export(&cluster, "keyspace=\"a\"", false);
    will_delete(&cluster, 1, 2);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_node_with_an_old_map_acknowledges_nothing_for_a_reused_name() {
    let options = ClusterOptions { network: Network::Proxies, ..ClusterOptions::of(3, 1, &[]) };
    let cluster = Cluster::start(options).await;
    kvctl(&cluster, "node label 3 site=edge", 0);
    kvctl(&cluster, "keyspace create edge --shards 1 --replicas 1 --place site=edge", 0);
    kvctl(&cluster, "keyspace create a --shards 1", 0);
    kvctl(&cluster, "-k a put old 1", 0);
    cluster.isolate(3);
    let majority = cluster.client_of(&[1, 2]);
    let is_led = async || majority.admin(Order::ListMoves(Default::default())).await.ok();
    until_async("a meta leader", TIMEOUT, is_led).await;
    says(&cluster, "keyspace drop edge --yes", 5, "may still accept writes");
    kvctl(&cluster, "keyspace drop a --yes", 0);
    kvctl(&cluster, "keyspace create a --shards 1", 0);
    assert_eq!(map_at(&cluster, 3).await.keyspace_named("a").map(|old| old.id), Some(2));
    put_at(&cluster, 3, "a", "late").await.expect_err("the old shard is gone");

    cluster.reconnect(3);
    will_delete(&cluster, 3, 1);
    until_async("n3 writes", TIMEOUT, || async { put_at(&cluster, 3, "a", "new").await.ok() })
        .await;
    assert_eq!(kvctl(&cluster, "-k a scan --keys-only", 0), "new\n");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_voter_that_missed_the_creation_catches_up_and_a_wiped_one_gets_a_new_id() {
    let mut cluster = start(4, 1, &["--repair-after=0ms"]).await;
    for id in 2..=4 {
        kvctl(&cluster, &format!("node label {id} site=main"), 0);
    }
    cluster.kill(4);
    kvctl(&cluster, "keyspace create a --shards 1 --place site=main", 0);
    kvctl(&cluster, "-k a put k value", 0);
    let voter_on_4 = |map: &ClusterMap| {
        let mut replicas = map.keyspace_shards.iter().flat_map(|shard| &shard.replicas);
        replicas.find(|it| it.node_id == 4 && it.is_voter()).map(|it| it.replica_id)
    };
    let first = voter_on_4(&cluster.newest_map().await.expect("the map"));
    cluster.start_node(4);
    is_whole(&cluster).await;
    assert_eq!(voter_on_4(&map_at(&cluster, 4).await), first);
    assert!(!cluster.log(4).contains("damaged"), "{}", cluster.log(4));
    // This write needs the late voter.
    cluster.kill(3);
    kvctl(&cluster, "-k a put later 1", 0);
    cluster.start_all().await;

    cluster.kill(4);
    cluster.wipe(4);
    kvctl(&cluster, "node replace 4", 0);
    cluster.start_node(4);
    map_where(&cluster, "a new replica on n4", |map| voter_on_4(map) > first).await;
    is_whole(&cluster).await;
    says(&cluster, "-k a get k", 0, "value");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_new_meta_leader_completes_a_creation_and_a_drop() {
    let mut cluster = start(3, 1, &[]).await;
    let create = CreateKeyspaceRequest { name: "a".into(), ..Default::default() };
    let drop = DropKeyspaceRequest { name: "a".into(), ..Default::default() };
    for (order, drops) in
        [(Order::CreateKeyspace(create), false), (Order::DropKeyspace(drop), true)]
    {
        let leader = cluster.leader(0).await;
        let paused = leader % 3 + 1;
        // Each of the scheduler's rounds now waits for this node, which widens the window.
        cluster.pause(paused);
        let client = cluster.client();
        let request = tokio::spawn(async move { client.admin(order).await });
        until_async("the change is committed", TIMEOUT, || async {
            let map = map_at(&cluster, leader).await;
            (map.keyspace_named("a").is_none_or(MapKeyspace::is_dropping) == drops).then_some(())
        })
        .await;
        cluster.kill(leader);
        cluster.resume(paused);
        request.abort();
        if drops {
            map_where(&cluster, "the drop completes", |map| map.keyspaces.is_empty()).await;
        } else {
            will_say(&cluster, "keyspaces -o tsv", "a\thash\t4\t3\t0\tnone\tactive");
            kvctl(&cluster, "-k a put k 1", 0);
        }
        cluster.start_all().await;
        is_whole(&cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_drop_ends_moves_and_splits_and_can_be_forced_without_a_majority() {
    let mut cluster = start(3, 1, &["--move-rate=1MiB"]).await;
    kvctl(&cluster, "node label 3 site=edge", 0);
    let create = "keyspace create a --shards 1 --replicas 1 --place site=edge";
    for change in ["shard split 2 --no-wait", "keyspace alter a --clear place,replicas"] {
        kvctl(&cluster, create, 0);
        let client = cluster.client().keyspace("a");
        for number in 0..16 {
            client.put(format!("k{number}"), vec![7; 512 << 10]).await.expect("a put");
        }
        kvctl(&cluster, change, 0);
        will_say(&cluster, "moves", "copying");
        kvctl(&cluster, "keyspace drop a --yes", 0);
        is_whole(&cluster).await;
    }
    // The two shards, and the two halves of the split.
    will_delete(&cluster, 3, 4);
    kvctl(&cluster, create, 0);
    cluster.kill(3);
    says(&cluster, "keyspaces", 0, "unknown");
    says(&cluster, "keyspace drop a --yes", 5, "--even-so");
    kvctl(&cluster, "keyspace drop a --yes --even-so", 0);
    cluster.start_all().await;
    is_whole(&cluster).await;
}
