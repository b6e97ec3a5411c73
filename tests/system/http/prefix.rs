//! Deletion by prefix.

#![cfg(feature = "full")]

use std::fs;

use quorate_client::txn;
use quorate_proto::v1::{Grant, Right};
use quorate_tests::cluster::{Certificates, TIMEOUT};
use quorate_tests::until;
use serde_json::Value;

use super::{Curl, Reply, column, prepare};
use crate::cluster::membership::kvctl;

fn delete(node: &Curl, query: &str) -> Reply {
    node.send("DELETE", &format!("/v1/kv?{query}"), "")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_of_any_size_is_deleted_but_not_by_accident() {
    let Some((mut cluster, [node])) = prepare(&[]) else { return };
    cluster.start_all().await;
    kvctl(&cluster, "keyspace create other --shards 1", 0);
    for key in ["a", "a/", "a/1", "a/%FF", "a0", "a/1?keyspace=other"] {
        node.put(key, "v").is(201);
    }
    for (query, cause) in [
        ("prefix=a/", "confirm=true"),
        ("prefix=a/&confirm=false", "confirm=true"),
        ("prefix=&confirm=true", "the prefix is empty"),
        ("prefix=a/&confirm=true&keyspace=", "the keyspace is empty"),
        ("prefix=a/&confirm=true&keyspace", "the keyspace is empty"),
        ("prefix=a/&confirm=true&end=a/1", "unknown parameter"),
        ("confirm=true", "unknown parameter"),
        ("", "BAD_KEY"),
    ] {
        delete(&node, query).says(400, cause);
    }
    node.send("DELETE", "/v1/kv?prefix=a/&confirm=true", "keyspace=other").says(400, "no body");
    assert_eq!(delete(&node, "prefix=a/&confirm=true").is(200).json()["deleted"], "3");
    assert_eq!(delete(&node, "prefix=a/&confirm=true").is(200).json()["deleted"], "0");
    assert_eq!(delete(&node, "prefix=a&confirm=true&keyspace=other").json()["deleted"], "1");

    // More than a transaction across shards can delete.
    let client = cluster.client();
    for part in 0..5 {
        let puts = (0..900).map(|at| txn::put(format!("a/{part}/{at}"), "v"));
        puts.fold(client.txn(), |all, put| all.then(put)).await.unwrap();
    }
    let deleted = delete(&node, "prefix=a/&confirm=true&timeout=30s").is(200).json();
    assert_eq!(deleted["deleted"], "4500");
    assert_eq!(column(&node.get("/v1/kv").json()["keys"], "key"), ["a", "a0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn users_have_their_own_prefixes_and_idempotency_keys() {
    let Some((mut cluster, [plain])) = prepare(&[]) else { return };
    let audit = cluster.directory().join("audit");
    cluster.secure();
    cluster.set_env(1, "QUORATE_AUDIT_DIR", audit.display().to_string());
    cluster.start_all().await;
    let grants = vec![Grant::of_prefix(Right::Read, b"a"), Grant::of_prefix(Right::Write, b"a/")];
    cluster.add_user("ada", grants).await;
    cluster.enable_auth().await;
    let users = [cluster.certificates().of_user("ada"), cluster.admin().unwrap()];
    let [ada, root] = users.map(|files| {
        let flags = Certificates::flags(&files);
        let flags = flags.iter().flat_map(|it| it.splitn(2, '=')).map(str::to_owned).collect();
        Curl { url: plain.url.replace("http", "https"), flags, _port: None }
    });
    for (user, status) in [(&ada, 201), (&root, 200), (&ada, 201), (&root, 200)] {
        user.header("Idempotency-Key: same").put("a/1", "v").is(status);
    }

    delete(&ada, "prefix=a&confirm=true").is(403);
    assert_eq!(delete(&ada, "prefix=a/&confirm=true").is(200).json()["deleted"], "1");
    let commits = until("both requests are audited", TIMEOUT, || {
        let text = fs::read_to_string(audit.join("audit-00000000000000000001.jsonl")).ok()?;
        let lines = text.lines().filter_map(|it| it.parse::<Value>().ok());
        let commits = Vec::from_iter(lines.filter(|it| it["call"] == "Commit"));
        let has = |outcome: &str| commits.iter().any(|it| it["outcome"] == outcome);
        (has("PERMISSION_DENIED") && has("OK")).then_some(commits)
    });
    let last = commits.last().unwrap();
    assert!(last["principal"] == "ada" && last.to_string().contains("a/"), "{last}");
}
