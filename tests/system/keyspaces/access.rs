//! Grants in keyspaces, what each principal sees of them, and their audit lines.

#![cfg(feature = "full")]

use quorate_client::api::{Grant, Right};
use quorate_tests::cluster::{ADMIN, TIMEOUT};
use quorate_tests::{Cluster, ClusterOptions, until_async};

use crate::security::{kvctl, owns};

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_uses_and_sees_only_its_own_keyspace() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, 1, &[]));
    let audit = cluster.directory().join("audit");
    cluster.secure();
    cluster.set_env(1, "QUORATE_AUDIT_DIR", audit.display().to_string());
    cluster.start_all().await;
    cluster.add_user("ada", owns("")).await;
    cluster.add_user("probe", vec![Grant::of(Right::Monitor)]).await;
    cluster.enable_auth().await;
    let [root, ada, probe] = [ADMIN, "ada", "probe"].map(|it| cluster.certificates().of_user(it));
    let run =
        |user, line: &str, code| kvctl(&cluster, user, &format!("--timeout 30s {line}"), "", code);
    run(&root, "keyspace create shop --shards 1 --replicas 1", 0);
    run(&root, "keyspace create payroll --partition range --split-at secret --replicas 1", 0);
    run(&root, "-k payroll put a 1", 0);

    // A grant without a keyspace does not widen.
    run(&ada, "put a 1", 0);
    let denial = run(&ada, "-k shop put a 1", 5);
    assert!(denial.contains(r#"write on the key "a" in keyspace "shop""#), "{denial}");

    // A grant does not change the map's epoch, but a connected client can use it.
    let client = cluster.client_with(Some(&ada));
    assert_eq!(client.map().await.unwrap().keyspace_shards, []);
    run(&root, "-k shop grant ada read,write --all-keys", 0);
    client.keyspace("shop").put("a", "1").await.unwrap();
    for line in ["get a", "get a b", "scan a", "del a", "append x", "keyspace show payroll"] {
        run(&ada, &format!("-k payroll {line}"), 5);
    }
    let listed = run(&ada, "keyspaces", 0);
    assert!(listed.contains("shop") && !listed.contains("payroll"), "{listed}");
    run(&ada, "keyspace drop shop --yes", 5);

    for (user, shards, sees_boundary) in [(&root, 3, true), (&ada, 1, false), (&probe, 3, false)] {
        let map = cluster.client_with(Some(user)).map().await.unwrap();
        assert_eq!((map.keyspace_shards.len(), map.partial), (shards, !sees_boundary));
        assert_eq!(format!("{map:?}").contains("secret"), sees_boundary, "{map:?}");
    }
    for user in [&root, &probe] {
        let status = run(user, "status", 0);
        assert!(status.contains("4 of 4 shards serve"), "{status}");
        assert!(status.contains("UNDER_REPLICATED: shard 1 has"), "{status}");
    }
    let shards = run(&root, "shards", 0);
    assert!(shards.lines().any(|it| it.contains("payroll") && it.contains("secret")), "{shards}");

    run(&root, "-k nowhere grant ada read --all-keys", 2);
    run(&root, "-k shop grant ada backup", 2);
    run(&root, "-k * grant ada read --all-keys", 0);
    run(&root, "-k payroll revoke ada read --prefix a", 2);
    run(&ada, "-k payroll get a", 0);
    run(&root, "-k * revoke ada read --all-keys", 0);
    run(&ada, "-k shop get a", 5);

    until_async("the audit log names the keyspace", TIMEOUT, || async {
        let log = std::fs::read_to_string(audit.join("audit-00000000000000000001.jsonl")).ok()?;
        let has = |call, part| log.lines().any(|it| it.contains(call) && it.contains(part));
        (has("Put", r#""keyspace":"payroll""#) && has("CreateKeyspace", "shop")).then_some(())
    })
    .await;
}
