//! Clusters of named nodes: the JSON of `cluster resize`, and released data directories with a
//! recovered shard and with leases from an etcd snapshot and from a switchover.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use futures::TryStreamExt;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use quorate_proto::etcdserverpb::{LeaseGrantRequest, PutRequest, SnapshotRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::fill;
use quorate_tests::{Cluster, ClusterOptions, Exit, frozen, until};

use super::features::run;
use super::{archive, data};
use crate::backup::support::spawn;
use crate::cluster::membership::{kvctl, will_say};
use crate::etcd::{connect, put};

const DATA: &str = "named";
/// The keyspaces that have one imported lease with one key.
const IMPORTED: [&str; 4] = ["etcd-1", "etcd-2", "moved-1", "moved-2"];

fn prepare(nodes: u64) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::of(nodes, 1, &[]));
    cluster.use_discovery();
    cluster
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_json_of_a_resize_keeps_its_fields_and_their_types() {
    // Founding with ids is quicker than discovery. The last node gets a name when it restarts.
    let mut cluster = Cluster::start(ClusterOptions::of(4, 4, &[])).await;
    assert_eq!(cluster.stop(4), Exit::Code(0));
    cluster.use_discovery();
    cluster.start_all().await;
    will_say(&cluster, "nodes", "db-4");
    cluster.settle().await.expect("nothing moves");
    let mut seen = BTreeSet::new();
    run(&cluster, &[("cluster resize", "3 --dry-run")], &mut seen);
    // Whether these already list their moves depends on timing.
    for command in ["cluster resize 3", "cluster resize 4"] {
        let mut fields = BTreeSet::new();
        run(&cluster, &[(command, "")], &mut fields);
        seen.extend(fields.into_iter().filter(|field| !field.contains("[]")));
    }
    frozen::check_since(4, "json-cluster-resize", seen);
}

#[tokio::test(flavor = "multi_thread")]
async fn released_data_opens() {
    if let Some(version) = frozen::freezes() {
        freeze(&version).await;
    }
    for version in frozen::sample_since(4) {
        let (unpacked, mut cluster) = (archive::unpack(&version, DATA), prepare(3));
        let mut now = BTreeSet::from_iter(data::inspected(unpacked.path(), 3));
        archive::start(&mut cluster, unpacked.path()).await;
        now.extend(served(&cluster).await);
        frozen::check_version(&version, DATA, &now);

        let recovered = cluster.client().keyspace("recovered");
        let last = recovered.get("after-0").await.unwrap().revision;
        assert!(recovered.put("upgraded", "v").await.unwrap().revision > last);
        for name in IMPORTED {
            let client = cluster.client().keyspace(name);
            let id = client.leases().await.unwrap()[0].id;
            assert_eq!(client.renew_leases([id]).await.unwrap().renewed.len(), 1, "{name}");
            assert!(client.revoke_lease(id).await.unwrap(), "{name}");
            will_say(&cluster, &format!("-k {name} scan --count"), "0");
        }
        cluster.wait_converged().await;
    }
}

/// One line for each node, shard, row and lease.
async fn served(cluster: &Cluster) -> Vec<String> {
    let (map, mut lines) = (cluster.newest_map().await.expect("the map"), Vec::new());
    for node in &map.nodes {
        lines.push(format!("n{} is {:?}, {}", node.id, node.name, node.state().as_str_name()));
    }
    for name in IMPORTED.into_iter().chain(["recovered"]) {
        let client = cluster.client().keyspace(name);
        let shards = map.shards_in(map.keyspace_named(name).expect("the keyspace").id);
        let mut facts = data::rows(&client).await;
        facts.extend(shards.iter().map(|shard| format!("shard {}", shard.id)));
        for lease in client.leases().await.expect("the leases") {
            facts.push(format!("lease {} of {} s", lease.id, lease.ttl.expect("a TTL").seconds));
        }
        lines.extend(facts.iter().map(|fact| format!("{name}: {fact}")));
    }
    lines
}

async fn freeze(version: &Path) {
    let mut cluster = prepare(5);
    cluster.ids().into_iter().for_each(|id| cluster.start_node_with(id, &["--expect", "5"]));
    cluster.wait_ready().await;
    lose_two_nodes_and_recover(&mut cluster).await;
    import_leases(&cluster, 1).await;
    // A clean shutdown writes checkpoints. The changes after it are only in the logs.
    for id in cluster.ids() {
        assert_eq!(cluster.stop(id), Exit::Code(0), "node {id}");
    }
    cluster.start_all().await;
    import_leases(&cluster, 2).await;
    fill(&cluster.client().keyspace("recovered"), "after", 3).await;

    let mut lines = served(&cluster).await;
    cluster.wait_converged().await;
    cluster.kill_all();
    lines.extend(data::inspected(cluster.directory(), 3));
    frozen::write(version, DATA, lines);
    archive::pack(&cluster, &[], version, DATA);
}

/// Leaves n1 to n3, with the keyspace `recovered` whose only survivor was n1.
async fn lose_two_nodes_and_recover(cluster: &mut Cluster) {
    for labels in ["1 a=y b=y", "2 a=y", "3 a=y", "4 b=y", "5 b=y"] {
        kvctl(cluster, &format!("node label db-{labels}"), 0);
    }
    kvctl(cluster, "keyspace alter default --place a=y", 0);
    kvctl(cluster, "keyspace create recovered --shards 1 --place b=y", 0);
    fill(&cluster.client().keyspace("recovered"), "before", 3).await;
    cluster.settle().await.expect("the moves end");
    cluster.wait_converged().await;
    cluster.forget(4);
    cluster.forget(5);
    let recover = ["shard", "recover", "--stopped-for-good=n4,n5", "--accept-loss"];
    until("the shard is recovered", TIMEOUT, || {
        // It is refused until the nodes have been silent for a while.
        println!("{:?}", cluster.kvctl(&recover));
        cluster.kvctl(&["-k", "recovered", "get", "before-0"]).status.success().then_some(())
    });
    for change in ["label 2 a=y b=y", "label 3 a=y b=y", "remove 4", "remove 5"] {
        kvctl(cluster, &format!("node {change}"), 0);
    }
    cluster.settle().await.expect("the shard has three voters again");
}

/// Creates `etcd-ROUND` and `moved-ROUND` from the keyspaces of another cluster.
async fn import_leases(cluster: &Cluster, round: u32) {
    let source = crate::etcd::start(1).await;
    let node = connect(&source, 1);
    let grant = LeaseGrantRequest { ttl: 86_400, id: 7 };
    LeaseClient::new(node.clone()).lease_grant(grant).await.expect("a lease");
    let leased = PutRequest { lease: 7, ..put("leased", "v") };
    KvClient::new(node.clone()).put(leased).await.expect("a put");
    let parts = MaintenanceClient::new(node).snapshot(SnapshotRequest {}).await.expect("a stream");
    let snapshot = parts.into_inner().map_ok(|part| part.blob.to_vec()).try_concat().await;
    let file = source.directory().join("snapshot.db");
    fs::write(&file, snapshot.expect("a snapshot")).expect("a file");
    kvctl(cluster, &format!("etcd import {} --as etcd-{round}", file.display()), 0);

    let name = format!("moved-{round}");
    kvctl(&source, &format!("keyspace create {name} --shards 1"), 0);
    let lease = kvctl(&source, &format!("-k {name} lease grant 1d"), 0);
    kvctl(&source, &format!("-k {name} put leased v --lease {}", lease.trim()), 0);
    let flags = format!("--from {} {name}", source.endpoints());
    spawn(cluster, &format!("mirror run {flags}")).line(&[&format!("{name}: following")]);
    kvctl(cluster, &format!("mirror switchover {flags}"), 0);
}
