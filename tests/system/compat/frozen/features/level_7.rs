//! Data in the formats of level 7: value files, changed and kept TTLs, renewed leases, idempotency
//! keys and unmerged grants.

use std::collections::BTreeSet;
use std::fs;

use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_proto::etcdserverpb::permission::Type;
use quorate_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleGetRequest, AuthRoleGrantPermissionRequest, Permission,
};
use quorate_tests::Cluster;
use quorate_tests::ports::{Port, lease};

use super::run;
use crate::compat::frozen::{data, http};
use crate::etcd::connect;

/// The keyspace with the value files. Only fixtures of level 7 or higher have it.
const KEYSPACE: &str = "files";

/// Enough for a table to get a file.
const TABLE_BYTES: usize = 300_000;

/// Writes, in which `N` is the number of the round.
const WRITES: &[(&str, &str)] = &[
    ("put", "-k files table-N --file DIR/table"),
    ("put", "-k files large-N --file DIR/large"),
    ("put", "-k files kept-N 1 --ttl 1year"),
    ("put", "-k files kept-N 2 --keep-ttl"),
    ("txn", "-k files DIR/expire.json"),
    ("expire", "-k logs large-N 1year"),
    ("lease keep-alive", "-k logs LEASE --once"),
];

/// The line, further headers and body of each write with an idempotency key.
const IDEMPOTENT: [(&str, &str, &str); 2] = [
    ("PUT /v1/kv/once-ROUND?keyspace=files", "\r\nIf-None-Match: *", "v"),
    ("POST /v1/rpc/Kv/Increment", "", r#"{"key":"bg==","delta":ROUND}"#),
];

/// Makes node 1 of a prepared cluster serve HTTP.
pub fn serve_http(cluster: &mut Cluster) -> Port {
    let port = lease(1).remove(0);
    cluster.set_env(1, "QUORATE_HTTP_LISTEN", port.address());
    port
}

pub fn set_up(cluster: &Cluster) {
    run(cluster, &[("keyspace create", "files --shards 1")], &mut BTreeSet::new());
}

pub async fn write(cluster: &Cluster, port: &Port, round: &str) {
    let file = |name, text: String| fs::write(cluster.directory().join(name), text).expect(name);
    file("table", round.repeat(TABLE_BYTES));
    let expire = format!(r#"{{"op": "expire", "key": "large-{round}", "ttl": "1year"}}"#);
    file("expire.json", format!(r#"{{"then": [{expire}]}}"#));
    for (command, arguments) in WRITES {
        run(cluster, &[(command, &arguments.replace('N', round))], &mut BTreeSet::new());
    }
    send_idempotent(port, round, false);

    let (mut auth, name) = (AuthClient::new(connect(cluster, 1)), format!("role-{round}"));
    auth.role_add(AuthRoleAddRequest { name: name.clone() }).await.expect("a role");
    for (key, end) in [("a", "z"), ("b", "c")] {
        let (perm_type, key, range_end) = (Type::Read.into(), key.into(), end.into());
        let perm = Some(Permission { perm_type, key, range_end });
        let grant = AuthRoleGrantPermissionRequest { name: name.clone(), perm };
        auth.role_grant_permission(grant).await.expect("a permission");
    }
}

/// Returns the status and body of each response.
fn send_idempotent(port: &Port, round: &str, is_repeat: bool) -> [String; 2] {
    IDEMPOTENT.map(|(line, more, body)| {
        let [line, body] = [line, body].map(|it| it.replace("ROUND", round));
        let headers = format!("Idempotency-Key: {round}{more}");
        let (status, head, text) = http::send(&port.address(), &line, &headers, &body);
        let is_replayed = head.contains("quorate-replayed") || text.contains(r#""replayed":true"#);
        assert!(status < 300 && is_replayed == is_repeat, "{line}: {head}{text}");
        // A method's response also has a receipt, which depends on the moment.
        let body: serde_json::Value = text.parse().expect("JSON");
        format!("{line} {round}: {status} at {}, {}", body["revision"], body["number"])
    })
}

/// One line for each result of [`write`] that the other reads do not print.
pub async fn served(cluster: &Cluster, port: &Port) -> Vec<String> {
    if cluster.newest_map().await.expect("the map").keyspace_named(KEYSPACE).is_none() {
        return Vec::new();
    }
    let client = cluster.client().keyspace(KEYSPACE);
    let mut lines = data::rows(&client).await;
    for row in client.scan().collect().await.expect("a scan") {
        lines.push(format!("{} expires at {}", row.key.escape_ascii(), row.expires_at_ms));
    }
    for round in ["1", "2"] {
        lines.extend(send_idempotent(port, round, true));
        let role = AuthRoleGetRequest { role: format!("role-{round}") };
        let found = AuthClient::new(connect(cluster, 1)).role_get(role).await.expect("the role");
        lines.push(format!("role-{round} has {:?}", found.into_inner().perm));
    }
    lines
}
