//! `kvbench etcd`: one etcd client against Quorate's etcd listeners and against etcd.

use std::time::Instant;

use quorate_proto::etcdserverpb::RangeRequest;

use super::args::EtcdApiArgs;
use super::cluster::{ClusterSetup, NODES, StoreKind};
use super::error::KvbenchError;
use super::quantities::{self, Quantity, Round, Row};
use super::store::{Etcd, OperationError};
use super::table::{VALUE_SIZE, failover};
use super::testbed::{ClientKind, Testbed};
use super::trial::{PAGE_KEYS, TrialConfig, Workload};
use super::watch;

/// The number of clients that write the keys in bundles.
const FILLERS: u32 = 8;

/// Runs all rounds.
///
/// # Errors
/// A server exits, or a list or watch is incomplete.
pub(super) async fn run(
    args: &EtcdApiArgs,
    setup: &ClusterSetup,
) -> Result<Vec<Row>, KvbenchError> {
    let mut rounds = Vec::new();
    for number in 0..args.rounds {
        let (mut ours, mut theirs) = (Round::new(), Round::new());
        let mut order = [(StoreKind::QuorateEtcd, &mut ours), (StoreKind::Etcd, &mut theirs)];
        order.rotate_left(number as usize % 2);
        for (kind, figures) in order {
            *figures = Box::pin(measure(kind, args, setup)).await?;
        }
        let compared = ours.iter().zip(&theirs).flat_map(|(ours, theirs)| {
            quantities::compare(ours.name(), &ours.named("quorate"), &theirs.named("etcd"))
        });
        rounds.push(compared.collect());
    }
    Ok(quantities::rows(&rounds))
}

async fn measure(
    kind: StoreKind,
    args: &EtcdApiArgs,
    setup: &ClusterSetup,
) -> Result<Round, KvbenchError> {
    let failed = |OperationError(why)| KvbenchError::Trial { trial: kind.name().into(), why };
    let mut testbed = Testbed::start(kind.name(), kind, setup, 1).await?;
    let config = TrialConfig {
        keys: args.keys,
        value_size: VALUE_SIZE,
        warm_up: args.duration / 3,
        duration: args.duration,
        ..TrialConfig::default()
    };
    testbed.measure(ClientKind::Bare, Workload::Fill, FILLERS, &config).await?;
    let listed = list(testbed.etcd_client(), &config).await.map_err(failed)?;
    let mut figures = vec![Quantity::of_job("keys listed per second", listed)];
    for (name, workload) in
        [("puts", Workload::Put), ("gets", Workload::Get), ("conditional updates", Workload::Swap)]
    {
        let result = testbed.measure(ClientKind::Bare, workload, args.clients, &config).await?;
        figures.push(Quantity::of_load(
            format!("{name} per second"),
            result.per_second,
            result.failed,
        ));
    }
    figures.extend(watch::latency(kind, &testbed.cluster, args.duration).await.map_err(failed)?);
    let outage = failover::median(&mut testbed, args.kills).await?;
    figures.push(Quantity::new("write outage, ms", outage.as_secs_f64() * 1e3));
    Ok(figures)
}

/// Lists all keys from each node in turn, and returns the keys per second.
async fn list(mut client: Etcd, config: &TrialConfig) -> Result<f64, OperationError> {
    let (key, range_end) = (config.key(0), config.key(config.keys));
    let all = RangeRequest { key, range_end, limit: PAGE_KEYS as i64, ..RangeRequest::default() };
    let started = Instant::now();
    for _ in 0..NODES {
        let listed = client.list(all.clone()).await?;
        if listed != config.keys {
            return Err(OperationError(format!("a list has {listed} of {} keys", config.keys)));
        }
    }
    Ok((config.keys * NODES as u64) as f64 / started.elapsed().as_secs_f64())
}
