//! Clusters without a secret: the command line of the first release, and the upgrade to a secret.

use std::process::{Command, Output, Stdio};

use quorate_proto::v1::kv_client::KvClient;
use quorate_proto::v1::{GetRequest, PutRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::ports::{Port, lease};
use quorate_tests::raw::send_raw;
use quorate_tests::{Cluster, Exit, WatchedProcess, binaries, frozen, slots, until, until_async};
use tempfile::TempDir;
use tonic::Code;
use tonic::transport::Channel;

use crate::compat::frozen::archive::unpack;

const IDS: [usize; 3] = [1, 2, 3];

/// Directories and ports of three nodes. The harness is not used because it always sets a secret.
struct Site {
    home: TempDir,
    clients: Vec<Port>,
    peers: Vec<Port>,
}

impl Site {
    fn new() -> Self {
        slots::reserve(3);
        Self { home: tempfile::tempdir().expect("a directory"), clients: lease(3), peers: lease(3) }
    }

    fn address(&self, id: usize) -> String {
        self.clients[id - 1].address()
    }

    fn channel(&self, id: usize) -> Channel {
        Cluster::channel_to(&self.address(id), None)
    }

    fn command(&self, program: &str, line: &str) -> Command {
        let mut command = Command::new(binaries::path(program));
        command.current_dir(self.home.path()).args(line.split_whitespace()).stdin(Stdio::null());
        command
    }

    fn start(&self, id: usize, flags: &str) -> WatchedProcess {
        let listen = self.address(id);
        let line = format!("start --node-id {id} --data-dir n{id} --listen {listen} {flags}");
        let small = [("QUORATE_SHARDS", "2"), ("QUORATE_MEMORY", "128MiB")];
        WatchedProcess::spawn(self.command("kvnode", &line).envs(small))
    }

    fn kvctl(&self, line: &str) -> Output {
        let mut command = self.command("kvctl", line);
        command.env("KVCTL_ENDPOINTS", self.address(1)).output().expect("kvctl runs")
    }

    fn create_secret(&self) {
        let status = self.command("kvnode", "secret --out secret").status();
        assert!(status.expect("kvnode runs").success());
    }

    /// Writes and reads one key through every node, so at least two of them forward the write.
    async fn assert_serves(&self, key: &'static str) {
        for id in IDS {
            until_async(&format!("node {id} serves {key}"), TIMEOUT, || async {
                let mut kv = KvClient::new(self.channel(id));
                let value = id.to_string().into();
                kv.put(PutRequest { key: key.into(), value, ..Default::default() }).await.ok()?;
                let got =
                    kv.get(GetRequest { key: key.into(), ..Default::default() }).await.ok()?;
                (got.into_inner().value == id.to_string()).then_some(())
            })
            .await;
        }
    }

    async fn assert_client_port_serves_no_peers(&self) {
        let asked = send_raw(&self.channel(1), "/quorate.raft.v1.Peer/Ask", Vec::new()).await;
        assert_eq!(asked.expect_err("not served").code(), Code::Unimplemented);
    }

    fn assert_requires_secret(&self, flags: &str) {
        let mut node = self.start(1, flags);
        node.line(&["secret-file is not set", "with a secret"]);
        assert_eq!(node.wait_exit(), Exit::Code(2));
    }
}

fn initial_cluster(ports: &[Port]) -> String {
    let entries = IDS.map(|id| format!("{id}={}", ports[id - 1].address()));
    format!("--initial-cluster {}", entries.join(","))
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn the_first_command_line_starts_a_cluster_that_can_get_a_secret() {
    let site = Site::new();
    let without = initial_cluster(&site.clients);
    let mut nodes = IDS.map(|id| site.start(id, &without));
    for node in &mut nodes {
        node.line(&["peers are not authenticated"]);
    }
    site.assert_serves("first").await;
    let health = format!("health --ready --endpoint {}", site.address(1));
    until("node 1 is ready", TIMEOUT, || {
        site.command("kvnode", &health).output().ok().filter(|output| output.status.success())
    });
    let refused = site.kvctl("auth enable");
    assert_eq!(refused.status.code(), Some(5), "{refused:?}");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("has no secret"), "{refused:?}");
    drop(nodes);

    // A member does not need --initial-cluster after its first start.
    let nodes = IDS.map(|id| site.start(id, if id == 3 { "" } else { &without }));
    site.assert_serves("restarted").await;
    drop(nodes);

    site.create_secret();
    let with = format!("{} --secret-file secret", initial_cluster(&site.peers));
    let nodes = IDS.map(|id| site.start(id, &with));
    site.assert_serves("upgraded").await;
    site.assert_client_port_serves_no_peers().await;
    assert!(site.kvctl("get first").status.success());
    // Peers reconnect once the map has their new addresses, which can lose a forwarded change.
    let mut attempts = 0..;
    let token = until("root has a token", TIMEOUT, || {
        site.kvctl("user add root --role root");
        let created = site.kvctl(&format!("token create root test-{}", attempts.next()?));
        created.status.success().then(|| String::from_utf8(created.stdout).expect("text"))
    });
    until("authentication is enabled", TIMEOUT, || {
        let mut enable = site.command("kvctl", "auth enable");
        enable.env("KVCTL_ENDPOINTS", site.address(1)).env("KVCTL_TOKEN", token.trim());
        enable.output().ok().filter(|output| output.status.success())
    });
    drop(nodes);

    site.assert_requires_secret(&format!("{without} --insecure"));
    site.assert_requires_secret("");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_node_with_a_secret_rejects_members_without_one() {
    let site = Site::new();
    let start = |id: usize, more: &str| {
        let (initial, own) = (initial_cluster(&site.peers), site.peers[id - 1].address());
        site.start(id, &format!("{initial} --peer-listen {own} {more}"))
    };
    let [mut first, _second, third] = IDS.map(|id| start(id, ""));
    site.assert_serves("key").await;
    site.assert_client_port_serves_no_peers().await;
    drop(third);

    site.create_secret();
    let mut third = start(3, "--secret-file secret");
    third.line(&["does not know the secret"]);
    first.line(&["does not know the secret"]);
}

#[test]
fn directories_of_released_versions_require_their_secret() {
    for version in frozen::versions() {
        let site = Site { home: unpack(&version, "data-file"), ..Site::new() };
        site.assert_requires_secret(&initial_cluster(&site.clients));
    }
}

/// The nodes wrote keys 0 to 19, were restarted, wrote keys 20 to 39, and were killed.
#[tokio::test(flavor = "multi_thread")]
async fn data_of_the_first_release_opens_with_its_command_line() {
    let home = unpack(&binaries::repository().join("tests/frozen"), "first-release");
    let site = Site { home, ..Site::new() };
    let _nodes = IDS.map(|id| site.start(id, &initial_cluster(&site.clients)));
    site.assert_serves("upgraded").await;
    let rows = until("a scan", TIMEOUT, || {
        Some(site.kvctl("scan key-")).filter(|output| output.status.success())
    });
    let written: String = (0..40).map(|at| format!("key-{at:02}\tvalue {at:02}\n")).collect();
    assert_eq!(String::from_utf8_lossy(&rows.stdout), written);
}
