//! TLS, permissions, limits and the audit log.

use std::fs;

use quorate_auth::{Access, AccessRule};
use quorate_client::TlsFiles;
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::lease_client::LeaseClient;
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::watch_request::RequestUnion;
use quorate_proto::etcdserverpb::{
    AuthenticateRequest, CompactionRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest,
    RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use quorate_proto::method::Method;
use quorate_proto::v1::change_auth_request::Change;
use quorate_proto::v1::history_client::HistoryClient;
use quorate_proto::v1::{Grant, Right, WatchRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::send_raw;
use quorate_tests::{Cluster, until, until_async};
use serde_json::{Value, json};
use tonic::Code;

use super::{KEYSPACE, Watch, assert_fails, bytes, connect, get, prepare, put, start_prepared};
use crate::cluster::membership::kvctl;
use crate::security::{anonymous, kvctl as kvctl_as};

const DENIED: &str = "etcdserver: permission denied";

#[tokio::test(flavor = "multi_thread")]
async fn users_are_checked_limited_and_audited() {
    let mut cluster = prepare(1, &[]);
    let audit = cluster.directory().join("audit");
    cluster.secure();
    cluster.set_env(1, "QUORATE_AUDIT_DIR", audit.display().to_string());
    let cluster = start_prepared(cluster).await;
    let rights = [Right::Read, Right::Write, Right::Watch];
    let grants = rights.map(|right| Grant::of_prefix(right, b"a/").in_keyspace(KEYSPACE));
    cluster.add_user("ada", grants.into()).await;
    cluster.enable_auth().await;
    let node = |tls: Option<TlsFiles>| {
        Cluster::channel_to(&cluster.etcd_endpoint(KEYSPACE, 1), tls.as_ref())
    };
    let (stranger, ada) =
        (node(Some(anonymous(&cluster))), node(Some(cluster.certificates().of_user("ada"))));

    KvClient::new(node(None)).range(get("a/1")).await.expect_err("TLS is required");
    let rules =
        Method::ALL.iter().filter(|it| it.service() == "Etcd").map(|it| AccessRule::of(*it));
    for rule in rules.filter(|rule| rule.access != Access::Password) {
        let refused = send_raw(&stranger, rule.path, vec![b""]).await;
        assert_fails(refused, Code::InvalidArgument, "etcdserver: user name is empty");
    }

    let mut kv = KvClient::new(ada.clone());
    kv.put(put("a/1", "hunter2")).await.unwrap();
    assert_fails(kv.put(put("b/1", "")).await, Code::PermissionDenied, DENIED);
    let beyond = RangeRequest { range_end: bytes("c"), ..get("a/") };
    assert_fails(kv.range_stream(beyond.clone()).await, Code::PermissionDenied, DENIED);
    assert_fails(kv.range(beyond).await, Code::PermissionDenied, DENIED);
    let only = |request| vec![RequestOp { request: Some(request) }];
    let inner = TxnRequest { failure: only(Request::RequestRange(get("b"))), ..Default::default() };
    let nested = TxnRequest { success: only(Request::RequestTxn(inner)), ..Default::default() };
    assert_fails(kv.txn(nested).await, Code::PermissionDenied, DENIED);
    let compact = CompactionRequest { revision: 1, physical: false };
    assert_fails(kv.compact(compact).await, Code::PermissionDenied, DENIED);

    let grant = LeaseGrantRequest { ttl: 600, id: 1 };
    LeaseClient::new(connect(&cluster, 1)).lease_grant(grant).await.unwrap();
    let foreign = PutRequest { lease: 1, ..put("a/2", "") };
    assert_fails(kv.put(foreign).await, Code::PermissionDenied, DENIED);
    let revoked = LeaseClient::new(ada.clone()).lease_revoke(LeaseRevokeRequest { id: 1 }).await;
    assert_fails(revoked, Code::PermissionDenied, DENIED);

    let watcher = |key| WatchCreateRequest { key: bytes(key), ..Default::default() };
    assert!(Watch::open(&ada, watcher("b/1")).await.1.cancel_reason.ends_with(DENIED));
    let (mut watch, created) = Watch::open(&ada, watcher("a/1")).await;
    assert!(!created.canceled);
    kvctl(&cluster, "-k k8s revoke ada watch --prefix a/", 0);
    assert!(watch.next().await.cancel_reason.ends_with(DENIED));

    kvctl_as(&cluster, &cluster.admin().unwrap(), "user password ada", "correct horse\n", 0);
    let login =
        |password: &str| AuthenticateRequest { name: "ada".into(), password: password.into() };
    // The first connection has had no user, and is closed after 10 s.
    let stranger = node(Some(anonymous(&cluster)));
    let mut auth = AuthClient::new(stranger.clone());
    assert_fails(auth.authenticate(login("wrong")).await, Code::InvalidArgument, "invalid user ID");
    let token = auth.authenticate(login("correct horse")).await.unwrap().into_inner().token;
    let read_with = async |token: &str| {
        let mut request = tonic::Request::new(get("a/1"));
        request.metadata_mut().insert("token", token.parse().unwrap());
        KvClient::new(stranger.clone()).range(request).await
    };
    assert_eq!(read_with(&token).await.unwrap().into_inner().count, 1);
    assert_fails(read_with("forged").await, Code::Unauthenticated, "invalid auth token");

    kvctl(&cluster, "user limit ada --requests 1", 0);
    let limited = until_async("the limit applies", TIMEOUT, || async {
        kv.clone().range(get("a/1")).await.err()
    });
    assert_fails(Err::<(), _>(limited.await), Code::ResourceExhausted, "too many requests");

    let text = until("the login is audited", TIMEOUT, || {
        let text = fs::read_to_string(audit.join("audit-00000000000000000001.jsonl")).ok()?;
        (text.contains("Authenticate") && text.ends_with('\n')).then_some(text)
    });
    let lines = text.lines().map(|line| line.parse::<Value>().expect("JSON"));
    let brief = |it: Value| json!([it["principal"], it["call"], it["keys"], it["outcome"]]);
    let lines: Vec<Value> = lines.map(brief).collect();
    assert!(lines.contains(&json!(["ada", "EtcdPut", ["a/1"], "OK"])), "{text}");
    assert!(lines.contains(&json!(["ada", "EtcdPut", ["b/1"], "PERMISSION_DENIED"])), "{text}");
    let is_refused_stream = |it: &Value| it[1] == "EtcdRangeStream" && it[3] == "PERMISSION_DENIED";
    assert!(lines.iter().any(is_refused_stream), "{text}");
    assert!(!text.contains("hunter2") && !text.contains("horse"));

    // The stream has no watcher left whose check would end it.
    cluster.change_auth(Change::RemoveUser("ada".into())).await;
    watch.send(RequestUnion::ProgressRequest(Default::default()));
    assert_fails(watch.try_next().await, Code::Unavailable, "not a user");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn one_user_leaves_watches_to_others_in_both_apis() {
    let mut cluster = prepare(1, &["--max-watches", "3"]);
    cluster.secure();
    let cluster = start_prepared(cluster).await;
    let grants = [Right::Read, Right::Watch].map(|it| Grant::of(it).in_keyspace(KEYSPACE));
    cluster.add_user("ada", grants.into()).await;
    cluster.enable_auth().await;
    let (ada, root) = (cluster.certificates().of_user("ada"), cluster.admin().unwrap());
    let mut open = Vec::new();
    for (user, is_served) in
        [(&ada, true), (&ada, true), (&ada, true), (&ada, false), (&root, true)]
    {
        let node = Cluster::channel_to(&cluster.etcd_endpoint(KEYSPACE, 1), Some(user));
        let watcher = WatchCreateRequest { key: bytes("a"), ..Default::default() };
        let (watch, created) = Watch::open(&node, watcher).await;
        assert_eq!(!created.canceled, is_served, "{created:?}");
        let mut node = HistoryClient::new(Cluster::channel_to(&cluster.endpoint(1), Some(user)));
        let native =
            node.watch(WatchRequest { keyspace: KEYSPACE.into(), ..Default::default() }).await;
        assert_eq!(native.is_ok(), is_served, "{native:?}");
        open.push((watch, native));
    }
}
