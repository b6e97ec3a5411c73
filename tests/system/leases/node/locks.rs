//! Queues, observers and fences.

use futures::future::join_all;
use quorate_client::txn;

use super::*;
use crate::durability::crash_points::{arm, disarm, use_seeded};

async fn wait_for_metric(cluster: &Cluster, name: &str, value: usize) {
    until_async(name, TIMEOUT, || async {
        let total: f64 = cluster.ids().into_iter().map(|id| cluster.metric(id, name)).sum();
        (total == value as f64).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn waiters_get_a_lock_in_order_and_an_observer_sees_each() {
    let ((cluster, client), name) = (start(3).await, key(1, "lock"));
    kvctl(&cluster, "transfer 1 n1", 0);
    let mut lock = client.lock(name.clone(), grant_in(&client, 2, LONG).await).await.unwrap();
    assert_eq!(client.lock(name.clone(), lock.lease_id()).await.unwrap().fence(), lock.fence());
    let mut waiters = Vec::new();
    for node in [3, 2, 1, 2] {
        let lease = grant_in(&client, 2, LONG).await;
        assert!(client.lock(name.clone(), lease).try_for(Duration::ZERO).await.unwrap().is_none());
        waiters.push(spawn_lock(&cluster.client_of(&[node]), &name, lease));
        wait_for_metric(&cluster, "quorate_lock_waiters", waiters.len()).await;
    }
    let (mut observer, started) = (client.observe(name), Instant::now());
    for waiter in waiters {
        assert_eq!(observer.next().await.unwrap().unwrap().fence, lock.fence());
        assert!(lock.release().await.unwrap());
        let next = waiter.await.unwrap().unwrap();
        assert!(next.fence() > lock.fence() && !lock.release().await.unwrap());
        lock = next;
    }
    println!("four handovers took {:?}", started.elapsed());
    observer.next().await.unwrap();
    let (seen, released) = tokio::join!(observer.next(), lock.release());
    assert!(seen.unwrap().is_none() && released.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_waiter_with_an_ended_lease_gets_no_lock() {
    let ((cluster, client), name) = (start(1).await, key(1, "lock"));
    let mut lock = client.lock(name.clone(), grant_in(&client, 1, LONG).await).await.unwrap();
    for home in [1, 2] {
        let (ended, alive) =
            (grant_in(&client, home, LONG).await, grant_in(&client, 2, LONG).await);
        let first = spawn_lock(&client, &name, ended);
        wait_for_metric(&cluster, "quorate_lock_waiters", 1).await;
        let second = spawn_lock(&client, &name, alive);
        wait_for_metric(&cluster, "quorate_lock_waiters", 2).await;
        client.revoke_lease(ended).await.unwrap();
        lock.release().await.unwrap();
        assert_eq!(refusal(first.await.unwrap()), Some(Reason::NoLease));
        lock = second.await.unwrap().unwrap();
    }
    assert_eq!(cluster.metric(1, "quorate_locks_acquired_total"), 3.0);
}

/// The holder stops renewing, but its writers keep the lock's key under shared intents.
#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_paused_holder_is_fenced_on_another_shard() {
    let ((_cluster, client), name) = (start(3).await, key(1, "lock"));
    for home in [1, 2] {
        let counter = |writer| key(2, &format!("count/{home}/{writer}"));
        let old = client.lock(name.clone(), grant_in(&client, home, SHORT).await).await.unwrap();
        let write = async |writer| {
            let mut count = 0;
            loop {
                match client.increment(counter(writer), 1).guarded_by(&old).timeout(TIMEOUT).await {
                    Ok(_) => count += 1,
                    Err(error) if error.reason() == Some(Reason::Fenced) => return count,
                    Err(error) => panic!("{error}"),
                }
            }
        };
        let take_over = async {
            let lease = grant_in(&client, 1, LONG).await;
            let new = spawn_lock(&client, &name, lease).await.unwrap().unwrap();
            let read =
                async |it| client.increment(counter(it), 0).guarded_by(&new).await.unwrap().number;
            let found = join_all((0..8).map(&read)).await;
            new.release().await.unwrap();
            found
        };
        let (written, found) = tokio::join!(join_all((0..8).map(&write)), take_over);
        assert!(written == found && written.iter().sum::<i64>() > 0, "{written:?} {found:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_key_that_commits_after_the_revocation_of_its_lease_is_deleted() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, SHARDS, &[]));
    use_seeded(&mut cluster);
    cluster.start_all().await;
    let client = cluster.client();
    let (lease, keys) = (grant_in(&client, 1, LONG).await, [key(1, "late"), key(2, "late")]);
    let [first, second] = keys.clone().map(|key| quorate_client::txn::put(key, "v").lease(lease));
    arm(&cluster, 1, "HoldDecide");
    let revoke = async {
        wait_for_metric(&cluster, "quorate_txn_prepared", 1).await;
        client.revoke_lease(lease).await.unwrap();
        disarm(&cluster, 1, "HoldDecide");
    };
    let (committed, ()) =
        tokio::join!(client.txn().then(first).then(second).timeout(TIMEOUT), revoke);
    assert!(committed.unwrap().applied);
    wait_deleted(&client, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_takes_over_a_lock_ends_its_fence() {
    let ((_cluster, client), name) = (start(1).await, key(2, "lock"));
    let mut old = client.lock(name.clone(), grant_in(&client, 1, LONG).await).await.unwrap();
    for (anchor, deletes) in [(2, true), (2, false), (1, true), (1, false)] {
        let mut takeover = client.txn().then(txn::put(key(anchor, "a"), "1"));
        let mut lease = old.lease_id();
        if deletes {
            takeover = takeover.then(txn::delete(name.clone()));
        } else {
            lease = grant_in(&client, 1, LONG).await;
        }
        takeover.then(txn::put(name.clone(), "next").lease(lease)).await.unwrap();
        let new = client.lock(name.clone(), lease).await.unwrap();
        assert!(new.fence() > old.fence(), "{anchor} {deletes}");
        for shard in [1, 2] {
            let put = || client.put(key(shard, "report"), "1");
            assert_eq!(refusal(put().guarded_by(&old).await), Some(Reason::Fenced));
            put().guarded_by(&new).await.unwrap();
        }
        assert!(!old.release().await.unwrap());
        old = new;
    }
}
