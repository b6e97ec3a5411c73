//! What other requests do when they meet an intent.

#![cfg(feature = "full")]

use quorate_client::txn::CommitResponseExt;
use quorate_proto::v1::{
    AckLevel, CancelResult, GetRequest, Outcome, PutRequest, ReadLevel, Reason,
};
use quorate_tests::raw::{at, seen};

use super::sessions::cancel;
use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_get_waits_for_an_intent() {
    let cluster = start(3).await;
    let (client, keys) = (cluster.client(), accounts("read"));
    let token = commit_unresolved(&cluster, &client, transfer(&keys)).await.token;
    let get = |node, read| {
        let request = GetRequest { key: keys[1].clone().into(), read, ..GetRequest::default() };
        let mut kv = cluster.kv(node);
        tokio::spawn(async move { kv.get(within(TIMEOUT, request)).await.unwrap().into_inner() })
    };
    assert!(!get(1, at(ReadLevel::Stale)).await.unwrap().found);

    let levels = [None, at(ReadLevel::Lease), seen(token)];
    let gets: Vec<_> =
        (1..=3).flat_map(|node| levels.clone().map(|read| get(node, read))).collect();
    let program = spawn_commit(&client, txn::program().then(txn::get(keys[1].clone())).build());
    wait_listed(&client, |it| it.committed && it.waiter_count == gets.len() as u64 + 1).await;
    release(&cluster, RESOLVE);
    for get in gets {
        assert_eq!(get.await.unwrap().value, "1");
    }
    assert_eq!(program.await.unwrap().unwrap().key_result(0).unwrap().value, "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn kvctl_shows_a_blocked_transaction_and_its_waiter() {
    let cluster = start(1).await;
    let (client, keys) = (cluster.client(), accounts("held"));
    hold(&cluster, DECIDE);
    // The client's retries would be listed as waiters too.
    let (mut stub, sent) = (TxnClient::new(cluster.channel(1)), request("", transfer(&keys)));
    let holder = tokio::spawn(async move { stub.commit(within(TIMEOUT, sent)).await });
    wait_listed(&client, |it| it.shards == [2]).await;

    let add = txn::program().then(txn::increment(keys[1].clone(), 10)).build();
    for (program, reason) in
        [(add.clone(), Reason::KeyLocked), (transfer(&keys), Reason::Contended)]
    {
        let impatient = || within(SHORT, request("", program.clone()));
        let send = async || TxnClient::new(cluster.channel(1)).commit(impatient()).await;
        let refused = failure_at_deadline(send).await;
        assert_eq!((refused.reason(), refused.outcome()), (reason, Outcome::NotApplied));
    }
    wait_listed(&client, |it| it.waiter_count == 0).await;
    let waiter = spawn_commit(&client, add);
    let listed = wait_listed(&client, |it| it.waiter_count == 1).await;
    assert_eq!((listed.committed, listed.coordinator_shard, listed.intent_count), (false, 1, 1));
    assert_eq!(listed.waiters[0].key, keys[1]);
    let id = format!("{:x}", listed.id);
    let (all, one) = (kvctl(&cluster, "txns", 0), kvctl(&cluster, &format!("txns {id}"), 0));
    assert!(all.contains(&id) && all.contains(&keys[0]), "{all}");
    assert!(one.contains(&keys[1]) && one.contains(&listed.waiters[0].kind), "{one}");

    release(&cluster, DECIDE);
    assert!(holder.await.unwrap().unwrap().get_ref().succeeded());
    assert_eq!(waiter.await.unwrap().unwrap().key_result(0).unwrap().number, 11);
    wait_resolved(&cluster).await;
    assert!(!kvctl(&cluster, "txns", 0).contains(&id));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_queue_refuses_more_transactions_and_lets_other_keys_pass() {
    let cluster = start(1).await;
    let (client, keys) = (cluster.client(), accounts("queue"));
    hold(&cluster, DECIDE);
    let stubs = [(); 2].map(|()| TxnClient::new(cluster.channel(1)));
    let mut accepted = tokio::task::JoinSet::new();
    for number in 0..257 {
        let (mut stub, sent) = (stubs[number % 2].clone(), request("", transfer(&keys)));
        accepted.spawn(async move { stub.commit(within(TIMEOUT, sent)).await });
    }
    wait_listed(&client, |it| it.waiter_count == 256).await;
    let refused = until_async("the queue counts as too slow", TIMEOUT, || async {
        let sent = within(SHORT, request("", transfer(&keys)));
        let status = stubs[0].clone().commit(sent).await.unwrap_err();
        Some(Failure::from_details(status.details())?.0)
            .filter(|it| it.reason() == Reason::Overloaded)
    })
    .await;
    assert_eq!(refused.outcome(), Outcome::NotApplied);
    assert!(refused.message.contains("queued for the same keys"), "{refused:?}");
    client.put("other", "1").await.unwrap();

    release(&cluster, DECIDE);
    for result in accepted.join_all().await {
        result.unwrap();
    }
    assert_eq!(balances(&client, &keys).await, [-257, 257]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cancel_bars_a_prepared_transaction() {
    let (cluster, keys) = (start(1).await, accounts("barred"));
    let sent = in_session(&cluster, request("", transfer(&keys))).await;
    hold(&cluster, DECIDE);
    let (outcome, ()) = tokio::join!(commit(&cluster, 1, sent.clone()), async {
        wait_listed(&cluster.client(), |it| it.shards == [2]).await;
        assert_eq!(cancel(&cluster, 1, &sent).await.result(), CancelResult::Barred);
        release(&cluster, DECIDE);
    });
    assert_eq!(outcome.unwrap_err().reason(), Reason::SequencePast);
    assert_eq!(balances(&cluster.client(), &keys).await, [0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn ack_leader_waits_for_the_quorum_while_a_shard_has_intents() {
    let (cluster, keys) = (start(3).await, accounts("early"));
    let client = create(&cluster, "fast", "--shards 2 --async-lag 5s");
    let put = async |key: &str, timeout| {
        let (key, ack) = (key.to_owned().into(), AckLevel::Leader.into());
        let put = PutRequest { key, ack, keyspace: "fast".into(), ..PutRequest::default() };
        let response = cluster.kv(1).put(within(timeout, put)).await;
        response.map(|it| it.into_inner().receipt.unwrap().ack())
    };
    let [_, free] = accounts("free");
    commit_unresolved(&cluster, &client, transfer(&keys)).await;
    for _ in 0..10 {
        assert_eq!(put(&free, RPC_TIMEOUT).await.unwrap(), AckLevel::Quorum);
    }
    let refused = failure_at_deadline(async || put(&keys[1], SHORT).await).await;
    assert_eq!(refused.reason(), Reason::KeyLocked);

    release(&cluster, RESOLVE);
    until_async("the leader acknowledges alone again", TIMEOUT, || async {
        (put(&free, RPC_TIMEOUT).await.unwrap() == AckLevel::Leader).then_some(())
    })
    .await;
    assert_eq!(balances(&client, &keys).await, [-1, 1]);
}
