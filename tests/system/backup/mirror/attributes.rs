//! What becomes of leases, settings and modes in a switchover or promotion.

#![cfg(feature = "full")]

use std::time::Duration;

use futures::{StreamExt, stream};
use quorate_client::Client;
use quorate_client::api::{KeyspaceMode, Reason};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::stepper::Stepper;
use quorate_tests::{Cluster, ClusterOptions, until_async};

use super::{assert_has, definition, follow, from, mode};
use crate::backup::support::{command, contents, kvctl, kvctl_fails, small_cluster, two_clusters};

const HOUR: Duration = Duration::from_secs(3600);

/// Writes a key with a new lease, and returns its id.
async fn put_leased(client: &Client, key: &'static str, ttl: Duration) -> u64 {
    let id = client.grant_lease(ttl).await.expect("a lease").id;
    client.put(key, "").lease(id).await.expect("a put");
    id
}

async fn lease_ids(client: &Client) -> Vec<u64> {
    client.leases().await.expect("a listing").iter().map(|lease| lease.id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_moves_leases_and_settings_and_a_promotion_ends_leases() {
    let (a, b) = two_clusters().await;
    let (old, new) = (a.client(), b.client());
    let kept = put_leased(&old, "kept", HOUR).await;
    drop(follow(&a, &b, ""));
    let revoked = put_leased(&old, "revoked", HOUR).await;
    kvctl(&a, "keyspace alter default --max-bytes 1GiB --ack all");
    assert_has(&kvctl_fails(&b, &from(&a, "switchover"), 0), "--ack, --max-bytes");
    assert_eq!(definition(&new).await.settings, definition(&old).await.settings);
    assert_eq!(new.renew_leases([kept]).await.unwrap().renewed.len(), 1);
    assert_eq!(old.renew_leases([kept]).await.unwrap_err().reason(), Some(Reason::WrongMode));
    assert!(new.revoke_lease(revoked).await.unwrap());

    kvctl(&a, &from(&b, "switchover"));
    assert_eq!(lease_ids(&old).await, [kept]);
    assert_eq!(Vec::from_iter(contents(&old).await.into_keys()), ["kept"]);

    drop(follow(&a, &b, ""));
    assert_has(&kvctl_fails(&b, "mirror promote", 0), "deleted keys with a lease: 1");
    assert!(lease_ids(&new).await.is_empty() && contents(&new).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_keyspace_stays_so_and_its_leases_expire_later() {
    let (a, b) = two_clusters().await;
    let (old, new) = (a.client(), b.client());
    drop(follow(&a, &b, ""));
    let grant = |_| async { old.grant_lease(HOUR).await.map(drop).unwrap() };
    // More than one page.
    stream::iter(0..1_100).for_each_concurrent(32, grant).await;
    put_leased(&old, "short", Duration::from_secs(5)).await;
    kvctl(&a, "keyspace mode default read-only");

    let stepper = Stepper::new(&["SetMode"]);
    let arguments = format!("mirror switchover --from {}", stepper.proxy(&a));
    stepper.kill_at(1, &mut command(&b.endpoints(), &arguments)).unwrap();
    kvctl(&b, &from(&a, "switchover --abort"));
    assert_eq!(mode(&old).await, KeyspaceMode::ReadOnly);
    stepper.kill_at(3, &mut command(&b.endpoints(), &arguments)).unwrap();
    assert_eq!(mode(&old).await, KeyspaceMode::Standby);
    kvctl(&b, &from(&a, "switchover"));
    assert_eq!(mode(&new).await, KeyspaceMode::ReadOnly);
    assert_eq!(lease_ids(&new).await, lease_ids(&old).await);
    assert_eq!(contents(&new).await.len(), 1);
    kvctl(&a, "mirror status");

    kvctl(&b, "keyspace mode default active");
    let is_empty = || async { contents(&new).await.is_empty().then_some(()) };
    until_async("the lease expires", TIMEOUT, is_empty).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leased_keys_stay_behind_until_both_clusters_are_upgraded() {
    let (a, mut b) = (small_cluster().await, Cluster::prepare(ClusterOptions::of(1, 1, &[])));
    b.start_node_with(1, &["--feature-level", "5"]);
    b.wait_ready().await;
    put_leased(&a.client(), "left", HOUR).await;
    drop(follow(&a, &b, ""));
    assert_has(&kvctl_fails(&b, &from(&a, "switchover"), 0), "stay in the old source: 1");
    assert!(a.client().get("left").await.unwrap().found);
    let lease = put_leased(&b.client(), "moved", HOUR).await;
    follow(&b, &a, "").line(&["deleted the standby's keys with a lease: 1"]);

    b.kill_all();
    b.start_all().await;
    let is_upgraded = || async { b.client().map().await.ok().filter(|it| it.cluster_version > 5) };
    until_async("the cluster version rises", TIMEOUT, is_upgraded).await;
    assert_has(&kvctl_fails(&a, &from(&b, "switchover"), 0), "copying again");
    assert_eq!(a.client().describe_lease(lease, true).await.unwrap().keys, ["moved"]);
}
