//! Patroni, which uses the JSON gateway, with two PostgreSQL servers.

#![cfg(feature = "full")]

use std::fs;
use std::process::Command;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{CONTAINED, Need, met, postgres_binaries};
use quorate_tests::ports::{Port, lease};
use quorate_tests::{Cluster, WatchedProcess, until};
use serde_json::json;

use super::gateway::http;
use super::{KEYSPACE, leader, start};
use crate::cluster::membership::kvctl;

/// Dropping it kills Patroni and its PostgreSQL.
struct Member {
    process: WatchedProcess,
    api: Port,
    database: Port,
}

impl Member {
    fn start(cluster: &Cluster, name: &str) -> Member {
        let [api, database] = lease(2).try_into().expect("two ports");
        let hosts = cluster.ids().into_iter().map(|id| cluster.etcd_endpoint(KEYSPACE, id));
        let rules = ["all", "replication"].map(|it| format!("host {it} all 127.0.0.1/32 trust"));
        let config = json!({
            "scope": "db",
            "name": name,
            "restapi": { "listen": api.address(), "connect_address": api.address() },
            "etcd3": { "hosts": hosts.collect::<Vec<_>>() },
            "bootstrap": {
                "dcs": { "ttl": 20, "loop_wait": 1, "retry_timeout": 9 },
                "initdb": ["no-sync", { "locale": "C" }],
            },
            "postgresql": {
                "listen": database.address(),
                "connect_address": database.address(),
                "data_dir": cluster.directory().join(name),
                "pgpass": cluster.directory().join(format!("{name}.pgpass")),
                "bin_dir": postgres_binaries(),
                "parameters": { "unix_socket_directories": "", "shared_buffers": "16MB" },
                "pg_hba": rules,
                "authentication": {
                    "superuser": { "username": "postgres", "password": "secret" },
                    "replication": { "username": "replicator", "password": "secret" },
                },
            },
        });
        let file = cluster.directory().join(format!("{name}.yml"));
        fs::write(&file, config.to_string()).expect("a writable directory");
        let mut command = Command::new("unshare");
        let process = WatchedProcess::spawn(command.args(CONTAINED).arg("patroni").arg(file));
        Member { process, api, database }
    }

    fn is(&self, role: &str) -> bool {
        http(&self.api.address(), &format!("GET /{role}"), "").is_some_and(|it| it.0 == 200)
    }

    fn wait_until_is(&self, role: &str) {
        until(&format!("Patroni is the {role}"), TIMEOUT * 2, || self.is(role).then_some(()));
    }

    /// Repeats a statement until it prints `expected`.
    fn sql(&self, statement: &str, expected: &str) {
        let mut command = Command::new(postgres_binaries().expect("PostgreSQL").join("psql"));
        command.args(["-XAt", "-h127.0.0.1", "-Upostgres", "-c", statement]);
        command.arg(format!("-p{}", self.database.number()));
        until(statement, TIMEOUT, || {
            (command.output().expect("psql starts").stdout.trim_ascii() == expected.as_bytes())
                .then_some(())
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn patroni_elects_a_primary_and_fails_over() {
    if !met("patroni_elects_a_primary_and_fails_over", Need::Patroni) {
        return;
    }
    let mut cluster = start(3).await;
    let mut first = Member::start(&cluster, "first");
    first.wait_until_is("primary");
    let second = Member::start(&cluster, "second");
    second.wait_until_is("replica");
    first.sql("create table t as select 42 as answer", "SELECT 1");
    second.sql("select answer from t", "42");

    cluster.kill(leader(&cluster).await);
    first.process.forget();
    (0..5).for_each(|_| _ = first.process.line(&["the leader with the lock"]));
    assert!(first.is("primary") && !second.is("primary"));
    assert_eq!(kvctl(&cluster, "-k k8s get /service/db/leader", 0), "first");

    drop(first);
    second.wait_until_is("primary");
    second.sql("update t set answer = answer + 1", "UPDATE 1");
    assert_eq!(kvctl(&cluster, "-k k8s get /service/db/leader", 0), "second");
}
