//! A client that reaches one node, while the advertised addresses never complete a connection.

#![cfg(feature = "full")]

use std::net::TcpListener;

use quorate_tests::cluster::{Certificates, TIMEOUT};
use quorate_tests::ports::lease;
use quorate_tests::{Cluster, ClusterOptions, binaries, until, until_async};

/// Returns the exit code and the output. A wait for an advertised address would time out.
fn kvctl(cluster: &Cluster, line: &str) -> (Option<i32>, String) {
    let output = std::process::Command::new(binaries::path("kvctl"))
        .args(["--endpoints", &cluster.endpoint(1), "--timeout=20s", "--connect-timeout=60s"])
        .args(Certificates::flags(&cluster.admin().expect("TLS")))
        .args(line.split(' '))
        .output()
        .expect("kvctl starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    eprintln!("{line}: {text}");
    (output.status.code(), text)
}

#[tokio::test(flavor = "multi_thread")]
async fn one_address_serves_requests_and_the_status_of_every_node() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 3, &[]));
    // The TLS handshake is part of connecting.
    cluster.secure();
    let silent = [1, 2, 3].map(|id| (id, TcpListener::bind("127.0.0.1:0").expect("a port")));
    for (id, listener) in &silent {
        let address = listener.local_addr().expect("an address").to_string();
        cluster.start_node_with(*id, &["--advertise-client", &address]);
    }
    cluster.wait_ready().await;
    let health_says = |cluster: &Cluster, code, words: &str| {
        let is_it = |(exit, text): &(_, String)| *exit == Some(code) && text.contains(words);
        until(words, TIMEOUT, || Some(kvctl(cluster, "health")).filter(is_it));
    };
    health_says(&cluster, 0, "3 of 3 nodes answer");
    for line in [
        "put a 1",
        "get a --consistency linearizable",
        "scan",
        "locate a",
        "lease grant 1m",
        "lock job -- true",
        "keyspace create votes --type counter --shards 1",
        "-k votes incr a",
    ] {
        assert_eq!(kvctl(&cluster, line).0, Some(0), "{line}");
    }
    let client = cluster.client_of(&[1]);
    let is_whole = async || client.health().await.ok().filter(|it| it.node_failures_tolerated == 1);
    let health = until_async("the node reports a whole cluster", TIMEOUT, is_whole).await;
    assert!(health.healthy && health.summary.ends_with("3 of 3 nodes answer"), "{health:?}");
    cluster.kill(3);
    health_says(&cluster, 0, "2 of 3 nodes answer");
    cluster.kill(2);
    health_says(&cluster, 1, "1 of 3 nodes answers");

    let is_down = async || client.health().await.ok().filter(|it| it.serving_shards == 0);
    let health = until_async("the node reports the outage", TIMEOUT, is_down).await;
    assert_eq!((health.healthy, health.shards, health.silent_node_ids), (false, 4, vec![2, 3]));
    assert!(health.problems.concat().contains("needs 2 of n1 n2 n3"), "{:?}", health.problems);
}

/// As in a container of the Compose file, where only the address of its own node works.
#[tokio::test(flavor = "multi_thread")]
async fn one_advertised_address_serves_the_status_of_every_node() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    let unused = lease(2);
    cluster.start_node(1);
    for (id, port) in [2, 3].into_iter().zip(&unused) {
        cluster.start_node_with(id, &["--advertise-client", &port.address()]);
    }
    cluster.wait_ready().await;
    let all = format!("{},{},{}", cluster.endpoint(1), unused[0].address(), unused[1].address());
    let health_says = |endpoints: &str, words: &str| {
        let mut command = std::process::Command::new(binaries::path("kvctl"));
        command.args(["--endpoints", endpoints, "health"]);
        until(words, TIMEOUT, || {
            let output = command.output().expect("kvctl starts");
            String::from_utf8_lossy(&output.stdout).trim_end().ends_with(words).then_some(())
        });
    };
    health_says(&cluster.endpoint(1), "3 of 3 nodes answer");
    health_says(&all, "3 of 3 nodes answer");
    cluster.kill(3);
    health_says(&all, "2 of 3 nodes answer");
}
