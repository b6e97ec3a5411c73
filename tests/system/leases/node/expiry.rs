//! Renewal, expiry and revocation through faults, splits and merges.

#![cfg(feature = "full")]

use futures::{StreamExt, stream};
use quorate_proto::v1::leases_client::LeasesClient;
use quorate_tests::Network;
use tokio::time::sleep;

use super::*;

/// Renews a lease through one node until that succeeds.
async fn renew(cluster: &Cluster, node: u64, id: u64) {
    until_async("the lease is renewed", TIMEOUT, || async {
        let request = v1::KeepAliveRequest { ids: vec![id], ..Default::default() };
        let mut leases = LeasesClient::new(cluster.channel(node));
        let response = leases.keep_alive(within(RPC_TIMEOUT, request)).await.ok()?.into_inner();
        assert!(response.ended.is_empty(), "the lease has expired");
        response.renewed.first().map(drop)
    })
    .await;
}

async fn renew_for(cluster: &Cluster, node: u64, id: u64, time: Duration) {
    let started = Instant::now();
    while started.elapsed() < time {
        renew(cluster, node, id).await;
        sleep(SHORT / 10).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_leader_expires_no_renewed_lease() {
    let options =
        ClusterOptions { network: Network::Proxies, ..ClusterOptions::of(3, SHARDS, &[]) };
    let cluster = Cluster::start(options).await;
    let client = cluster.client();
    kvctl(&cluster, "transfer 1 n1", 0);
    let lease = grant_in(&client, 1, SHORT).await;
    let keys = attach(&client, lease).await;
    for (fault, repair) in [
        (Cluster::pause as fn(&Cluster, u64), Cluster::resume as fn(&Cluster, u64)),
        (Cluster::isolate, Cluster::reconnect),
    ] {
        let old = cluster.leader(1).await;
        fault(&cluster, old);
        renew_for(&cluster, old % 3 + 1, lease, 2 * SHORT).await;
        repair(&cluster, old);
        renew_for(&cluster, old % 3 + 1, lease, SHORT).await;
        assert_eq!(count_present(&client, &keys).await, 2);
    }
    wait_deleted(&client, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn elections_do_not_move_the_deadline_of_a_lease() {
    let ((cluster, client), ttl) = (start(3).await, Duration::from_secs(8));
    let (before, lease) = (Instant::now(), grant_in(&client, 1, ttl).await);
    let (granted, keys) = (Instant::now(), attach(&client, lease).await);
    for node in cluster.ids().into_iter().cycle().take_while(|_| granted.elapsed() < ttl) {
        assert!(count_present(&client, &keys).await == 2 || before.elapsed() >= ttl);
        kvctl(&cluster, &format!("transfer 1 n{node}"), 0);
        // A slow response only lowers the remaining time. The margin is for rounded clocks.
        let left = ttl.saturating_sub(granted.elapsed()) + Duration::from_millis(100);
        match client.describe_lease(lease, false).await {
            Ok(described) => {
                let remaining = described.lease.unwrap().remaining.unwrap_or_default();
                assert!(Duration::try_from(remaining).unwrap() <= left, "{remaining} remain");
            }
            Err(error) => assert!(before.elapsed() >= ttl, "{error}"),
        }
    }
    wait_deleted(&client, &keys).await;
    assert_eq!(client.renew_leases([lease]).await.unwrap().ended, [lease]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_renewed_lease_survives_an_outage_longer_than_its_ttl() {
    let (mut cluster, client) = start(1).await;
    let lost_keys = attach(&client, grant_in(&client, 2, SHORT).await).await;
    let kept = grant_in(&client, 1, SHORT).await;
    let kept_keys = attach(&client, kept).await;
    cluster.kill_all();
    sleep(SHORT).await;
    cluster.start_node(1);
    renew_for(&cluster, 1, kept, SHORT).await;
    wait_deleted(&client, &lost_keys).await;

    cluster.pause(1);
    sleep(SHORT).await;
    cluster.resume(1);
    // The holder is slower than the sweeper.
    sleep(SHORT / 6).await;
    renew(&cluster, 1, kept).await;
    assert_eq!(count_present(&client, &kept_keys).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_not_ready_renews_and_expires_leases() {
    let (mut cluster, client) = start(5).await;
    kvctl(&cluster, "keyspace create wide --shards 1 --replicas 5", 0);
    kvctl(&cluster, "keyspace create alone --shards 1 --replicas 1", 0);
    let client = client.keyspace("alone");
    let home = client.get("k").await.unwrap().receipt.unwrap().node_id;
    let ids = vec![client.grant_lease(LONG).await.unwrap().id];
    client.grant_lease(SHORT).await.unwrap();
    cluster.kill_all();
    // Deadlines need a second clock. `wide` lacks a quorum, so neither node is ready for 10 s.
    cluster.start_node(home % 5 + 1);
    cluster.start_node(home);
    let request = v1::KeepAliveRequest { ids, keyspace: "alone".into(), ..Default::default() };
    until_async("one lease is renewed and the other has expired", TIMEOUT, || async {
        let mut leases = LeasesClient::new(cluster.channel(home));
        let response = leases.keep_alive(within(RPC_TIMEOUT, request.clone())).await.ok()?;
        response.get_ref().renewed.first()?;
        (cluster.metric(home, "quorate_leases_expired_total") == 1.0).then_some(())
    })
    .await;
    assert!(!cluster.status(home).await.unwrap().ready);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_home_delays_no_other_renewal_and_loses_no_key() {
    let (mut cluster, client) = start(3).await;
    kvctl(&cluster, "keyspace create apart --shards 2 --replicas 1", 0);
    let client = client.keyspace("apart");
    let home = client.get(key(1, "k")).await.unwrap().receipt.unwrap().node_id;
    let alive = grant_in(&client, 2, LONG).await;
    let dead = grant_in(&client, 1, SHORT).await;
    let keys = attach(&client, dead).await;
    cluster.pause(home);
    let client = cluster.client_of(&[home % 3 + 1]).keyspace("apart");
    let (mut leases, paused) = (LeasesClient::new(cluster.channel(home % 3 + 1)), Instant::now());
    while paused.elapsed() < 2 * SHORT {
        let (ids, keyspace) = (vec![dead, alive], "apart".to_owned());
        let request = v1::KeepAliveRequest { ids, keyspace, ..Default::default() };
        let sent = Instant::now();
        let response = leases.keep_alive(within(RPC_TIMEOUT, request)).await.unwrap().into_inner();
        assert!(sent.elapsed() < SHORT, "the response waited for the dead shard");
        assert_eq!((response.renewed.len(), response.unavailable), (1, vec![dead]));
    }
    cluster.kill(home);
    assert_eq!(count_present(&client, &keys[1..]).await, 1);
    let other = client.get(keys[1].clone()).await.unwrap().receipt.unwrap().node_id;
    let failures = "quorate_background_failures_total{task=\"lease_cleanup\"}";
    until_async("the failed clean-up is counted and logged", TIMEOUT, || async {
        let log = cluster.log(other);
        let is_logged = |line: &str| line.contains("lease_cleanup") && line.contains("error");
        (cluster.metric(other, failures) > 0.0 && log.lines().any(is_logged)).then_some(())
    })
    .await;
    for _ in 0..8 {
        client.grant_lease(SHORT).await.expect("a lease in the other shard");
    }
    cluster.start_all().await;
    wait_deleted(&client, &keys).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_and_locks_follow_splits_and_merges() {
    let (cluster, client) = start(3).await;
    let (holder, next) = (grant_in(&client, 1, LONG).await, grant_in(&client, 2, LONG).await);
    let (mut keys, name) = (attach(&client, holder).await.to_vec(), key(2, "lock"));
    let lock = client.lock(name.clone(), holder).await.unwrap();
    let waiter = spawn_lock(&client, &name, next);
    keys.push(name);
    keys.sort();
    let mut expiring = Vec::new();
    for change in ["split 2", "split 1", "merge 3 4", "merge 5 6", "merge 7 8"] {
        expiring.extend(attach(&client, grant_in(&client, 1, SHORT).await).await);
        kvctl(&cluster, &format!("shard {change}"), 0);
        assert_eq!(client.renew_leases([holder, next]).await.unwrap().renewed.len(), 2, "{change}");
        assert_eq!(client.describe_lease(holder, true).await.unwrap().keys, keys, "{change}");
        client.increment(key(1, "count"), 1).guarded_by(&lock).await.expect(change);
    }
    wait_deleted(&client, &expiring).await;
    assert!(!waiter.is_finished());
    assert!(client.revoke_lease(holder).await.unwrap());
    let lock_again = waiter.await.unwrap().unwrap();
    assert!(lock_again.fence() > lock.fence());
    assert_eq!(count_present(&client, &keys).await, 1);
    assert_eq!(client.get(key(1, "count")).await.unwrap().value, "5");
    assert!(client.leases().await.unwrap().iter().map(|it| it.id).eq([next]));
    cluster.wait_converged().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_leases_are_renewed_in_a_few_entries() {
    let (cluster, client) = start(1).await;
    let grants = stream::iter(0..10_000).map(|_| async { client.grant_lease(LONG).await });
    let mut ids: Vec<u64> = grants.buffer_unordered(32).map(|it| it.unwrap().id).collect().await;
    ids.sort_unstable();
    let index = async || client.get(key(1, "k")).await.unwrap().receipt.unwrap().index;
    let before = index().await;
    for batch in ids.chunks(4_096) {
        let response = client.renew_leases(batch.to_vec()).await.unwrap();
        assert!(response.ended.is_empty() && !response.renewed.is_empty());
    }
    assert!(index().await - before < 10);
    assert!(client.leases().await.unwrap().iter().map(|it| it.id).eq(ids));
    until_async("the leases are counted", TIMEOUT, || async {
        (cluster.metric(1, "quorate_leases") == 10_000.0).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_deletes_more_keys_than_fit_in_one_entry() {
    let (_cluster, client) = start(1).await;
    let (lease, mut last_keys) = (grant_in(&client, 1, LONG).await, Vec::new());
    for (shard, part) in [1, 2].into_iter().flat_map(|shard| (0..3).map(move |it| (shard, it))) {
        let name = |at| format!("{{{}}}/{part}/{at:04}", key(shard, "tag"));
        let batch =
            (0..4_096).fold(client.batch(), |it, at| it.put_with_lease(name(at), "", lease));
        batch.timeout(TIMEOUT).await.unwrap();
        last_keys.push(name(4_095));
    }
    let described = client.describe_lease(lease, true).await.unwrap();
    assert!(described.more && described.keys.len() == 1_024 && described.keys.is_sorted());
    client.revoke_lease(lease).await.unwrap();
    assert_eq!(count_present(&client, &last_keys).await, 0);
}
