//! A large keyspace under full load, in which a follower restarts.

#![cfg(feature = "full")]

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{CompactionRequest, PutRequest};
use quorate_proto::v1::ReplicaStatus;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::wait::try_until;
use quorate_tests::{Cluster, Exit, slots, until_async};
use tonic::transport::Channel;

use super::{KEYSPACE, connect, leader, prepare, revision, start_prepared};

const VALUE_BYTES: usize = 4 << 10;
const CLIENTS: usize = 64;
/// A put that takes longer counts as a stall.
const LONGEST_PUT: Duration = Duration::from_secs(5);

struct Scale {
    keys: u64,
    /// How long the keys are overwritten. There is a compaction after each half.
    duration: Duration,
    memory_mib: u64,
}

impl Scale {
    /// `QUORATE_SCALE=full` selects 2 GiB of values and the largest default for `--memory`.
    fn from_env() -> Scale {
        let is_full = std::env::var("QUORATE_SCALE").is_ok_and(|scale| scale == "full");
        let (keys, seconds, memory_mib) =
            if is_full { (500_000, 600, 2048) } else { (50_000, 60, 512) };
        let number = |name, default: u64| {
            std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
        };
        let duration = Duration::from_secs(number("QUORATE_SCALE_SECONDS", seconds));
        Scale { keys: number("QUORATE_SCALE_KEYS", keys), duration, memory_mib }
    }

    /// The budget and the overhead that the manual allows for two peers and these keys.
    fn allowance_mib(&self) -> u64 {
        self.memory_mib + 100 + 2 * 8 + (20 * self.keys).div_ceil(1_000_000)
    }
}

/// What the clients have done.
#[derive(Default)]
struct Load {
    begun: AtomicU64,
    longest_ms: AtomicU64,
    revision: AtomicI64,
    stop: AtomicBool,
}

impl Load {
    /// Puts incompressible values without retries, until `puts` have begun or it is stopped.
    async fn run(&self, nodes: &[Channel], keys: u64, puts: u64) {
        let clients = nodes.iter().cycle().take(CLIENTS).map(|node| async move {
            let mut kv = KvClient::new(node.clone());
            let mut value: Vec<u8> = (0..VALUE_BYTES).map(|_| rand::random()).collect();
            while !self.stop.load(Relaxed) && self.begun.load(Relaxed) < puts {
                let number = self.begun.fetch_add(1, Relaxed);
                // The first round writes every key.
                let key = if number < keys { number } else { rand::random_range(0..keys) };
                value[..8].copy_from_slice(&number.to_le_bytes());
                let put = PutRequest {
                    key: format!("/registry/pods/{key:08}").into(),
                    value: Bytes::copy_from_slice(&value),
                    ..PutRequest::default()
                };
                let started = Instant::now();
                let response = tokio::time::timeout(LONGEST_PUT, kv.put(put)).await;
                let response = response.expect("no put stalls").expect("no put fails");
                self.longest_ms.fetch_max(started.elapsed().as_millis() as u64, Relaxed);
                self.revision.fetch_max(revision(response.into_inner().header), Relaxed);
            }
        });
        futures::future::join_all(clients).await;
    }
}

async fn replica(cluster: &Cluster, id: u64, shard: u64) -> Option<ReplicaStatus> {
    cluster.status(id).await?.replicas.into_iter().find(|replica| replica.shard == shard)
}

pub(super) fn peak_mib(cluster: &Cluster, id: u64) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(id))).expect("a status");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") >> 10
}

/// Restarts `follower` once `leader` has dropped its entries from memory, and returns how long it
/// then took to catch up, or `None` if it had not by `end`.
async fn restart(
    cluster: &mut Cluster,
    (leader, follower): (u64, u64),
    shard: u64,
    end: Instant,
) -> Option<Duration> {
    assert_eq!(cluster.kill(follower), Exit::Signal(9));
    let had = replica(cluster, leader, shard).await.expect("the leader answers").last;
    until_async("the follower is behind the log in memory", TIMEOUT, || async {
        (replica(cluster, leader, shard).await?.log_base > had).then_some(())
    })
    .await;
    let started = Instant::now();
    cluster.start_node(follower);
    let cluster = &*cluster;
    try_until(end.saturating_duration_since(started), || async move {
        // Requests for the status would otherwise take a share of the CPUs.
        tokio::time::sleep(Duration::from_millis(250)).await;
        let commit = replica(cluster, leader, shard).await?.commit;
        let applied = replica(cluster, follower, shard).await?.applied;
        (applied + 4 * CLIENTS as u64 >= commit).then(|| started.elapsed())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_follower_of_a_large_keyspace_catches_up_under_full_load() {
    slots::run_alone();
    let scale = Scale::from_env();
    let memory = format!("{}MiB", scale.memory_mib);
    let mut cluster = start_prepared(prepare(3, &["--memory", &memory])).await;
    cluster.settle().await.expect("the leaders are placed");
    let map = cluster.newest_map().await.expect("the map");
    let shard = map.shards_in(map.keyspace_named(KEYSPACE).expect("the keyspace").id)[0].id;
    let connect_all = |ids: &[u64]| ids.iter().map(|id| connect(&cluster, *id)).collect::<Vec<_>>();

    let (load, started) = (Load::default(), Instant::now());
    load.run(&connect_all(&cluster.ids()), scale.keys, scale.keys).await;
    eprintln!("filled {} keys in {:.0?}", scale.keys, started.elapsed());

    let leader = leader(&cluster).await;
    let follower = leader % 3 + 1;
    let staying = [leader, follower % 3 + 1];
    let nodes = connect_all(&staying);
    let (started, filled) = (Instant::now(), load.begun.load(Relaxed));
    let compactions = async {
        let mut kv = KvClient::new(nodes[0].clone());
        for _ in 0..2 {
            tokio::time::sleep(scale.duration / 2).await;
            // The limit on the history's size may already have compacted an older revision.
            let revision = load.revision.load(Relaxed);
            kv.compact(CompactionRequest { revision, physical: false }).await.expect("compacted");
        }
        // The load also sees the work that follows the last one.
        tokio::time::sleep(scale.duration / 20).await;
        load.stop.store(true, Relaxed);
    };
    let restarts = async {
        tokio::time::sleep(scale.duration / 6).await;
        let peak = peak_mib(&cluster, follower);
        (peak, restart(&mut cluster, (leader, follower), shard, started + scale.duration).await)
    };
    let ((), (), (first_peak, caught_up)) =
        tokio::join!(load.run(&nodes, scale.keys, u64::MAX), compactions, restarts);

    let rate = (load.begun.load(Relaxed) - filled) as f64 / started.elapsed().as_secs_f64();
    let peaks = [first_peak].into_iter();
    let peaks: Vec<_> = peaks.chain((1..=3).map(|id| peak_mib(&cluster, id))).collect();
    let appends = cluster.metric(leader, "quorate_backlog_appends_total");
    let snapshots = cluster.metric(follower, "quorate_snapshots_installed_total");
    eprintln!(
        "{rate:.0} puts/s, the longest {} ms; caught up after {caught_up:.1?}, with {appends} \
         appends from the backlog and {snapshots} snapshots; peaks of {peaks:?} MiB, {} allowed",
        load.longest_ms.load(Relaxed),
        scale.allowance_mib()
    );
    assert!(caught_up.is_some(), "the follower did not catch up while the load ran");
    assert!(appends > 0.0 && snapshots == 0.0, "a restart needs only the backlog");
    assert!(peaks.iter().all(|peak| *peak <= scale.allowance_mib()), "{peaks:?} MiB");
    cluster.wait_converged().await;
    until_async("the backlog is removed", TIMEOUT, || async {
        (cluster.metric(leader, "quorate_backlog_bytes") == 0.0).then_some(())
    })
    .await;
}
