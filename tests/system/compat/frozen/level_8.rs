//! The JSON output and the data of level 8: stored settings, maintenance, automatic boundaries,
//! combined steps, lists of revisions, cached values, skipped revisions and a clean stop.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use futures::TryStreamExt;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{SnapshotRequest, WatchCreateRequest};
use quorate_proto::v1::{BoundaryOrigin, ClusterMap};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::ports::{Port, lease};
use quorate_tests::{Cluster, ClusterOptions, Exit, binaries, frozen, until};
use serde_json::Value;
use tonic::transport::Channel;

use super::commands::see;
use super::features::run;
use super::{archive, data, http};
use crate::cluster::membership::{kvctl, map_where, will_say};
use crate::etcd::{Watch, connect, get, put, revision, wait_serving};

const JSON: &str = "json-level-8";
const DATA: &str = "level-8";

/// The first version that has these facts.
const FIRST: u32 = 6;

/// The imported etcd keyspace of each round.
const IMPORTED: [&str; 2] = ["etcd-1", "etcd-2"];

/// Each command, and the arguments with which it succeeds in this order.
const COMMANDS: &[(&str, &str)] = &[
    ("cluster set shard-split-bytes", "1MiB"),
    ("cluster set shard-split-load", "0"),
    ("cluster set shard-merge-bytes", "0B"),
    ("cluster set move-rate", "64MiB"),
    ("cluster set move-rate-busy", "16MiB"),
    ("cluster set move-rate-spare", "32MiB"),
    ("cluster set repair-after", "1h"),
    ("cluster unset", "repair-after"),
];

/// Each command, and a field that it prints only after [`set_up`].
const FIELDS: [(&str, &str); 4] = [
    ("nodes", ".maintenance_until"),
    ("status", ".maintenance_until"),
    ("shards", ".split_for"),
    ("keyspace show", ".split_for"),
];

/// The value `kept` in base64.
const KEPT: &str = "a2VwdA==";

const ACROSS_SHARDS: &str = r#"{"keyspace": "steps", "program": {"then": [
    {"key": {"key": "YQ==", "get": {}}},
    {"key": {"key": "eg==", "return_previous": true, "put": {"value": "a2VwdA=="}}}]}}"#;

const IN_ONE_SHARD: &str = r#"{"keyspace": "steps", "program": {"then": [
    {"scan": {"range": {"start": "YQ==", "end": "Yg=="}}},
    {"key": {"key": "Yg==", "increment": {"delta": 1}}}]}}"#;

/// The line, further headers, body and status of each write with an idempotency key.
const IDEMPOTENT: [(&str, &str, &str, u16); 5] = [
    ("PUT /v1/kv/list-ROUND?keyspace=steps", "\r\nIf-Match: \"1\", \"2\"", "v", 412),
    ("PUT /v1/kv/list-ROUND?keyspace=steps", "\r\nIf-None-Match: \"1\", \"2\"", "v", 201),
    ("PUT /v1/kv/list-ROUND?keyspace=steps", "\r\nIf-Match: *", "w", 200),
    ("POST /v1/rpc/Txn/Commit", "", ACROSS_SHARDS, 200),
    ("POST /v1/rpc/Txn/Commit", "", IN_ONE_SHARD, 200),
];

/// Prepares a cluster whose node 1 serves HTTP on the returned port.
fn prepare() -> (Cluster, Port) {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    let port = lease(1).remove(0);
    cluster.set_env(1, "QUORATE_HTTP_LISTEN", port.address());
    for name in IMPORTED {
        cluster.serve_etcd(name);
    }
    (cluster, port)
}

async fn connect_to(cluster: &Cluster, keyspace: &str) -> Channel {
    let node = Cluster::channel_to(&cluster.etcd_endpoint(keyspace, 1), None);
    wait_serving(&node).await;
    node
}

/// Stores settings, lets the cluster split a shard, and begins a maintenance of n3.
async fn set_up(cluster: &Cluster, seen: &mut BTreeSet<String>) {
    run(cluster, COMMANDS, seen);
    let client = cluster.client();
    for number in 0..20 {
        let written = client.put(format!("large-{number}"), "x".repeat(64 << 10));
        written.timeout(TIMEOUT).await.expect("it is acknowledged");
    }
    let has_split = |map: &ClusterMap| {
        map.reshardings.is_empty()
            && map.shards.iter().any(|shard| shard.boundary() == BoundaryOrigin::Size)
    };
    map_where(cluster, "a shard has split by itself", has_split).await;
    maintain(cluster, seen).await;
}

async fn maintain(cluster: &Cluster, seen: &mut BTreeSet<String>) {
    cluster.wait_converged().await;
    // It is refused until the other nodes are known to be healthy.
    until("n3 can be spared", TIMEOUT, || {
        let output = cluster.kvctl(&["node", "maintain", "3", "--for=1d", "--dry-run"]);
        output.status.success().then_some(())
    });
    run(cluster, &[("node maintain", "3 --for 1d")], seen);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn json_keeps_its_fields_and_their_types() {
    let (cluster, mut seen) =
        (Cluster::start(ClusterOptions::of(3, 1, &[])).await, BTreeSet::new());
    set_up(&cluster, &mut seen).await;
    // Which moves and obstacles these commands list depends on timing.
    seen.retain(|fact| !fact.contains("[]"));

    for (command, field) in FIELDS {
        let keyspace = if command == "keyspace show" { "default" } else { "" };
        let line = format!("{command} {keyspace} -o json");
        seen.insert(until(&line, TIMEOUT, || {
            let mut output = cluster.kvctl(&line.split_whitespace().collect::<Vec<_>>());
            output.stderr.clear();
            let mut facts = BTreeSet::new();
            see(&mut facts, &format!("kvctl {command}"), &output);
            facts.into_iter().find(|fact| fact.contains(field))
        }));
    }

    let lease = kvctl(&cluster, "lease grant 1d", 0);
    kvctl(&cluster, &format!("put leased v --lease {}", lease.trim()), 0);
    kvctl(&cluster, "put expires v --ttl 1d", 0);
    run(&cluster, &[("ttl", "leased"), ("ttl", "expires"), ("cluster settings", "")], &mut seen);
    frozen::check_since(FIRST, JSON, seen);
}

#[tokio::test(flavor = "multi_thread")]
async fn released_data_opens() {
    if let Some(version) = frozen::freezes() {
        freeze(&version).await;
    }
    for version in frozen::versions_since(FIRST) {
        let (unpacked, (mut cluster, port)) = (archive::unpack(&version, DATA), prepare());
        let mut now = BTreeSet::from_iter(data::inspected(unpacked.path(), 3));
        archive::start(&mut cluster, unpacked.path()).await;
        now.extend(served(&cluster, &port).await);
        frozen::check_version(&version, DATA, &now);
        cluster.wait_converged().await;
    }
}

/// Returns a line for each response, with the number of values that it has.
fn send_idempotent(port: &Port, round: usize, is_repeat: bool) -> Vec<String> {
    let mut lines = Vec::new();
    for (at, (line, more, body, expected)) in IDEMPOTENT.into_iter().enumerate() {
        let line = line.replace("ROUND", &round.to_string());
        let headers = format!("Idempotency-Key: {round}-{at}{more}");
        let (status, head, text) = http::send(&port.address(), &line, &headers, body);
        let is_replayed = head.contains("quorate-replayed") || text.contains(r#""replayed":true"#);
        assert_eq!((status, is_replayed), (expected, is_repeat), "{line}: {head}{text}");
        let values = text.matches(KEPT).count();
        assert_eq!(values > 0, line.starts_with("POST"), "{line}: {text}");
        let response: Value = text.parse().expect("JSON");
        lines.push(format!("write {round}-{at}: {values} values at {}", response["revision"]));
    }
    lines
}

/// One line for each setting, node, shard, row and cached response.
async fn served(cluster: &Cluster, port: &Port) -> Vec<String> {
    will_say(cluster, "cluster settings -o tsv", "move-rate\t64MiB\tn1 n2 n3\tcluster\n");
    let (map, mut lines) = (cluster.newest_map().await.expect("the map"), Vec::new());
    for (name, value) in &map.policy.as_ref().expect("a policy").settings {
        lines.push(format!("{name} is {value}"));
    }
    for node in &map.nodes {
        lines.push(format!("n{} is in maintenance until {}", node.id, node.maintenance_until_ms));
    }
    for shard in &map.shards {
        let origin = shard.boundary().as_str_name();
        lines.push(format!("shard {} starts at {:x}, {origin}", shard.id, shard.first));
    }
    for name in ["default", "steps"] {
        let rows = data::rows(&cluster.client().keyspace(name)).await;
        lines.extend(rows.iter().map(|row| format!("{name}: {row}")));
    }
    for (round, name) in (1..).zip(IMPORTED) {
        lines.extend(send_idempotent(port, round, true));
        let in_parts = map.keyspace_named(name).expect("the keyspace").settings().delete_in_parts;
        let current = current_revision(&connect_to(cluster, name).await).await;
        lines.push(format!("{name} is at revision {current}, deletes in parts: {in_parts}"));
    }
    lines
}

async fn current_revision(node: &Channel) -> i64 {
    let found = KvClient::new(node.clone()).range(get("a")).await.expect("a read");
    revision(found.into_inner().header)
}

async fn import(cluster: &Cluster) {
    let source = crate::etcd::start(1).await;
    let node = connect(&source, 1);
    KvClient::new(node.clone()).put(put("a", "v")).await.expect("a put");
    let parts = MaintenanceClient::new(node).snapshot(SnapshotRequest {}).await.expect("a stream");
    let snapshot = parts.into_inner().map_ok(|part| part.blob.to_vec()).try_concat().await;
    let file = source.directory().join("snapshot.db");
    fs::write(&file, snapshot.expect("a snapshot")).expect("a file");
    for name in IMPORTED {
        kvctl(cluster, &format!("etcd import {} --as {name}", file.display()), 0);
    }
}

async fn write(cluster: &Cluster, port: &Port, round: usize) {
    send_idempotent(port, round, false);
    let name = IMPORTED[round - 1];
    kvctl(cluster, &format!("keyspace alter {name} --delete-in-parts"), 0);
    let node = connect_to(cluster, name).await;
    let imported = current_revision(&node).await;
    let plain = WatchCreateRequest { key: "a".into(), ..Default::default() };
    let created = revision(Watch::open(&node, plain).await.1.header);
    assert_eq!(created, imported + 1, "the first watch after an import skips a revision");
}

async fn freeze(version: &Path) {
    let ((mut cluster, port), seen) = (prepare(), &mut BTreeSet::new());
    cluster.start_all().await;
    import(&cluster).await;
    kvctl(&cluster, "keyspace create steps --partition range --split-at m", 0);
    for key in ["a", "z"] {
        kvctl(&cluster, &format!("-k steps put {key} kept"), 0);
    }
    set_up(&cluster, seen).await;
    write(&cluster, &port, 1).await;
    // A clean shutdown writes checkpoints. The changes after it are only in the logs.
    for id in cluster.ids() {
        assert_eq!(cluster.stop(id), Exit::Code(0), "node {id}");
    }
    cluster.start_all().await;
    write(&cluster, &port, 2).await;
    kvctl(&cluster, "cluster set repair-after 2h", 0);
    maintain(&cluster, seen).await;

    cluster.wait_converged().await;
    let mut lines = served(&cluster, &port).await;
    cluster.wait_converged().await;
    // Only a clean stop leaves a closing record and `SYNCED`.
    assert_eq!(cluster.stop(3), Exit::Code(0));
    cluster.kill_together(&[1, 2]);
    for file in ["IDENTITY.copy", "MARK.copy", "sled/SYNCED"] {
        assert!(cluster.node(3).data.join(file).is_file(), "n3 has no {file}");
    }
    let mut inspect = Command::new(binaries::path("kvnode"));
    inspect.args(["inspect", "--entries", "--data-dir"]).arg(&cluster.node(1).data);
    let entries = inspect.output().expect("kvnode starts").stdout;
    assert!(String::from_utf8_lossy(&entries).contains(r#""steps""#), "n1 has logged no steps");
    lines.extend(data::inspected(cluster.directory(), 3));
    frozen::write(version, DATA, lines);
    archive::pack(&cluster, &[], version, DATA);
}
