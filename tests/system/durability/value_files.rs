//! Large values are stored in files, which return their space and are repaired when damaged.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use futures::{StreamExt, stream};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Exit, binaries, until_async};
use serde_json::Value;

use crate::cluster::membership::{kvctl, recover};
use crate::ops::metrics::wait_for;

pub const VALUE_BYTES: usize = 64_000;
/// The number of requests in flight.
const CLIENTS: usize = 8;

pub fn value(key: u32, version: u32) -> String {
    format!("{key:05}/{version} ").repeat(VALUE_BYTES / 8)
}

pub async fn fill(cluster: &Cluster, keys: impl Iterator<Item = u32>, version: u32) {
    let client = &cluster.client();
    let put = async |key: u32| {
        client.put(key.to_string(), value(key, version)).timeout(TIMEOUT).await.expect("a put");
    };
    stream::iter(keys).for_each_concurrent(CLIENTS, put).await;
}

pub async fn delete(cluster: &Cluster, keys: impl Iterator<Item = u32>) {
    let client = &cluster.client();
    let delete = async |key: u32| {
        client.delete(key.to_string()).timeout(TIMEOUT).await.expect("a deletion");
    };
    stream::iter(keys).for_each_concurrent(CLIENTS, delete).await;
}

pub async fn check(cluster: &Cluster, keys: impl Iterator<Item = u32>, version: u32) {
    let client = &cluster.client();
    let get = async |key: u32| {
        let got = client.get(key.to_string()).timeout(TIMEOUT).await.expect("a get");
        assert!(got.value == value(key, version), "key {key}");
    };
    stream::iter(keys).for_each_concurrent(CLIENTS, get).await;
}

/// Restarts node 1, which writes a checkpoint when it stops.
pub async fn restart(cluster: &mut Cluster, flags: &[&str]) {
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.start_node_with(1, flags);
    cluster.wait_ready().await;
}

pub fn files(cluster: &Cluster, node: u64) -> Vec<PathBuf> {
    let entries = fs::read_dir(cluster.node(node).data.join("sled/values"));
    entries.into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

pub fn file_bytes(cluster: &Cluster, node: u64) -> u64 {
    files(cluster, node).iter().filter_map(|path| path.metadata().ok()).map(|it| it.len()).sum()
}

/// Inspects a stopped node. The error is the report of its damage.
pub fn inspect(cluster: &Cluster, node: u64) -> Result<(), String> {
    let mut command = Command::new(binaries::path("kvnode"));
    command.arg("inspect").arg("--data-dir").arg(&cluster.node(node).data);
    let output = command.arg("--copy-dir").arg(cluster.directory()).output().expect("it starts");
    match output.status.code() {
        Some(0) => Ok(()),
        Some(1) => Err(String::from_utf8_lossy(&output.stdout).into_owned()),
        _ => panic!("{output:?}"),
    }
}

/// Returns how errors name a file.
fn named(path: &Path) -> String {
    format!("the value file sled/values/{} ", path.file_name().expect("a name").display())
}

#[tokio::test(flavor = "multi_thread")]
async fn values_move_between_files_and_sled_and_deleting_them_returns_their_space() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    fill(&cluster, 0..40, 0).await;
    restart(&mut cluster, &["--value-store", "sled"]).await;
    wait_for(&cluster, "value_files", |count| count == 0.0).await;
    check(&cluster, 0..40, 0).await;
    restart(&mut cluster, &[]).await;
    wait_for(&cluster, "value_file_bytes", |bytes| bytes > 40.0 * VALUE_BYTES as f64).await;

    delete(&cluster, 0..10).await;
    restart(&mut cluster, &[]).await;
    let listed: Value = kvctl(&cluster, "keyspaces -o json", 0).parse().expect("JSON");
    let [bytes, garbage] = ["bytes", "garbage_bytes"].map(|it| listed[it].as_u64().expect(it));
    assert_eq!([bytes, garbage].map(|it| it / VALUE_BYTES as u64), [30, 10], "{listed}");
    let space = kvctl(&cluster, "keyspaces --space -o tsv", 0);
    assert_eq!(space, format!("default\t{bytes}\t0\t{garbage}\n"));

    delete(&cluster, 10..35).await;
    restart(&mut cluster, &[]).await;
    wait_for(&cluster, "value_file_bytes", |bytes| bytes < 6.0 * VALUE_BYTES as f64).await;
    assert!(file_bytes(&cluster, 1) < 6 * VALUE_BYTES as u64);
    check(&cluster, 35..40, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_missing_short_or_damaged_file_is_named_and_repaired() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &["--repair-after=500ms"])).await;
    fill(&cluster, 0..40, 0).await;
    let open = |path: &Path| File::options().write(true).open(path).expect("the file");
    type Damage<'a> = &'a dyn Fn(&Path) -> std::io::Result<()>;
    let damages: [Damage; 3] =
        [&|path| fs::remove_file(path), &|path| open(path).set_len(100_000), &|path| {
            open(path).write_all_at(b"rot", 100_000)
        }];
    for (round, damage) in damages.into_iter().enumerate() {
        cluster.wait_converged().await;
        assert_eq!(cluster.stop(3), Exit::Code(0));
        assert_eq!(inspect(&cluster, 3), Ok(()));
        let damaged = files(&cluster, 3).pop().expect("a value file");
        damage(&damaged).expect("it is damaged");
        let report = inspect(&cluster, 3).expect_err("the damage is found");
        assert!(report.contains(&named(&damaged)), "{report}");

        cluster.start_node(3);
        until_async("node 3 has repaired its replica", TIMEOUT, || async {
            check(&cluster, 0..40, 0).await;
            // Otherwise only the daily scrub might read a damaged block on a follower.
            let is_verified = cluster.kvctl(&["verify"]).status.success();
            let is_repaired = cluster.log(3).matches("replica: repaired").count() > round;
            (is_verified && is_repaired && !damaged.exists()).then_some(())
        })
        .await;
        cluster.settle().await.expect("the repair ends");
        assert!(cluster.log(3).contains(&named(&damaged)) && !damaged.exists());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn without_another_replica_reads_fail_and_recover_names_the_lost_file() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    fill(&cluster, 0..10, 0).await;
    assert_eq!(cluster.stop(1), Exit::Code(0));
    let lost = files(&cluster, 1).pop().expect("a value file");
    fs::remove_file(&lost).expect("it is removed");
    let plan = recover(&cluster, &["plan"], &[1], 0);
    assert!(plan.contains("is salvaged") && plan.contains(&named(&lost)), "{plan}");

    cluster.start_node(1);
    until_async("the node has opened its storage", TIMEOUT, || async {
        cluster.log(1).contains(&named(&lost)).then_some(())
    })
    .await;
    let read = cluster.client().get("0").timeout(quorate_tests::raw::RPC_TIMEOUT).await;
    assert!(read.is_err(), "{:?}", read.map(|got| got.found));
}
