//! Large clusters. CI runs these tests alone, because they starve others.

#![cfg(feature = "full")]

use std::fs;
use std::time::{Duration, Instant};

use quorate_checker::Verdict;
use quorate_harness::faults::FaultKind;
use quorate_harness::run::Plan;
use quorate_harness::workload::Workload;
use quorate_proto::v1::MemberState;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::named::mixed_value;
use quorate_tests::runs::expect_verdict;
use quorate_tests::{Cluster, ClusterOptions, seed, slots, until_async};

use super::gossip::{all_see, are_alive, is};

const KEYS: u32 = 50;
/// The time over which idle cost is measured.
const WINDOW: Duration = Duration::from_secs(10);
/// The unit of CPU time in `/proc`.
const TICK_MS: f64 = 10.0;

/// Starts all nodes, and returns how long it takes until each is ready and connected to all others.
async fn start(cluster: &mut Cluster) -> Duration {
    let (started, size) = (Instant::now(), cluster.ids().len());
    cluster.start_missing();
    let cluster = &*cluster;
    // From the end, so that polling does not slow the meta group.
    for id in cluster.ids().into_iter().rev() {
        until_async(&format!("n{id} is ready and connected"), 3 * TIMEOUT, || async {
            let status = cluster.status(id).await?;
            let connected = status.peers.iter().filter(|peer| peer.connected).count();
            (status.ready && connected == size - 1).then_some(())
        })
        .await;
    }
    all_see(cluster, "all alive", |it| it.len() == size && are_alive(it)).await;
    cluster.wait_ready().await;
    started.elapsed()
}

async fn write(cluster: &Cluster, through: u64, version: u32) {
    let client = cluster.client_of(&[through]);
    for key in 0..KEYS {
        client.put(format!("key-{key}"), mixed_value(key, version)).await.expect("a write");
    }
}

async fn check(cluster: &Cluster, through: u64, version: u32) {
    let client = cluster.client_of(&[through]);
    for key in 0..KEYS {
        let got = client.get(format!("key-{key}")).await.expect("a read");
        assert!(got.value == mixed_value(key, version), "key {key} is not at version {version}");
    }
}

fn mean(cluster: &Cluster, of_process: fn(u32) -> f64) -> f64 {
    let ids = cluster.ids();
    ids.iter().map(|id| of_process(cluster.pid(*id))).sum::<f64>() / ids.len() as f64
}

fn cpu_ms(pid: u32) -> f64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the node runs");
    let (_, fields) = stat.rsplit_once(')').expect("a name");
    let user_and_system = fields.split_whitespace().skip(11).take(2);
    user_and_system.map(|ticks| ticks.parse::<f64>().expect("a number") * TICK_MS).sum()
}

fn sockets(pid: u32) -> f64 {
    let files = fs::read_dir(format!("/proc/{pid}/fd")).expect("the node runs");
    let targets = files.flatten().filter_map(|file| fs::read_link(file.path()).ok());
    targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count() as f64
}

/// `QUORATE_NODES` overrides the size, and `QUORATE_NODE_FLAGS` adds flags.
#[tokio::test(flavor = "multi_thread")]
async fn many_nodes_form_one_cluster() {
    slots::run_alone();
    let size = std::env::var("QUORATE_NODES").map_or(50, |it| it.parse().expect("a number"));
    let flags = std::env::var("QUORATE_NODE_FLAGS").unwrap_or_default();
    let flags: Vec<_> = flags.split_whitespace().collect();
    let mut cluster = Cluster::prepare(ClusterOptions::of(size, 8, &flags));
    println!("{size} nodes formed a cluster in {:.1?}", start(&mut cluster).await);
    for phase in ["settling", "idle"] {
        let (since, before) = (Instant::now(), mean(&cluster, cpu_ms));
        tokio::time::sleep(WINDOW).await;
        let cpu = (mean(&cluster, cpu_ms) - before) / since.elapsed().as_secs_f64();
        let sockets = mean(&cluster, sockets);
        println!("{phase}: {cpu:.1} ms/s of CPU and {sockets:.0} sockets per node");
        // A control link in each direction, and others only to a few nodes.
        assert!(sockets < 2.5 * size as f64 + 30.0);
    }
    write(&cluster, size, 1).await;
    check(&cluster, 1, 1).await;

    cluster.kill_all();
    println!("all were killed, and came back in {:.1?}", start(&mut cluster).await);
    check(&cluster, size, 1).await;
    write(&cluster, 1, 2).await;

    let leader = cluster.leader(1).await;
    cluster.kill(leader);
    let killed = Instant::now();
    all_see(&cluster, "the node down", is(leader, MemberState::Down)).await;
    println!("a killed leader was down everywhere after {:.1?}", killed.elapsed());
    check(&cluster, leader % size + 1, 2).await;
    for id in cluster.ids() {
        assert!(!cluster.log(id).contains("has not proved"), "n{id} doubts a peer's secret");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn many_nodes_survive_partitions_and_membership_faults() {
    slots::run_alone();
    use FaultKind::{
        Add, PartitionHalves, PartitionLeader, PartitionOneWay, Remove, Replace, Rollback,
    };
    let faults =
        vec![PartitionHalves, PartitionLeader, PartitionOneWay, Add, Remove, Replace, Rollback];
    let plan = Plan::new(Workload::Register, faults, seed());
    let plan = Plan { time: Duration::ZERO, nodes: 12, shards: 8, ..plan };
    println!("{}", expect_verdict(&plan, Verdict::Valid).await);
}
