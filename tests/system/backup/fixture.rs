//! The frozen backups in `tests/frozen`, which every later release must verify and restore.
//!
//! Each has a full backup and an increment, and the state of its source at both cuts.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use flate2::Compression;
use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use quorate_proto::v1::ListKeyspacesRequest;
use quorate_proto::v1::keyspaces_client::KeyspacesClient;
use quorate_tests::{Cluster, binaries};

use super::support::{kvctl, kvctl_fails, small_cluster};

const FORMATS: [&str; 2] = ["1", "2"];

/// From format 2, a backup is compressed, has users, and is encrypted to the key in this file.
const IDENTITY: &str = "identity";

const BEFORE_FULL: &str = "put kept 1
    user add ada --role root
    put changed 1
    put deleted 1
    put expiring 1 --ttl 3650d
    keyspace create logs --partition range --split-at g --max-bytes 1GiB
    -k logs put apple 1
    -k logs put pear 2
    keyspace create users --partition list --list eu=de,fr
    -k users put de/1 Jürgen
    keyspace create events --partition round-robin --lanes 2
    -k events append first
    keyspace create votes --type counter --shards 1
    -k votes incr yes 5
    -k votes incr yes -2
    keyspace create carts --type set --shards 1
    -k carts add ada milk tea
    keyspace create notes --type register --shards 1
    -k notes put plan walk
    -k notes put plan swim";

const BEFORE_INCREMENT: &str = "put changed 2
    user add bob
    del deleted
    put added 1 --ttl 3650d
    -k users put fr/1 Zoé
    -k events append second
    -k votes incr yes 10
    -k carts remove ada milk
    keyspace drop notes --yes
    keyspace create profiles --type map --shards 1
    -k profiles put ada London --field city
    keyspace create shop --shards 1
    -k shop put tea 3";

fn fixture(format: &str) -> PathBuf {
    binaries::repository().join(format!("tests/frozen/backup-{format}.tar.gz"))
}

/// Returns a line for each user, each keyspace and for each record of its dump.
async fn state(cluster: &Cluster) -> BTreeSet<String> {
    let mut client = KeyspacesClient::new(cluster.channel(1));
    let listed = client.list_keyspaces(ListKeyspacesRequest::default()).await.expect("a list");
    let users = cluster.client().auth().await.expect("the users").users;
    let users = users.iter().map(|it| format!("user {}: {}", it.name, it.roles.join(",")));
    let mut lines = BTreeSet::from_iter(users);
    for it in listed.into_inner().keyspaces.into_iter().filter_map(|status| status.keyspace) {
        let name = &it.name;
        let lists = it.partitions.iter().map(|it| format!("{}={}", it.name, it.values.join(",")));
        lines.insert(format!(
            "{name}: {}, type {}, lanes {}, max_bytes {}, lists [{}]",
            it.partitioner().name(),
            it.crdt_type,
            it.lanes,
            it.settings().max_bytes,
            Vec::from_iter(lists).join(" "),
        ));
        let dump = kvctl(cluster, &format!("-k {name} dump --format tsv"));
        lines.extend(dump.lines().map(|record| format!("{name}\t{record}")));
    }
    lines
}

async fn freeze(file: &Path) {
    let (cluster, directory) = (small_cluster().await, tempfile::tempdir().expect("a directory"));
    let mut states = BTreeMap::new();
    let location = directory.path().display();
    let key = kvctl(&cluster, &format!("backup keygen {location}/{IDENTITY}"));
    let options = format!("--users --compress --recipient {key}");
    for (commands, flag) in [(BEFORE_FULL, ""), (BEFORE_INCREMENT, "--incremental")] {
        for command in commands.lines() {
            kvctl(&cluster, command);
        }
        let create = format!("backup create {location} {options} {flag} -o raw");
        states.insert(kvctl(&cluster, &create), state(&cluster).await);
    }
    let states = serde_json::to_vec_pretty(&states).expect("JSON");
    fs::write(directory.path().join("states.json"), states).expect("a file");
    let file = File::create_new(file).expect("a frozen backup is never replaced");
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::best()));
    archive.append_dir_all(".", &directory).expect("the directory is archived");
    archive.into_inner().and_then(GzEncoder::finish).expect("the archive is written");
}

fn has_expired(record: &str) -> bool {
    let now = UNIX_EPOCH.elapsed().expect("a time").as_millis();
    let deadline = record.split_once("expires_at_ms=");
    deadline.is_some_and(|(_, deadline)| deadline.parse::<u128>().expect("a deadline") < now)
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_backups_are_verified_and_restored() {
    if let Ok(format) = std::env::var("QUORATE_FREEZE_BACKUP") {
        freeze(&fixture(&format)).await;
    }
    for format in FORMATS {
        let directory = tempfile::tempdir().unwrap();
        let location = directory.path().display();
        let file = GzDecoder::new(File::open(fixture(format)).unwrap());
        tar::Archive::new(file).unpack(&directory).unwrap();
        let states = fs::read(directory.path().join("states.json")).unwrap();
        let states: BTreeMap<String, BTreeSet<String>> = serde_json::from_slice(&states).unwrap();
        assert_eq!(states.len(), 2);

        let (identity, users) = match format {
            "1" => (String::new(), ""),
            _ => (format!("--identity {location}/{IDENTITY}"), "--users"),
        };
        let clusters: [Cluster; 2] = tokio::join!(small_cluster(), small_cluster()).into();
        kvctl(&clusters[0], &format!("backup verify {location} {identity}"));
        for (cluster, (cut, mut expected)) in clusters.iter().zip(states) {
            kvctl(cluster, &format!("backup restore {location} --at {cut} {identity} {users}"));
            expected.retain(|record| !has_expired(record));
            assert_eq!(state(cluster).await, expected);
        }

        let mut entries = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path());
        let chain = entries.find(|path| path.join("head").exists()).unwrap();
        fs::remove_file(chain.join("manifest-0000000002")).unwrap();
        kvctl_fails(&clusters[0], &format!("backup verify {location}"), 1);
    }
}
