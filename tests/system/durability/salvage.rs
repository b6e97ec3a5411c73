//! `kvnode recover` keeps all that is intact in damaged directories, and names the rest.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_proto::etcdserverpb::WatchCreateRequest;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_storage::{Database, DatabaseOptions, LogBackend, RecordLog, Tree};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Exit};
use tokio::task::block_in_place;

use super::value_files::{check, files, fill, inspect, value};
use crate::cluster::membership::{kvctl, recover};
use crate::etcd;

const APPLY: &[&str] = &["apply", "--accept-loss"];
/// Enough small keys for several blocks.
const ROWS: u32 = 300;

fn row(number: u32) -> (String, String) {
    (format!("row-{number:03}"), format!("The text of {number:03}{:200}", ""))
}

async fn put_rows(cluster: &Cluster, numbers: impl Iterator<Item = u32>) {
    let client = cluster.client();
    for (key, value) in numbers.map(row) {
        client.put(key, value).timeout(TIMEOUT).await.expect("a put");
    }
}

/// Checks the values of the rows, and returns the absent ones.
async fn absent_rows(cluster: &Cluster) -> Vec<u32> {
    let (client, mut absent) = (cluster.client(), Vec::new());
    for number in 0..ROWS {
        let (key, value) = row(number);
        let got = client.get(key).timeout(TIMEOUT).await.expect("a get");
        assert!(!got.found || got.value == value, "row {number}");
        absent.extend((!got.found).then_some(number));
    }
    absent
}

fn log_files(cluster: &Cluster, node: u64) -> Vec<PathBuf> {
    let entries = fs::read_dir(cluster.node(node).data.join("log")).expect("a log");
    let mut paths = Vec::from_iter(entries.flatten().map(|entry| entry.path()));
    paths.sort();
    paths
}

/// Stops a node, and removes the entries that its checkpoints cover, as further writes would.
fn stop_and_truncate(cluster: &mut Cluster, node: u64) {
    assert_eq!(block_in_place(|| cluster.stop(node)), Exit::Code(0));
    for path in log_files(cluster, node).iter().rev().skip(1) {
        fs::remove_file(path).expect("it is removed");
    }
    // The next record names the closing one as the first that is needed.
    let data = &cluster.node(node).data;
    let database = Database::open(&data.join("sled"), DatabaseOptions::default()).expect("sled");
    let (log, _) = RecordLog::open(LogBackend::File, &database, data).expect("the log");
    log.close().expect("it closes");
}

/// Flips a bit in the first occurrence of `text` in one of the files.
fn flip(paths: &[PathBuf], text: &str) {
    let flip = |path: &Path| {
        let mut bytes = fs::read(path).expect("it is readable");
        let at = bytes.windows(text.len()).position(|it| it == text.as_bytes())?;
        bytes[at] ^= 1;
        fs::write(path, bytes).ok()
    };
    assert!(paths.iter().any(|path| flip(path).is_some()), "no file has {text}");
}

/// Overwrites every occurrence of `text` in `sled/db`, which could correct a single bit.
fn overwrite(cluster: &Cluster, node: u64, text: &str) {
    let (path, text) = (cluster.node(node).data.join("sled/db"), text.trim_end().as_bytes());
    let mut bytes = fs::read(&path).expect("it is readable");
    let found = bytes.windows(text.len()).enumerate().filter(|(_, it)| *it == text);
    let offsets = Vec::from_iter(found.map(|(at, _)| at));
    assert!(!offsets.is_empty(), "the text is not in the file");
    offsets.into_iter().for_each(|at| bytes[at..at + text.len()].fill(b'#'));
    fs::write(path, bytes).expect("it is writable");
}

/// Changes a tree in the database of a stopped node.
fn change_tree(cluster: &Cluster, node: u64, name: &str, change: impl FnOnce(&Tree)) {
    let dir = cluster.node(node).data.join("sled");
    let database = Database::open(&dir, DatabaseOptions::default()).expect("it opens");
    change(&database.tree(name.as_bytes()).expect("the tree"));
    database.sync().expect("a sync");
}

/// Removes the block of shard 1 that `choose` selects among all its blocks.
fn remove_block(cluster: &Cluster, node: u64, choose: impl FnOnce(&[Vec<u8>]) -> Option<usize>) {
    change_tree(cluster, node, "s1/1", |tree| {
        let leaves = tree.range::<&[u8]>(..).flatten().filter(|(_, block)| !block.is_empty());
        let (keys, blocks): (Vec<_>, Vec<_>) = leaves.map(|(key, it)| (key, it.to_vec())).unzip();
        tree.remove(&keys[choose(&blocks).expect("such a block")]).expect("a removal");
    });
}

/// Removes the first block that has the value of a row.
fn remove_row(cluster: &Cluster, node: u64, number: u32) {
    let text = row(number).1;
    let has_text = |block: &Vec<u8>| block.windows(text.len()).any(|it| it == text.as_bytes());
    remove_block(cluster, node, |blocks| blocks.iter().position(has_text));
}

fn lost_lines(plan: &str) -> Vec<&str> {
    plan.lines().filter(|line| line.starts_with("lost ")).collect()
}

/// Starts the nodes, and checks that they accept writes and that their rows match their digests.
async fn resume(cluster: &mut Cluster) {
    cluster.start_all().await;
    kvctl(cluster, "put after recovery", 0);
    if cluster.ids().len() > 1 {
        cluster.settle().await.expect("the shards are replicated");
    }
    kvctl(cluster, "verify", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_value_of_a_single_node_costs_only_its_key() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    kvctl(&cluster, "keyspace alter default --retention 1h", 0);
    fill(&cluster, 0..10, 0).await;
    let cut = kvctl(&cluster, "cut", 0);
    stop_and_truncate(&mut cluster, 1);
    flip(&files(&cluster, 1), &value(4, 0)[..16]);

    let lost = ["lost key: shard 1 keyspace default key \"4\""];
    let plan = recover(&cluster, &["plan"], &[1], 0);
    assert!(lost_lines(&plan) == lost && plan.contains("damaged keys are lost"), "{plan}");
    assert_eq!(lost_lines(&recover(&cluster, APPLY, &[1], 0)), lost);
    assert!(lost_lines(&recover(&cluster, APPLY, &[1], 0)).is_empty());

    resume(&mut cluster).await;
    check(&cluster, (0..10).filter(|key| *key != 4), 0).await;
    kvctl(&cluster, "get 4", 1);
    // Neither a watch nor a read of the past may miss that the key has gone.
    kvctl(&cluster, &format!("watch 4 --until now --after {}", cut.trim()), 5);
    kvctl(&cluster, &format!("get 4 --at {}", cut.trim()), 5);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn different_damage_on_every_replica_loses_nothing() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    fill(&cluster, 0..10, 0).await;
    put_rows(&cluster, 0..ROWS).await;
    cluster.wait_converged().await;
    for node in 1..=3 {
        stop_and_truncate(&mut cluster, node);
    }
    for (node, number) in [(1, 10), (2, 150), (3, 290)] {
        overwrite(&cluster, node, &row(number).1);
        flip(&files(&cluster, node), &value(node as u32, 0)[..16]);
    }
    let said = recover(&cluster, APPLY, &[1, 2, 3], 0);
    assert!(said.contains("3 of 3") && said.contains("No acknowledged write is missing"), "{said}");
    assert!(lost_lines(&said).is_empty(), "{said}");

    resume(&mut cluster).await;
    check(&cluster, 0..10, 0).await;
    assert!(absent_rows(&cluster).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_damaged_block_of_a_single_node_costs_only_the_named_range() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    put_rows(&cluster, 0..ROWS).await;
    stop_and_truncate(&mut cluster, 1);
    overwrite(&cluster, 1, &row(150).1);
    let said = recover(&cluster, APPLY, &[1], 0);
    let [line] = lost_lines(&said)[..] else { panic!("{said}") };
    let [_, start, _, end, _] = Vec::from_iter(line.split('"'))[..] else { panic!("{said}") };

    resume(&mut cluster).await;
    let named = Vec::from_iter((0..ROWS).filter(|it| (start..end).contains(&&*row(*it).0)));
    assert!(named.contains(&150) && named.len() < 60, "{said}");
    assert_eq!(absent_rows(&cluster).await, named);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_damaged_log_of_a_single_node_costs_only_the_later_writes_of_one_shard() {
    for store in ["file", "sled"] {
        let mut cluster = Cluster::start(ClusterOptions::of(1, 2, &["--log-store", store])).await;
        put_rows(&cluster, 0..ROWS).await;
        cluster.kill(1);
        let (data, text) = (cluster.node(1).data.clone(), row(250).1);
        match store {
            "file" => flip(&log_files(&cluster, 1), text.trim_end()),
            _ => overwrite(&cluster, 1, &text),
        }
        let said = recover(&cluster, APPLY, &[1], 0);
        assert!(said.contains("lost writes: shard 1 after") && said.contains("0 of 1"), "{said}");
        assert!(data.join("aside").exists());

        resume(&mut cluster).await;
        let absent = absent_rows(&cluster).await;
        assert!(absent.iter().all(|it| *it > 230), "{store}: {absent:?}");
        assert!(store == "sled" || absent.len() < 40, "{absent:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_lost_mark_or_stored_map_costs_nothing() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, 2, &[])).await;
    kvctl(&cluster, "keyspace create app", 0);
    kvctl(&cluster, "-k app put a 1", 0);
    put_rows(&cluster, 0..ROWS).await;
    cluster.kill(1);
    let data = cluster.node(1).data.clone();
    fs::write(data.join("MARK"), "rot").expect("it is written");
    change_tree(&cluster, 1, "node", |tree| {
        for (key, _) in tree.range(&b"dmap\0"[..]..&b"dmap\x01"[..]).flatten() {
            tree.insert(&key, b"rot").expect("an insert");
        }
    });
    let said = recover(&cluster, APPLY, &[1], 0);
    assert!(said.contains("MARK") && said.contains("the node record map is damaged"), "{said}");

    resume(&mut cluster).await;
    assert!(absent_rows(&cluster).await.is_empty());
    assert_eq!(kvctl(&cluster, "-k app get a", 0).trim(), "1");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_survivor_with_a_damaged_log_is_no_voter_but_rejoins() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    put_rows(&cluster, 0..ROWS).await;
    cluster.wait_converged().await;
    cluster.kill_all();
    flip(&log_files(&cluster, 2), row(250).1.trim_end());
    let said = recover(&cluster, APPLY, &[1, 2, 3], 0);
    assert!(said.contains("2 of 3") && lost_lines(&said).is_empty(), "{said}");

    resume(&mut cluster).await;
    assert!(absent_rows(&cluster).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn entries_are_replayed_over_a_lost_block_without_making_values_up() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    put_rows(&cluster, 0..ROWS).await;
    let lease = kvctl(&cluster, "lease grant 1h", 0);
    for command in ["put row-150-sum 41", "put row-150-ttl 1 --ttl 1h", "put ttl 1 --ttl 1h"] {
        kvctl(&cluster, command, 0);
    }
    for key in ["row-150-leased", "leased"] {
        kvctl(&cluster, &format!("put {key} 1 --lease {}", lease.trim()), 0);
    }
    stop_and_truncate(&mut cluster, 1);
    cluster.start_all().await;
    for command in ["incr row-150-sum", "incr sum", "del row-000"] {
        kvctl(&cluster, command, 0);
    }
    put_rows(&cluster, 150..151).await;
    cluster.kill(1);
    remove_row(&cluster, 1, 150);
    let said = recover(&cluster, APPLY, &[1], 0);
    assert!(said.contains("lost range") && !said.contains("lost writes"), "{said}");

    resume(&mut cluster).await;
    let absent = absent_rows(&cluster).await;
    assert!(absent[0] == 0 && !absent.contains(&150) && absent.len() < 60, "{absent:?}");
    kvctl(&cluster, "get row-150-sum", 1);
    assert_eq!(kvctl(&cluster, "get sum", 0).trim(), "1");
    kvctl(&cluster, &format!("lease revoke {}", lease.trim()), 0);
    kvctl(&cluster, "get leased", 1);
    kvctl(&cluster, "del ttl", 0);
    assert_eq!(block_in_place(|| cluster.stop(1)), Exit::Code(0));
    assert_eq!(inspect(&cluster, 1), Ok(()));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn replicas_whose_checkpoints_differ_fill_each_others_holes() {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    kvctl(&cluster, "keyspace alter default --retention 1h", 0);
    put_rows(&cluster, 0..ROWS).await;
    for node in 1..=3 {
        cluster.wait_converged().await;
        stop_and_truncate(&mut cluster, node);
        cluster.start_node(node);
        // The oldest checkpoint cannot apply these exactly.
        put_rows(&cluster, 10..15).await;
        kvctl(&cluster, "incr sum", 0);
    }
    cluster.wait_converged().await;
    cluster.kill_all();
    for (node, number) in [(1, 20), (2, 150), (3, 290)] {
        remove_row(&cluster, node, number);
    }
    let said = recover(&cluster, APPLY, &[1, 2, 3], 0);
    assert!(said.contains("all are kept") && !said.contains("may lose"), "{said}");

    resume(&mut cluster).await;
    assert!(absent_rows(&cluster).await.is_empty());
    assert_eq!(kvctl(&cluster, "get sum", 0).trim(), "3");
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_lost_index_manifest_or_header_costs_no_key() {
    for lost in ["index", "manifest", "header"] {
        let mut cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
        put_rows(&cluster, 0..ROWS).await;
        stop_and_truncate(&mut cluster, 1);
        match lost {
            // The manifest is the last block, and follows an index.
            "index" => remove_block(&cluster, 1, |blocks| blocks.len().checked_sub(2)),
            "manifest" => remove_block(&cluster, 1, |blocks| blocks.len().checked_sub(1)),
            _ => change_tree(&cluster, 1, "shards", |tree| {
                tree.insert(&1_u64.to_be_bytes(), b"rot").expect("an insert");
            }),
        }
        let said = recover(&cluster, APPLY, &[1], 0);
        let verdict = if lost == "header" { "is unverified" } else { "all are kept" };
        assert!(said.contains(verdict) && said.contains("is salvaged"), "{lost}: {said}");

        resume(&mut cluster).await;
        assert!(absent_rows(&cluster).await.is_empty(), "{lost}");
        cluster.stop(1);
        let again = recover(&cluster, &["plan"], &[1], 0);
        assert!(again.contains("No acknowledged write is missing"), "{lost}: {again}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_current_etcd_watch_learns_that_a_key_was_lost() {
    let mut cluster = etcd::start(1).await;
    let (mut kv, mut last) = (KvClient::new(etcd::connect(&cluster, 1)), 0);
    for key in 0..10 {
        let put = kv.put(etcd::put(&key.to_string(), &value(key, 0))).await.expect("a put");
        last = etcd::revision(put.into_inner().header);
    }
    stop_and_truncate(&mut cluster, 1);
    flip(&files(&cluster, 1), &value(4, 0)[..16]);
    let said = recover(&cluster, APPLY, &[1], 0);
    assert_eq!(lost_lines(&said), ["lost key: shard 2 keyspace k8s key \"4\""]);

    resume(&mut cluster).await;
    let node = etcd::connect(&cluster, 1);
    etcd::wait_serving(&node).await;
    let from = |start_revision| WatchCreateRequest {
        key: "4".into(),
        start_revision,
        ..WatchCreateRequest::default()
    };
    let (mut watch, created) = etcd::Watch::open(&node, from(last + 1)).await;
    assert!(created.compact_revision > 0 || watch.next().await.compact_revision > 0);

    let mut kv = KvClient::new(node.clone());
    let listed = kv.range(etcd::get("4")).await.expect("a range").into_inner();
    assert!(listed.kvs.is_empty());
    let (mut watch, _) = etcd::Watch::open(&node, from(etcd::revision(listed.header) + 1)).await;
    kv.put(etcd::put("4", "again")).await.expect("a put");
    assert_eq!(watch.next().await.events.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn a_crdt_shard_keeps_its_intact_keys_and_settles_new_updates() {
    let mut cluster = Cluster::start(ClusterOptions::of(1, 1, &[])).await;
    kvctl(&cluster, "keyspace create notes --type register --shards 1", 0);
    let text = |key: u32| format!("note-{key}-").repeat(1_000);
    for key in 0..9 {
        // The last settled key shares a block with the ledger, without which no key is kept.
        kvctl(&cluster, &format!("-k notes put k{key} {} --copies settled", text(key)), 0);
    }
    stop_and_truncate(&mut cluster, 1);
    overwrite(&cluster, 1, "note-4-");
    let said = recover(&cluster, APPLY, &[1], 0);
    assert!(said.contains("lost range: shard 2 keyspace notes"), "{said}");

    resume(&mut cluster).await;
    kvctl(&cluster, "-k notes get k4 --exact", 1);
    kvctl(&cluster, "-k notes put k4 again", 0);
    for (key, value) in [(0, text(0)), (4, "again".to_owned()), (8, text(8))] {
        assert_eq!(kvctl(&cluster, &format!("-k notes get k{key} --exact"), 0).trim(), value);
    }
}
