//! Nodes restart with new peer and client addresses, one at a time or all at once.

use quorate_proto::v1::GetMapRequest;
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_tests::cluster::{NodePorts, TIMEOUT};
use quorate_tests::named::{check, fill};
use quorate_tests::raw::every_node_serves;
use quorate_tests::{Cluster, ClusterOptions, Exit, until_async};

/// Waits until the map of every running node has the addresses at which the nodes are now.
async fn wait_known(cluster: &Cluster) {
    let now = |id| (id, cluster.peer_address(id), cluster.endpoint(id));
    let now: Vec<_> = cluster.ids().into_iter().map(now).collect();
    for id in cluster.ids() {
        until_async(&format!("node {id} knows where the nodes are"), TIMEOUT, || async {
            let mut node = ClusterClient::new(cluster.channel(id));
            let map = node.get_map(GetMapRequest::default()).await.ok()?.into_inner().map?;
            let known = map.nodes.into_iter().map(|n| (n.id, n.peer_address, n.client_address));
            (known.collect::<Vec<_>>() == now).then_some(())
        })
        .await;
    }
}

/// Only the flags of the node that moves are changed, and of them not `--initial-cluster`.
#[tokio::test(flavor = "multi_thread")]
async fn each_node_in_turn_is_found_at_its_new_address() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 2, &[])).await;
    let client = cluster.client();
    let arguments = cluster.arguments(1);
    let at = arguments.iter().position(|flag| flag == "--initial-cluster").expect("it is given");
    let first_addresses = &arguments[at + 1];
    // The client still tries them, and must not find another test's node there.
    let mut old_ports = Vec::new();
    for id in cluster.ids() {
        fill(&client, &format!("before-{id}"), 10).await;
        assert_eq!(cluster.stop(id), Exit::Code(0));
        old_ports.push(cluster.move_to(id, NodePorts::lease()));
        cluster.start_node_with(id, &["--initial-cluster", first_addresses]);
        cluster.wait_ready().await;
        wait_known(&cluster).await;
        check(&client, &format!("before-{id}"), 10).await;
    }
    // No node is left at the addresses that this client was given.
    fill(&client, "after", 10).await;
    check(&cluster.client_of(&[2]), "after", 10).await;
    every_node_serves(&cluster, 2).await;
}

/// Each node comes back where another one was: at an old address a member answers, and not the one
/// that is looked for. Two of the nodes are outside of group 0.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn seven_nodes_that_all_changed_places_find_each_other() {
    const SHARDS: u32 = 4;
    let mut cluster = Cluster::start(ClusterOptions::of(7, SHARDS, &[])).await;
    fill(&cluster.client(), "kept", 30).await;
    cluster.kill_all();
    let mut place = NodePorts::lease();
    for id in cluster.ids() {
        place = cluster.move_to(id, place);
    }
    cluster.start_all().await;
    wait_known(&cluster).await;
    check(&cluster.client_of(&[7]), "kept", 30).await;
    every_node_serves(&cluster, SHARDS).await;
}

/// Nodes with the same numbers, but of another cluster, have taken the places.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn nodes_that_all_moved_do_not_mix_with_a_cluster_at_their_old_addresses() {
    let mut ours = Cluster::start(ClusterOptions::of(3, 2, &[])).await;
    let client = ours.client();
    fill(&client, "ours", 20).await;
    for id in ours.ids() {
        ours.send_sigterm(id);
    }
    let mut theirs = Cluster::prepare(ClusterOptions::of(3, 2, &[]));
    for id in ours.ids() {
        assert_eq!(ours.wait_exit(id), Exit::Code(0));
        theirs.move_to(id, ours.move_to(id, NodePorts::lease()));
    }
    theirs.start_all().await;
    ours.start_all().await;
    wait_known(&ours).await;
    check(&ours.client(), "ours", 20).await;
    fill(&theirs.client(), "theirs", 20).await;
    let got = ours.client().get("theirs-1").await.expect("a read");
    assert!(!got.found, "it was written to the other cluster");

    // A client from before the move finds only strangers, and gives them nothing.
    let lost = client.put("theirs-1", "not for them").await.expect_err("it is not their client");
    println!("a client from before: {lost}");
    check(&theirs.client(), "theirs", 20).await;
}
