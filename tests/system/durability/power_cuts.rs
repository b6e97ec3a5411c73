//! A node loses power again and again while it overwrites and deletes keys, and restarts from what
//! had reached the device. It has no peers that could repair it. Its keys and its change history
//! must have every acknowledged write.
//!
//! A loop device loses the end of what was written. The FUSE file system also tears and reorders
//! writes, and its node moves its values between sled and files at every few starts.
//!
//! `QUORATE_POWER_CUTS=200 cargo full power_cuts` cuts 200 times; the default is 16.

#![cfg(feature = "full")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use quorate_client::Client;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::disks::SmallDisk;
use quorate_tests::needs::{Need, met};
use quorate_tests::slow_disk::{IgnoresSync, SlowDisk};
use quorate_tests::{Cluster, ClusterOptions, Exit, seed};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;

use super::value_files::{self, inspect};
use crate::cluster::membership::kvctl;
use crate::watch::watcher::{self, changes_after};

const DISK_BYTES: u64 = 900 << 20;
/// Enough for several partitions in each shard.
const KEYS: u32 = 16_000;
const WRITERS: u32 = 32;
/// With so little memory, a checkpoint follows every few thousand writes.
const FLAGS: [&str; 2] = ["--memory=128MiB", "--log-level=info,quorate_multiraft::apply=debug"];
/// More history than is written between two cuts, and less than between sixteen.
const RETAIN: &str = "keyspace alter default --retention 1h --retention-bytes 32MiB";

/// Most of a node's time then passes within a sync, and so most cuts interrupt one.
const SYNC_TIME: Duration = Duration::from_millis(2);

enum Disk {
    Loop(SmallDisk),
    Tearing(SlowDisk),
}

impl Disk {
    fn path(&self) -> &Path {
        match self {
            Disk::Loop(disk) => disk.path(),
            Disk::Tearing(disk) => disk.path(),
        }
    }

    /// Kills the node, and returns what a power cut leaves.
    fn cut_power(&self, cluster: &mut Cluster, random: &mut StdRng) -> Disk {
        match self {
            Disk::Loop(disk) => {
                cluster.kill(1);
                Disk::Loop(disk.after_power_cut())
            }
            Disk::Tearing(disk) => {
                let cut = disk.cut_power().expect("it has power");
                cluster.kill(1);
                let disk = cut.restore(random).expect("it is mounted");
                disk.set_sync(SYNC_TIME);
                Disk::Tearing(disk)
            }
        }
    }
}

/// Prepares a single node whose data is on the disk that [`attach`] selects.
fn prepare(shards: u32, disk: &Path) -> Cluster {
    let mut cluster = Cluster::prepare(ClusterOptions::of(1, shards, &FLAGS));
    symlink(disk, cluster.directory().join("disk")).expect("a link");
    cluster.set_data_dir(1, cluster.directory().join("disk/data"));
    cluster
}

fn attach(cluster: &Cluster, disk: &Path) {
    let link = cluster.directory().join("disk");
    fs::remove_file(&link).and_then(|()| symlink(disk, &link)).expect("a link");
}

/// Returns a key's value at a version; `None` if it is deleted. Some values stay in their records,
/// and some span several leaves.
fn value(key: u32, version: u32) -> Option<Vec<u8>> {
    let bytes = match (key + version) % 100 {
        _ if version == 0 => return None,
        0..10 => return None,
        10 if (key + version) % 1_000 == 10 => 300_000,
        10 => 70_000,
        11..15 => 10_000,
        // Half of the keys have short and long values in turn.
        15.. if (key + version) % 2 == 1 && key.is_multiple_of(2) => 8 << (version % 7),
        _ => 1_000,
    };
    Some([key.to_le_bytes(), version.to_le_bytes()].concat().repeat(bytes / 8))
}

/// The acknowledged version of each key, and whether the next one is in flight.
type Versions = RefCell<Vec<(u32, bool)>>;

/// Writes random keys that no other writer has, until it is dropped.
async fn write(client: &Client, versions: &Versions, writer: u32, seed: u64, done: impl Fn()) {
    let mut random = StdRng::seed_from_u64(seed + u64::from(writer));
    loop {
        let key = random.random_range(0..KEYS / WRITERS) * WRITERS + writer;
        let next = versions.borrow()[key as usize].0 + 1;
        versions.borrow_mut()[key as usize].1 = true;
        match value(key, next) {
            Some(value) => client.put(key.to_string(), value).timeout(TIMEOUT).await.map(drop),
            None => client.delete(key.to_string()).timeout(TIMEOUT).await.map(drop),
        }
        .expect("a write");
        versions.borrow_mut()[key as usize] = (next, false);
        done();
    }
}

/// Compares all keys with their acknowledged versions, and settles the writes that were in flight.
async fn compare(client: &Client, versions: &Versions, cut: u64) {
    let rows = client.scan().timeout(TIMEOUT).collect().await.expect("a scan");
    let mut rows: BTreeMap<_, _> = rows.into_iter().map(|row| (row.key, row.value)).collect();
    for (key, (version, is_in_flight)) in (0..).zip(versions.borrow_mut().iter_mut()) {
        let found = rows.remove(format!("{key}").as_bytes()).map(Vec::from);
        if std::mem::take(is_in_flight) && found == value(key, *version + 1) {
            *version += 1;
        }
        assert!(found == value(key, *version), "cut {cut}: key {key} lost version {version}");
    }
    assert!(rows.is_empty(), "cut {cut}: nothing wrote {:?}", rows.keys());
}

/// Compares the changes since the time `after` with the versions that each key had since then.
async fn compare_history(cluster: &Cluster, after: u64, before: &[u32], now: &[u32], cut: u64) {
    let mut changes: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for event in changes_after(cluster, after).await {
        let row = event.row.expect("a row");
        let new = (!event.deleted).then(|| Vec::from(row.value));
        changes.entry(row.key).or_default().push((event.previous.map(|it| it.value.into()), new));
    }
    for (key, (before, now)) in (0..).zip(before.iter().zip(now)) {
        let writes = (*before..*now).map(|version| (value(key, version), value(key, version + 1)));
        let expected: Vec<_> = writes.filter(|write| *write != (None, None)).collect();
        let found = changes.remove(format!("{key}").as_bytes()).unwrap_or_default();
        assert!(found == expected, "cut {cut}: key {key} has other changes than {before} to {now}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_in_power_cuts() {
    if met("power_cuts", Need::LoopMount) {
        survives_power_cuts(Disk::Loop(SmallDisk::new(DISK_BYTES))).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_in_power_cuts_that_tear_writes() {
    if met("power_cuts", Need::Fuse) {
        survives_power_cuts(Disk::Tearing(SlowDisk::with_power_cuts().expect("a disk"))).await;
    }
}

/// Shows that the test above can fail.
#[tokio::test(flavor = "multi_thread")]
async fn a_missing_sync_of_a_value_file_or_of_its_directory_is_caught() {
    if !met("power_cuts", Need::Fuse) {
        return;
    }
    let cases: [(IgnoresSync, bool); 3] = [
        (|_| false, false),
        (|path| path.ends_with("sled/values"), true),
        (|path| path.parent().is_some_and(|it| it.ends_with("sled/values")), true),
    ];
    for (case, (ignores, is_damaged)) in cases.into_iter().enumerate() {
        let disk = SlowDisk::with_power_cuts().expect("a disk");
        disk.ignore_syncs(ignores);
        let mut cluster = prepare(1, disk.path());
        cluster.start_all().await;
        value_files::fill(&cluster, 0..10, 0).await;
        assert_eq!(cluster.stop(1), Exit::Code(0));
        let (cut, mut random) = (disk.cut_power().expect("it has power"), StdRng::seed_from_u64(1));
        let damage = (0..12).find_map(|_| {
            let left = cut.restore(&mut random).expect("it is mounted");
            attach(&cluster, left.path());
            inspect(&cluster, 1).err()
        });
        assert_eq!(damage.is_some(), is_damaged, "case {case}: {damage:?}");
        assert!(damage.is_none_or(|report| report.contains("the value file sled/values/")));
    }
}

async fn survives_power_cuts(mut disk: Disk) {
    let cuts = std::env::var("QUORATE_POWER_CUTS").map_or(16, |it| it.parse().expect("a number"));
    let mut random = StdRng::seed_from_u64(seed());
    let mut cluster = prepare(2, disk.path());
    cluster.start_all().await;
    kvctl(&cluster, RETAIN, 0);

    let versions = RefCell::new(vec![(0, false); KEYS as usize]);
    let settled = || Vec::from_iter(versions.borrow().iter().map(|(version, _)| *version));
    let (mut cut, mut in_checkpoints, writes) = (0, 0, Cell::new(0));
    while cut < cuts || in_checkpoints == 0 {
        assert!(cut < cuts + 100, "no cut interrupts a checkpoint");
        let (after, before) = (watcher::cut(&cluster, 1, "").await, settled());
        let (client, enough) = (cluster.client(), Notify::new());
        // Short runs end during the work that follows a start, such as a conversion.
        let least = 188_u32 << random.random_range(0..6);
        let (last, seed) =
            (writes.get() + random.random_range(least..2 * least), random.random::<u32>());
        let count = || {
            writes.set(writes.get() + 1);
            if writes.get() == last {
                enough.notify_one();
            }
        };
        let writers = (0..WRITERS).map(|it| write(&client, &versions, it, seed.into(), count));
        let mut writers = Box::pin(join_all(writers));
        tokio::select! {
            _ = &mut writers => unreachable!("the writers never end"),
            () = enough.notified() => disk = disk.cut_power(&mut cluster, &mut random),
        }
        drop(writers);
        drop(client);
        let log = cluster.log(1);
        let begun = log.rfind("checkpoint: started");
        in_checkpoints +=
            u64::from(begun > log.rfind("checkpoint: written").max(log.rfind("storage: open")));
        cut += 1;

        attach(&cluster, disk.path());
        let uses_sled = matches!(disk, Disk::Tearing(_)) && cut % 4 == 2;
        cluster.start_node_with(1, &["--value-store", if uses_sled { "sled" } else { "file" }]);
        cluster.wait_ready().await;
        compare(&cluster.client(), &versions, cut).await;
        compare_history(&cluster, after, &before, &settled(), cut).await;
        kvctl(&cluster, "verify", 0);
    }
    println!("{cut} power cuts, {in_checkpoints} in a checkpoint, {} writes", writes.get());
}
