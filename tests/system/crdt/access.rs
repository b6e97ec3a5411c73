//! Permissions in CRDT keyspaces, and authentication in a partition.

#![cfg(feature = "full")]

use std::fs;

use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::keyspaces_client::KeyspacesClient;
use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::threshold::Predicate::IncrementsAtLeast;
use quorate_proto::v1::*;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Network, raw, until, until_async};

use super::operations::Operation::{AwaitThreshold, ListKeys, Read, Update};
use super::operations::*;
use crate::security::{anonymous, kvctl};

const DENIED: Option<Reason> = Some(Reason::PermissionDenied);
const UNCONFIRMED: Option<Reason> = Some(Reason::AuthUnconfirmed);

async fn start_secure(nodes: u64, arguments: &[&str]) -> Cluster {
    let options = ClusterOptions::of(nodes, 1, arguments);
    let mut cluster = Cluster::prepare(ClusterOptions { network: Network::Proxies, ..options });
    cluster.secure();
    let audit = cluster.directory().join("audit");
    cluster.set_env(1, "QUORATE_AUDIT_DIR", audit.display().to_string());
    cluster.start_all().await;
    cluster
}

fn on_own_keys(rights: &[Right]) -> Vec<Grant> {
    rights.iter().map(|right| Grant::of_prefix(*right, b"own").in_keyspace("*")).collect()
}

fn as_user(cluster: &Cluster, user: &str) -> Caller {
    let tls = cluster.certificates().of_user(user);
    let channel = Cluster::channel_to(&cluster.endpoint(1), Some(&tls));
    Caller { channel, ..at(cluster, 1, "counter") }
}

fn choosing(crdt_type: CrdtType, serve_unconfirmed: Option<bool>) -> CreateKeyspaceRequest {
    let settings = Some(KeyspaceSettings { serve_unconfirmed, ..Default::default() });
    CreateKeyspaceRequest { settings, ..keyspace(crdt_type) }
}

/// Waits until node 1 has written an audit line with all these parts.
fn wait_for_audit(cluster: &Cluster, parts: &[&str]) {
    until("the audit line", TIMEOUT, || {
        let files = fs::read_dir(cluster.directory().join("audit")).ok()?.flatten();
        let text: String = files.flat_map(|file| fs::read_to_string(file.path())).collect();
        text.lines().any(|line| parts.iter().all(|part| line.contains(part))).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn each_operation_needs_its_permission_and_a_writer_learns_no_value() {
    let cluster = start_secure(1, &[]).await;
    create_all(&cluster, &[CrdtType::Counter, CrdtType::Bounded]).await;
    cluster.add_user("reader", on_own_keys(&[Right::Read])).await;
    cluster.add_user("writer", on_own_keys(&[Right::Write])).await;
    cluster.add_user("operator", vec![Grant::of(Right::Cluster)]).await;
    cluster.enable_auth().await;
    let [reader, writer, operator] =
        ["reader", "writer", "operator"].map(|it| as_user(&cluster, it));

    assert_eq!(writer.update(incr("own", 5, None)).await.expect("an update").counter, None);
    let by_root = at(&cluster, 1, "counter").update(incr("own", 1, None)).await.expect("an update");
    assert_eq!(by_root.counter.and_then(|counter| counter.value), Some(6));
    let own_range =
        ListKeysRequest { start: "own".into(), end: "owo".into(), ..Default::default() };
    for (keyspace, operation, expected) in [
        ("counter", Update(incr("own", -1, None)), [DENIED, None]),
        ("counter", Update(incr("other", 1, None)), [DENIED, DENIED]),
        ("bounded", Update(incr("own", 5, None)), [DENIED, None]),
        ("bounded", Update(incr("own", -1, None)), [DENIED, DENIED]),
        ("counter", Read(get("own")), [None, DENIED]),
        ("counter", AwaitThreshold(threshold("own", IncrementsAtLeast(1))), [None, DENIED]),
        ("counter", ListKeys(own_range), [None, DENIED]),
        ("counter", ListKeys(Default::default()), [DENIED, DENIED]),
        ("counter", seal("own"), [DENIED, None]),
        ("counter", erase("own"), [DENIED, None]),
    ] {
        for (user, expected) in [reader.on(keyspace), writer.on(keyspace)].iter().zip(expected) {
            assert_eq!(reason(user.predict(operation.clone()).await), expected, "{operation:?}");
            assert_eq!(reason(user.execute(operation.clone()).await), expected, "{operation:?}");
        }
    }
    for user in [&reader, &writer, &operator] {
        let reclaim = ReclaimRightsRequest { key: "own".into(), ..Default::default() };
        assert_eq!(reason(user.on("bounded").reclaim_rights(reclaim).await), DENIED);
    }
    wait_for_audit(&cluster, &[r#""Erase","keyspace":"counter","keys":["own"],"outcome":"OK""#]);

    let mut keyspaces = KeyspacesClient::new(operator.channel);
    for (choice, expected) in
        [(None, Some(Reason::BadRequest)), (Some(true), DENIED), (Some(false), None)]
    {
        let created = keyspaces.create_keyspace(choosing(CrdtType::Set, choice)).await;
        assert_eq!(reason(outcome(created)), expected, "{choice:?}");
    }
    let CreateKeyspaceRequest { name, settings, .. } = choosing(CrdtType::Set, Some(true));
    let fields = vec!["serve_unconfirmed".into()];
    let alter = AlterKeyspaceRequest { name, settings, fields, ..Default::default() };
    assert_eq!(reason(outcome(keyspaces.alter_keyspace(alter.clone()).await)), DENIED);
    KeyspacesClient::new(cluster.channel(1)).alter_keyspace(alter).await.expect("root may");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cut_off_node_serves_ap_with_authentication_on() {
    let mut cluster = start_secure(3, &["--auth-lease=3s"]).await;
    for request in [choosing(CrdtType::Counter, Some(true)), choosing(CrdtType::Bounded, None)] {
        cluster.client().create_keyspace(request).await.expect("a keyspace");
    }
    cluster.add_user("ada", on_own_keys(&[Right::Read, Right::Write])).await;
    let ttl = (10 * TIMEOUT).try_into().ok();
    let job = ChangeToken { user: "ada".into(), name: "job".into(), ttl };
    let token = Some(cluster.change_auth(Change::CreateToken(job)).await);
    cluster.enable_auth().await;
    let said = kvctl(&cluster, &cluster.admin().expect("TLS"), "auth enable", "", 0);
    assert!(said.contains("bounded") && !said.contains("counter"), "{said}");

    cluster.isolate(1);
    for expected in [2, 4] {
        let certified = as_user(&cluster, "ada");
        let channel = Cluster::channel_to(&cluster.endpoint(1), Some(&anonymous(&cluster)));
        let stranger = Caller { channel, ..certified.clone() };
        let bearer = Caller { token: token.clone(), ..stranger.clone() };
        until_async("it serves one keyspace without a lease", TIMEOUT, || async {
            cluster.status(1).await?;
            bearer.read(get("own")).await.ok()?;
            (reason(bearer.on("bounded").read(get("own")).await) == UNCONFIRMED).then_some(())
        })
        .await;
        for ada in [&certified, &bearer] {
            ada.update(incr("own", 1, None)).await.expect("an update");
            assert_eq!(reason(ada.update(incr("other", 1, None)).await), DENIED);
            assert_eq!(reason(ada.on("").read(get("own")).await), UNCONFIRMED);
            let read = raw::at(ReadLevel::Stale);
            let stale = ada.request(GetRequest { key: "own".into(), read, ..Default::default() });
            let plain = KvClient::new(ada.channel.clone()).get(stale).await;
            assert_eq!(reason(outcome(plain)), UNCONFIRMED);
            for (keyspace, is_available) in [("counter", true), ("bounded", false)] {
                let plan = ada.on(keyspace).predict(Read(get("own"))).await.expect("a plan");
                assert_eq!(plan.available, is_available, "{plan:?}");
            }
        }
        assert_eq!(reason(stranger.read(get("own")).await), Some(Reason::Unauthenticated));
        assert_eq!(bearer.count(get("own")).await, expected);
        wait_for_audit(&cluster, &[r#""call":"Update""#, r#""unconfirmed":true"#]);
        cluster.kill_all();
        cluster.start_node(1);
    }
    until_async("the node listens again", TIMEOUT, || cluster.status(1)).await;
    // A new client connects to the only node that is up.
    let ada = cluster.certificates().of_user("ada");
    let said = kvctl(&cluster, &ada, "--timeout 30s -k counter get own", "", 0);
    assert_eq!(said.lines().next(), Some("4"), "{said}");
}
