//! Permissions of watches and lock waits, for as long as they last.

#![cfg(feature = "full")]

use std::assert_matches;
use std::time::Duration;

use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::locks_client::LocksClient;
use quorate_proto::v1::{
    AcquireLockRequest, ChangeGrantRequest, Grant, PutRequest, Reason, Right, WatchRequest,
};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{failure, key_in};
use quorate_tests::{Cluster, ClusterOptions, Network, until_async};
use tonic::transport::Channel;

use super::long_lived::{HOUR, RawWatch};
use crate::security::{bearing, client_of, owns, start_with, token};

/// Turns on history and authentication, with a user `ada` who owns and watches `a/`.
async fn set_up(cluster: &Cluster) {
    cluster.client().set_retention(HOUR).await.expect("a retention");
    cluster
        .add_user("ada", [owns("a/"), vec![Grant::of_prefix(Right::Watch, b"a/")]].concat())
        .await;
    cluster.enable_auth().await;
}

fn as_ada(cluster: &Cluster, node: u64) -> Channel {
    Cluster::channel_to(&cluster.endpoint(node), Some(&cluster.certificates().of_user("ada")))
}

fn prefix(prefix: &'static str) -> WatchRequest {
    WatchRequest { prefix: prefix.into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_ends_the_watches_that_it_concerns() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 2, &[]));
    let audit = cluster.directory().join("audit");
    cluster.secure();
    cluster.set_env(1, "QUORATE_AUDIT_DIR", audit.display().to_string());
    cluster.start_all().await;
    set_up(&cluster).await;
    let (root, ada) = (cluster.client(), as_ada(&cluster, 1));
    let resume_token = root.watch().await.unwrap().resume_token().clone();
    for (request, reason) in [
        (WatchRequest { start: "a/".into(), ..prefix("") }, Reason::PermissionDenied),
        (
            WatchRequest { resume_token: resume_token.clone(), ..prefix("") },
            Reason::PermissionDenied,
        ),
        (WatchRequest { resume_token, ..prefix("a/") }, Reason::BadToken),
        (WatchRequest { key: "a/1".into(), ..prefix("b/") }, Reason::BadRequest),
    ] {
        let refused = RawWatch::open(&ada, request).await.map(drop).unwrap_err();
        assert_eq!(failure(&refused).reason(), reason);
    }

    let mut wide = RawWatch::open(&ada, prefix("a/")).await.unwrap();
    let mut narrow = RawWatch::open(&ada, prefix("a/1")).await.unwrap();
    root.put("a/2", "visible").await.unwrap();
    assert_eq!(wide.next().await.unwrap(), "a/2");
    let grants = vec![Grant::of_key(Right::Read, b"a/2")];
    let revoke =
        ChangeGrantRequest { role: "ada".into(), grants, revoke: true, ..Default::default() };
    root.change_grant(revoke).await.unwrap();
    root.put("a/2", "secret").await.unwrap();
    root.put("a/1", "visible").await.unwrap();
    assert_eq!(wide.end().await, Reason::PermissionDenied);
    assert_eq!(narrow.next().await.unwrap(), "a/1");
    cluster.change_auth(Change::RemoveUser("ada".into())).await;
    assert_eq!(narrow.end().await, Reason::Unauthenticated);

    root.cut().strict().await.unwrap();
    until_async("the denial and the strict cut are audited", TIMEOUT, || async {
        let log = std::fs::read_to_string(audit.join("audit-00000000000000000001.jsonl")).ok()?;
        let has = |parts: &[&str]| log.lines().any(|line| parts.iter().all(|it| line.contains(it)));
        (has(&["Watch", "ada", "a/..a0", "PERMISSION_DENIED"]) && has(&["Cut", "strict"]))
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_with_its_token_its_certificate_or_the_auth_lease() {
    let options = ClusterOptions::of(3, 2, &["--auth-lease=3s"]);
    let cluster = start_with(ClusterOptions { network: Network::Proxies, ..options }).await;
    set_up(&cluster).await;
    let open = async |channel: &Channel, token| {
        RawWatch::open(channel, bearing(token, prefix("a/"))).await
    };

    let short = token(&cluster, "ada", "short", Duration::from_secs(5)).await;
    let mut by_token = open(&cluster.channel(1), Some(&*short)).await.unwrap();
    let files = cluster.certificates().of_user("ada");
    let certified = || Cluster::channel_to(&cluster.endpoint(1), Some(&files));
    let mut by_certificate = open(&certified(), None).await.unwrap();
    cluster.certificates().revoke(files.clone());
    until_async("both are rejected", TIMEOUT, || async {
        open(&cluster.channel(1), Some(&*short)).await.err()?;
        open(&certified(), None).await.err()
    })
    .await;
    cluster.client().put("a/1", "secret").await.unwrap();
    assert_eq!(by_token.end().await, Reason::Unauthenticated);
    by_certificate.next().await.expect_err("the connection is closed");

    let mut cut_off = open(&cluster.channel(3), None).await.unwrap();
    cluster.isolate(3);
    // The watch may notice first that it reaches no shard.
    let reason = cut_off.end().await;
    assert_matches!(reason, Reason::AuthUnconfirmed | Reason::NoLeader);
}

#[tokio::test(flavor = "multi_thread")]
async fn leases_and_lock_waits_are_checked_through_every_node() {
    let cluster = start_with(ClusterOptions::of(3, 2, &[])).await;
    set_up(&cluster).await;
    let root = cluster.client();
    let foreign = root.grant_lease(HOUR).await.unwrap().id;
    let own = client_of(&cluster, "ada").grant_lease(HOUR).await.unwrap().id;
    let acquire = |key: &str, lease_id| AcquireLockRequest {
        key: key.to_owned().into(),
        lease_id,
        wait: HOUR.try_into().ok(),
        ..Default::default()
    };
    for (node, shard) in cluster.ids().into_iter().flat_map(|node| [(node, 1), (node, 2)]) {
        let (ada, key) = (as_ada(&cluster, node), key_in(shard, 2, &format!("a/{node}")));
        let put = |lease_id| PutRequest { key: key.clone().into(), lease_id, ..Default::default() };
        let denied = LocksClient::new(ada.clone()).acquire_lock(acquire(&key, foreign)).await;
        assert_eq!(failure(&denied.unwrap_err()).reason(), Reason::PermissionDenied);
        let denied = KvClient::new(ada.clone()).put(put(foreign)).await;
        assert_eq!(failure(&denied.unwrap_err()).reason(), Reason::PermissionDenied);
        KvClient::new(ada).put(put(own)).await.unwrap();
        cluster.kv(node).put(put(own)).await.expect("an administrator uses any lease");
    }

    root.lock("a/lock", foreign).await.unwrap();
    let mut locks = LocksClient::new(as_ada(&cluster, 1));
    let mut waiting = std::pin::pin!(locks.acquire_lock(acquire("a/lock", own)));
    tokio::time::timeout(Duration::from_secs(1), &mut waiting).await.expect_err("it is held");
    cluster.change_auth(Change::RemoveUser("ada".into())).await;
    let ended = tokio::time::timeout(Duration::from_secs(10), waiting).await.unwrap();
    assert_eq!(failure(&ended.unwrap_err()).reason(), Reason::Unauthenticated);
}
