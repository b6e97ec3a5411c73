//! The lab tests of MIT 6.5840, ported to real processes under their original names: 4A (replicated
//! state machine), 4B and 4C (key-value store with snapshots), and 5A to 5C (sharding). Their
//! histories go through the full checker.
//!
//! Where the labs drop and reorder packets, these tests vary link delays and reset connections.

#![cfg(feature = "full")]

mod kvraft;
mod rsm;
mod shard_moves;
mod shards;

use std::path::Path;
use std::time::Duration;

use quorate_checker::{Header, Options, Verdict, check};
use quorate_harness::links::{CLIENTS, Link};
use quorate_harness::workers::{LoadConfig, Recorded, Workers};
use quorate_harness::workload::Workload;
use quorate_tests::cluster::TIMEOUT;
use quorate_tests::{Cluster, ClusterOptions, Network, until_async};

/// The servers of most labs.
const SERVERS: u64 = 5;

async fn start(servers: u64, shards: u32) -> Cluster {
    // The least memory makes snapshots frequent.
    let arguments = vec!["--memory=128MiB".to_owned(), format!("--replicas={}", replicas(servers))];
    Cluster::start(ClusterOptions { nodes: servers, shards, network: Network::Proxies, arguments })
        .await
}

/// Every server has a replica of everything, as in the labs.
fn replicas(servers: u64) -> u64 {
    servers.min(7)
}

/// Clients of a lab at work, whose history is checked at the end.
fn clients(cluster: &Cluster, count: u64, seed: u64) -> Workers {
    let endpoints = cluster.ids().into_iter().map(|id| cluster.linked_endpoint(id)).collect();
    let load = LoadConfig { processes: count, ..LoadConfig::new(Workload::Register, seed) };
    let history = cluster.directory().join(format!("history-{seed}"));
    Workers::start(endpoints, load, &Header::new("lab"), &history).expect("it can be written")
}

/// Waits until clients were answered some more.
async fn answered(work: &Workers, more: u64) {
    assert!(work.wait_for_responses(more).await, "clients are not answered any more");
}

/// What the clients saw can be true, and all replicas are equal.
async fn check_all(cluster: &Cluster, work: Workers) {
    let Recorded { history, violations } = work.finish().await.expect("the history can be read");
    let report = check(&history, &Options::default());
    assert_eq!((report.verdict, &violations[..]), (Verdict::Valid, &[][..]), "{report}");
    cluster.wait_converged().await;
}

/// What the links of an unreliable network do; besides they are [reset](reset).
const UNRELIABLE: Link = Link::Slow {
    delay: Duration::ZERO,
    jitter: Duration::from_millis(27),
    bytes_per_second: 16 << 20,
};

/// Sets every link, also those of clients.
fn set_all(cluster: &Cluster, link: Link) {
    let ids = cluster.ids();
    let from_all = |to: &u64| {
        let from = ids.iter().chain([&CLIENTS]).filter(|from| *from != to);
        from.map(|from| (*from, *to)).collect::<Vec<_>>()
    };
    let links: Vec<(u64, u64)> = ids.iter().flat_map(from_all).collect();
    cluster.links().set_all(&links, link);
}

/// Resets every connection: what was on its way is lost.
async fn reset(cluster: &Cluster) {
    let before = cluster.links().fault_hits();
    set_all(cluster, Link::Cut);
    until_async("a connection is reset", TIMEOUT, || async {
        (cluster.links().fault_hits() > before).then_some(())
    })
    .await;
}

/// Cuts these nodes off from all others, and from clients if `clients`. The other links are as
/// given.
fn partition(cluster: &Cluster, nodes: &[u64], clients: bool, others: Link) {
    set_all(cluster, others);
    for one in nodes {
        for other in cluster.ids().iter().filter(|other| !nodes.contains(other)) {
            cluster.links().set(*one, *other, Link::Blackhole);
            cluster.links().set(*other, *one, Link::Blackhole);
        }
        if clients {
            cluster.links().set(CLIENTS, *one, Link::Blackhole);
        }
    }
}

/// The size of the files below a directory.
fn size(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(file) if file.is_dir() => size(&entry.path()),
        Ok(file) => file.len(),
        // It was removed meanwhile.
        Err(_) => 0,
    });
    sizes.sum()
}
