//! `kvbench gray`: failed requests and latency while one link is cut or one node is bad.

use std::time::Duration;

use bytes::Bytes;
use quorate_harness::links::Link;
use quorate_loadgen::ValueGenerator;
use quorate_proto::{etcdserverpb as etcd, v1};
use rustix::process::{Pid, Signal, kill_process};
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
const SLOW_READ: Duration = Duration::from_millis(100);
const FREEZE: Duration = Duration::from_secs(3);
const FREEZE_PERIOD: Duration = Duration::from_secs(11);
const KEYS: usize = 100;
/// The keys under slow reads, which are too many for the requests to warm the caches.
const COLD_KEYS: usize = 20_000;
/// The rate at which those are written first.
const LOAD_RATE: f64 = 2_000.0;
const VALUE_BYTES: usize = 2048;

/// How long after the start of a fault failures begin to count.
const FAILURES_FROM: Duration = Duration::from_secs(10);

/// The same for latencies.
const LATENCIES_FROM: Duration = Duration::from_secs(5);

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
    let slow_disks =
        matches!(fault, GrayFault::LeaderDisk | GrayFault::FollowerDisk | GrayFault::Reads);
    let setup = ClusterSetup { namespaces: true, slow_disks, ..setup.clone() };
    let mut cluster = Cluster::start(kind, &setup).await?;
    if kind == StoreKind::Quorate {
        cluster.wait_balanced().await?;
    }
    let channels = connect(&cluster.endpoints(), CONNECTIONS).await?;
    let node = |number: usize| channels[number % channels.len()].clone();
    let keys = if fault == GrayFault::Reads { COLD_KEYS } else { KEYS };
    // Puts and linearizable gets alternate.
    let send = |number: usize| {
        request(kind, node(number), rand::random_range(0..keys), number.is_multiple_of(2))
    };
    if fault == GrayFault::Reads {
        let time = Duration::from_secs_f64(keys as f64 / LOAD_RATE);
        offer(LOAD_RATE, time, |key| request(kind, node(key), key, true)).await?;
    }
    let rate = f64::from(args.rate);
    let normal = offer(rate, WARM_UP + args.duration / 2, send).await?;
    if fault == GrayFault::Reads {
        empty_caches(&mut cluster, kind).await?;
    }

    let leader = cluster.leader().await?;
    let pid = cluster.process_ids().nth(leader).ok_or("the leader has no process")?;
    inject(&mut cluster, fault, leader, pid)?;
    let (failures_from, latencies_from) = match fault {
        GrayFault::Freeze => (2 * FREEZE_PERIOD, 2 * FREEZE_PERIOD),
        _ => (FAILURES_FROM, LATENCIES_FROM),
    };
    let mut samples = tokio::select! {
        samples = offer(rate, failures_from + args.duration, send) => samples?,
        Err(why) = freeze(pid), if fault == GrayFault::Freeze => return Err(why),
    };
    cluster.check_alive()?;
    let is_counted = !matches!(fault, GrayFault::Narrow | GrayFault::Freeze);
    if is_counted && !cluster.faults().had_effect() {
        return Err("the fault dropped no packet and delayed nothing".into());
    }
    samples.retain(|it| it.number % NODES != leader || leaves_all_serving(fault));
    let last_failure = samples.iter().filter(|it| it.failed.is_some()).map(|it| it.due).max();
    Ok(Row {
        fault: name_of(&fault),
        store,
        is_gated: kind != StoreKind::Etcd,
        requests: from(failures_from, &samples).count(),
        failed: failures("failed", from(failures_from, &samples)),
        last_failure_seconds: last_failure.map(|it| it.as_secs_f64()),
        normal_p99_ms: millis(latency(from(WARM_UP, &normal)).p99),
        p99_ms: millis(latency(from(latencies_from, &samples)).p99),
    })
}

fn from(start: Duration, samples: &[Sample]) -> impl Iterator<Item = &Sample> {
    samples.iter().filter(move |it| it.due >= start)
}

/// Whether the faulty node must serve too, since it can forward requests.
fn leaves_all_serving(fault: GrayFault) -> bool {
    use GrayFault::{FollowerDisk, LeaderDisk, Link, OneWay, Reads};
    matches!(fault, Link | OneWay | LeaderDisk | FollowerDisk | Reads)
}

/// Restarts each node, as if it had more data than memory.
async fn empty_caches(cluster: &mut Cluster, kind: StoreKind) -> Result<(), KvbenchError> {
    for node in 0..NODES {
        cluster.terminate(node);
        cluster.restart(node)?;
        cluster.wait_ready().await?;
    }
    if kind == StoreKind::Quorate { cluster.wait_balanced().await } else { Ok(()) }
}

/// Pauses a process periodically, until this future is dropped or a signal fails.
async fn freeze(pid: u32) -> Result<(), Failure> {
    let pid = Pid::from_raw(i32::try_from(pid)?).ok_or("the process id is 0")?;
    loop {
        kill_process(pid, Signal::STOP)?;
        tokio::time::sleep(FREEZE).await;
        kill_process(pid, Signal::CONT)?;
        tokio::time::sleep(FREEZE_PERIOD.saturating_sub(FREEZE)).await;
    }
}

fn inject(cluster: &mut Cluster, fault: GrayFault, leader: usize, pid: u32) -> Result<(), String> {
    let (faults, [follower, third]) = (cluster.faults(), [1, 2].map(|it| (leader + it) % NODES));
    let links = [(leader, follower), (follower, leader), (leader, third), (third, leader)];
    match fault {
        GrayFault::Link => faults.set_links(&links[..2], Link::Blackhole),
        GrayFault::OneWay => faults.set_links(&links[..1], Link::Blackhole),
        GrayFault::LeaderDisk => faults.delay_syncs(leader, SLOW_SYNC),
        GrayFault::FollowerDisk => faults.delay_syncs(follower, SLOW_SYNC),
        GrayFault::Loss => faults.set_links(&links, Link::Lossy { percent: 10 }),
        GrayFault::Reads => {
            faults.delay_syncs(leader, SLOW_READ);
            faults.delay_reads(leader, SLOW_READ);
        }
        GrayFault::Mtu => faults.set_links(&links, Link::SmallPackets),
        GrayFault::Narrow => faults.limit_bandwidth(leader, 500)?,
        GrayFault::Cpu => faults.limit_cpu(pid, 2)?,
        GrayFault::Freeze => {}
    }
    Ok(())
}

async fn request(kind: StoreKind, node: Channel, key: usize, is_put: bool) -> Result<(), Failed> {
    let key = Bytes::from(format!("gray/{key}"));
    let value = || Bytes::from(ValueGenerator::new(rand::random(), 0, VALUE_BYTES).next_value());
    match (kind, is_put) {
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
        "p99 from 5 s, ms",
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
