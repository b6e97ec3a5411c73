//! Named keyspaces beside released nodes, data and clients.

use std::path::Path;
use std::process::Command;

use quorate_client::AdminRequest;
use quorate_proto::v1::{CreateKeyspaceRequest, Reason};
use quorate_proto::version::{AUTH_LEVEL, FEATURE_LEVEL};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::{Cluster, ClusterOptions, Exit, frozen, programs, until};
use tokio::task::block_in_place;

use super::wait_version;
use crate::cluster::membership::kvctl;

const KEYS: u32 = 6;

/// Checks that no keyspace can be created. The client tries both old and new nodes.
pub async fn check_not_offered(cluster: &Cluster) {
    let request = CreateKeyspaceRequest { name: "early".into(), ..Default::default() };
    let result = cluster.client().admin(AdminRequest::CreateKeyspace(request)).await;
    let error = result.expect_err("a node is not upgraded");
    assert_eq!(error.reason(), Some(Reason::NotOffered), "{error}");
}

/// Creates and fills the keyspace `logs`, once the cluster has finished its upgrade.
pub async fn add_keyspace(cluster: &Cluster) {
    wait_version(cluster, FEATURE_LEVEL).await;
    kvctl(cluster, "keyspace create logs --partition range --split-at named-3", 0);
    let client = cluster.client();
    fill(&client.keyspace("logs"), "named", KEYS).await;
    check(&client.keyspace("logs"), "named", KEYS).await;
    assert!(!client.get("named-0").await.expect("a read").found, "keyspaces share no keys");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn keyspaces_wait_for_the_upgrade_of_the_last_node() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    cluster.start_node_with(3, &["--feature-level", &AUTH_LEVEL.to_string()]);
    cluster.start_all().await;
    wait_version(&cluster, AUTH_LEVEL).await;
    check_not_offered(&cluster).await;
    // The old node would stop its meta replica at a map change of a newer level.
    kvctl(&cluster, "shard split 1", 0);
    cluster.wait_converged().await;

    assert_eq!(cluster.stop(3), Exit::Code(0));
    cluster.start_all().await;
    add_keyspace(&cluster).await;
}

/// Runs a released kvctl until it succeeds, and returns its output.
pub fn run_released(version: &Path, cluster: &Cluster, line: &str) -> String {
    let mut command = Command::new(programs::released(version, "kvctl"));
    command.args(["--endpoints", &cluster.endpoints()]).args(line.split(' '));
    let attempt = || Some(command.output().expect("kvctl starts")).filter(|it| it.status.success());
    let output = block_in_place(|| until(line, TIMEOUT, attempt));
    String::from_utf8(output.stdout).expect("text")
}

/// A released kvctl also exercises the Rust client of its release.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn each_released_kvctl_works_beside_named_keyspaces() {
    let cluster = Cluster::start(ClusterOptions::of(4, 2, &[])).await;
    add_keyspace(&cluster).await;
    kvctl(&cluster, "keyspace create events --partition round-robin --lanes 2 --readers 1", 0);
    kvctl(&cluster, "keyspace alter default --readers 1", 0);
    cluster.settle().await.expect("the read replicas are added");
    for version in frozen::releases_to_run(1) {
        let run = |line: &str| run_released(&version, &cluster, line);
        run("put named-0 1");
        run("incr named-0");
        assert_eq!(run("get named-0").trim(), "2");
        assert_eq!(run("scan --count").trim(), "1");
        assert_eq!(run("dump").trim(), "named-0\t2");
        for line in ["health", "status", "nodes", "shards", "locate named-0", "del named-0"] {
            run(line);
        }
    }
    check(&cluster.client().keyspace("logs"), "named", KEYS).await;
}
