//! Large values that an older version wrote move to rows of their own while the cluster serves.
//! Kills in between lose nothing, and no reader can tell the difference.

#![cfg(feature = "full")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use quorate_client::Client;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{Event, KeyValue, RangeRequest, WatchCreateRequest};
use quorate_proto::v1::{GetRequest, ReadLevel, ReadOptions};
use quorate_proto::version::{FEATURE_LEVEL, VALUES_LEVEL};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::mixed_value;
use quorate_tests::{Cluster, ClusterOptions, Exit, frozen, programs, until_async};
use tokio::time::Instant;

use super::wait_version;
use crate::cluster::membership::kvctl;
use crate::durability::value_files;
use crate::etcd::{KEYSPACE, Watch, connect, get, put, revision, wait_serving};
use crate::watch::watcher::{changes_after, cut, row};

/// The number of keys in the etcd keyspace.
const ETCD_KEYS: u32 = 40;
/// The keys below this number are overwritten before, during and after the conversion.
const HOT_KEYS: u32 = 10;
/// What a reference adds to the size of a shard. Nothing else changes that size here, so it shows
/// how many values have moved.
const REFERENCE_BYTES: u64 = 28;

fn name(key: u32) -> String {
    format!("{key:05}")
}

/// The keys of the default keyspace, and the acknowledged version of each.
struct Native {
    client: Client,
    versions: BTreeMap<u32, u32>,
}

impl Native {
    async fn write(&mut self, keys: impl IntoIterator<Item = u32>) {
        for key in keys {
            let version = *self.versions.entry(key).and_modify(|it| *it += 1).or_insert(0);
            let put = self.client.put(name(key), mixed_value(key, version));
            put.timeout(TIMEOUT).await.expect("a put");
        }
    }

    /// Checks the keys, and every version of them in the history since the time `start`.
    async fn check(&self, cluster: &Cluster, start: u64) {
        let rows = self.client.scan().timeout(TIMEOUT).collect().await.expect("a scan");
        assert_eq!(rows.len(), self.versions.len());
        let mut changes: BTreeMap<Bytes, Vec<_>> = BTreeMap::new();
        for event in changes_after(cluster, start).await {
            changes.entry(row(&event).key.clone()).or_default().push(event);
        }
        for (current, (&key, &newest)) in rows.iter().zip(&self.versions) {
            assert!(current.key == name(key) && current.value == mixed_value(key, newest), "{key}");
            let events = &changes[&current.key];
            assert_eq!(events.len(), newest as usize + 1, "the changes of {key}");
            assert_eq!(row(&events[newest as usize]).revision, current.revision, "{key}");
            for (version, event) in (0_u32..).zip(events) {
                let previous = version.checked_sub(1).map(|it| Bytes::from(mixed_value(key, it)));
                assert!(event.previous.clone().map(|it| it.value) == previous, "{key}/{version}");
                assert!(row(event).value == mixed_value(key, version), "{key}/{version}");
            }
        }
    }
}

/// Writes a version of the first `keys` etcd keys, and returns the first and the last revision.
async fn write_etcd(cluster: &Cluster, keys: u32, version: u32) -> (i64, i64) {
    let node = connect(cluster, 1);
    wait_serving(&node).await;
    let mut revisions = Vec::new();
    for key in 0..keys {
        let request = put(&name(key), &mixed_value(key, version));
        let response = KvClient::new(node.clone()).put(request).await.expect("a put");
        revisions.push(revision(response.into_inner().header));
    }
    (revisions[0], revisions[revisions.len() - 1])
}

/// Returns all etcd keys at a revision, where 0 is the current one.
async fn etcd_keys(cluster: &Cluster, revision: i64) -> Vec<KeyValue> {
    let node = connect(cluster, 1);
    wait_serving(&node).await;
    let all = RangeRequest { range_end: "\0".into(), revision, ..get("\0") };
    KvClient::new(node).range(all).await.expect("a range").into_inner().kvs
}

/// Returns the first `count` etcd events from a revision on, with their previous values.
async fn etcd_events(cluster: &Cluster, start_revision: i64, count: u32) -> Vec<Event> {
    let (key, range_end) = ("\0".into(), "\0".into());
    let all =
        WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
    let ((mut watch, _), mut events) = (Watch::open(&connect(cluster, 1), all).await, Vec::new());
    while events.len() < count as usize {
        events.extend(watch.next().await.events);
    }
    events.truncate(count as usize);
    events
}

/// Returns the size of all shards, each by its largest replica.
async fn shard_bytes(cluster: &Cluster) -> u64 {
    let mut shards = BTreeMap::new();
    let replicas = cluster.statuses().await.into_values().flat_map(|status| status.replicas);
    for replica in replicas.filter(|replica| replica.shard != 0) {
        let bytes = shards.entry(replica.shard).or_insert(0);
        *bytes = replica.bytes.max(*bytes);
    }
    shards.values().sum()
}

/// Returns the `kvnode` of the last release that supports cluster versions up to `level`.
fn released_kvnode(level: u32) -> PathBuf {
    let version = frozen::versions().into_iter().rfind(|it| frozen::feature_level(it) == level);
    programs::released(&version.expect("a release of that level"), "kvnode")
}

/// Upgrades a cluster of `old` binaries, or of pretended ones, with this many native keys. Returns
/// how many kills interrupted the conversion.
async fn convert(old: Option<&Path>, keys: u32, kills: u64) -> u64 {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 1, &[]));
    cluster.serve_etcd(KEYSPACE);
    let level = (VALUES_LEVEL - 1).to_string();
    let pretended = ["--feature-level", &level];
    for id in cluster.ids() {
        cluster.set_binary(id, old.map(Path::to_owned));
        cluster.start_node_with(id, if old.is_some() { &[] } else { &pretended });
    }
    cluster.wait_ready().await;
    wait_version(&cluster, VALUES_LEVEL - 1).await;
    kvctl(&cluster, &format!("keyspace create {KEYSPACE} --etcd"), 0);
    kvctl(&cluster, "keyspace alter default --retention 1h --retention-bytes 1GiB", 0);

    let start = cut(&cluster, 1, "").await;
    let mut native = Native { client: cluster.client(), versions: BTreeMap::new() };
    native.write(0..keys).await;
    let filled = cut(&cluster, 1, "").await;
    native.write(0..HOT_KEYS).await;
    let (first, past) = write_etcd(&cluster, ETCD_KEYS, 0).await;
    let (_, last) = write_etcd(&cluster, HOT_KEYS, 1).await;
    let (past_keys, last_keys) = (etcd_keys(&cluster, past).await, etcd_keys(&cluster, 0).await);
    let events = etcd_events(&cluster, first, ETCD_KEYS + HOT_KEYS).await;
    cluster.wait_converged().await;
    let inline = shard_bytes(&cluster).await;

    // A stopped node has its values in a checkpoint, and a killed one also in its log.
    assert_eq!(cluster.stop(1), Exit::Code(0));
    cluster.kill(2);
    [1, 2].into_iter().for_each(|id| cluster.set_binary(id, None));
    cluster.start_all().await;
    native.write(0..HOT_KEYS).await;
    cluster.wait_converged().await;
    assert_eq!(shard_bytes(&cluster).await, inline, "no value moves while a node is old");

    assert_eq!(cluster.stop(3), Exit::Code(0));
    cluster.set_binary(3, None);
    cluster.start_node(3);
    let is_large = |key: &u32| mixed_value(*key, 0).len() > 512;
    let large = (0..keys).chain(0..ETCD_KEYS).filter(is_large).count() as u64;
    let moved = async |cluster: &Cluster| {
        shard_bytes(cluster).await.saturating_sub(inline) / REFERENCE_BYTES
    };
    let (mut interrupted, mut hot) = (0, (0..HOT_KEYS).cycle());
    for kill in 1..=kills {
        let deadline = Instant::now() + TIMEOUT;
        let seen = loop {
            native.write(hot.next()).await;
            let seen = moved(&cluster).await;
            if seen >= large * kill / (kills + 1) {
                break seen;
            }
            assert!(Instant::now() < deadline, "only {seen} of {large} values have moved");
        };
        match cluster.leaders().await.get(&1) {
            Some(leader) if kill % 2 == 0 => drop(cluster.kill(*leader)),
            _ => cluster.kill_all(),
        }
        println!("kill {kill}: {seen} of {large} values had moved");
        interrupted += u64::from(seen < large);
        cluster.start_missing();
    }
    cluster.wait_ready().await;
    wait_version(&cluster, FEATURE_LEVEL).await;
    until_async("all large values have moved", TIMEOUT, || async {
        (moved(&cluster).await == large).then_some(())
    })
    .await;

    assert!(etcd_keys(&cluster, 0).await == last_keys, "a key or its revisions have changed");
    native.write(0..HOT_KEYS).await;
    let (next, _) = write_etcd(&cluster, HOT_KEYS, 2).await;
    native.check(&cluster, start).await;
    for key in 0..2 * HOT_KEYS {
        let level = ReadLevel::Snapshot.into();
        let read = Some(ReadOptions { level, at: filled, ..ReadOptions::default() });
        let request = GetRequest { key: name(key).into(), read, ..GetRequest::default() };
        let got = cluster.kv(1).get(request).await.expect("a read at a cut").into_inner();
        assert!(got.value == mixed_value(key, 0), "key {key} before the upgrade");
    }
    assert!(etcd_keys(&cluster, past).await == past_keys, "revision {past} has changed");
    assert!(etcd_keys(&cluster, last).await == last_keys, "revision {last} has changed");
    assert!(etcd_events(&cluster, first, ETCD_KEYS + HOT_KEYS).await == events);
    let replaced = etcd_events(&cluster, next, HOT_KEYS).await.into_iter();
    assert!(replaced.flat_map(|it| it.prev_kv).eq(last_keys.into_iter().take(HOT_KEYS as usize)));
    cluster.wait_converged().await;
    kvctl(&cluster, "verify", 0);
    interrupted
}

#[tokio::test(flavor = "multi_thread")]
async fn large_values_move_once_the_last_node_is_upgraded() {
    convert(None, 200, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_large_values_of_a_release_move_to_files_and_sled_shrinks() {
    const KEYS: u32 = 2_500;
    let old = released_kvnode(VALUES_LEVEL);
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 2, &[]));
    cluster.ids().into_iter().for_each(|id| cluster.set_binary(id, Some(old.clone())));
    cluster.start_all().await;
    value_files::fill(&cluster, 0..KEYS, 0).await;
    let stored = u64::from(KEYS) * value_files::VALUE_BYTES as u64;
    let sled_bytes = |cluster: &Cluster, id| {
        cluster.node(id).data.join("sled/db").metadata().expect("sled's file").len()
    };
    for id in cluster.ids() {
        assert!(cluster.ids().iter().all(|id| value_files::files(&cluster, *id).is_empty()));
        assert_eq!(cluster.stop(id), Exit::Code(0));
        assert!(sled_bytes(&cluster, id) > stored);
        cluster.set_binary(id, None);
        cluster.start_all().await;
    }
    until_async("the values are in files, and sled has shrunk", 4 * TIMEOUT, || async {
        value_files::check(&cluster, (0..KEYS).step_by(250), 0).await;
        let has_moved = |id: &u64| {
            value_files::file_bytes(&cluster, *id) > stored / 20 * 19
                && sled_bytes(&cluster, *id) < stored / 2
        };
        cluster.ids().iter().all(has_moved).then_some(())
    })
    .await;
    value_files::check(&cluster, 0..KEYS, 0).await;
    kvctl(&cluster, "verify", 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_large_values_of_a_release_move_despite_kills() {
    let old = released_kvnode(VALUES_LEVEL - 1);
    assert!(convert(Some(&old), 4_000, 4).await > 0, "no kill interrupted the conversion");
}
