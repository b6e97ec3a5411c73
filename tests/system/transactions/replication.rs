//! Acknowledgement levels of transactions, and nodes without a replica.

#![cfg(feature = "full")]

use quorate_client::txn::CommitResponseExt;
use quorate_proto::v1::{AckLevel, Outcome, Reason};

use super::*;

fn to_all(program: Program) -> CommitRequest {
    CommitRequest { ack: AckLevel::All.into(), ..request("", program) }
}

/// Retries in a session, because a voter may still be catching up.
async fn check_all_voters_confirm(cluster: &Cluster, sent: CommitRequest) {
    let done = until_async("every voter confirms", TIMEOUT, || async {
        commit(cluster, 1, sent.clone()).await.ok()
    });
    let receipt = done.await.receipt.expect("a receipt");
    assert_eq!((receipt.ack(), receipt.copies, receipt.replicas), (AckLevel::All, 3, 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn ack_all_is_delivered_refused_or_reported() {
    let mut cluster = start(3).await;
    let (client, safe) = (cluster.client(), create(&cluster, "safe", "--shards 2 --ack all"));
    let programs = [["{u}a", "{u}b"].map(String::from), accounts("all")].map(|it| transfer(&it));
    let requests = programs.map(|it| [to_all(it.clone()), request("safe", it)]).concat();
    for sent in &requests {
        check_all_voters_confirm(&cluster, in_session(&cluster, sent.clone()).await).await;
    }
    let range_delete = txn::program().then(txn::delete_range(txn::prefix("x"))).build();
    assert_eq!(commit(&cluster, 1, to_all(range_delete)).await.unwrap_err().field, "ack");

    // A voter dies between Prepare and Decide.
    let (keys, leader) = (accounts("late"), cluster.leader(1).await);
    let sent = in_session(&cluster, to_all(transfer(&keys))).await;
    hold(&cluster, DECIDE);
    let mut stub = TxnClient::new(cluster.channel(leader));
    let (first, ()) = tokio::join!(stub.commit(sent.clone()), async {
        wait_listed(&client, |it| !it.committed && it.shards.len() == 1).await;
        cluster.kill(leader % 3 + 1);
        release(&cluster, DECIDE);
    });
    let retry = commit(&cluster, leader, sent.clone()).await;
    for short in [failure(&first.unwrap_err()), retry.unwrap_err()] {
        assert_eq!((short.reason(), short.outcome()), (Reason::FewerCopies, Outcome::Applied));
    }
    let refused = commit(&cluster, leader, to_all(transfer(&keys))).await.unwrap_err();
    assert_eq!((refused.reason(), refused.outcome()), (Reason::NoQuorum, Outcome::NotApplied));
    let read = safe.txn().then(txn::scan(txn::range("", ""))).timeout(TIMEOUT).await.unwrap();
    assert_eq!(read.scan_result(0).unwrap().count, 4, "reading needs only a quorum");

    cluster.start_all().await;
    check_all_voters_confirm(&cluster, sent).await;
    assert_eq!(balances(&client, &keys).await, [-1, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_replica_forwards_every_kind_of_transaction() {
    let (cluster, keys) = (start(3).await, accounts("far"));
    kvctl(&cluster, "keyspace create thin --shards 2 --replicas 1", 0);
    let only = |operation| txn::program().then(operation).build();
    for node in cluster.ids() {
        let run = async |program| commit(&cluster, node, request("thin", program)).await.unwrap();
        run(transfer(&keys)).await;
        run(only(txn::increment(keys[1].clone(), 10))).await;
        let read = run(only(txn::get(keys[1].clone()))).await;
        assert_eq!(read.key_result(0).unwrap().value, (11 * node).to_string());
    }
}
