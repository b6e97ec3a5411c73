//! Partitions from the console of `kvnode dev`.

#![cfg(feature = "full")]

use std::process::Command;
use std::time::Duration;

use quorate_client::{Client, ClientConfig, TlsFiles};
use quorate_proto::v1::{CrdtType, CreateKeyspaceRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::ports::{Port, lease_at};
use quorate_tests::{Exit, WatchedProcess, binaries, slots, until_async};
use tempfile::TempDir;

/// How long a request that must fail is given.
const PATIENCE: Duration = Duration::from_secs(1);

struct Dev {
    console: WatchedProcess,
    command: Command,
    client: Client,
    _resources: (TempDir, Vec<Port>),
}

impl Dev {
    /// Starts three nodes that have the counters `votes`.
    async fn start(tls: bool) -> Dev {
        slots::reserve(3);
        let data = tempfile::tempdir().expect("a directory");
        let ports = lease_at(&[0, 1, 2, 50, 51, 52, 100, 101, 102, 79]);
        let mut command = Command::new(binaries::path("kvnode"));
        command.args(["dev", "--shards=1", "--base-port", &ports[0].number().to_string()]);
        command.arg("--data-dir").arg(data.path()).args(tls.then_some("--tls"));
        let mut console = WatchedProcess::spawn_on_terminal(&mut command);
        console.line(&["type help for commands"]);
        let mut config =
            ClientConfig::new(ports[..3].iter().map(Port::address)).expect("addresses");
        if tls {
            let file = |name| data.path().join("certs").join(name);
            let identity = Some((file("client-root.crt"), file("client-root.key")));
            let files = TlsFiles { identity, authorities: Some(file("ca.crt")), revoked: None };
            config = config.tls(files, None).expect("the certificates");
        }
        let client = Client::new(config.timeout(TIMEOUT));
        let (name, crdt_type) = ("votes".to_owned(), CrdtType::Counter.into());
        let create = CreateKeyspaceRequest { name, crdt_type, shards: 1, ..Default::default() };
        let created = || async {
            // An attempt that times out may still succeed, and then the next one fails.
            let _ = client.create_keyspace(create.clone()).await;
            client.map().await.ok()?.keyspace_named("votes").map(|_| ())
        };
        until_async("the keyspace is created", TIMEOUT, created).await;
        for node in 1..=3 {
            until_async("all writers are open", TIMEOUT, || async {
                let receipt = client.crdt("votes").pinned(node).get("yes").await.ok()?.receipt?;
                (receipt.node_id == node && receipt.replicas == 3).then_some(())
            })
            .await;
        }
        Dev { console, command, client, _resources: (data, ports) }
    }

    fn run(&mut self, command: &str, output: &str) {
        self.console.type_in(&format!("{command}\n"));
        self.console.line(&[output]);
    }

    async fn vote(&self, node: u64, votes: i64) {
        self.client.crdt("votes").pinned(node).increment("yes", votes).await.expect("an update");
    }

    async fn wait_for_counts(&self, counts: [i128; 3]) {
        for (node, count) in (1..).zip(counts) {
            let votes = self.client.crdt("votes").pinned(node);
            until_async(&format!("n{node} counts {count}"), TIMEOUT, || async {
                (votes.get("yes").count().await.ok()? == count).then_some(())
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn in_a_partition_a_put_fails_while_counters_go_on_and_then_converge() {
    let mut dev = Dev::start(false).await;
    dev.client.put("plain", "before").await.expect("a put");
    dev.run("partition 1 4", "there is no node 4");
    dev.run("partition 1 2 3", "no node is left for the other side");
    dev.run("partition 1", "cut links: n1-n2, n1-n3; heal restores them");
    dev.run("cut 3 2", "cut links: n1-n2, n1-n3, n2-n3;");
    dev.run("status", "cut off from n2 n3");
    for (node, votes) in [(1, 1), (2, 10), (3, 100)] {
        dev.vote(node, votes).await;
    }
    dev.client.put("plain", "during").timeout(PATIENCE).await.expect_err("no majority");
    dev.wait_for_counts([1, 10, 100]).await;

    dev.run("heal", "all links are up");
    dev.wait_for_counts([111; 3]).await;
    dev.client.put("plain", "after").await.expect("a put");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_with_tls_outlasts_a_node_but_not_the_console() {
    let mut dev = Dev::start(true).await;
    dev.run("partition 2 3", "cut links: n1-n2, n1-n3;");
    dev.vote(1, 1).await;
    dev.vote(2, 10).await;
    dev.run("kill 1", "n1 was killed");
    dev.run("start 1", "n1 started");
    dev.wait_for_counts([1, 10, 10]).await;
    dev.client.put("plain", "majority").await.expect("a put");
    let alone = dev.client.crdt("votes").pinned(1);
    alone.get("yes").reads(2).timeout(PATIENCE).await.expect_err("n1 is still cut off");
    dev.wait_for_counts([1, 10, 10]).await;

    dev.console.type_in("quit\n");
    assert_eq!(dev.console.wait_exit(), Exit::Code(0));
    dev.console = WatchedProcess::spawn_on_terminal(&mut dev.command);
    dev.wait_for_counts([11; 3]).await;
}
