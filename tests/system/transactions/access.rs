//! Permissions, session owners and audit lines of transactions.

#![cfg(feature = "full")]

use std::assert_matches;

use quorate_client::api::change_auth_request::Change;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{CancelRequest, Grant, PrincipalLimits, Reason, Right, SetLimits};

use super::*;
use crate::security::{client_of, owns};

#[tokio::test(flavor = "multi_thread")]
async fn rights_cover_nested_branches_previous_values_leases_and_open_ranges() {
    let mut cluster = prepare(1);
    let audit = cluster.directory().join("audit");
    cluster.secure();
    cluster.set_env(1, "QUORATE_AUDIT_DIR", audit.display().to_string());
    cluster.start_all().await;
    cluster
        .add_user("ada", [owns("a/"), vec![Grant::of_prefix(Right::Write, b"w/")]].concat())
        .await;
    cluster.enable_auth().await;
    let ada = cluster.client_with(Some(&cluster.certificates().of_user("ada")));
    for (forbidden, missing) in [
        (txn::program().when(txn::key("w/1").exists()), r#"read on the key "w/1""#),
        (txn::program().then(txn::delete("w/1").return_previous()), r#"read on the key "w/1""#),
        (txn::program().otherwise(txn::put("b/1", "x")), r#"write on the key "b/1""#),
        (txn::program().then(txn::scan(txn::range("a/", ""))), r#"read on the keys from "a/""#),
        (txn::program().then(txn::delete_range(txn::prefix("w/"))), r#"read on the prefix "w/""#),
    ] {
        let unreached = txn::program().then(forbidden);
        let denied = ada.txn().then(txn::put("a/1", "1")).otherwise(unreached).await.unwrap_err();
        assert_eq!(denied.reason(), Some(Reason::PermissionDenied));
        assert!(denied.to_string().contains(missing), "{denied}");
    }
    assert_eq!(balance(&ada, "a/1").await, 0);
    ada.txn().then(txn::delete_range(txn::prefix("a/"))).then(txn::put("w/1", "1")).await.unwrap();
    assert_eq!(ada.accept_time(1).await.unwrap_err().reason(), Some(Reason::PermissionDenied));

    // The bytes of a branch count against the user's limit even if it does not run.
    let limits = Some(PrincipalLimits { bytes_per_second: 10_000, ..Default::default() });
    cluster.change_auth(Change::SetLimits(SetLimits { user: "ada".into(), limits })).await;
    ada.txn().otherwise(txn::put("a/1", vec![0; 500_000])).await.unwrap();
    let limited = ada.txn().then(txn::delete("a/1")).timeout(SHORT).await.unwrap_err();
    assert_eq!(limited.reason(), Some(Reason::Overloaded), "{limited}");

    until_async("every denial is audited with its keys", TIMEOUT, || async {
        let log = std::fs::read_to_string(audit.join("audit-00000000000000000001.jsonl")).ok()?;
        let parts = ["Commit", "ada", "PERMISSION_DENIED", r#""keys":[""#];
        let lines = log.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
        (lines.count() == 5).then_some(())
    })
    .await;
    check_leases_and_fences(&cluster).await;
}

async fn check_leases_and_fences(cluster: &Cluster) {
    const DENIED: Option<Reason> = Some(Reason::PermissionDenied);
    const TTL: Duration = Duration::from_secs(600);
    cluster
        .add_user("bob", [owns("b/"), vec![Grant::of_prefix(Right::Write, b"w/")]].concat())
        .await;
    let (root, bob) = (cluster.client(), client_of(cluster, "bob"));
    let (foreign, own) = (
        root.grant_lease(TTL).await.expect("allowed").id,
        bob.grant_lease(TTL).await.expect("allowed").id,
    );

    assert_eq!(bob.put("b/1", "x").lease(foreign).await.expect_err("denied").reason(), DENIED);
    let unreached = txn::program().then(txn::put("b/1", "x").lease(foreign));
    assert_eq!(bob.txn().otherwise(unreached).await.expect_err("denied").reason(), DENIED);
    assert_eq!(bob.lock("b/lock", foreign).await.map(drop).expect_err("denied").reason(), DENIED);
    assert_eq!(bob.describe_lease(foreign, true).await.expect_err("denied").reason(), DENIED);
    assert_eq!(bob.revoke_lease(foreign).await.expect_err("denied").reason(), DENIED);
    assert_eq!(bob.renew_leases([foreign, own]).await.expect("allowed").ended, [foreign]);
    assert_matches!(&bob.leases().await.expect("allowed")[..], [only] if only.id == own);
    assert_eq!(root.leases().await.expect("allowed").len(), 2);

    // The outcome of a fenced write would tell who holds the lock.
    let lock = root.lock("w/lock", foreign).await.expect("allowed");
    assert_eq!(bob.put("b/1", "x").guarded_by(&lock).await.expect_err("denied").reason(), DENIED);
    let fenced = bob.txn().then(txn::delete("b/1")).guarded_by(&lock);
    assert_eq!(fenced.await.expect_err("denied").reason(), DENIED);

    bob.put("b/1", "x").lease(own).await.expect("allowed");
    root.put("secret", "x").lease(own).await.expect("allowed");
    assert_eq!(bob.describe_lease(own, true).await.expect("allowed").keys, ["b/1"]);
    assert_eq!(root.describe_lease(own, true).await.expect("allowed").keys, ["b/1", "secret"]);
    assert!(root.revoke_lease(own).await.expect("allowed"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_stays_private_and_outlives_its_user() {
    let (mut cluster, keys) = (prepare(1), accounts("a/"));
    cluster.secure();
    cluster.start_all().await;
    cluster
        .add_user("ada", [owns("a/"), vec![Grant::of_prefix(Right::Read, b"r/")]].concat())
        .await;
    let readable = Grant::of_key(Right::Read, keys[1].as_bytes());
    cluster.add_user("probe", vec![Grant::of(Right::Monitor), readable]).await;
    cluster.enable_auth().await;
    let files = ["ada", "probe"].map(|user| cluster.certificates().of_user(user));
    let [ada, probe] = files.each_ref().map(|it| cluster.client_with(Some(it)));

    let of_root = in_session(&cluster, request("", transfer(&keys))).await;
    let mut stub = TxnClient::new(Cluster::channel_to(&cluster.endpoint(1), Some(&files[0])));
    assert_eq!(failure(&stub.commit(of_root).await.unwrap_err()).reason(), Reason::SessionForeign);

    // The anchor of a range delete can be a key that the user may only read.
    let denied = Some(Reason::PermissionDenied);
    for (user, key, expected) in [(0, "r/1", None), (0, "b/1", denied), (1, &keys[1], denied)] {
        let mut kv = KvClient::new(Cluster::channel_to(&cluster.endpoint(1), Some(&files[user])));
        let opened = kv.open_session(OpenSessionRequest::default()).await.unwrap().into_inner();
        let (key, session_id) = (key.to_owned().into(), opened.session_id);
        let cancel = CancelRequest { key, session_id, sequence: 1, ..Default::default() };
        assert_eq!(kv.cancel(cancel).await.err().map(|it| failure(&it).reason()), expected);
    }

    hold(&cluster, DECIDE);
    let mut program = transfer(&keys);
    program.compares.push(txn::prefix("a/").count().eq(0));
    let pending = spawn_commit(&ada, program);
    wait_listed(&cluster.client(), |it| it.shards.len() == 2 && it.anchor == keys[0]).await;
    let waiter =
        spawn_commit(&cluster.client(), txn::program().then(txn::get(keys[0].clone())).build());
    let shown = wait_listed(&probe, |it| it.waiter_count == 1).await;
    assert!(shown.anchor.is_empty() && shown.waiters[0].key.is_empty(), "{shown:?}");
    assert_matches!(&shown.intents[..], [only] if only.key == keys[1], "{shown:?}");

    cluster.change_auth(Change::RemoveUser("ada".into())).await;
    release(&cluster, DECIDE);
    pending.await.unwrap().unwrap();
    waiter.await.unwrap().unwrap();
    assert_eq!(balances(&cluster.client(), &keys).await, [-1, 1]);
}
