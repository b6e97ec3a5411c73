//! Shards whose nodes have no replica of each other.

#![cfg(feature = "full")]

use std::time::Duration;

use quorate_proto::v1::ListTransactionsRequest;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::key_in;
use quorate_tests::until_async;

use super::{
    DECIDE, SHARDS, accounts, balances, hold, kvctl, release, spawn_commit, start, transfer,
    wait_listed, wait_resolved,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_anchor_is_listed_and_blocks_only_its_keys_until_it_returns() {
    let mut cluster = start(3).await;
    kvctl(&cluster, "keyspace create apart --shards 2 --replicas 1", 0);
    let (client, keys) = (cluster.client().keyspace("apart"), accounts("a"));
    client.commit(transfer(&keys)).await.expect("a transfer");
    let mut receipts = Vec::new();
    for key in &keys {
        receipts.extend(client.get(key.clone()).await.expect("a get").receipt);
    }
    let (anchor, other) = (&receipts[0], &receipts[1]);
    assert_ne!(anchor.node_id, other.node_id);

    hold(&cluster, DECIDE);
    let pending = spawn_commit(&client, transfer(&keys));
    let prepared = wait_listed(&client, |it| it.shards.len() == 1).await;
    pending.abort();
    cluster.kill(anchor.node_id);
    release(&cluster, DECIDE);

    let filter = ListTransactionsRequest { keyspace: "apart".into(), ..Default::default() };
    let listed = client.list_transactions(filter).await.expect("a list");
    assert_eq!(listed.unreachable_shards, [anchor.shard]);
    let found: Vec<_> = listed.transactions.into_iter().map(|it| (it.id, it.shards)).collect();
    assert_eq!(found, [(prepared.id, vec![other.shard])]);
    let brief = key_in(2, SHARDS, "brief");
    client.put(brief.clone(), "x").ttl(Duration::from_secs(1)).await.expect("a put");
    until_async("another key of the participant expires", TIMEOUT, || async {
        (!client.get(brief.clone()).await.ok()?.found).then_some(())
    })
    .await;

    cluster.start_all().await;
    wait_resolved(&cluster).await;
    assert_eq!(balances(&client, &keys).await, [-1, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_without_a_quorum_names_the_shards_that_may_be_stale() {
    let mut cluster = start(3).await;
    let client = cluster.client();
    wait_resolved(&cluster).await;
    cluster.kill(2);
    cluster.kill(3);
    until_async("no shard has a leader or counts as reported", TIMEOUT, || async {
        let listed = client.list_transactions(ListTransactionsRequest::default()).await.ok()?;
        listed.unreachable_shards.into_iter().eq(1..=u64::from(SHARDS)).then_some(())
    })
    .await;
}
