//! kvctl with another of a node's ports as its endpoint.

#![cfg(feature = "full")]

use std::process::Command;

use quorate_tests::ports::lease;
use quorate_tests::{Cluster, ClusterOptions, binaries};

#[tokio::test(flavor = "multi_thread")]
async fn each_other_port_says_what_it_serves_and_which_to_use() {
    let (mut cluster, ports) = (Cluster::prepare(ClusterOptions::of(1, 1, &[])), lease(1));
    cluster.serve_etcd("k8s");
    cluster.set_env(1, "QUORATE_HTTP_LISTEN", ports[0].address());
    cluster.start_all().await;
    for (endpoint, serves) in [
        (ports[0].address(), "serves the console"),
        (cluster.etcd_endpoint("k8s", 1), "serves etcd's API"),
        (cluster.metrics_address(1), "serves metrics"),
    ] {
        for (line, code) in [("status", 3), ("get a", 5), ("put a 1", 5), ("keyspace create a", 5)]
        {
            let output = Command::new(binaries::path("kvctl"))
                .args(["--endpoints", &endpoint])
                .args(line.split(' '))
                .output()
                .expect("kvctl starts");
            let both = [output.stdout, output.stderr].concat();
            let text = String::from_utf8_lossy(&both);
            assert!(text.contains(serves) && text.contains("--listen"), "{line}: {text}");
            assert_eq!(output.status.code(), Some(code), "{line}: {text}");
        }
    }
}
