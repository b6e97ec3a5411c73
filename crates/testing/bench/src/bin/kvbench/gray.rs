//! `kvbench gray`: failed requests and latency while one link is cut or one disk is slow.

use std::time::Duration;

use bytes::Bytes;
use quorate_harness::links::Link;
use quorate_loadgen::ValueGenerator;
use quorate_proto::{etcdserverpb as etcd, v1};
use serde::Serialize;
use tonic::transport::Channel;

use crate::args::{GrayArgs, GrayFault, name_of};
use crate::cluster::{Cluster, ClusterSetup, NODES, StoreKind};
use crate::error::KvbenchError;
use crate::load::{Failure, millis};
use crate::quantities::markdown;
use crate::samples::{CONNECTIONS, Failed, Sample, failures, latency, offer, within};
use crate::testbed::connect;
use crate::trial::Servers;

const DEADLINE: Duration = Duration::from_secs(2);
const WARM_UP: Duration = Duration::from_secs(2);
const SLOW_SYNC: Duration = Duration::from_millis(1_500);
const KEYS: u32 = 100;
const VALUE_BYTES: usize = 1024;

/// How long after the start of a fault failures begin to count.
const FAILURES_FROM: Duration = Duration::from_secs(10);

/// The same for latencies.
const LATENCIES_FROM: Duration = Duration::from_secs(3);

const STORES: [(StoreKind, &str); 3] = [
    (StoreKind::Quorate, "native API"),
    (StoreKind::QuorateEtcd, "etcd API"),
    (StoreKind::Etcd, "etcd"),
];

/// The results of one store under one fault.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    fault: String,
    store: &'static str,
    /// Whether a failed request fails the benchmark.
    is_gated: bool,
    requests: usize,
    failed: usize,
    /// When the last request that failed was due, including the first seconds of the fault.
    last_failure_seconds: Option<f64>,
    normal_p99_ms: f64,
    p99_ms: f64,
}

/// Measures each fault on a new cluster of each store.
///
/// # Errors
/// A server exits, or a fault has no effect.
pub(super) async fn run(args: &GrayArgs, setup: &ClusterSetup) -> Result<Vec<Row>, KvbenchError> {
    let mut rows = Vec::new();
    for fault in &args.only {
        for store in STORES.into_iter().filter(|it| it.0 != StoreKind::Etcd || setup.etcd.is_some())
        {
            let trial = format!("{}: {}", name_of(fault), store.1);
            eprintln!("{trial}");
            let row = Box::pin(measure(args, setup, *fault, store)).await;
            rows.push(row.map_err(|why| KvbenchError::Trial { trial, why: why.to_string() })?);
        }
    }
    Ok(rows)
}

async fn measure(
    args: &GrayArgs,
    setup: &ClusterSetup,
    fault: GrayFault,
    (kind, store): (StoreKind, &'static str),
) -> Result<Row, Failure> {
    let slow_disks = matches!(fault, GrayFault::LeaderDisk | GrayFault::FollowerDisk);
    let setup = ClusterSetup { namespaces: true, slow_disks, ..setup.clone() };
    let mut cluster = Cluster::start(kind, &setup).await?;
    if kind == StoreKind::Quorate {
        cluster.wait_balanced().await?;
    }
    let channels = connect(&cluster.endpoints(), CONNECTIONS).await?;
    let send = |number: usize| request(kind, channels[number % channels.len()].clone(), number);
    let rate = f64::from(args.rate);
    let normal = offer(rate, WARM_UP + args.duration / 2, send).await?;

    let leader = cluster.leader().await?;
    inject(&mut cluster, fault, leader);
    let mut samples = offer(rate, FAILURES_FROM + args.duration, send).await?;
    cluster.check_alive()?;
    if !cluster.faults().had_effect() {
        return Err("the fault dropped no packet and delayed no sync".into());
    }
    samples.retain(|it| fault != GrayFault::Loss || it.number % NODES != leader);
    let last_failure = samples.iter().filter(|it| it.failed.is_some()).map(|it| it.due).max();
    Ok(Row {
        fault: name_of(&fault),
        store,
        is_gated: kind != StoreKind::Etcd && fault != GrayFault::Loss,
        requests: from(FAILURES_FROM, &samples).count(),
        failed: failures("failed", from(FAILURES_FROM, &samples)),
        last_failure_seconds: last_failure.map(|it| it.as_secs_f64()),
        normal_p99_ms: millis(latency(from(WARM_UP, &normal)).p99),
        p99_ms: millis(latency(from(LATENCIES_FROM, &samples)).p99),
    })
}

fn from(start: Duration, samples: &[Sample]) -> impl Iterator<Item = &Sample> {
    samples.iter().filter(move |it| it.due >= start)
}

fn inject(cluster: &mut Cluster, fault: GrayFault, leader: usize) {
    let (faults, [follower, third]) = (cluster.faults(), [1, 2].map(|it| (leader + it) % NODES));
    let links = [(leader, follower), (follower, leader), (leader, third), (third, leader)];
    match fault {
        GrayFault::Link => faults.set_links(&links[..2], Link::Blackhole),
        GrayFault::OneWay => faults.set_links(&links[..1], Link::Blackhole),
        GrayFault::LeaderDisk => faults.delay_syncs(leader, SLOW_SYNC),
        GrayFault::FollowerDisk => faults.delay_syncs(follower, SLOW_SYNC),
        GrayFault::Loss => faults.set_links(&links, Link::Lossy { percent: 10 }),
    }
}

/// Sends a put or a linearizable get, which alternate.
async fn request(kind: StoreKind, node: Channel, number: usize) -> Result<(), Failed> {
    let key = Bytes::from(format!("gray/{}", rand::random_range(0..KEYS)));
    let value = || Bytes::from(ValueGenerator::new(rand::random(), 0, VALUE_BYTES).next_value());
    match (kind, number.is_multiple_of(2)) {
        (StoreKind::Quorate, true) => {
            let put = v1::PutRequest { key, value: value(), ..Default::default() };
            v1::kv_client::KvClient::new(node).put(within(DEADLINE, put)).await?;
        }
        (StoreKind::Quorate, false) => {
            let get = v1::GetRequest { key, ..Default::default() };
            v1::kv_client::KvClient::new(node).get(within(DEADLINE, get)).await?;
        }
        (_, true) => {
            let put = etcd::PutRequest { key, value: value(), ..Default::default() };
            etcd::kv_client::KvClient::new(node).put(within(DEADLINE, put)).await?;
        }
        (_, false) => {
            let range = etcd::RangeRequest { key, ..Default::default() };
            etcd::kv_client::KvClient::new(node).range(within(DEADLINE, range)).await?;
        }
    }
    Ok(())
}

/// Describes the gates that the results miss.
pub(super) fn missed_gates(rows: &[Row]) -> Vec<String> {
    let describe = |Row { fault, store, failed, requests, .. }: &Row| {
        format!("{fault}: {failed} of {requests} requests failed through the {store}")
    };
    let missed = rows.iter().filter(|it| it.is_gated && (it.failed > 0 || it.requests == 0));
    missed.map(describe).collect()
}

pub(super) fn table(rows: &[Row]) -> String {
    let header = [
        "Fault",
        "Failed from 10 s",
        "Last failure, s",
        "Normal p99, ms",
        "p99 from 3 s, ms",
        "Ratio",
    ];
    let cells = |it: &Row| {
        let percent = 100.0 * it.failed as f64 / it.requests as f64;
        [
            format!("{}, {}", it.fault, it.store),
            format!("{} of {} ({percent:.1}%)", it.failed, it.requests),
            it.last_failure_seconds.map(|at| format!("{at:.1}")).unwrap_or_default(),
            format!("{:.1}", it.normal_p99_ms),
            format!("{:.1}", it.p99_ms),
            format!("{:.1}", it.p99_ms / it.normal_p99_ms),
        ]
    };
    markdown(header, rows.iter().map(cells))
}
