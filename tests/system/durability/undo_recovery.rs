//! Nodes that return after a recovery stop, and their directories can undo it.

#![cfg(feature = "full")]

use std::fs;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{check, fill};
use quorate_tests::{Cluster, Exit};
use tokio::task::block_in_place;

use crate::cluster::membership::{is_turned_away, is_whole, kvctl, recover, start};

/// Recovers from node 3, which has missed the keys "lost", and lets the other nodes meet it. Leaves
/// all nodes stopped and node 3 empty.
async fn recover_too_early(with_late_node: bool) -> Cluster {
    let mut cluster = start(3, 2, &[]).await;
    cluster.wait_converged().await;
    cluster.kill(3);
    if with_late_node {
        // The recovered map does not know this node at all.
        let late = cluster.add_node();
        kvctl(&cluster, &format!("node admit {late}"), 0);
        cluster.start_node(late);
        cluster.wait_ready().await;
    }
    fill(&cluster.client(), "lost", 10).await;
    cluster.kill_all();
    recover(&cluster, &["apply", "--accept-loss"], &[3], 0);
    cluster.start_missing();
    for id in cluster.ids().into_iter().filter(|id| *id != 3) {
        assert_eq!(block_in_place(|| cluster.wait_exit_within(id, TIMEOUT)), Exit::Code(10));
    }
    cluster.kill(3);
    cluster.wipe(3);
    cluster
}

#[tokio::test(flavor = "multi_thread")]
async fn old_directories_can_be_recovered_from() {
    let mut cluster = recover_too_early(false).await;
    let said = recover(&cluster, &["apply", "--accept-loss"], &[1, 2], 0);
    assert!(said.contains("No acknowledged write is missing"), "{said}");
    (1..=2).for_each(|id| cluster.start_node(id));
    cluster.wait_ready().await;
    check(&cluster.client(), "lost", 10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_nodes_start_again_when_the_operator_allows_it() {
    let mut cluster = recover_too_early(true).await;
    for id in [1, 2, 4] {
        let marker = cluster.node(id).data.join("SUPERSEDED");
        is_turned_away(&mut cluster, id, &[], &format!("delete {}", marker.display()));
        fs::remove_file(marker).expect("the marker exists");
        cluster.start_node(id);
    }
    cluster.wait_ready().await;
    kvctl(&cluster, "node replace 3", 0);
    cluster.start_all().await;
    is_whole(&cluster).await;
    check(&cluster.client(), "lost", 10).await;
}
