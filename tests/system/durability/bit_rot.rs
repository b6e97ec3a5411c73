//! After a byte of its files has changed, a node repairs itself, or stops and names the file and
//! the remedy. It never serves wrong data.

#![cfg(feature = "full")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_proto::v1::{GetRequest, NodePhase, ReadLevel};
use quorate_storage::testing::rot;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::{RPC_TIMEOUT, at, within};
use quorate_tests::{Cluster, ClusterOptions, Exit, seed, until, until_async};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::block_in_place;

use crate::cluster::membership::{kvctl, recover};

const TEXT: &[u8] = b"The value that rots";

/// A cluster whose last node is damaged, and the writes that it has acknowledged.
struct Subject {
    cluster: Cluster,
    victim: u64,
    written: BTreeMap<String, Bytes>,
}

impl Subject {
    async fn start(nodes: u64, shards: u32, log_store: &str) -> Self {
        let flags = ["--repair-after=500ms", "--log-store", log_store];
        let cluster = Cluster::start(ClusterOptions::of(nodes, shards, &flags)).await;
        Self { cluster, victim: nodes, written: BTreeMap::new() }
    }

    /// Returns a cluster whose victim is stopped, with [`TEXT`] in the middle of its checkpoint.
    async fn stopped(nodes: u64) -> Self {
        let mut subject = Self::start(nodes, 1, "file").await;
        subject.put((0..60).map(|key| (key, if key == 30 { TEXT } else { b"sound" }.into()))).await;
        subject.stop();
        subject
    }

    async fn put(&mut self, rows: impl Iterator<Item = (u32, Bytes)>) {
        let client = self.cluster.client();
        for (number, value) in rows {
            let key = format!("key-{number:03}");
            client.put(key.clone(), value.clone()).timeout(TIMEOUT).await.expect("a put");
            self.written.insert(key, value);
        }
        self.cluster.wait_converged().await;
    }

    fn stop(&mut self) {
        assert_eq!(block_in_place(|| self.cluster.stop(self.victim)), Exit::Code(0));
    }

    fn path(&self, name: &str) -> PathBuf {
        self.cluster.node(self.victim).data.join(name)
    }

    /// Reads all keys at the victim and checks every answer. Returns whether it served all itself.
    async fn serves_all(&self) -> bool {
        let (mut kv, mut is_local) = (self.cluster.kv(self.victim), true);
        for (key, value) in &self.written {
            let read = at(ReadLevel::Linearizable);
            let request = GetRequest { key: key.clone().into(), read, ..GetRequest::default() };
            let Ok(got) = kv.get(within(RPC_TIMEOUT, request)).await else { return false };
            let got = got.into_inner();
            assert!(got.value == value, "wrong data for {key}");
            is_local &= got.receipt.is_some_and(|receipt| receipt.node_id == self.victim);
        }
        is_local
    }

    /// Starts the victim and waits until it is whole. If it exits instead, returns its last line.
    async fn restart(&mut self) -> Result<(), String> {
        self.cluster.start_node(self.victim);
        let (cluster, victim) = (&self.cluster, self.victim);
        until_async("the node is whole or has exited", TIMEOUT, || async {
            if cluster.has_exited(victim) {
                return Some(Err(cluster.log(victim).lines().last()?.to_owned()));
            }
            let status = cluster.status(victim).await?;
            if status.phase() == NodePhase::StorageFailed {
                let names = |word| status.detail.contains(word);
                assert!(names("sled") || names("/log"), "{}", status.detail);
                assert!(names("--repair-after"), "{}", status.detail);
            }
            let is_whole = self.serves_all().await
                && block_in_place(|| cluster.kvctl(&["verify"])).status.success()
                && (victim == 1 || cluster.settle().await.is_ok());
            is_whole.then_some(Ok(()))
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_page_that_the_start_does_not_read_is_repaired_in_place() {
    let mut subject = Subject::stopped(3).await;
    rot::flip_unnoticed(&subject.path("sled"), TEXT);
    assert_eq!(subject.restart().await, Ok(()));
    until("the replica is repaired", TIMEOUT, || {
        let log = subject.cluster.log(3);
        assert!(!subject.cluster.has_exited(3), "{log}");
        log.contains("replica: repaired").then_some(())
    });
    subject.stop();
    assert_eq!(subject.restart().await, Ok(()));
    assert!(!subject.path("aside").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_that_the_replay_skips_are_never_served_as_absent() {
    let mut subject = Subject::stopped(3).await;
    let dir = subject.path("sled");
    let database = quorate_storage::Database::open(&dir, Default::default()).expect("it opens");
    let tree = database.tree(b"s1/1").expect("the tree of the shard");
    let (key, row) = tree.range::<&[u8]>(..).flatten().next().expect("a block of rows");
    tree.remove(&key).expect("a removal");
    database.sync().expect("a barrier");
    drop((tree, database));
    rot::skip_writes(&dir, |it| {
        it.tree(b"s1/1").and_then(|it| it.insert(&key, &row)).expect("put");
    });
    assert_eq!(subject.restart().await, Ok(()));
    assert!(subject.path("aside").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_database_lost_its_tail_does_not_vote_again() {
    let mut subject = Subject::stopped(3).await;
    let before = subject.cluster.newest_map().await.expect("the map");
    // This is in the first stored map, so the file ends before the shard was created.
    rot::flip(&subject.path("sled"), before.nodes[0].peer_address.as_bytes());
    assert_eq!(subject.restart().await, Ok(()));
    let replicas = subject.cluster.status(3).await.expect("a status").replicas;
    assert!(replicas.iter().all(|it| it.replica_id >= before.next_replica_id), "{replicas:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_byte_in_the_newest_checkpoint_costs_a_single_node_nothing() {
    let mut subject = Subject::stopped(1).await;
    rot::flip(&subject.path("sled"), TEXT);
    let plan = recover(&subject.cluster, &["plan"], &[1], 0);
    assert!(plan.contains("all are kept"), "{plan}");
    let mut inspect = std::process::Command::new(quorate_tests::binaries::path("kvnode"));
    let report = inspect.args(["inspect", "--data-dir"]).arg(subject.path("")).output().unwrap();
    let said = String::from_utf8_lossy(&report.stdout);
    assert!(report.status.code() == Some(1) && said.contains("unreadable pages"), "{said}");
    assert_eq!(subject.restart().await, Ok(()));
    assert!(subject.cluster.log(1).contains("writes may be lost"));
    assert!(subject.path("aside/sled-1/db").exists(), "the original is kept");
    let marker = subject.path("sled/LOST_ROWS");
    until("the loss is cleared", TIMEOUT, || (!marker.exists()).then_some(()));
}

/// Returns the non-empty files under `dir`, in order.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut all = Vec::new();
    for path in fs::read_dir(dir).expect("a directory").flatten().map(|entry| entry.path()) {
        if path.is_dir() {
            all.extend(files(&path));
        } else if path.metadata().is_ok_and(|it| it.len() > 0) {
            all.push(path);
        }
    }
    all.sort();
    all
}

/// Changes a byte that is not zero, because unused space is. Returns its offset.
fn flip_byte(path: &Path, random: &mut StdRng) -> usize {
    let mut bytes = fs::read(path).expect("the file is readable");
    let offsets = std::iter::repeat_with(|| random.random_range(0..bytes.len()));
    let offset = offsets.take(1_000_000).find(|offset| bytes[*offset] != 0).unwrap_or(0);
    bytes[offset] ^= random.random_range(1..=u8::MAX);
    fs::write(path, bytes).expect("the file is writable");
    offset
}

async fn survives_25_flips(log_store: &str, seed: u64) {
    const KEYS: u32 = 100;
    let (mut random, mut flipped) = (StdRng::seed_from_u64(seed), Vec::new());
    let mut subject = Subject::start(3, 2, log_store).await;
    kvctl(&subject.cluster, "keyspace alter default --retention 1h --retention-bytes 2MiB", 0);
    for round in 0..25 {
        // Enough for several of sled's segments. Later rounds make older values wrong.
        let keys = (round..KEYS).step_by(if round == 0 { 1 } else { 10 });
        let repeats = |key: u32| [1, 65, 500, 8_000, 40_000][(key + key / 10) as usize % 5];
        let value = |key| format!("{round:03}/{key:03} ").repeat(repeats(key));
        subject.put(keys.map(|key| (key, value(key).into()))).await;
        // After a restart, the next open no longer replays most of the file.
        if random.random() {
            subject.stop();
            subject.cluster.start_all().await;
        }
        // Each file has its turn, and the other flips go to the one that holds the rows.
        // Every clean stop adds a file to the log, so its files share a turn.
        let turn = |path: &Path| match path.parent() {
            Some(dir) if dir.ends_with("log") => dir.to_owned(),
            _ => path.with_extension(""),
        };
        let is_new = |path: &PathBuf| !flipped.contains(&turn(path));
        let next = |dir: &Path| files(dir).into_iter().find(is_new);
        let path = if next(&subject.path("")).is_none() && random.random() {
            subject.cluster.kill(3);
            None
        } else {
            subject.stop();
            next(&subject.path(""))
        };
        let path = path.unwrap_or_else(|| subject.path("sled/db"));
        flipped.push(turn(&path));
        println!("round {round}: byte {} of {}", flip_byte(&path, &mut random), path.display());
        assert_eq!(subject.restart().await, Ok(()));
        if fs::remove_dir_all(subject.path("aside")).is_ok() {
            println!("round {round}: the node was rebuilt");
        }
    }
    subject.stop();
}

#[tokio::test(flavor = "multi_thread")]
async fn seeded_flips_with_the_log_in_files() {
    survives_25_flips("file", seed()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn seeded_flips_with_the_log_in_sled() {
    survives_25_flips("sled", !seed()).await;
}
