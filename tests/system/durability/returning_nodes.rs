//! Nodes that return after the cluster has given them up serve nothing before they exit.

use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::crdt_client::CrdtClient;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{CrdtChange, GetRequest, ReadLevel, UpdateRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, Exit, until_async};
use tonic::transport::Channel;

use crate::cluster::membership::{kvctl, recover, start};

pub(super) async fn serves_stale_reads(node: Channel) -> bool {
    let mut get = GetRequest { key: "k".into(), ..Default::default() };
    get.read.get_or_insert_default().set_level(ReadLevel::Stale);
    KvClient::new(node).get(get).await.is_ok()
}

/// Tries the two requests that need no other node.
async fn served(cluster: &Cluster, id: u64) -> [bool; 2] {
    let changes = vec![CrdtChange { action: Some(Action::Increment(1)), ..Default::default() }];
    let update =
        UpdateRequest { keyspace: "votes".into(), key: "k".into(), changes, ..Default::default() };
    let is_updated = CrdtClient::new(cluster.channel(id)).update(update).await.is_ok();
    [is_updated, serves_stale_reads(cluster.channel(id)).await]
}

async fn until_served(cluster: &Cluster, id: u64) {
    let serves = || async { (served(cluster, id).await == [true; 2]).then_some(()) };
    until_async("the node serves", TIMEOUT, serves).await;
}

async fn start_with_counters() -> Cluster {
    let cluster = start(3, 1, &[]).await;
    kvctl(&cluster, "keyspace create votes --type counter --shards 1", 0);
    until_served(&cluster, 3).await;
    cluster.wait_converged().await;
    cluster
}

/// Starts the stopped nodes, and sends requests to node 3 until it exits.
async fn exits_without_serving(cluster: &mut Cluster) -> Exit {
    cluster.start_missing();
    until_async("the node exits", TIMEOUT, || async {
        assert_eq!(served(cluster, 3).await, [false; 2]);
        cluster.has_exited(3).then_some(())
    })
    .await;
    cluster.wait_exit(3)
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_superseded_majority_serves_nothing() {
    let mut cluster = start_with_counters().await;
    cluster.kill_all();
    recover(&cluster, &["apply", "--accept-loss"], &[1], 0);
    cluster.start_node(1);
    cluster.wait_ready().await;
    assert_eq!(exits_without_serving(&mut cluster).await, Exit::Code(10));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_replaced_or_removed_node_serves_nothing() {
    for (command, code) in [("node replace 3", 10), ("node remove 3 --even-so", 0)] {
        let mut cluster = start_with_counters().await;
        cluster.kill(3);
        kvctl(&cluster, command, 0);
        assert_eq!(exits_without_serving(&mut cluster).await, Exit::Code(code));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_member_serves_although_its_peers_are_down_or_silent() {
    let mut cluster = start_with_counters().await;
    cluster.kill_together(&[2, 3]);
    cluster.pause(1);
    cluster.start_node(3);
    until_served(&cluster, 3).await;
    cluster.resume(1);
}
