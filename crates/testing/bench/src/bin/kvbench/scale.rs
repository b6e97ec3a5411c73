//! `kvbench scale`: throughput by number of nodes, each with the same CPU quota.

mod report;
mod rest;

use std::collections::BTreeSet;
use std::time::Instant;

use quorate_client::{Client, ClientConfig};

use self::report::{Growth, Sample, ScaleReport, Size};
use super::args::ScaleArgs;
use super::cluster::{ClusterSetup, NODES, StoreKind};
use super::error::KvbenchError;
use super::quota::Quota;
use super::rounds::LOAD_CLIENTS;
use super::testbed::{ClientKind, Testbed};
use super::trial::{TrialConfig, Workload};

/// The parameters of all clusters.
struct Bench<'a> {
    args: &'a ScaleArgs,
    setup: &'a ClusterSetup,
    quota: Quota,
    config: TrialConfig,
}

/// Runs all rounds, printing progress to standard error.
///
/// # Errors
/// A node does not start, a cgroup cannot be created, or a trial fails.
pub(super) async fn run(
    args: &ScaleArgs,
    setup: &ClusterSetup,
    quota: Quota,
) -> Result<ScaleReport, KvbenchError> {
    let sizes = |kind, nodes: &[u32]| -> Vec<Size> {
        let sorted: BTreeSet<u32> = nodes.iter().copied().collect();
        sorted.into_iter().map(|nodes| Size { kind, nodes }).collect()
    };
    let grown = sizes(StoreKind::Quorate, &args.nodes);
    let etcd = sizes(StoreKind::Etcd, if setup.etcd.is_some() { &args.etcd_nodes } else { &[] });
    let config = TrialConfig {
        keys: args.keys,
        value_size: args.value_size as usize,
        warm_up: args.warm_up,
        duration: args.duration,
        ..TrialConfig::default()
    };
    let (bench, mut samples) = (Bench { args, setup, quota, config }, Vec::new());
    for round in 1..=args.rounds {
        eprintln!("round {round} of {}", args.rounds);
        let mut testbed =
            bench.found(Size { kind: StoreKind::Quorate, nodes: NODES as u32 }).await?;
        for size in &grown {
            let growth = bench.grow(&mut testbed, *size).await?;
            samples.extend(bench.measure(&mut testbed, *size, Some(growth)).await?);
        }
        drop(testbed);
        for size in &etcd {
            samples.extend(bench.measure(&mut bench.found(*size).await?, *size, None).await?);
        }
    }
    Ok(ScaleReport::new(&[grown, etcd].concat(), &samples))
}

impl Bench<'_> {
    /// Starts a cluster, loads the keys and sets the quotas.
    async fn found(&self, size: Size) -> Result<Testbed, KvbenchError> {
        eprintln!("{size}: starting");
        let setup = ClusterSetup { nodes: Some(size.nodes as usize), ..self.setup.clone() };
        let connections = self.args.connections(size.nodes);
        let mut testbed = Testbed::start(&size.to_string(), size.kind, &setup, connections).await?;
        testbed.trial(ClientKind::Native, Workload::Load, LOAD_CLIENTS, &self.config).await?;
        testbed.cluster.limit(self.quota)?;
        Ok(testbed)
    }

    /// Adds the missing nodes under load, and keeps the load on until the cluster is at rest.
    async fn grow(&self, testbed: &mut Testbed, size: Size) -> Result<Growth, KvbenchError> {
        eprintln!("{size}: waiting for the cluster to come to rest");
        let endpoints = testbed.cluster.endpoints();
        let config = ClientConfig::new(&endpoints);
        let client = Client::new(config.map_err(|it| KvbenchError::Usage(it.to_string()))?);
        let clients = endpoints.len() as u32 * self.args.clients_per_node;
        let load = testbed.start_load(Workload::Mixed, clients, &self.config);
        let begun = Instant::now();
        if endpoints.len() < size.nodes as usize {
            testbed.cluster.join(self.setup, size.nodes as usize - endpoints.len()).await?;
            // The new nodes have sized their thread pools without a quota, as the founders did.
            testbed.cluster.limit(self.quota)?;
        }
        let rest = Box::pin(rest::wait(&client, begun, self.args.stable_for)).await;
        let (failed, first_failure) = load.stop().await;
        let map = client.map().await;
        let map =
            map.map_err(|it| KvbenchError::Trial { trial: size.to_string(), why: it.to_string() })?;
        let growth = Growth {
            shards: map.shards.len(),
            rest_seconds: rest.map(|time| time.as_secs_f64()),
            failed_before_rest: failed,
        };
        let state = match growth.rest_seconds {
            Some(seconds) => format!("at rest after {seconds:.0} s"),
            None => "not at rest".to_owned(),
        };
        let first = first_failure.map(|first| format!(", the first: {first}")).unwrap_or_default();
        eprintln!("{size}: {state}, {} shards, {failed} errors{first}", growth.shards);
        testbed.reconnect(&size.to_string(), self.args.connections(size.nodes)).await?;
        Ok(growth)
    }

    async fn measure(
        &self,
        testbed: &mut Testbed,
        size: Size,
        growth: Option<Growth>,
    ) -> Result<Vec<Sample>, KvbenchError> {
        const REQUESTS: &str = "quorate_requests_total";
        let metric = match size.kind {
            StoreKind::Etcd => "etcd_server_leader_changes_seen_total",
            _ => "quorate_leader_changes_total",
        };
        let (clients, mut samples) = (size.nodes * self.args.clients_per_node, Vec::new());
        // Gets come first, because puts leave work behind.
        for workload in [Workload::Get, Workload::Put] {
            let changes = testbed.cluster.total(metric).await?;
            let requests = testbed.cluster.each(REQUESTS).await?;
            let result =
                testbed.measure(ClientKind::Native, workload, clients, &self.config).await?;
            let changes = (testbed.cluster.total(metric).await? - changes) as u64;
            let busiest = busiest_to_mean(&requests, &testbed.cluster.each(REQUESTS).await?);
            samples.push(Sample::new((size, workload), result, changes, busiest, growth));
        }
        Ok(samples)
    }
}

/// Returns the largest increase of the nodes' counters, relative to the mean increase.
fn busiest_to_mean(before: &[Option<f64>], after: &[Option<f64>]) -> Option<f64> {
    let increases = || after.iter().zip(before).map(|(a, b)| a.unwrap_or(0.0) - b.unwrap_or(0.0));
    let mean = increases().sum::<f64>() / after.len() as f64;
    (mean > 0.0).then(|| increases().fold(0.0, f64::max) / mean)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_without_requests_lowers_the_mean() {
        let (before, after) = ([Some(100.0), None, None], [Some(110.0), Some(20.0), None]);
        assert_eq!(busiest_to_mean(&before, &after), Some(2.0));
        assert_eq!(busiest_to_mean(&[None; 3], &[None; 3]), None);
    }
}
