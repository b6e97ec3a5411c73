//! Clusters, kvctl invocations and comparisons for the tests of backups and mirrors.

use std::collections::BTreeMap;
use std::process::Command;

use bytes::Bytes;
use futures::{StreamExt, stream};
use quorate_client::Client;
use quorate_tests::{Cluster, ClusterOptions, WatchedProcess, binaries};
use serde_json::Value;

/// The value and deadline of each key.
pub type Contents = BTreeMap<Bytes, (Bytes, u64)>;

/// Starts a cluster of one node with two shards.
pub async fn small_cluster() -> Cluster {
    Cluster::start(ClusterOptions::of(1, 2, &[])).await
}

/// Starts two clusters of one node, with different shard boundaries.
pub async fn two_clusters() -> (Cluster, Cluster) {
    tokio::join!(small_cluster(), Cluster::start(ClusterOptions::of(1, 3, &[])))
}

/// Returns a kvctl command. The arguments are separated by white space.
pub fn command(endpoints: &str, arguments: &str) -> Command {
    let mut command = Command::new(binaries::path("kvctl"));
    command.args(["--endpoints", endpoints]).args(arguments.split_whitespace());
    command
}

/// Starts kvctl in the background.
pub fn spawn(cluster: &Cluster, arguments: &str) -> WatchedProcess {
    WatchedProcess::spawn(&mut command(&cluster.endpoints(), arguments))
}

/// Runs kvctl, which must succeed, and returns its standard output.
#[track_caller]
pub fn kvctl(cluster: &Cluster, arguments: &str) -> String {
    let [stdout, _] = run(cluster, arguments, 0);
    stdout
}

/// Runs kvctl with `-o json`, and returns its last line.
#[track_caller]
pub fn kvctl_json(cluster: &Cluster, arguments: &str) -> Value {
    let stdout = kvctl(cluster, &format!("{arguments} -o json"));
    serde_json::from_str(stdout.lines().last().expect("a line")).expect("JSON")
}

/// Runs kvctl, which must exit with `code`, and returns its standard error.
#[track_caller]
pub fn kvctl_fails(cluster: &Cluster, arguments: &str, code: i32) -> String {
    let [_, stderr] = run(cluster, arguments, code);
    stderr
}

#[track_caller]
fn run(cluster: &Cluster, arguments: &str, code: i32) -> [String; 2] {
    let output = cluster.kvctl(&arguments.split_whitespace().collect::<Vec<_>>());
    let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).trim_end().to_owned();
    let printed = [&output.stdout, &output.stderr].map(text);
    assert_eq!(output.status.code(), Some(code), "kvctl {arguments}\n{}", printed.join("\n"));
    printed
}

/// Generates a key, and returns the flags that encrypt to it and that decrypt with it.
pub fn key_flags(cluster: &Cluster, name: &str) -> [String; 2] {
    let file = cluster.directory().join(name).display().to_string();
    let public = kvctl(cluster, &format!("backup keygen {file}"));
    [format!("--recipient {public}"), format!("--identity {file}")]
}

/// Writes the keys `PREFIX000000` and up, each with its name as its value.
pub async fn fill(client: &Client, prefix: &str, count: u32) {
    let put = |number| async move {
        let key = format!("{prefix}{number:06}");
        client.put(key.clone(), key).await.expect("a put");
    };
    stream::iter(0..count).for_each_concurrent(64, put).await;
}

/// Reads the client's keyspace.
pub async fn contents(client: &Client) -> Contents {
    let rows = client.scan().collect().await.expect("a scan");
    rows.into_iter().map(|row| (row.key, (row.value, row.expires_at_ms))).collect()
}

/// Asserts that the clients' keyspaces have the same keys, values and deadlines.
pub async fn assert_same(left: &Client, right: &Client) {
    let (left, right) = (contents(left).await, contents(right).await);
    for key in left.keys().chain(right.keys()) {
        assert_eq!(left.get(key), right.get(key), "{key:?}");
    }
}
