//! Builds the data directories from which every case starts.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_tests::cluster::TIMEOUT;
use quorate_tests::raw::key_in;
use quorate_tests::{Cluster, until_async};

use super::case::FILES;
use super::damage::files_of;
use super::model::Change::{Delete, Put, PutWithTtl};
use super::model::{CRDT, CRDT_KEYSPACE, CRDT_SHARD, LARGE, Model, SHARDS, SMALL, Write, writes};
use super::nodes::Nodes;
use crate::cluster::membership::kvctl;

/// Few, so that the logs have many records.
const WRITERS: usize = 8;
const LONG_TTL: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The node of three that misses the last writes before the others are killed.
const LAGGARD: u64 = 3;
const FIRST_LOG_FILE: &str = "log/00000000000000000001.log";

/// The data directories of stopped nodes, and the writes that they have acknowledged.
pub struct Template {
    directory: PathBuf,
    pub model: Model,
    /// The node that lacks some of those writes.
    pub laggard: Option<u64>,
}

impl Template {
    fn save(nodes: &Nodes, name: &str, model: &Model, laggard: Option<u64>) -> Self {
        let directory = nodes.cluster.directory().join(name);
        nodes.save(&directory);
        let template = Self { directory, model: model.clone(), laggard };
        for id in nodes.cluster.ids() {
            let lacks = |prefix: &&str| files_of(&template.data(id), prefix).is_empty();
            assert_eq!(FILES.into_iter().find(lacks), None, "n{id} lacks a kind of file");
        }
        template
    }

    pub fn data(&self, node: u64) -> PathBuf {
        self.directory.join(node.to_string())
    }
}

pub struct Templates {
    stopped: Template,
    killed: Template,
}

/// Returns how many replicas must have a CRDT update, so that it survives the loss of one.
pub fn copies(cluster: &Cluster) -> u32 {
    cluster.ids().len().min(2) as u32
}

async fn write(cluster: &Cluster, model: &mut Model, batches: &[Vec<Write>]) {
    let client = cluster.client();
    for writes in batches.iter().flat_map(|batch| batch.chunks(WRITERS)) {
        model.write(&client, writes, copies(cluster), TIMEOUT).await.expect("the writes succeed");
    }
}

async fn write_and_expire(cluster: &Cluster, model: &mut Model, batch: Vec<Write>) {
    write(cluster, model, std::slice::from_ref(&batch)).await;
    let client = cluster.client();
    for (key, _) in batch {
        let got = until_async("the key expires", TIMEOUT, || async {
            client.get(key.clone()).await.ok().filter(|got| !got.found)
        });
        model.expired(&key, got.await.receipt.expect("a receipt").index);
    }
}

/// Pads the logs until they have lost their first file, which holds a second copy of every value.
/// The writes fail their condition, and are zeros, so that no damage is aimed at them.
async fn compact_logs(cluster: &Cluster) {
    let (client, started) = (cluster.client(), Instant::now());
    while cluster.ids().into_iter().any(|id| cluster.node(id).data.join(FIRST_LOG_FILE).exists()) {
        assert!(started.elapsed() < TIMEOUT, "the logs are not compacted");
        for shard in 1..=SHARDS {
            let put = client.put(key_in(shard.into(), SHARDS, "absent"), vec![0; 250_000]);
            assert!(!put.if_revision(1).timeout(TIMEOUT).await.expect("a response").applied);
        }
    }
}

/// Waits until the watermarks cover all writes. Before that, damage to the last record of a log
/// cannot be told from a write that the kill interrupted.
async fn wait_for_watermarks(cluster: &Cluster) {
    let running = cluster.ids().into_iter().filter(|id| cluster.is_running(*id));
    let paths = |id| ["MARK", "journal/MARK"].map(|name| cluster.node(id).data.join(name));
    let paths = Vec::from_iter(running.flat_map(paths));
    let read = || Vec::from_iter(paths.iter().map(|path| fs::read(path).expect("a watermark")));
    let (client, started) = (cluster.client(), Instant::now());
    // The first change may be of a watermark that was chosen before the last write.
    for _ in 0..2 {
        let before = read();
        while before.iter().zip(read()).any(|(before, now)| *before == now) {
            assert!(started.elapsed() < TIMEOUT, "the watermarks stand still");
            // Watermarks advance only while the logs grow. Losing these records loses no key.
            client.delete("absent").timeout(TIMEOUT).await.expect("a deletion");
            let registers = client.crdt(CRDT_KEYSPACE);
            registers.put("unchecked", "").timeout(TIMEOUT).await.expect("an update");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn stop_all(nodes: &mut Nodes) {
    nodes.cluster.wait_converged().await;
    nodes.stop(&nodes.cluster.ids()).expect("the nodes stop");
}

impl Templates {
    /// Each stop writes a checkpoint, with a value file for each shard.
    pub async fn build(nodes: &mut Nodes) -> Self {
        let mut model = Model::default();
        nodes.cluster.start_all().await;
        kvctl(&nodes.cluster, "user add root --role root", 0);
        crate::crdt::create(&nodes.cluster, CRDT_KEYSPACE, "--type lww").await;
        let map = nodes.cluster.newest_map().await.expect("the map");
        assert_eq!(map.keyspace_shards.last().map(|shard| shard.id), Some(CRDT_SHARD));
        let first = [
            writes(LARGE, 0..90, Put),
            writes(LARGE, 90..100, PutWithTtl(LONG_TTL)),
            writes(SMALL, 0..90, Put),
            writes(SMALL, 90..100, PutWithTtl(LONG_TTL)),
            writes(CRDT, 0..6, Put),
        ];
        write(&nodes.cluster, &mut model, &first).await;
        compact_logs(&nodes.cluster).await;
        stop_all(nodes).await;

        nodes.cluster.start_all().await;
        let expiring = PutWithTtl(Duration::from_secs(1));
        let expiring = [writes(LARGE, 25..28, expiring), writes(SMALL, 45..48, expiring)].concat();
        write_and_expire(&nodes.cluster, &mut model, expiring).await;
        let second = [
            writes(LARGE, (0..20).chain(100..170), Put),
            writes(LARGE, 20..25, Delete),
            writes(SMALL, (0..30).chain(95..120), Put),
            writes(SMALL, 30..45, Delete),
            writes(CRDT, 0..4, Put),
        ];
        write(&nodes.cluster, &mut model, &second).await;
        stop_all(nodes).await;
        let stopped = Template::save(nodes, "stopped", &model, None);

        nodes.cluster.start_all().await;
        let third = [
            writes(LARGE, (10..22).chain(170..175), Put),
            writes(SMALL, (20..35).chain(120..130), PutWithTtl(LONG_TTL)),
        ];
        write(&nodes.cluster, &mut model, &third).await;
        let laggard = nodes.cluster.ids().into_iter().find(|id| *id == LAGGARD);
        nodes.kill(laggard.as_slice());
        nodes.cluster.wait_ready().await;
        let last = [
            writes(LARGE, 30..35, Delete),
            writes(LARGE, 35..40, Put),
            writes(SMALL, 50..55, Delete),
            writes(SMALL, 0..25, Put),
            writes(CRDT, 2..8, Put),
        ];
        write(&nodes.cluster, &mut model, &last).await;
        wait_for_watermarks(&nodes.cluster).await;
        nodes.cluster.kill_all();
        let killed = Template::save(nodes, "killed", &model, laggard);
        nodes.reset();
        Self { stopped, killed }
    }

    pub fn get(&self, was_killed: bool) -> &Template {
        if was_killed { &self.killed } else { &self.stopped }
    }
}
