//! Corruption that passes checksums: the replica detects it, stops serving, and is rebuilt.

#![cfg(feature = "full")]

use std::fs::{self, File};
use std::io::BufRead;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Instant;

use quorate_storage::testing::rot;
use quorate_storage::{Database, DatabaseOptions};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Exit, until_async};

use crate::cluster::membership::kvctl;
use crate::durability::damage::read_at_3;

const RIGHT: &str = "a value of which one byte is flipped: 0";
const WRONG: &str = "a value of which one byte is flipped: 1";

/// Makes a value long enough for a row of its own.
fn padded(text: &str) -> String {
    format!("{text:600}")
}

/// A shard with the value, and more data in the checkpoint of node 3.
async fn start(mebibytes: u8) -> Cluster {
    let mut cluster = Cluster::start(ClusterOptions::of(3, 1, &[])).await;
    let client = cluster.client();
    for number in 0..mebibytes {
        client.put(vec![number], vec![number; 1 << 20]).timeout(TIMEOUT).await.expect("a put");
    }
    cluster.wait_converged().await;
    assert_eq!(cluster.stop(3), Exit::Code(0));
    cluster.start_all().await;
    client.put("key", padded(RIGHT)).await.expect("a put");
    cluster.wait_converged().await;
    cluster
}

/// Where the last byte of the value is in these bytes.
fn places(bytes: &[u8]) -> impl Iterator<Item = usize> {
    let mut rest = bytes;
    let ends = std::iter::from_fn(move || {
        (rest.skip_until(b'0').ok()? > 0).then_some(bytes.len() - rest.len())
    });
    ends.filter(|end| bytes[..*end].ends_with(RIGHT.as_bytes())).map(|end| end - 1)
}

async fn is_found_and_repaired(cluster: &Cluster) {
    let begun = Instant::now();
    assert_eq!(read_at_3(cluster, "key").await.expect("it answers"), padded(WRONG));
    until_async("it is found", TIMEOUT, || async {
        read_at_3(cluster, "key").await.is_none_or(|value| value == padded(RIGHT)).then_some(())
    })
    .await;
    println!("found after {:?}", begun.elapsed());
    let rebuilt = until_async("it is rebuilt", TIMEOUT, || read_at_3(cluster, "key")).await;
    assert_eq!(rebuilt, padded(RIGHT));
    assert!(cluster.log(3).contains("replica: repaired"));
    kvctl(cluster, "verify", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_byte_flipped_in_the_delta() {
    // Too large for all its rows to be read.
    let cluster = start(17).await;
    let process = Path::new("/proc").join(cluster.pid(3).to_string());
    let memory = File::options().read(true).write(true).open(process.join("mem"));
    let memory = memory.expect("a process may change the memory of its child");
    cluster.pause(3);
    let areas = fs::read_to_string(process.join("maps")).expect("its areas");
    for area in areas.lines().filter(|area| area.contains(" rw-p ")) {
        let mut ends = area.split(['-', ' ']).flat_map(|end| u64::from_str_radix(end, 16));
        let (first, end) = ends.next().zip(ends.next()).expect("two addresses");
        let mut bytes = vec![0; (end - first) as usize];
        if memory.read_exact_at(&mut bytes, first).is_ok() {
            places(&bytes)
                .for_each(|at| memory.write_all_at(b"1", first + at as u64).expect("written"));
        }
    }
    cluster.resume(3);
    is_found_and_repaired(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_byte_flipped_at_rest() {
    let mut cluster = start(0).await;
    assert_eq!(cluster.stop(3), Exit::Code(0));
    let database = Database::open(&cluster.node(3).data.join("sled"), DatabaseOptions::default());
    let tree = database.expect("it opens").tree(b"s1/1").expect("the tree of the shard");
    assert_eq!(rot::rewrite(&tree, RIGHT.as_bytes(), WRONG.as_bytes()), 1);
    drop(tree);
    cluster.start_all().await;
    is_found_and_repaired(&cluster).await;
}
