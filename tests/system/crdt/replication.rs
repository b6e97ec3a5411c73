//! Updates reach every replica through partitions, restarts and changes of membership.

use std::time::Duration;

use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::{ClusterMap, Copies, Outcome, Reason, UpdateRequest, WriterState};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::within;
use quorate_tests::{Cluster, until_async};

use super::{
    add, change, create, increment, journals, partition, read, remove, start, stub, update,
    wait_for_count,
};
use crate::cluster::membership::{kvctl, map_where, says, will_say};
use crate::ops::metrics::{total, wait_for};

async fn vote(cluster: &Cluster, node: u64, amount: i64) {
    let response = update(cluster, node, "votes", "yes", increment(amount)).await;
    assert_eq!(response.expect("an update").receipt.expect("a receipt").node_id, node);
}

async fn wait_for_votes(cluster: &Cluster, nodes: &[u64], count: i64) {
    for node in nodes {
        wait_for_count(cluster, *node, "votes", "yes", count).await;
    }
}

/// Returns the nodes of the first CRDT shard's replicas.
fn holders(map: &ClusterMap) -> Vec<u64> {
    let mut nodes: Vec<_> = map.keyspace_shards[0].replicas.iter().map(|it| it.node_id).collect();
    nodes.sort_unstable();
    nodes
}

/// Waits until exactly `nodes` have open writers, each with one empty journal.
async fn wait_drained(cluster: &Cluster, nodes: &[u64]) {
    for node in nodes {
        until_async(&format!("the journal of node {node} is empty"), TIMEOUT, || async {
            let [it] = &journals(cluster, *node).await[..] else { return None };
            (it.state() == WriterState::Open && it.bytes == 0 && it.writer_nodes == nodes)
                .then_some(())
        })
        .await;
    }
}

async fn wait_for_no_journal(cluster: &Cluster, node: u64) {
    let is_deleted = || async { journals(cluster, node).await.is_empty().then_some(()) };
    until_async("the journal is deleted", TIMEOUT, is_deleted).await;
}

/// Starts four nodes, and cuts off a writer that then takes 7 votes. Returns its node.
async fn strand_votes(flags: &[&str]) -> (Cluster, u64) {
    let cluster = start(4, flags).await;
    create(&cluster, "votes", "--type counter").await;
    let away = holders(&map_where(&cluster, "nothing moves", |_| true).await)[2];
    cluster.isolate(away);
    vote(&cluster, away, 7).await;
    (cluster, away)
}

#[tokio::test(flavor = "multi_thread")]
async fn isolated_nodes_accept_updates_restart_and_converge() {
    let mut cluster = start(3, &[]).await;
    create(&cluster, "votes", "--type counter").await;
    vote(&cluster, 1, 100).await;
    wait_drained(&cluster, &[1, 2, 3]).await;

    partition(&cluster, &[&[1], &[2], &[3]]);
    for node in 1..=3 {
        vote(&cluster, node, node as i64).await;
    }
    cluster.kill_all();
    cluster.start_missing();
    for node in 1..=3 {
        wait_for_votes(&cluster, &[node], 100 + node as i64).await;
        vote(&cluster, node, 10).await;
    }
    cluster.links().heal();
    wait_for_votes(&cluster, &[1, 2, 3], 136).await;
    wait_drained(&cluster, &[1, 2, 3]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn two_of_five_converge_and_relay_without_a_leader() {
    let mut cluster = start(5, &[]).await;
    create(&cluster, "votes", "--type counter --replicas 5").await;
    cluster.kill_together(&[3, 4, 5]);
    vote(&cluster, 1, 1).await;
    vote(&cluster, 2, 2).await;
    wait_for_votes(&cluster, &[1, 2], 3).await;

    cluster.kill(1);
    cluster.start_node(3);
    wait_for_votes(&cluster, &[3], 3).await;
    assert_eq!(journals(&cluster, 3).await[0].unsettled, 2);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_replaced_replica_hands_over_its_journal() {
    let (mut cluster, away) = strand_votes(&["--repair-after=2s"]).await;
    cluster.kill(away);
    let map = map_where(&cluster, "it is replaced", |map| !holders(map).contains(&away)).await;
    kvctl(&cluster, "balance off", 0);
    cluster.start_node(away);
    wait_for_votes(&cluster, &[away], 7).await;
    vote(&cluster, away, 1).await;

    cluster.links().heal();
    wait_for_votes(&cluster, &holders(&map), 8).await;
    wait_for_no_journal(&cluster, away).await;
    wait_drained(&cluster, &holders(&map)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn an_update_that_outlasts_a_replica_names_the_map_of_its_copies() {
    let mut cluster = start(4, &["--repair-after=2s"]).await;
    create(&cluster, "votes", "--type counter").await;
    let before = map_where(&cluster, "nothing moves", |_| true).await;
    cluster.kill(holders(&before)[2]);
    let request = UpdateRequest {
        keyspace: "votes".into(),
        key: "yes".into(),
        changes: vec![increment(1)],
        copies: Some(Copies { count: 3, ..Copies::default() }),
        ..UpdateRequest::default()
    };
    let response = stub(&cluster, holders(&before)[0]).update(within(TIMEOUT, request)).await;
    let receipt = response.expect("a new replica has a copy").into_inner().receipt.unwrap();
    // By the old map, three copies would include one on the dead node.
    assert!(receipt.copies == 3 && receipt.map_epoch > before.epoch, "{receipt:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_handover_continues_after_a_restart() {
    let mut cluster = start(4, &[]).await;
    kvctl(&cluster, "node label 3 disk=old", 0);
    kvctl(&cluster, "node label 4 disk=new", 0);
    create(&cluster, "votes", "--type counter --replicas 1 --place disk=new --readers disk=old:1")
        .await;
    wait_drained(&cluster, &[3, 4]).await;
    // The read replica learns that it is removed, but cannot reach the only other writer.
    partition(&cluster, &[&[1, 2, 3], &[1, 2, 4]]);
    vote(&cluster, 3, 7).await;
    kvctl(&cluster, "keyspace alter votes --clear readers", 0);
    wait_for(&cluster, "journal_handovers", |count| count == 1.0).await;
    cluster.kill(3);

    cluster.links().heal();
    cluster.start_node(3);
    wait_for_votes(&cluster, &[4], 7).await;
    wait_for_no_journal(&cluster, 3).await;
    wait_drained(&cluster, &[4]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_decommission_waits_for_the_handover() {
    let (mut cluster, away) = strand_votes(&["--repair-after=2s"]).await;
    cluster.kill(away);
    kvctl(&cluster, &format!("node decommission {away} --no-wait"), 0);
    will_say(&cluster, "moves", "may hold the only copy of CRDT updates");

    cluster.links().heal();
    cluster.start_node(away);
    let has_left = |map: &ClusterMap| map.node(away).is_some_and(|node| node.is_gone());
    let map = map_where(&cluster, "the node has left", has_left).await;
    wait_for_votes(&cluster, &holders(&map), 7).await;
    wait_drained(&cluster, &holders(&map)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_writer_of_a_replaced_directory_is_closed() {
    let mut cluster = start(3, &[]).await;
    create(&cluster, "votes", "--type counter").await;
    says(&cluster, "-k votes incr yes 7 --copies 2", 0, "7");
    cluster.kill(3);
    kvctl(&cluster, "node replace 3", 0);
    cluster.wipe(3);
    cluster.start_node(3);
    wait_drained(&cluster, &[1, 2, 3]).await;
    says(&cluster, "-k votes get yes --exact", 0, "7");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_replica_without_its_journal_is_rebuilt() {
    let mut cluster = start(3, &[]).await;
    create(&cluster, "votes", "--type counter").await;
    says(&cluster, "-k votes incr yes 7 --copies 2", 0, "7");
    let old = journals(&cluster, 3).await.remove(0);
    cluster.kill(3);
    std::fs::remove_dir_all(cluster.node(3).data.join("journal")).expect("the journals");
    cluster.start_node(3);
    map_where(&cluster, "it is replaced", |map| map.is_tombstoned(old.shard, old.replica_id)).await;
    wait_drained(&cluster, &[1, 2, 3]).await;
    says(&cluster, "-k votes get yes --exact", 0, "7");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn full_journals_reject_updates_until_they_drain() {
    let cluster = start(3, &["--journal-bytes=1MiB"]).await;
    create(&cluster, "pages", "--type lww").await;
    partition(&cluster, &[&[1], &[2], &[3]]);
    let page = || change("", Action::Put(vec![b'x'; 32 << 10].into()));
    let (mut accepted, mut rejected) = (Vec::new(), Vec::new());
    for node in 1..=3 {
        for key in (0..40).map(|number| format!("{node}/{number}")) {
            let Err(failure) = update(&cluster, node, "pages", &key, page()).await else {
                accepted.push(key);
                continue;
            };
            let expected = (Reason::JournalFull, Outcome::NotApplied);
            assert_eq!((failure.reason(), failure.outcome()), expected);
            assert!(failure.message.contains("--journal-bytes"), "{}", failure.message);
            rejected.push(key);
            break;
        }
    }
    assert_eq!(total(&cluster, "quorate_journal_full_total"), 3.0);
    wait_for(&cluster, "journal_unsettled", |count| count == accepted.len() as f64).await;
    wait_for(&cluster, "journal_bytes", |bytes| bytes >= f64::from(3 << 20)).await;
    wait_for(&cluster, "journal_oldest_seconds", |age| age > 0.0).await;

    cluster.links().heal();
    wait_drained(&cluster, &[1, 2, 3]).await;
    cluster.wait_converged().await;
    for key in accepted.iter().chain(&rejected) {
        let value = read(&cluster, 1, "pages", key).await.expect("a read").value.expect("a value");
        assert_eq!(value.entries.is_empty(), rejected.contains(key), "{key}");
    }
    update(&cluster, 1, "pages", "again", page()).await.expect("there is room");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn dropping_a_keyspace_deletes_its_journals() {
    let (mut cluster, away) = strand_votes(&[]).await;
    cluster.kill(away);
    kvctl(&cluster, "keyspace drop votes --yes", 0);
    cluster.links().heal();
    cluster.start_node(away);
    cluster.wait_ready().await;
    for node in cluster.ids() {
        wait_for_no_journal(&cluster, node).await;
    }
    wait_for(&cluster, "journal_bytes", |bytes| bytes == 0.0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn an_idle_shard_sends_nothing() {
    let cluster = start(3, &[]).await;
    create(&cluster, "votes", "--type counter").await;
    vote(&cluster, 2, 1).await;
    wait_drained(&cluster, &[1, 2, 3]).await;
    let exchanges = || total(&cluster, "quorate_journal_exchanges_total");
    until_async("no request for two probe intervals", TIMEOUT, || async {
        let before = exchanges();
        tokio::time::sleep(Duration::from_secs(2)).await;
        (exchanges() == before).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn metadata_does_not_grow_with_restarts_and_removes() {
    const RESTARTS: usize = 20;
    let mut cluster = start(1, &[]).await;
    create(&cluster, "carts", "--type set --replicas 1").await;
    let mut seen_bytes = Vec::new();
    for restart in 0..RESTARTS {
        let member = format!("item{restart}");
        update(&cluster, 1, "carts", "ada", add(&member)).await.expect("an add");
        let removed = update(&cluster, 1, "carts", "ada", remove(&member)).await;
        seen_bytes.push(removed.expect("a remove").seen.len());
        cluster.kill(1);
        cluster.start_all().await;
        wait_drained(&cluster, &[1]).await;
    }
    assert!(seen_bytes.iter().all(|bytes| *bytes <= seen_bytes[0]), "{seen_bytes:?}");
    wait_for(&cluster, "crdt_origins", |count| (1.0..=8.0).contains(&count)).await;
    let replica = cluster.status(1).await.expect("the status").replicas.pop().expect("a replica");
    assert_eq!(replica.keys, 0, "a remove leaves no tombstone");
}
