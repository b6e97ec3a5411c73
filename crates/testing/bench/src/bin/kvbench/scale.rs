//! `kvbench scale`: throughput by number of nodes, each with the same CPU quota.

mod report;

use std::collections::BTreeSet;

use self::report::{Sample, ScaleReport, Size};
use super::args::ScaleArgs;
use super::cluster::{ClusterSetup, StoreKind};
use super::error::KvbenchError;
use super::quota::Quota;
use super::rounds::LOAD_CLIENTS;
use super::testbed::{ClientKind, Testbed};
use super::trial::{TrialConfig, Workload};

/// Runs all rounds, printing progress to standard error.
///
/// # Errors
/// A cluster does not start, a cgroup cannot be created, or a trial fails.
pub(super) async fn run(
    args: &ScaleArgs,
    setup: &ClusterSetup,
    quota: Quota,
) -> Result<ScaleReport, KvbenchError> {
    let sizes = |kind, nodes: &[u32]| {
        let sorted: BTreeSet<u32> = nodes.iter().copied().collect();
        sorted.into_iter().map(move |nodes| Size { kind, nodes })
    };
    let etcd = sizes(StoreKind::Etcd, &args.etcd_nodes).filter(|_| setup.etcd.is_some());
    let sizes: Vec<Size> = sizes(StoreKind::Quorate, &args.nodes).chain(etcd).collect();
    let (mut order, mut samples) = (sizes.clone(), Vec::new());
    for round in 1..=args.rounds {
        for size in &order {
            eprintln!("round {round} of {}: {size}: starting", args.rounds);
            samples.extend(measure(*size, args, setup, quota).await?);
        }
        // Cancels out drift in the machine's speed.
        order.reverse();
    }
    Ok(ScaleReport::new(&sizes, &samples))
}

async fn measure(
    size: Size,
    args: &ScaleArgs,
    setup: &ClusterSetup,
    quota: Quota,
) -> Result<Vec<Sample>, KvbenchError> {
    let Size { kind, nodes } = size;
    let (shards, clients) = (nodes * args.shards_per_node, nodes * args.clients_per_node);
    let setup = ClusterSetup { nodes: Some(nodes as usize), shards, ..setup.clone() };
    let config = TrialConfig {
        keys: args.keys,
        value_size: args.value_size as usize,
        warm_up: args.warm_up,
        duration: args.duration,
        ..TrialConfig::default()
    };
    let mut testbed =
        Testbed::start(&size.to_string(), kind, &setup, args.connections(nodes)).await?;
    testbed.trial(ClientKind::Native, Workload::Load, LOAD_CLIENTS, &config).await?;
    if kind == StoreKind::Quorate {
        testbed.cluster.wait_balanced().await?;
    }
    let metric = match kind {
        StoreKind::Etcd => "etcd_server_leader_changes_seen_total",
        _ => "quorate_leader_changes_total",
    };
    let mut changes = testbed.cluster.total(metric).await?;
    testbed.cluster.limit(quota)?;
    let mut samples = Vec::new();
    // Gets come first, because puts leave work behind.
    for workload in [Workload::Get, Workload::Put] {
        let result = testbed.measure(ClientKind::Native, workload, clients, &config).await?;
        let before = std::mem::replace(&mut changes, testbed.cluster.total(metric).await?);
        samples.push(Sample::new(size, workload, result, (changes - before) as u64));
    }
    Ok(samples)
}
