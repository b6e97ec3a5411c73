//! What a cluster has accepted can be restored, and a dry run predicts refusals.

#![cfg(feature = "full")]

use quorate_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_CEILING};
use quorate_proto::v1::{Grant, Right};
use quorate_tests::cluster::Certificates;
use quorate_tests::{Cluster, ClusterOptions};

use super::backups::{assert_mentions, location};
use super::support::{assert_same, command, kvctl, small_cluster, spawn};
use crate::security::start_with;

#[tokio::test(flavor = "multi_thread")]
async fn the_largest_row_of_any_cluster_is_restored_and_mirrored_on_default_settings() {
    let options = ClusterOptions::of(1, 1, &["--max-value-size", "1984KiB"]);
    let (old, new) = tokio::join!(Cluster::start(options), small_cluster());
    let at = location(&old);
    for byte in [1, 2] {
        old.client().put(vec![0; KEY_BYTES_MAX], vec![byte; VALUE_BYTES_CEILING]).await.unwrap();
        kvctl(&old, &format!("backup create {at} --incremental"));
    }
    for flags in ["--dry-run", ""] {
        kvctl(&new, &format!("backup restore {at} --as copy {flags}"));
    }
    assert_same(&old.client(), &new.client().keyspace("copy")).await;
    spawn(&new, &format!("mirror run --from {}", old.endpoints())).line(&["default: following"]);
    assert_same(&old.client(), &new.client()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_needs_the_permissions_of_the_restore() {
    let cluster = start_with(ClusterOptions::of(1, 1, &[])).await;
    cluster.enable_auth().await;
    cluster.add_user("operator", vec![Grant::of(Right::Cluster)]).await;
    let at = location(&cluster);
    kvctl(&cluster, &format!("backup create {at}"));
    let mut dry_run = command(&cluster.endpoints(), &format!("backup restore {at} --dry-run"));
    dry_run.args(Certificates::flags(&cluster.certificates().of_user("operator")));
    let output = dry_run.output().unwrap();
    assert_eq!(output.status.code(), Some(5));
    assert_mentions(String::from_utf8_lossy(&output.stderr), "write");
}
