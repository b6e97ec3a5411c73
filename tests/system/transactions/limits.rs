//! Transactions that are refused: limits, quotas, old nodes and log times ahead of the clocks.

use std::assert_matches;

use quorate_proto::limits::{
    CROSS_SHARD_READ_BYTES_MAX, REQUEST_BYTES_MAX, TXN_DEPTH_MAX, TXN_RESULT_BYTES_MAX,
    TXN_STEPS_MAX,
};
use quorate_proto::v1::{Outcome, Reason};
use quorate_proto::version::AUTH_LEVEL;

use super::*;

pub async fn a_transaction_beyond_a_limit_names_it_and_changes_nothing(cluster: &Cluster) {
    let (client, [near, far]) = (cluster.client(), accounts("limit"));
    let marked = || txn::program().then(txn::increment(near.clone(), 1));
    let nested = |depth| (1..depth).fold(marked(), |inner, _| txn::program().then(inner)).build();
    let steps = |count| (1..count).fold(marked(), |it, _| it.then(txn::get(far.clone()))).build();
    let check = async |program, limit: usize| {
        let refused = commit(cluster, 1, request("", program)).await.unwrap_err();
        assert_eq!(
            (refused.reason(), refused.limit),
            (Reason::TooLarge, limit as u64),
            "{refused:?}"
        );
        assert!(refused.message.contains(&limit.to_string()), "{refused:?}");
        assert_matches!(refused.outcome(), Outcome::NotApplied | Outcome::AttemptNotApplied);
    };
    let large = vec![b'x'; 800 << 10];

    let before = index_of(&client, &near).await;
    check(nested(TXN_DEPTH_MAX + 1), TXN_DEPTH_MAX).await;
    // This is beyond the recursion limit of the protobuf decoder.
    check(nested(120), TXN_DEPTH_MAX).await;
    check(steps(TXN_STEPS_MAX + 1), TXN_STEPS_MAX).await;
    let none = || txn::prefix("none");
    let pair = || txn::program().when(none().count().eq(0)).then(txn::scan(none()));
    let ranges = || (0..64).fold(marked(), |it, _| it.then(pair()));
    check(ranges().otherwise(txn::delete_range(none())).build(), 128).await;
    let puts = (0..3).fold(marked(), |it, _| it.otherwise(txn::put(far.clone(), large.clone())));
    check(puts.build(), REQUEST_BYTES_MAX).await;
    assert_eq!(index_of(&client, &near).await, before, "nothing was logged");

    let beside = |n| format!("{{{near}}}{n}");
    for n in 0..4 {
        client.put(beside(n), large.clone()).await.unwrap();
    }
    let gets =
        |first| (0..4).fold(txn::program().then(first), |it, n| it.then(txn::get(beside(n))));
    check(gets(marked()).build(), TXN_RESULT_BYTES_MAX).await;
    check(gets(txn::program()).build(), TXN_RESULT_BYTES_MAX).await;
    check(gets(marked().then(txn::get(far.clone()))).build(), CROSS_SHARD_READ_BYTES_MAX).await;
    assert_eq!(balance(&client, &near).await, 0);

    client.commit(nested(TXN_DEPTH_MAX)).await.unwrap();
    client.commit(steps(TXN_STEPS_MAX)).await.unwrap();
    client.commit(ranges().build()).await.unwrap();
    assert_eq!(balance(&client, &near).await, 3);
    wait_resolved(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_full_keyspace_takes_only_reads_deletes_and_retries() {
    let cluster = start(1).await;
    let (client, keys) = (create(&cluster, "full", "--shards 2 --max-bytes 1"), accounts("quota"));
    let first = in_session(&cluster, request("full", transfer(&keys))).await;
    commit(&cluster, 1, first.clone()).await.unwrap();
    let refused = until_async("the quota is used up", TIMEOUT, || async {
        commit(&cluster, 1, request("full", transfer(&keys))).await.err()
    });
    assert_eq!(refused.await.reason(), Reason::Quota);
    assert!(commit(&cluster, 1, first).await.unwrap().replayed);
    let all = || txn::range("", "");
    client.txn().then(txn::scan(all())).then(txn::delete_range(all())).await.unwrap();
    assert_eq!(balances(&client, &keys).await, [0, 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn transactions_wait_for_the_upgrade_of_the_last_node() {
    let (mut cluster, keys) = (prepare(3), accounts("early"));
    cluster.start_node_with(3, &["--feature-level", &AUTH_LEVEL.to_string()]);
    cluster.start_all().await;
    let only = |operation| txn::program().then(operation).build();
    for program in [transfer(&keys), only(txn::put("a", "1")), only(txn::get("a"))] {
        let refused = commit(&cluster, 1, request("", program)).await.unwrap_err();
        assert_eq!(refused.reason(), Reason::NotOffered, "{refused:?}");
    }
    let client = cluster.client();
    assert_eq!(client.accept_time(1).await.unwrap_err().reason(), Some(Reason::NotOffered));

    cluster.stop(3);
    cluster.start_all().await;
    let once = in_session(&cluster, request("", transfer(&keys))).await;
    until_async("the upgrade ends", TIMEOUT, || async {
        commit(&cluster, 1, once.clone()).await.ok()
    })
    .await;
    assert_eq!(balances(&client, &keys).await, [-1, 1]);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_log_time_far_ahead_spreads_only_once_it_is_accepted() {
    const HOUR_MS: u64 = 3_600_000;
    let mut cluster = prepare(1);
    cluster.start_node_with(1, &["--clock-offset-ms", &HOUR_MS.to_string()]);
    cluster.wait_ready().await;
    let client = create(&cluster, "users", "--partition list --list eu=de --shards 1");
    let ahead_ms = client.put("de/1", "0").await.unwrap().log_time >> 16;
    cluster.stop(1);
    cluster.start_all().await;
    kvctl(&cluster, "keyspace alter users --list us=us", 0);

    let keys = ["de/1", "us/1"].map(String::from);
    for keys in [&keys, &["us/1", "de/1"].map(String::from)] {
        let refused = commit(&cluster, 1, request("users", transfer(keys))).await.unwrap_err();
        assert_eq!((refused.reason(), refused.outcome()), (Reason::TimeAhead, Outcome::NotApplied));
        assert!(
            refused.log_time >> 16 >= ahead_ms && refused.message.contains("kvctl time accept")
        );
    }
    assert_eq!(balances(&client, &keys).await, [0, 0]);
    let written = client.put("us/1", "0").without_session().await.unwrap();
    assert!(written.log_time >> 16 < ahead_ms - HOUR_MS / 2);

    kvctl(&cluster, &format!("time accept {}", ahead_ms + 60_000), 0);
    let done = commit(&cluster, 1, request("users", transfer(&keys))).await.unwrap();
    assert!(done.log_time >> 16 >= ahead_ms);
    assert_eq!(balances(&client, &keys).await, [-1, 1]);
}
