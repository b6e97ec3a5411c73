//! Crashes each node at each step of each kind of cluster change, using crash points.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_checker::{Header, Options, Verdict, check};
use quorate_client::Order;
use quorate_harness::workers::{LoadConfig, Workers};
use quorate_harness::workload::Workload;
use quorate_proto::v1::{ClusterMap, MergeShardsRequest, SetZonesRequest, SplitShardRequest};
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::{fill, mixed_value};
use quorate_tests::{Cluster, ClusterOptions, Exit, programs};
use tokio::task::block_in_place;

use crate::cluster::membership::{KEYS, holders, is_whole, kvctl};

/// The exit code of a crash point.
pub const CRASHED: Exit = Exit::Code(99);

/// The number of keys with values of mixed sizes.
const MIXED_KEYS: u32 = 10;

const OF_MAP: [&str; 3] = ["MapDecided", "MapCommitted", "MapStored"];
const OF_END: [&str; 3] = ["ReplicaEnded", "ReplicaMarked", "RowsDeleted"];
const OF_MOVE: [&str; 5] = [
    "ReplicaCreated",
    "LearnerCommitted",
    "SnapshotInstalled",
    "JointCommitted",
    "VotersCommitted",
];
const OF_RESHARDING: [&str; 5] =
    ["RowsCopied", "SealDue", "SealApplied", "ChildrenWritten", "ChildBorn"];

fn points(cluster: &Cluster, id: u64) -> PathBuf {
    cluster.directory().join(format!("crashes-{id}"))
}

/// Makes the nodes those of the test build from their next start on.
pub fn use_seeded(cluster: &mut Cluster) {
    for id in cluster.ids() {
        cluster.set_binary(id, Some(programs::seeded()));
        fs::create_dir_all(points(cluster, id)).expect("a directory");
        cluster.set_env(id, "SEEDED_CRASHES", points(cluster, id).to_string_lossy());
    }
}

/// Makes a node end the next time that it comes to a step.
pub fn arm(cluster: &Cluster, id: u64, step: &str) {
    fs::write(points(cluster, id).join(step), "").expect("written");
}

/// Undoes [`arm`], if the node is still armed.
pub fn disarm(cluster: &Cluster, id: u64, step: &str) {
    let _ = fs::remove_file(points(cluster, id).join(step));
}

/// Starts the nodes that have ended. A mover that has made one change ends at the next one too.
fn revive(cluster: &mut Cluster, hit: &mut BTreeSet<&str>) {
    for id in cluster.ids() {
        if cluster.has_exited(id) {
            assert_eq!(cluster.wait_exit(id), CRASHED, "{}", cluster.log(id));
            if !points(cluster, id).join("MapCommitted").exists() {
                hit.extend(&OF_MAP[..2]);
                OF_MAP[..2].iter().for_each(|step| arm(cluster, id, step));
            }
            cluster.start_node(id);
        }
    }
}

/// Carries out an order while `victims` end at each step that they come to; returns those steps.
async fn bear<'a>(
    cluster: &mut Cluster,
    victims: &[u64],
    steps: &[&'a str],
    order: Order,
    is_done: impl Fn(&ClusterMap) -> bool,
) -> BTreeSet<&'a str> {
    let armed = || victims.iter().flat_map(|id| steps.iter().map(move |step| (*id, *step)));
    armed().for_each(|(id, step)| arm(cluster, id, step));
    let (client, begun, mut hit) = (cluster.client(), Instant::now(), BTreeSet::new());
    // Again and again: answers are lost, and what waits too long for a node is given up.
    let orders = tokio::spawn({
        let client = client.clone();
        async move {
            loop {
                let _ = client.admin(order.clone()).await;
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
        }
    });
    loop {
        revive(cluster, &mut hit);
        let map = tokio::time::timeout(Duration::from_millis(200), client.map())
            .await
            .ok()
            .and_then(Result::ok);
        let rests =
            |map: &ClusterMap| map.moves.is_empty() && map.reshardings.is_empty() && is_done(map);
        let has_passed = |id: &u64, step| !points(cluster, *id).join(step).exists();
        let deletes = victims
            .iter()
            .any(|id| has_passed(id, "ReplicaEnded") && !has_passed(id, "RowsDeleted"));
        let statuses = cluster.statuses().await;
        let holds_its_own = |map: &ClusterMap, id: &u64| {
            let held = statuses.get(id).filter(|it| it.ready).map(|it| &it.replicas);
            held.is_some_and(|held| {
                held.iter().all(|it| !map.is_tombstoned(it.shard, it.replica_id))
            })
        };
        if map
            .as_ref()
            .is_some_and(|map| rests(map) && cluster.ids().iter().all(|id| holds_its_own(map, id)))
            && !deletes
        {
            break;
        }
        assert!(begun.elapsed() < TIMEOUT * 4, "{victims:?} keep it from its end: {map:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    orders.abort();
    let passed =
        armed().filter(|(id, step)| fs::remove_file(points(cluster, *id).join(step)).is_err());
    hit.extend(passed.map(|(_, step)| step));
    for id in victims {
        // It may have come to a step since it was last seen to run.
        let exit = cluster.kill(*id);
        assert!([Exit::Signal(9), CRASHED].contains(&exit), "{exit:?}: {}", cluster.log(*id));
    }
    cluster.start_all().await;
    is_whole(cluster).await;
    hit
}

/// A cluster of one shard, with a change history, large values and clients at work.
async fn start(nodes: u64) -> (Cluster, Workers) {
    let mut cluster = Cluster::prepare(ClusterOptions::of(nodes, 1, &[]));
    use_seeded(&mut cluster);
    cluster.start_all().await;
    fill(&cluster.client(), "before", KEYS).await;
    kvctl(&cluster, "balance off", 0);
    kvctl(&cluster, "keyspace alter default --retention 1h --retention-bytes 1MiB", 0);
    let client = cluster.client();
    for (key, version) in (0..MIXED_KEYS).flat_map(|key| [(key, 0), (key, 1)]) {
        client.put(format!("mixed-{key}"), mixed_value(key, version)).await.expect("a put");
    }
    let endpoints = cluster.ids().into_iter().map(|id| cluster.endpoint(id)).collect();
    let load = LoadConfig { processes: 3, ..LoadConfig::new(Workload::Counter, 1) };
    let work = Workers::start(
        endpoints,
        load,
        &Header::new("crashes"),
        &cluster.directory().join("history"),
    );
    (cluster, work.expect("the history can be written"))
}

async fn finish(cluster: &Cluster, work: Workers) {
    let recorded = work.finish().await.expect("the history can be read");
    let report = check(&recorded.history, &Options::default());
    assert_eq!((report.verdict, &recorded.violations[..]), (Verdict::Valid, &[][..]), "{report}");
    for key in 0..MIXED_KEYS {
        let got = cluster.client().get(format!("mixed-{key}")).await.expect("a read");
        assert!(got.value == mixed_value(key, 1), "mixed-{key}");
    }
    kvctl(cluster, "verify", 0);
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn splits_and_merges_continue_after_a_crash_at_each_step() {
    let (mut cluster, work) = start(3).await;
    let steps = [&OF_MAP[..], &OF_RESHARDING, &OF_END].concat();
    let mut hit = [BTreeSet::new(), BTreeSet::new()];
    for victims in [&[1, 2, 3][..], &[1], &[2], &[3]] {
        for count in [2, 1] {
            let shard = cluster.newest_map().await.expect("the map").shards[0].id;
            let order = match count {
                2 => Order::SplitShard(SplitShardRequest { shard, ..Default::default() }),
                _ => Order::MergeShards(MergeShardsRequest { shard, ..Default::default() }),
            };
            let is_done =
                |map: &ClusterMap| map.shards.len() == count && map.shard(shard).is_none();
            hit[count - 1].extend(bear(&mut cluster, victims, &steps, order, is_done).await);
        }
    }
    assert_eq!(hit, [(); 2].map(|()| steps.iter().copied().collect()));
    finish(&cluster, work).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn moves_continue_after_a_crash_at_each_step() {
    let (mut cluster, work) = start(4).await;
    for id in cluster.ids() {
        kvctl(&cluster, &format!("node label {id} zone={id}"), 0);
    }
    // The log of a child does not begin at 1, so its learners need a snapshot.
    for command in
        ["cluster set replica-zones 1,2,3", "moves --wait", "shard split 1", "shard merge 2"]
    {
        kvctl(&cluster, command, 0);
    }
    let (steps, mut hit) = ([&OF_MAP[..], &OF_MOVE, &OF_END].concat(), BTreeSet::new());
    // All, the node that gets replicas, the one that loses them, and each of those that stay.
    for (victims, to) in [(&[1, 2, 3, 4][..], 4), (&[3], 3), (&[3], 4), (&[1], 3), (&[2], 4)] {
        let zones = [1, 2, to].map(|id| id.to_string()).to_vec();
        let order = Order::SetZones(SetZonesRequest { zones, ..Default::default() });
        hit.extend(
            bear(&mut cluster, victims, &steps, order, |map| holders(map) == [1, 2, to]).await,
        );
    }
    assert_eq!(hit, steps.into_iter().collect());
    finish(&cluster, work).await;
}

fn crashes_at(cluster: &mut Cluster, id: u64, step: &str) {
    arm(cluster, id, step);
    cluster.start_node(id);
    let exit = block_in_place(|| cluster.wait_exit_within(id, TIMEOUT));
    assert_eq!(exit, CRASHED, "at {step}: {}", cluster.log(id));
}

async fn joins_with_crashes(cluster: &mut Cluster, id: u64) {
    for step in ["NodeAdmitted", "NodeJoined", "StorageOpened", "MapStored", "ReplicaCreated"] {
        crashes_at(cluster, id, step);
    }
    cluster.start_all().await;
    is_whole(cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg(feature = "full")]
async fn nodes_begin_anew_and_join_after_a_crash_at_each_step() {
    let mut cluster = Cluster::prepare(ClusterOptions::of(3, 4, &["--repair-after=2s"]));
    use_seeded(&mut cluster);
    cluster.start_all().await;
    fill(&cluster.client(), "before", KEYS).await;
    cluster.kill(3);
    let data = cluster.node(3).data.clone();
    fs::remove_file(data.join("MARK")).expect("its storage fails without it");
    while data.join("IDENTITY").exists() {
        crashes_at(&mut cluster, 3, "PartSetAside");
    }
    assert_eq!(fs::read_dir(data.join("aside")).expect("it was set aside").count(), 1);
    joins_with_crashes(&mut cluster, 3).await;
    let new = cluster.add_node();
    use_seeded(&mut cluster);
    joins_with_crashes(&mut cluster, new).await;
}
