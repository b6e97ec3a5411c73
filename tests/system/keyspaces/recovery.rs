//! Named keyspaces through restarts, snapshots, `kvnode inspect` and `kvnode recover`.

use std::process::Command;

use quorate_proto::v1::{AppendRequest, ClusterMap, MapShard};
use quorate_tests::named::{check, fill};
use quorate_tests::{Cluster, ClusterOptions, Exit, binaries};
use serde_json::{Value, json};

use crate::cluster::membership::{kvctl, map_where, recover};

const KEYS: u32 = 8;

fn shards<'a>(map: &'a ClusterMap, keyspace: &str) -> &'a [MapShard] {
    map.shards_in(map.keyspace_named(keyspace).expect("the keyspace exists").id)
}

pub fn inspect(cluster: &Cluster, node: u64, flag: &str) -> String {
    let mut command = Command::new(binaries::path("kvnode"));
    command.args(["inspect", flag, "--data-dir"]).arg(&cluster.node(node).data);
    let output = command.output().expect("kvnode starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// Appends to the keyspace `events`, and returns the key.
async fn append(cluster: &Cluster) -> String {
    let response = cluster.client().keyspace("events").append("v").await.expect("an append");
    response.key.escape_ascii().to_string()
}

async fn events(cluster: &Cluster) -> Vec<String> {
    let rows = cluster.client().keyspace("events").scan().collect().await.expect("a scan");
    rows.iter().map(|row| row.key.escape_ascii().to_string()).collect()
}

/// Fills the only lane of `events` and splits it at its last key. Returns the keys.
async fn fill_and_split_lane(cluster: &Cluster) -> Vec<String> {
    let mut keys = Vec::new();
    for _ in 0..KEYS {
        keys.push(append(cluster).await);
    }
    let shard = shards(&cluster.newest_map().await.expect("the map"), "events")[0].id;
    kvctl(cluster, &format!("shard split {shard} --at-key {}", keys[keys.len() - 1]), 0);
    map_where(cluster, "the lane is split", |map| {
        shards(map, "events").len() == 2 && map.reshardings.is_empty()
    })
    .await;
    keys
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn keyspaces_survive_a_restart_a_snapshot_and_a_recovery() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    kvctl(&cluster, "keyspace create logs --partition range --split-at secret-4", 0);
    kvctl(&cluster, "keyspace create users --partition list --list eu=de --shards 1", 0);
    kvctl(&cluster, "keyspace create events --partition round-robin --lanes 1", 0);
    let data = [("default", "key"), ("logs", "secret"), ("users", "de/key")];
    for (keyspace, name) in data {
        fill(&cluster.client().keyspace(keyspace), name, KEYS).await;
    }
    let mut keys = fill_and_split_lane(&cluster).await;

    // Node 1 restarts from checkpoints and node 2 from its log. Node 3 needs snapshots at least for
    // the lane, because the children of a split have no earlier log.
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.kill_all();
    cluster.wipe(3);
    (1..=2).for_each(|id| cluster.start_node(id));
    kvctl(&cluster, "node replace 3", 0);
    cluster.start_all().await;
    cluster.settle().await.expect("node 3 is rebuilt");
    assert!(cluster.metric(3, "quorate_snapshots_installed_total") >= 2.0);
    keys.push(append(&cluster).await);
    cluster.wait_converged().await;
    let map = cluster.newest_map().await.expect("the map");
    cluster.kill_all();

    let report: Value = serde_json::from_str(&inspect(&cluster, 3, "--output=json")).expect("JSON");
    let ids: Vec<u64> = shards(&map, "logs").iter().map(|shard| shard.id).collect();
    assert_eq!(
        report["keyspaces"][1],
        json!({"id": 1, "name": "logs", "partitioner": "range", "shards": ids, "read_replicas": []})
    );
    assert_eq!(report["formats"]["shard_header"], 4);
    assert!(!report.to_string().contains("secret"), "boundaries are user data: {report}");

    let plan = recover(&cluster, &["apply", "--accept-loss"], &[3], 0);
    assert!(plan.contains("in 6 of 6 shards") && plan.contains(" events "), "{plan}");
    cluster.start_node(3);
    cluster.wait_ready().await;
    for (keyspace, name) in data {
        check(&cluster.client().keyspace(keyspace), name, KEYS).await;
    }
    keys.push(append(&cluster).await);
    assert_eq!(events(&cluster).await, keys);
}

fn start_in_region(cluster: &mut Cluster, id: u64) {
    let region = ["eu", "us", "asia"][id as usize - 1];
    cluster.start_node_with(id, &["--locality", &format!("region={region}")]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_recovery_uses_read_replicas_and_breaks_required_labels_only_on_request() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    (1..=3).for_each(|id| start_in_region(&mut cluster, id));
    cluster.wait_ready().await;
    let in_eu = "--replicas 1 --place region=eu";
    kvctl(&cluster, &format!("keyspace create users --shards 1 {in_eu} --readers region=us:1"), 0);
    kvctl(
        &cluster,
        &format!("keyspace create events --partition round-robin --lanes 1 {in_eu}"),
        0,
    );
    fill(&cluster.client().keyspace("users"), "key", KEYS).await;
    let lost = fill_and_split_lane(&cluster).await;
    kvctl(&cluster, "balance off", 0);
    kvctl(&cluster, "keyspace alter events --place region=eu,asia", 0);
    let has_reader = |map: &ClusterMap| shards(map, "users")[0].replicas.iter().any(|it| it.reader);
    let users = shards(&map_where(&cluster, "a read replica", has_reader).await, "users")[0].id;
    cluster.wait_converged().await;
    cluster.kill_all();
    let report = inspect(&cluster, 2, "--output=text");
    let expected = format!("users, hash, shards here: {users} (read replica)");
    assert!(report.contains(&expected), "{report}");

    // The voter is preferred to its read replica.
    let plan = recover(&cluster, &["plan"], &[1, 2], 0);
    assert!(
        plan.contains("No acknowledged write is missing") && !plan.contains("labels"),
        "{plan}"
    );
    // Only the read replica has `users`, while the empty shards of `events` fit on node 3.
    let refusal = recover(&cluster, &["apply", "--accept-loss"], &[2, 3], 2);
    assert!(refusal.contains("(users)") && !refusal.contains("(events)"), "{refusal}");
    let apply = ["apply", "--accept-loss", "--ignore-required-labels"];
    let plan = recover(&cluster, &apply, &[2, 3], 0);
    assert!(plan.contains("0 of 1") && plan.matches("all are lost").count() == 2, "{plan}");

    (2..=3).for_each(|id| start_in_region(&mut cluster, id));
    cluster.wait_ready().await;
    check(&cluster.client().keyspace("users"), "key", KEYS).await;
    // Unlike the client, a single request cannot retry until the index has reached the boundary.
    let request = AppendRequest { keyspace: "events".into(), ..AppendRequest::default() };
    let appended = cluster.kv(3).append(request).await.expect("the empty lane takes appends");
    let key = appended.into_inner().key.escape_ascii().to_string();
    assert!(Some(&key) > lost.last(), "{key}");
    assert_eq!(events(&cluster).await, [key]);

    cluster.wipe(1);
    start_in_region(&mut cluster, 1);
    map_where(&cluster, "the placement is restored", |map| {
        let replicas = shards(map, "users")[0].replicas.iter();
        replicas.map(|it| (it.node_id, it.reader)).eq([(1, false), (2, true)])
    })
    .await;
    check(&cluster.client().keyspace("users"), "key", KEYS).await;
}
