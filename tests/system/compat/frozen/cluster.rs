//! Released data directories of a cluster with users, roles, a split shard and a joined node.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use quorate_client::TlsFiles;
use quorate_tests::named::{check, fill};
use quorate_tests::{Cluster, ClusterOptions, Exit, frozen};

use super::{archive, data};
use crate::cluster::membership::{holders, kvctl, map_where};
use crate::compat::upgrade::keyspaces::add_keyspace;
use crate::security::{anonymous, kvctl as kvctl_as, owns};

/// The file with an API token of the user `ada`.
const TOKEN: &str = "token";
const PASSWORD: &str = "correct horse\n";
const KEYS: u32 = 12;

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_released_cluster_opens_with_the_log_in_sled() {
    opens("sled").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_cluster_opens_with_the_log_in_files() {
    opens("file").await;
}

/// Certificates expire, so each run issues its own. Data directories do not depend on them.
fn prepare(nodes: u64, store: &str) -> Cluster {
    let options = ClusterOptions::of(nodes, 3, &["--log-store", store, "--memory", "128MiB"]);
    let mut cluster = Cluster::prepare(options);
    cluster.secure();
    cluster
}

async fn opens(store: &str) {
    let kind = format!("cluster-{store}");
    if let Some(version) = frozen::freezes() {
        freeze(&version, store, &kind).await;
    }
    for version in frozen::sample_since(2) {
        let unpacked = archive::unpack(&version, &kind);
        let mut now = BTreeSet::from_iter(data::inspected(unpacked.path(), 4));
        // All addresses have changed, so --initial-cluster must list the joined node too.
        let mut cluster = prepare(4, store);
        archive::start(&mut cluster, unpacked.path()).await;
        now.extend(served(&cluster).await);
        frozen::check_version(&version, &kind, &now);
        check_credentials(&cluster, &anonymous(&cluster), unpacked.path());

        fill(&cluster.client(), "a/upgraded", KEYS).await;
        check(&cluster.client(), "a/upgraded", KEYS).await;
        add_keyspace(&cluster).await;
        cluster.wait_converged().await;
    }
}

/// Authentication is still enabled, and the stored token and password give the same permissions.
fn check_credentials(cluster: &Cluster, tls: &TlsFiles, data: &Path) {
    let run = |line: &str, input: &str, code: i32| {
        kvctl_as(cluster, tls, &format!("--timeout 60s {line}"), input, code)
    };
    run("get a/before-0", "", 5);
    let bearer = format!("--bearer-file {}", data.join(TOKEN).display());
    assert_eq!(run(&format!("{bearer} get a/before-0"), "", 0), "a/before 0");
    run("login ada", "another password\n", 5);
    run("login ada", PASSWORD, 0);
    run("put a/allowed v", "", 0);
    run("put b/denied v", "", 5);
}

/// One line for each row, shard, user and role.
async fn served(cluster: &Cluster) -> Vec<String> {
    let mut lines = data::rows(&cluster.client()).await;
    for shard in cluster.newest_map().await.expect("the map").shards {
        let nodes: Vec<u64> = shard.replicas.iter().map(|replica| replica.node_id).collect();
        lines.push(format!(
            "shard {}: {:x} to {:x} on {nodes:?}",
            shard.id, shard.first, shard.last
        ));
    }
    for list in ["users", "roles"] {
        let rows = kvctl(cluster, &format!("{list} -o tsv"), 0);
        lines.extend(rows.lines().map(|row| format!("{list}: {}", row.trim_end())));
    }
    lines
}

async fn freeze(version: &Path, store: &str, kind: &str) {
    let mut cluster = prepare(3, store);
    cluster.start_all().await;
    fill(&cluster.client(), "a/before", KEYS).await;
    cluster.add_user("ada", owns("a/")).await;
    cluster.enable_auth().await;
    kvctl_as(&cluster, &cluster.admin().expect("TLS"), "user password ada", PASSWORD, 0);
    kvctl(&cluster, "user limit ada --requests 500", 0);
    let token = kvctl(&cluster, "token create ada job --valid 1year", 0);
    fs::write(cluster.directory().join(TOKEN), token).expect("the token is written");
    kvctl(&cluster, "shard split 1", 0);
    cluster.join().await;
    map_where(&cluster, "node 4 has replicas", |map| holders(map).contains(&4)).await;
    cluster.settle().await.expect("the moves finish");
    kvctl(&cluster, "balance off", 0);

    // A clean shutdown writes checkpoints. The changes after it are only in the logs.
    for id in cluster.ids() {
        assert_eq!(cluster.stop(id), Exit::Code(0), "node {id}");
    }
    cluster.start_all().await;
    kvctl(&cluster, "shard split 2", 0);
    cluster.add_user("grace", owns("b/")).await;
    fill(&cluster.client(), "b/after", KEYS).await;
    cluster.wait_converged().await;

    let mut lines = served(&cluster).await;
    cluster.kill_all();
    lines.extend(data::inspected(cluster.directory(), 4));
    frozen::write(version, kind, lines);
    archive::pack(&cluster, &[TOKEN], version, kind);
}
