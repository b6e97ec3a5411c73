//! Journals through restarts, damage, `kvnode inspect` and `kvnode recover`.

#![cfg(feature = "full")]

use std::fs;
use std::process::Command;

use quorate_proto::v1::{JournalStatus, WriterState};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, Exit, binaries, until_async};
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::{add, create, increment, journals, partition, read, start, update, wait_for_count};
use crate::cluster::membership::{kvctl, recover};

async fn vote(cluster: &Cluster, node: u64, amount: i64) {
    update(cluster, node, "votes", "yes", increment(amount)).await.expect("an update");
}

/// Waits until a node has `count` votes in its rows, and nothing in its journal.
async fn wait_until_collected(cluster: &Cluster, node: u64, count: i64) {
    wait_for_count(cluster, node, "votes", "yes", count).await;
    let is_empty = |it: &JournalStatus| it.state() == WriterState::Open && it.bytes == 0;
    until_async("the journal is empty", TIMEOUT, || async {
        journals(cluster, node).await.into_iter().find(is_empty)
    })
    .await;
}

/// Starts a node, and returns the votes in the very first read that it serves.
async fn first_count(cluster: &mut Cluster, node: u64) -> Option<i64> {
    cluster.start_node(node);
    until_async("the node listens", TIMEOUT, || cluster.status(node)).await;
    let served = || async { read(cluster, node, "votes", "yes").await.ok() };
    until_async("the node serves", TIMEOUT, served).await.value?.counter?.value
}

fn exact(cluster: &Cluster, keyspace: &str, key: &str) -> String {
    kvctl(cluster, &format!("-k {keyspace} get {key} --exact"), 0)
}

fn inspect(cluster: &Cluster, node: u64, flags: &[&str], code: i32) -> String {
    let mut command = Command::new(binaries::path("kvnode"));
    command.arg("inspect").args(flags).arg("--data-dir").arg(&cluster.node(node).data);
    let output = command.output().expect("kvnode starts");
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// Flips a bit in the journal record that contains `text`.
fn corrupt_journal(cluster: &Cluster, node: u64, text: &str) {
    let path = cluster.node(node).data.join(format!("journal/log/{:020}.log", 1));
    let mut bytes = fs::read(&path).expect("the journal");
    let offset = bytes.windows(text.len()).position(|it| it == text.as_bytes());
    bytes[offset.expect("the record")] ^= 1;
    fs::write(path, bytes).expect("the journal is writable");
}

/// Applies a recovery and starts the survivors. Returns the plan with single spaces.
async fn recover_from(cluster: &mut Cluster, survivors: &[u64]) -> String {
    let plan = recover(cluster, &["apply", "--accept-loss"], survivors, 0);
    survivors.iter().for_each(|id| cluster.start_node(*id));
    cluster.wait_ready().await;
    plan.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_in_a_partition_forgets_nothing() {
    let mut cluster = start(3, &[]).await;
    assert!(!cluster.node(1).data.join("journal").exists());
    create(&cluster, "votes", "--type counter").await;
    vote(&cluster, 1, 100).await;
    for node in 1..=3 {
        wait_until_collected(&cluster, node, 100).await;
    }
    partition(&cluster, &[]);
    for node in 1..=3 {
        vote(&cluster, node, 1).await;
    }
    cluster.kill_all();
    // Node 3 scrubs its replicas first, as after a machine crash.
    fs::write(cluster.node(3).data.join("sled/LOST_GAP"), []).expect("a marker");
    for node in 1..=3 {
        assert_eq!(first_count(&mut cluster, node).await, Some(101), "node {node}");
        // A new client needs the map from this node.
        let votes = cluster.client_of(&[node]).crdt("votes").pinned(node);
        votes.increment("yes", 10).await.expect("an update");
    }
    assert!(cluster.log(3).contains("scrub: completed"));
    cluster.links().heal();
    for node in 1..=3 {
        wait_for_count(&cluster, node, "votes", "yes", 133).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joined_node_restarts_alone_from_a_snapshot() {
    let mut cluster = start(3, &[]).await;
    create(&cluster, "votes", "--type counter").await;
    vote(&cluster, 1, 100).await;
    wait_until_collected(&cluster, 1, 100).await;
    // After a checkpoint and a restart, the log no longer has its first entry.
    for node in 1..=3 {
        assert_eq!(cluster.stop(node), Exit::Code(0));
        cluster.start_all().await;
    }
    let joined = cluster.join().await;
    kvctl(&cluster, "node decommission 3", 0);
    assert_eq!(block_in_place(|| cluster.wait_exit_within(3, TIMEOUT)), Exit::Code(0));
    wait_until_collected(&cluster, joined, 100).await;
    assert!(cluster.metric(joined, "quorate_snapshots_installed_total") >= 1.0);
    vote(&cluster, joined, 1).await;
    cluster.kill_all();
    assert_eq!(first_count(&mut cluster, joined).await, Some(101));
    vote(&cluster, joined, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_journal_is_rebuilt_without_losing_copied_updates() {
    let mut cluster = start(5, &[]).await;
    create(&cluster, "carts", "--type set --replicas 5").await;
    create(&cluster, "votes", "--type counter --replicas 5").await;
    let before = journals(&cluster, 1).await;
    // Nothing settles without a majority.
    partition(&cluster, &[&[1, 2]]);
    let carts = cluster.client().crdt("carts").pinned(1);
    for member in ["apples", "butter", "cheese"] {
        carts.add("ada", member).copies(2).await.expect("two copies");
    }
    // Only the readable part of the damaged files has this one.
    cluster.isolate(1);
    vote(&cluster, 1, 7).await;
    cluster.kill(1);
    corrupt_journal(&cluster, 1, "butter");
    let report: Value =
        serde_json::from_str(&inspect(&cluster, 1, &["--output=json"], 1)).expect("JSON");
    let journal = &report["journals"][0];
    let found = json!([journal["updates"], journal["damaged"], report["problems"][0]["file"]]);
    assert_eq!(found, json!([1, true, "journal"]), "{report}");

    cluster.links().heal();
    cluster.start_node(1);
    let is_new = |journal: &JournalStatus| {
        journal.state() == WriterState::Open
            && before.iter().all(|old| old.replica_id != journal.replica_id)
    };
    until_async("both replicas are rebuilt", TIMEOUT, || async {
        Some(journals(&cluster, 1).await).filter(|all| all.len() == 2 && all.iter().all(is_new))
    })
    .await;
    assert_eq!(exact(&cluster, "carts", "ada"), "apples\nbutter\ncheese\n");
    assert_eq!(exact(&cluster, "votes", "yes"), "7\n");
    update(&cluster, 1, "carts", "ada", add("dates")).await.expect("an update");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_keeps_unsettled_updates_and_can_be_undone() {
    let mut cluster = start(3, &[]).await;
    create(&cluster, "votes", "--type counter").await;
    vote(&cluster, 1, 1000).await;
    for node in 1..=3 {
        wait_until_collected(&cluster, node, 1000).await;
    }
    partition(&cluster, &[]);
    for (node, amount) in [(1, 100), (2, 20), (3, 3)] {
        vote(&cluster, node, amount).await;
    }
    let shard = journals(&cluster, 2).await[0].shard.to_string();
    cluster.kill_all();
    cluster.links().heal();
    let report = inspect(&cluster, 2, &[], 0);
    assert!(report.contains("votes, counter,") && report.contains(": updates 1,"), "{report}");
    let entries = inspect(&cluster, 2, &["--entries", &shard], 0);
    assert!(entries.contains("settle\""), "{entries}");

    let plan = recover_from(&mut cluster, &[2, 3]).await;
    assert!(plan.contains("votes later ones may be lost") && plan.contains(" 0 n1 "), "{plan}");
    // An exact read needs every open writer, so the old ones are closed.
    assert_eq!(exact(&cluster, "votes", "yes"), "1023\n");

    cluster.start_node(1);
    assert_eq!(block_in_place(|| cluster.wait_exit_within(1, TIMEOUT)), Exit::Code(10));
    assert_eq!(exact(&cluster, "votes", "yes"), "1023\n");
    cluster.kill_all();
    recover_from(&mut cluster, &[1]).await;
    assert_eq!(exact(&cluster, "votes", "yes"), "1100\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovery_repairs_the_journal_of_an_only_replica() {
    let mut cluster = start(1, &[]).await;
    create(&cluster, "votes", "--type counter").await;
    vote(&cluster, 1, 10).await;
    wait_until_collected(&cluster, 1, 10).await;
    assert_eq!(cluster.stop(1), Exit::Code(0));
    assert!(inspect(&cluster, 1, &[], 0).contains("updates 0, unsettled 0"));
    fs::remove_dir_all(cluster.node(1).data.join("journal")).expect("the journal exists");
    cluster.start_node(1);
    until_async("the damage is reported", TIMEOUT, || async {
        journals(&cluster, 1).await.into_iter().find(|it| it.state() == WriterState::Damaged)
    })
    .await;
    cluster.kill(1);
    let plan = recover_from(&mut cluster, &[1]).await;
    assert!(plan.contains("votes 0 0 n1"), "{plan}");
    wait_until_collected(&cluster, 1, 10).await;
    vote(&cluster, 1, 1).await;
    assert_eq!(exact(&cluster, "votes", "yes"), "11\n");
}
