//! An unmodified kube-apiserver on two keyspaces, over TLS and with authentication.

#![cfg(feature = "full")]

mod moving;

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;

use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::v1::{Grant, Right};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::ports::{Port, lease};
use quorate_tests::{Cluster, WatchedProcess, until, until_async};
use serde_json::{Value, json};
use tempfile::TempDir;
use tonic::Code;

use super::{KEYSPACE, connect, get, leader, prepare, start_prepared};
use crate::cluster::membership::{kvctl, says};

const EVENTS: &str = "k8s-events";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ROUNDS: usize = 3;
const PER_ROUND: usize = 15;

struct ApiServer {
    port: Port,
    home: TempDir,
}

impl ApiServer {
    fn new() -> ApiServer {
        let (port, home) = (lease(1).remove(0), tempfile::tempdir().expect("a directory"));
        fs::write(home.path().join("tokens"), "secret,admin,1,system:masters\n").expect("a file");
        ApiServer { port, home }
    }

    fn start(&self, cluster: &Cluster) -> WatchedProcess {
        let urls = |keyspace: &str, separator: &str| {
            let url = |id| format!("https://{}", cluster.etcd_endpoint(keyspace, id));
            cluster.ids().into_iter().map(url).collect::<Vec<_>>().join(separator)
        };
        let tls = cluster.certificates().of_user("kubernetes");
        let (certificate, key) = tls.identity.expect("a certificate");
        let mut command = self.command(&urls(KEYSPACE, ","), &key);
        command.arg(format!("--etcd-servers-overrides=/events#{}", urls(EVENTS, ";")));
        command.arg("--etcd-cafile").arg(tls.authorities.expect("a CA"));
        WatchedProcess::spawn(
            command.arg("--etcd-certfile").arg(certificate).arg("--etcd-keyfile").arg(key),
        )
    }

    /// `key` signs the tokens of service accounts.
    fn command(&self, etcd_servers: &str, key: &Path) -> Command {
        let (Self { port, home }, mut command) = (self, Command::new("kube-apiserver"));
        command.current_dir(home.path()).args([
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--cert-dir=.",
            "--token-auth-file=tokens",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--service-account-issuer=quorate",
            "--etcd-compaction-interval=8s",
            &format!("--secure-port={}", port.number()),
            &format!("--etcd-servers={etcd_servers}"),
        ]);
        command.arg("--service-account-key-file").arg(key);
        command.arg("--service-account-signing-key-file").arg(key);
        command
    }

    fn kubectl(&self, verb: &str, path: &str) -> Command {
        let mut command = Command::new("kubectl");
        command.env("HOME", self.home.path()).env_remove("KUBECONFIG");
        command.arg(format!("--server=https://{}", self.port.address()));
        command.args(["--token=secret", "--insecure-skip-tls-verify", verb, "--raw", path]);
        command
    }

    /// Returns the response or the error message.
    fn request(&self, verb: &str, path: &str, body: Option<&Value>) -> Result<Value, String> {
        let (mut command, file) = (self.kubectl(verb, path), self.home.path().join("body"));
        if let Some(body) = body {
            fs::write(&file, body.to_string()).expect("a file");
            command.arg("-f").arg(file).args((verb == "replace").then_some("--validate=false"));
        }
        let output = command.output().expect("kubectl starts");
        match output.status.success() {
            true => Ok(serde_json::from_slice(&output.stdout).unwrap_or_default()),
            false => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
        }
    }

    fn get(&self, path: &str) -> Value {
        until(path, TIMEOUT, || self.request("get", path, None).ok())
    }

    /// Repeats a write until it succeeds, or fails with `done`, which an earlier attempt may cause.
    fn write(&self, verb: &str, path: &str, body: &Value, done: &str) {
        until(&format!("{verb} {body}"), TIMEOUT, || match self.request(verb, path, Some(body)) {
            Err(error) if !error.contains(done) => {
                eprintln!("{error}");
                None
            }
            _ => Some(()),
        });
    }

    /// Returns the names of the test's objects, or `None` if a compaction ends the list.
    fn list_in_pages(&self) -> Option<Vec<String>> {
        let (mut names, mut token) = (Vec::new(), String::new());
        loop {
            let page =
                self.request("get", &format!("{MAPS}?limit=7&continue={token}"), None).ok()?;
            let items = page["items"].as_array().expect("items");
            assert!(items.len() <= 7);
            names.extend(items.iter().map(|it| text(&it["metadata"]["name"])));
            token = text(&page["metadata"]["continue"]);
            if token.is_empty() {
                return Some(names);
            }
        }
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_api_server_works_while_leaders_are_killed() {
    if !met("the_api_server_works_while_leaders_are_killed", Need::Kubernetes) {
        return;
    }
    let mut cluster = prepare(3, &[]);
    cluster.serve_etcd(EVENTS);
    cluster.secure();
    let mut cluster = start_prepared(cluster).await;
    kvctl(&cluster, &format!("keyspace create {EVENTS} --etcd"), 0);
    let grants = [KEYSPACE, EVENTS].into_iter().flat_map(|keyspace| {
        [Right::Read, Right::Write, Right::Watch].map(|it| Grant::of(it).in_keyspace(keyspace))
    });
    cluster.add_user("kubernetes", grants.collect()).await;
    cluster.enable_auth().await;

    let server = ApiServer::new();
    let _process = server.start(&cluster);
    server.get("/readyz");
    server.get("/api/v1/namespaces/default");
    let first = text(&server.get(MAPS)["metadata"]["resourceVersion"]);
    let watch = format!("{MAPS}?watch=true&resourceVersion={first}");
    let mut watch = WatchedProcess::spawn(&mut server.kubectl("get", &watch));
    let mut next_event = || {
        let event: Value = watch.line(&[]).parse().expect("JSON");
        format!("{} {}", text(&event["type"]), text(&event["object"]["metadata"]["name"]))
    };

    let names: Vec<String> = (0..ROUNDS * PER_ROUND).map(|it| format!("map-{it:02}")).collect();
    for names in names.chunks(PER_ROUND) {
        let victim = leader(&cluster).await;
        thread::scope(|scope| {
            scope.spawn(|| {
                for name in names {
                    let body = json!({ "metadata": { "name": name } });
                    server.write("create", MAPS, &body, "AlreadyExists");
                }
            });
            for (at, name) in names.iter().enumerate() {
                assert_eq!(next_event(), format!("ADDED {name}"));
                if at == 3 {
                    cluster.kill(victim);
                }
            }
        });
        let path = format!("{MAPS}/{}", names[0]);
        let mut object = server.get(&path);
        object["data"] = json!({ "writer": "first" });
        server.write("replace", &path, &object, "Conflict");
        object["data"] = json!({ "writer": "second" });
        let conflict = server.request("replace", &path, Some(&object)).expect_err("it is stale");
        assert!(conflict.contains("Conflict"), "{conflict}");
        // The API server detects a stale version itself, but only the store rejects a duplicate.
        let duplicate = json!({ "metadata": { "name": names[0] } });
        until("the duplicate is rejected", TIMEOUT, || {
            let error = server.request("create", MAPS, Some(&duplicate)).expect_err("it exists");
            error.contains("AlreadyExists").then_some(())
        });
        assert_eq!(server.get(&path)["data"]["writer"], "first");
        assert_eq!(next_event(), format!("MODIFIED {}", names[0]));
        let listed = until("a paged list", TIMEOUT, || server.list_in_pages());
        assert!(listed.ends_with(names) && listed.len().is_multiple_of(PER_ROUND), "{listed:?}");
        cluster.start_all().await;
    }
    assert_eq!(until("a paged list", TIMEOUT, || server.list_in_pages()), names);

    let old = RangeRequest { revision: first.parse().unwrap(), ..get("any") };
    until_async("the API server compacts", TIMEOUT, || async {
        let error = KvClient::new(connect(&cluster, 1)).range(old.clone()).await.err()?;
        (error.code() == Code::OutOfRange).then_some(())
    })
    .await;
    let exact = format!("{MAPS}?resourceVersion={first}&resourceVersionMatch=Exact");
    until("the old version has expired", TIMEOUT, || {
        server.request("get", &exact, None).err().filter(|error| error.contains("Expired"))
    });

    let event =
        json!({ "metadata": { "name": "e" }, "involvedObject": { "namespace": "default" } });
    server.write("create", "/api/v1/namespaces/default/events", &event, "AlreadyExists");
    let key = "/registry/events/default/e";
    says(&cluster, &format!("-k {EVENTS} scan {key} --keys-only"), 0, key);
    kvctl(&cluster, &format!("-k {KEYSPACE} get {key}"), 1);
    server.get("/readyz");
    cluster.wait_converged().await;
}
