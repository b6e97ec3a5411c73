//! The ownership, auditing and quota of leases.

#![cfg(feature = "full")]

use super::*;
use crate::security::owns;

#[tokio::test(flavor = "multi_thread")]
async fn only_its_owner_or_an_administrator_uses_a_lease_through_any_node() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, SHARDS, &[]));
    let audit = cluster.directory().join("audit");
    cluster.secure();
    for node in cluster.ids() {
        cluster.set_env(node, "QUORATE_AUDIT_DIR", format!("{}/{node}", audit.display()));
    }
    cluster.start_all().await;
    for user in ["ada", "bob"] {
        cluster.add_user(user, owns("a/")).await;
    }
    cluster.enable_auth().await;
    let files = ["ada", "bob"].map(|user| cluster.certificates().of_user(user));
    let ([ada, bob], root) =
        (files.each_ref().map(|it| cluster.client_with(Some(it))), cluster.client());
    let (lease_id, denied) = (grant_in(&ada, 1, LONG).await, Some(Reason::PermissionDenied));
    for node in cluster.ids() {
        let put = v1::PutRequest { key: key(2, "a/").into(), lease_id, ..Default::default() };
        for (user, expected) in files.iter().zip([None, denied]) {
            let channel = Cluster::channel_to(&cluster.endpoint(node), Some(user));
            let result = v1::kv_client::KvClient::new(channel).put(put.clone()).await;
            assert_eq!(result.err().map(|it| failure(&it).reason()), expected);
        }
        cluster.kv(node).put(put).await.expect("an administrator's put");
    }
    assert_eq!(refusal(bob.lock("a/lock", lease_id).await), denied);
    assert_eq!(refusal(bob.describe_lease(lease_id, true).await), denied);
    assert_eq!(refusal(bob.revoke_lease(lease_id).await), denied);
    assert_eq!(refusal(bob.put("a/k", "v").fence("b/lock", 1).await), denied);
    assert_eq!(bob.renew_leases([lease_id]).await.unwrap().ended, [lease_id]);
    assert!(bob.leases().await.unwrap().is_empty());
    for client in [&ada, &root] {
        assert_eq!(client.renew_leases([lease_id]).await.unwrap().renewed.len(), 1);
        assert_eq!(client.leases().await.unwrap().len(), 1);
    }
    assert!(root.revoke_lease(lease_id).await.unwrap());

    let id = ada.grant_lease(LONG).await.unwrap().id;
    ada.lock("a/lock", id).await.unwrap().release().await.unwrap();
    ada.revoke_lease(id).await.unwrap();
    until_async("each kind of request is audited", TIMEOUT, || async {
        let path = |node| audit.join(format!("{node}/audit-00000000000000000001.jsonl"));
        let log: String = (1..=3).flat_map(|node| std::fs::read_to_string(path(node))).collect();
        let has =
            |method| log.lines().any(|line| line.contains(method) && line.contains("\"ada\""));
        ["GrantLease", "AcquireLock", "ReleaseLock", "RevokeLease"]
            .into_iter()
            .all(has)
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_limits_the_number_of_leases() {
    let (cluster, client) = start(1).await;
    kvctl(&cluster, "keyspace create small --shards 1 --replicas 1 --max-bytes 1KiB", 0);
    let (client, mut ids) = (client.keyspace("small"), Vec::new());
    while let Ok(lease) = client.grant_lease(LONG).await {
        ids.push(lease.id);
        assert!(ids.len() < 100, "the quota has no effect");
    }
    assert_eq!(refusal(client.grant_lease(LONG).await), Some(Reason::Quota));
    client.revoke_lease(ids[0]).await.unwrap();
    client.grant_lease(LONG).await.unwrap();
}
