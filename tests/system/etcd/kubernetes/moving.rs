//! A control plane moves from etcd to Quorate and back, while its controllers keep running.

use std::fs;
use std::process::Command;

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::needs::{Need, met};
use quorate_tests::{WatchedProcess, until};
use serde_json::{Value, json};

use super::{ApiServer, MAPS, text};
use crate::cluster::membership::kvctl;
use crate::etcd::etcdctl::Etcdctl;
use crate::etcd::{RealEtcd, prepare};

const SETS: &str = "/apis/apps/v1/namespaces/default/replicasets";
const PODS: &str = "/api/v1/namespaces/default/pods";

fn start_controllers(server: &ApiServer) -> WatchedProcess {
    let url = format!("https://{}", server.port.address());
    let config = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "it",
        "clusters": [{
            "name": "it", "cluster": { "server": url, "insecure-skip-tls-verify": true },
        }],
        "users": [{ "name": "it", "user": { "token": "secret" } }],
        "contexts": [{ "name": "it", "context": { "cluster": "it", "user": "it" } }],
    });
    fs::write(server.home.path().join("config"), config.to_string()).expect("a file");
    let mut command = Command::new("kube-controller-manager");
    // With leader election, it would exit after 10 s without an API server.
    command.args(["--kubeconfig=config", "--secure-port=0", "--leader-elect=false"]);
    command.arg("--controllers=replicaset,serviceaccount").current_dir(server.home.path());
    WatchedProcess::spawn(&mut command)
}

/// The objects that nothing changes, with their resource versions.
fn objects(server: &ApiServer) -> [Value; 2] {
    [MAPS, PODS].map(|path| server.get(path)["items"].clone())
}

/// Adds objects, and waits until the controller has created the pod of one.
fn work(server: &ApiServer, name: &str) {
    let map = json!({ "metadata": { "name": name }, "data": { "a": name.repeat(1_000) } });
    server.write("create", MAPS, &map, "AlreadyExists");
    let (labels, containers) = (json!({ "app": name }), json!([{ "name": "c", "image": "none" }]));
    let template =
        json!({ "metadata": { "labels": labels }, "spec": { "containers": containers } });
    let spec = json!({ "selector": { "matchLabels": labels }, "template": template });
    server.write(
        "create",
        SETS,
        &json!({ "metadata": { "name": name }, "spec": spec }),
        "AlreadyExists",
    );
    // Informers wait up to a minute before they reconnect, and again before they list.
    until("the controller acts", 4 * TIMEOUT, || {
        (server.get(&format!("{SETS}/{name}"))["status"]["replicas"] == 1).then_some(())
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_control_plane_moves_in_and_out_by_snapshots() {
    if ![Need::Kubernetes, Need::Etcd]
        .iter()
        .all(|it| met("a_control_plane_moves_in_and_out_by_snapshots", *it))
    {
        return;
    }
    let (mut cluster, mut issuer) = (prepare(3, &[]), prepare(1, &[]));
    issuer.secure();
    let (_, key) = issuer.certificates().of_user("kubernetes").identity.unwrap();
    let (server, file) = (ApiServer::new(), cluster.directory().join("moved.db"));
    let serve = |endpoints: &str| {
        let urls = format!("http://{}", endpoints.replace(',', ",http://"));
        let process = WatchedProcess::spawn(&mut server.command(&urls, &key));
        server.get("/readyz");
        process
    };
    let stop_and_save = |process: WatchedProcess, endpoints: &str| {
        let before = objects(&server);
        assert!(!text(&before[1][0]["metadata"]["resourceVersion"]).is_empty());
        drop(process);
        let first = endpoints.split(',').next().unwrap();
        Etcdctl(first.into()).run(&format!("snapshot save {}", file.display()));
        before
    };
    let ((), etcd) = tokio::join!(cluster.start_all(), RealEtcd::start());
    let (process, _controllers) = (serve(&etcd.endpoint()), start_controllers(&server));
    work(&server, "before");

    let (before, quorate) = (stop_and_save(process, &etcd.endpoint()), Etcdctl::of(&cluster).0);
    kvctl(&cluster, &format!("etcd import {} --as k8s", file.display()), 0);
    let process = serve(&quorate);
    assert_eq!(objects(&server), before);
    work(&server, "moved");

    let before = stop_and_save(process, &quorate);
    let etcd = RealEtcd::start_from(Some(&file)).await;
    let _process = serve(&etcd.endpoint());
    assert_eq!(objects(&server), before);
    work(&server, "back");
    assert_eq!(objects(&server)[1].as_array().unwrap().len(), 3);
}
