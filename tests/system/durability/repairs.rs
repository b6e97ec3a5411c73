//! Damaged rows are repaired in place from any good copy, and the rest is served meanwhile.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use quorate_proto::v1::{GetRequest, ReadLevel, Reason, ReplicaHealth};
use quorate_storage::testing::rot;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::disks::SmallDisk;
use quorate_tests::needs::{Need, met};
use quorate_tests::raw::{RPC_TIMEOUT, at, within};
use quorate_tests::{Cluster, ClusterOptions, Exit, until, until_async};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use super::damage::lose;
use super::value_files::{VALUE_BYTES, check, files, fill, value};
use crate::cluster::membership::kvctl;

const KEYS: u32 = 40;

/// Returns a stopped cluster with one shard of large values, and a small key.
pub async fn stopped(mut cluster: Cluster, keys: u32) -> Cluster {
    cluster.start_all().await;
    fill(&cluster, 0..keys, 0).await;
    cluster.client().put("small", "The row that rots").await.expect("a put");
    cluster.wait_converged().await;
    for node in cluster.ids() {
        assert_eq!(cluster.stop(node), Exit::Code(0));
    }
    cluster
}

/// Flips a bit in the value of `key` on a stopped node, and returns the file and the offset.
pub fn flip_value(cluster: &Cluster, node: u64, key: u32) -> (PathBuf, u64) {
    let text = value(key, 0);
    let find = |path: PathBuf| {
        let bytes = fs::read(&path).expect("a value file");
        let at = bytes.windows(16).position(|window| window == &text.as_bytes()[..16])?;
        Some((path, at as u64))
    };
    let (path, offset) = files(cluster, node).into_iter().find_map(find).expect("the value");
    write_byte(&path, offset, text.as_bytes()[0] ^ 1);
    (path, offset)
}

fn write_byte(path: &Path, offset: u64, byte: u8) {
    let file = File::options().write(true).open(path).expect("the file");
    file.write_all_at(&[byte], offset).expect("a write");
}

fn is_serving(cluster: &Cluster) -> bool {
    cluster.page(1, "/servingz").0 == 200
}

async fn replica_ids(cluster: &Cluster) -> Vec<u64> {
    let map = cluster.newest_map().await.expect("the map");
    map.shards[0].replicas.iter().map(|replica| replica.replica_id).collect()
}

/// Has `verify` find the damage, and waits until `nodes` have repaired it without a new replica.
pub async fn assert_repaired_in_place(cluster: &Cluster, nodes: &[u64]) {
    let before = replica_ids(cluster).await;
    let _ = cluster.kvctl(&["verify"]);
    for &node in nodes {
        until(&format!("node {node} has repaired its replica"), TIMEOUT, || {
            (cluster.metric(node, "quorate_replica_repairs_total") >= 1.0).then_some(())
        });
    }
    cluster.wait_converged().await;
    kvctl(cluster, "verify", 0);
    assert_eq!(replica_ids(cluster).await, before);
    assert!(!kvctl(cluster, "events", 0).contains("damaged"));
    assert_eq!(cluster.client().get("small").await.expect("a get").value, "The row that rots");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn different_damaged_values_on_all_replicas_are_fetched_from_each_other() {
    let mut cluster = stopped(Cluster::prepare(ClusterOptions::of(3, 1, &[])), KEYS).await;
    (1..=3).for_each(|node| drop(flip_value(&cluster, node, 10 * node as u32)));
    cluster.start_all().await;
    for node in 1..=3 {
        let key = 10 * node as u32;
        let read = at(ReadLevel::Stale);
        let request = GetRequest { key: key.to_string().into(), read, ..GetRequest::default() };
        let got = cluster.kv(node).get(within(RPC_TIMEOUT, request)).await.expect("a get");
        assert!(got.into_inner().value == value(key, 0), "another replica answers for it");
    }
    assert_repaired_in_place(&cluster, &[1, 2, 3]).await;
    check(&cluster, 0..KEYS, 0).await;
    for node in 1..=3 {
        let log = cluster.log(node);
        let fetched: Vec<_> = log.lines().filter(|it| it.contains("fetched values")).collect();
        assert!(fetched.len() == 1 && fetched[0].contains(&VALUE_BYTES.to_string()), "{fetched:?}");
        assert!(!log.contains("snapshot: receiving"), "node {node} copied the shard");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn two_damaged_states_are_replaced_from_the_third_while_clients_write() {
    let options = ClusterOptions::of(3, 1, &["--memory=128MiB"]);
    let mut cluster = stopped(Cluster::prepare(options), KEYS).await;
    // One is found by a read and the other by its digest. Node 1 is the preferred leader.
    rot::flip_unnoticed(&cluster.node(1).data.join("sled"), b"The row that rots");
    drop(lose(&cluster.node(2).data, "small"));
    cluster.start_all().await;
    // These are more than a replica that does not apply keeps in its log.
    let client = cluster.client();
    let writes = tokio::spawn(async move {
        for key in 100..600 {
            client.put(key.to_string(), value(key, 0)).timeout(TIMEOUT).await.expect("a put");
        }
    });
    let _ = cluster.kvctl(&["verify"]);
    writes.await.expect("the writes");
    assert_repaired_in_place(&cluster, &[1, 2]).await;
    check(&cluster, (0..KEYS).chain(100..600), 0).await;
    cluster.kill_all();
    cluster.start_all().await;
    cluster.wait_converged().await;
    kvctl(&cluster, "verify", 0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_replica_without_readable_rows_still_makes_a_majority() {
    let mut cluster = stopped(Cluster::prepare(ClusterOptions::of(3, 1, &[])), KEYS).await;
    // The last key of a table is also in its index.
    rot::flip_unnoticed(&cluster.node(2).data.join("sled"), b"small");
    cluster.start_node(1);
    cluster.start_node(2);
    fill(&cluster, 100..110, 0).await;
    until("node 2 has repaired its replica", TIMEOUT, || {
        cluster.log(2).contains("replica: repaired").then_some(())
    });
    assert!(cluster.log(2).contains("opened without its rows"));
    cluster.start_node(3);
    cluster.wait_ready().await;
    assert_repaired_in_place(&cluster, &[2]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn without_room_for_two_copies_the_damaged_one_goes_after_a_peer_is_verified() {
    if !met("repairs", Need::LoopMount) {
        return;
    }
    const MIB: u64 = 1 << 20;
    let small = SmallDisk::new(600 * MIB);
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &["--memory=128MiB"]));
    cluster.set_data_dir(3, small.path().to_owned());
    let mut cluster = stopped(cluster, 1_500).await;
    drop(lose(&cluster.node(3).data, "small"));
    cluster.start_all().await;
    // The reserve is 256 MiB, and the shard has 92.
    small.leave_free(290 * MIB);
    fill(&cluster, 0..1, 0).await;
    assert_repaired_in_place(&cluster, &[3]).await;
    let log = cluster.log(3);
    let [dropped, received] = ["to make room", "snapshot: receiving"].map(|it| log.find(it));
    assert!(dropped.is_some() && dropped < received, "{log}");
    assert_eq!(cluster.metric(3, "quorate_disk_level"), 0.0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_single_node_serves_what_is_intact_and_waits_where_it_cannot_apply() {
    let mut cluster = stopped(Cluster::prepare(ClusterOptions::of(1, 1, &[])), KEYS).await;
    let (path, offset) = flip_value(&cluster, 1, 7);
    cluster.start_all().await;
    let client = cluster.client();
    let error = client.get("7").timeout(RPC_TIMEOUT).await.expect_err("the value is damaged");
    assert_eq!(error.reason(), Some(Reason::ReplicaDamaged), "{error}");
    check(&cluster, (0..KEYS).filter(|key| *key != 7), 0).await;
    fill(&cluster, 20..60, 1).await;
    assert!(kvctl(&cluster, "verify", 1).contains("damaged"));
    assert!(kvctl(&cluster, "moves", 0).contains("kvnode recover"));
    until("the probe passes", TIMEOUT, || is_serving(&cluster).then_some(()));

    // This entry compares the damaged value, so it can be neither applied nor skipped.
    let writer = client.clone();
    let swap = async move { writer.put("7", "new").if_value(value(7, 0)).timeout(TIMEOUT).await };
    let swapped = tokio::spawn(swap);
    until("the probe fails", TIMEOUT, || (!is_serving(&cluster)).then_some(()));
    write_byte(&path, offset, b'0');
    swapped.await.expect("the task").expect("the write waits for the repair");
    assert_eq!(client.get("7").await.expect("a get").value, "new");
    until_async("the replica is sound", TIMEOUT, || async {
        let replicas = cluster.status(1).await?.replicas;
        replicas.iter().all(|it| it.health() == ReplicaHealth::Ok).then_some(())
    })
    .await;
    assert!(is_serving(&cluster));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn running_out_of_descriptors_fails_only_the_reads_that_need_one() {
    let mut cluster = stopped(Cluster::prepare(ClusterOptions::of(1, 1, &[])), KEYS).await;
    cluster.start_all().await;
    let client = cluster.client();
    client.put("before", "").await.expect("a put");
    let pid = Pid::from_raw(cluster.pid(1) as i32);
    let none = Rlimit { current: Some(3), maximum: getrlimit(Resource::Nofile).maximum };
    let normal = prlimit(pid, Resource::Nofile, none).expect("a limit");
    let error = client.get("7").timeout(RPC_TIMEOUT).await.expect_err("no file can be opened");
    assert!(error.to_string().contains("Too many open files"), "{error}");
    for key in 100..400 {
        client.put(key.to_string(), value(key, 0)).timeout(TIMEOUT).await.expect("a put");
    }
    prlimit(pid, Resource::Nofile, normal).expect("a limit");
    check(&cluster, (0..KEYS).chain(100..400), 0).await;
    kvctl(&cluster, "verify", 0);
}
