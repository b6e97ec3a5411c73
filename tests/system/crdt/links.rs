//! What `Explain` and `status` report while only some links are cut.

#![cfg(feature = "full")]

use quorate_harness::links::Link;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{AckLevel, CrdtType, ExplainRequest, PutRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, until_async};

use super::operations::Operation::Update;
use super::operations::{SETTLED, at, create_all, erase, incr};
use super::start;
use crate::cluster::leader_eviction::lead_across_cut;
use crate::cluster::membership::{kvctl, will_say};

async fn cut(cluster: &Cluster, a: u64, b: u64) {
    cluster.links().set(a, b, Link::Cut);
    cluster.links().set(b, a, Link::Cut);
    at(cluster, a, "").wait_unreachable(&[b]).await;
    at(cluster, b, "").wait_unreachable(&[a]).await;
}

/// Waits until the prediction for a put and its result are both `succeeds`.
async fn expect_put(cluster: &Cluster, node: u64, ack: AckLevel, succeeds: bool) {
    let (caller, ack) = (at(cluster, node, "").impatient(), ack as i32);
    until_async(&format!("n{node} rightly predicts {succeeds}"), TIMEOUT, || async {
        let operation = Some(Update(incr("k", 1, None)));
        let plan = caller.explain(ExplainRequest { operation, ack, ..Default::default() }).await;
        let put = caller.request(PutRequest { key: "k".into(), ack, ..Default::default() });
        let result = KvClient::new(caller.channel.clone()).put(put).await;
        ([plan.ok()?.available, result.is_ok()] == [succeeds; 2]).then_some(())
    })
    .await;
}

/// Returns the leader of a shard, and then its followers.
async fn roles(cluster: &Cluster, shard: u64) -> [u64; 3] {
    cluster.settle().await.expect("the moves end");
    let leader = cluster.leader(shard).await;
    // An explicit transfer keeps the leadership from returning to the preferred node.
    let next = leader % 3 + 1;
    cluster.client().transfer_leader(shard, next).await.expect("a transfer");
    [next, next % 3 + 1, leader]
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_write_to_all_voters_needs_every_link_of_the_leader() {
    let cluster = start(3, &[]).await;
    let [leader, cut_off, other] = roles(&cluster, 1).await;
    cut(&cluster, leader, cut_off).await;
    lead_across_cut(&cluster, 1, leader, cut_off).await;
    expect_put(&cluster, cut_off, AckLevel::Quorum, true).await;
    expect_put(&cluster, other, AckLevel::Quorum, true).await;
    expect_put(&cluster, other, AckLevel::All, false).await;
    will_say(&cluster, "status", "is cut off from");
    will_say(&cluster, "status", &format!("does not survive the loss of n{other};"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_needs_no_link_between_followers() {
    let cluster = start(3, &[]).await;
    let [_, first, second] = roles(&cluster, 1).await;
    cut(&cluster, first, second).await;
    expect_put(&cluster, first, AckLevel::All, true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_logged_crdt_operations_need_the_leader() {
    let cluster = start(3, &[]).await;
    create_all(&cluster, &[CrdtType::Counter]).await;
    let [leader, cut_off, _] = roles(&cluster, 2).await;
    let caller = at(&cluster, cut_off, "counter");
    caller.update(incr("k", 1, SETTLED)).await.expect("the writer is open");
    cut(&cluster, leader, cut_off).await;
    lead_across_cut(&cluster, 2, leader, cut_off).await;
    // The node does not hear of that transfer, and predicts by the previous leader for a while.
    until_async("it knows no leader", TIMEOUT, || async {
        let replicas = cluster.status(cut_off).await?.replicas;
        replicas.iter().any(|it| it.shard == 2 && it.leader_node_id == 0).then_some(())
    })
    .await;
    for operation in [Update(incr("k", 1, None)), Update(incr("k", 1, SETTLED)), erase("k")] {
        let plan = caller.predict(operation.clone()).await.expect("a plan");
        let result = caller.impatient().execute(operation).await;
        assert_eq!(plan.available, result.is_ok(), "{plan:?}: {result:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn links_do_not_suffice_if_the_keyspace_refuses_values() {
    let cluster = start(1, &[]).await;
    kvctl(&cluster, "keyspace create lanes --partition round-robin", 0);
    let appended = cluster.kvctl(&["-k", "lanes", "append", "v"]);
    let key = String::from_utf8_lossy(&appended.stdout);
    will_say(&cluster, &format!("-k lanes explain put {} v", key.trim()), "only append stores");
    kvctl(&cluster, "keyspace create full --shards 1 --max-bytes 1", 0);
    kvctl(&cluster, "-k full put key value", 0);
    will_say(&cluster, "-k full explain put k v", "over its quota");
    will_say(&cluster, "-k full explain del key -o json", r#""available":true"#);
}
