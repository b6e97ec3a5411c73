//! Transactions whose coordinator dies, or whose shards change while they hold intents.

use std::time::Instant;

use quorate_proto::v1::{CancelResult, DiskLevel, Outcome, Reason};
use quorate_tests::disks::SmallDisk;
use quorate_tests::needs::{Need, met};

use super::sessions::cancel;
use super::*;
use crate::durability::crash_points::CRASHED;

/// One election takes at most 1.2 s. The rest allows for a split vote and a busy machine.
const FREE_WITHIN: Duration = Duration::from_secs(8);

/// Crashes the coordinator of a transfer at `step`, and returns whether the transfer committed. The
/// node stays down until the keys are free.
async fn crash_at(cluster: &mut Cluster, step: &str, free_within: Duration) -> bool {
    let keys = accounts(step);
    let sent = in_session(cluster, request("", transfer(&keys))).await;
    // A transfer by the operator also keeps the leadership there.
    kvctl(cluster, "transfer 1 n1", 0);
    arm(cluster, 1, step);
    let response = commit(cluster, 2, sent.clone()).await;
    assert_eq!(cluster.wait_exit(1), CRASHED, "{step}");

    let (client, crashed) = (cluster.client_of(&[2, 3]), Instant::now());
    let [from, to] = balances(&client, &keys).await;
    assert!(from == -to && to <= 1, "{step}: {from} and {to}");
    client.commit(transfer(&keys)).timeout(TIMEOUT).await.expect("the keys are free");
    assert!(crashed.elapsed() < free_within, "{step}: {:?}", crashed.elapsed());
    let committed = to == 1;
    match response {
        Ok(_) => assert!(committed, "{step}"),
        Err(failure) => assert_eq!(failure.outcome(), Outcome::Unknown, "{step}: {failure:?}"),
    }
    assert_eq!(cancel(cluster, 2, &sent).await.result() == CancelResult::Answered, committed);

    cluster.start_all().await;
    wait_resolved(cluster).await;
    assert_eq!(balances(&client, &keys).await, [from - 1, to + 1], "{step}");
    committed
}

#[tokio::test(flavor = "multi_thread")]
async fn the_keys_of_a_dead_coordinator_are_freed() {
    assert_keys_are_freed(FREE_WITHIN).await;
}

pub async fn assert_keys_are_freed(within: Duration) {
    assert!(!crash_at(&mut start(3).await, "TxnPrepared", within).await);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_coordinator_that_dies_at_any_step_commits_all_or_nothing() {
    let mut cluster = start(3).await;
    for step in ["TxnBegun", "TxnShardPrepared", "TxnPrepared"] {
        assert!(!crash_at(&mut cluster, step, FREE_WITHIN).await, "{step}");
    }
    crash_at(&mut cluster, "TxnDecideProposed", FREE_WITHIN).await;
    for step in ["TxnDecided", "TxnShardResolved", "TxnResolved"] {
        assert!(crash_at(&mut cluster, step, FREE_WITHIN).await, "{step}");
    }
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn crashes_during_an_abort_and_its_recovery_leave_no_intent() {
    let (mut cluster, keys) = (start(1).await, accounts("aborted"));
    let sent = in_session(&cluster, request("", transfer(&keys))).await;
    cancel(&cluster, 1, &sent).await;
    arm(&cluster, 1, "TxnAborting");
    TxnClient::new(cluster.channel(1)).commit(sent).await.unwrap_err();
    assert_eq!(cluster.wait_exit(1), CRASHED);
    arm(&cluster, 1, "TxnOutcomeLearned");
    cluster.start_node(1);
    assert_eq!(cluster.wait_exit(1), CRASHED);
    cluster.start_all().await;
    wait_resolved(&cluster).await;
    assert_eq!(balances(&cluster.client(), &keys).await, [0, 0]);
}

/// Runs `change` while one transfer is committed but unresolved, and another is only prepared.
async fn check_intents_survive(
    cluster: &mut Cluster,
    name: &str,
    change: impl AsyncFnOnce(&mut Cluster),
) {
    let client = cluster.client();
    let [decided, prepared] = ["decided", "prepared"].map(|it| accounts(&format!("{name}/{it}")));
    let mut with_range = transfer(&decided);
    with_range.compares.push(txn::prefix(format!("{name}/decided")).count().eq(0));
    let commit_time = commit_unresolved(cluster, &client, with_range).await.log_time;
    hold(cluster, DECIDE);
    let pending = spawn_commit(&client, transfer(&prepared));
    wait_listed(&client, |it| it.anchor == prepared[0] && it.shards.len() == 1).await;

    change(cluster).await;
    wait_listed(&client, |it| it.intents.iter().any(|intent| intent.key == decided[1])).await;
    release(cluster, DECIDE);
    release(cluster, RESOLVE);
    pending.await.expect("no panic").expect("the prepared transfer commits");
    for keys in [&decided, &prepared] {
        assert_eq!(balances(&client, keys).await, [-1, 1], "{name}");
    }
    assert_eq!(client.get(decided[1].clone()).await.expect("a read").log_time, commit_time);
    wait_resolved(cluster).await;
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn intents_survive_splits_and_merges() {
    let mut cluster = start(3).await;
    // The participant, the coordinator, and at last both together.
    for change in ["split 2", "split 1", "merge 3 4", "merge 5 6", "merge 7 8"] {
        let run = async |it: &mut Cluster| drop(kvctl(it, &format!("shard {change}"), 0));
        check_intents_survive(&mut cluster, change, run).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn intents_survive_restarts_and_moves() {
    let mut cluster = start(1).await;
    check_intents_survive(&mut cluster, "restart", async |cluster| {
        cluster.kill_all();
        cluster.start_all().await;
    })
    .await;

    let mut cluster = start(3).await;
    // A held step keeps its replica open, so a shard that left that node could not return to it.
    kvctl(&cluster, "balance off", 0);
    check_intents_survive(&mut cluster, "move", async |cluster| {
        let new = cluster.add_node();
        use_seeded(cluster);
        hold(cluster, RESOLVE);
        cluster.start_node(new);
        cluster.wait_ready().await;
        kvctl(cluster, "node decommission 1", 0);
        cluster.forget(1);
        // The new node knows the intents and the decision only from snapshots.
        for shard in 1..=SHARDS {
            kvctl(cluster, &format!("transfer {shard} n{new}"), 0);
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn dropping_a_keyspace_ends_its_transactions() {
    let (cluster, keys) = (start(1).await, accounts("dropped"));
    let client = create(&cluster, "gone", "--shards 2");
    commit_unresolved(&cluster, &client, transfer(&keys)).await;
    let waiter = spawn_commit(&client, txn::program().then(txn::delete(keys[1].clone())).build());
    wait_listed(&client, |it| it.waiter_count == 1).await;
    kvctl(&cluster, "keyspace drop gone --yes", 0);
    assert_eq!(waiter.await.unwrap().unwrap_err().reason(), Some(Reason::BadKeyspace));

    let client = create(&cluster, "gone", "--shards 2");
    release(&cluster, RESOLVE);
    wait_resolved(&cluster).await;
    assert_eq!(balances(&client, &keys).await, [0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_disk_at_its_reserve_still_resolves() {
    if !met("a_disk_at_its_reserve_still_resolves", Need::LoopMount) {
        return;
    }
    let disk = SmallDisk::new(420 << 20);
    let (mut cluster, keys) = (prepare(1), accounts("disk"));
    cluster.set_data_dir(1, disk.path().to_owned());
    cluster.start_all().await;
    let client = cluster.client();
    hold(&cluster, DECIDE);
    let pending = spawn_commit(&client, transfer(&keys));
    wait_listed(&client, |it| it.shards.len() == 1).await;
    disk.leave_free(128 << 20);
    until_async("the reserve is in use", TIMEOUT, || async {
        cluster.status(1).await?.disk.filter(|disk| disk.level() == DiskLevel::Low)
    })
    .await;

    release(&cluster, DECIDE);
    pending.await.unwrap().unwrap();
    wait_resolved(&cluster).await;
    let refused = commit(&cluster, 1, request("", transfer(&keys))).await.unwrap_err();
    assert_eq!(refused.reason(), Reason::DiskFull);
    assert_eq!(balances(&client, &keys).await, [-1, 1]);
    client.txn().then(txn::delete_range(txn::prefix("disk"))).await.unwrap();
    assert_eq!(balances(&client, &keys).await, [0, 0]);
}
