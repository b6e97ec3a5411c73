//! The benchmark scenarios. Each starts a fresh cluster for every entrant.

use std::fmt;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use tokio::time::sleep;

use super::failover;
use super::{Entrant, Readings, Scale, errors_of};
use crate::cluster::{ClusterSetup, NODES, StoreKind};
use crate::error::KvbenchError;
use crate::interleave::{self, Mean};
use crate::rounds::LOAD_CLIENTS;
use crate::testbed::{ClientKind, Testbed};
use crate::trial::{Servers as _, TrialConfig, Workload};

/// Scenarios that need a small data set divide the number of keys by this.
const KEY_DIVISOR: u64 = 50;

/// The one-way delay between nodes in the `apart` scenario.
const DELAY: Duration = Duration::from_millis(1);

/// The minimum `--memory`, at which the cache holds about 36,000 rows.
const LITTLE_MEMORY: &str = "128MiB";

/// A group of related measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(in super::super) enum Scenario {
    /// Throughput and latency of every operation
    Speed,
    /// A one-way delay of 1 ms between nodes
    Apart,
    /// Ten times as many keys as the cache holds
    Cache,
    /// Throughput and disk usage over ten minutes of overwrites
    Age,
    /// Write outage after the leader is killed
    Leader,
    /// Clusters of 1 to 256 shards under interleaved load
    Shards,
    /// CPU usage of an idle cluster
    Idle,
    /// Throughput and latency with 1 to 256 clients, for --plot
    #[value(skip)]
    Curve,
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Only `Curve` has no command-line name.
        let value = self.to_possible_value();
        f.write_str(value.as_ref().map_or("plot", |value| value.get_name()))
    }
}

impl Scenario {
    /// Whether the scenario runs only once, because it takes minutes or repeats internally.
    pub(super) fn is_long(self) -> bool {
        matches!(self, Scenario::Cache | Scenario::Age | Scenario::Leader)
    }

    /// Whether the scenario applies to this store.
    pub(super) fn applies_to(self, kind: StoreKind) -> bool {
        match kind {
            StoreKind::Quorate => true,
            StoreKind::QuorateEtcd | StoreKind::Etcd => {
                !matches!(self, Scenario::Cache | Scenario::Shards)
            }
            StoreKind::Noop => self == Scenario::Speed,
        }
    }

    /// Measures an entrant.
    pub(super) async fn run(
        self,
        entrant: &Entrant,
        scale: &Scale,
    ) -> Result<Readings, KvbenchError> {
        match self {
            Scenario::Speed => speed(entrant, scale).await,
            Scenario::Apart => apart(entrant, scale).await,
            Scenario::Cache => cache(entrant, scale).await,
            Scenario::Age => age(entrant, scale).await,
            Scenario::Leader => leader(entrant, scale).await,
            Scenario::Shards => shards(entrant, scale).await,
            Scenario::Idle => idle(entrant, scale).await,
            Scenario::Curve => curves(entrant, scale).await,
        }
    }
}

/// Starts a cluster and loads all keys.
async fn loaded(entrant: &Entrant, config: &TrialConfig) -> Result<Testbed, KvbenchError> {
    let mut testbed = empty(entrant).await?;
    testbed.measure(ClientKind::Bare, Workload::Load, LOAD_CLIENTS, config).await?;
    Ok(testbed)
}

async fn empty(entrant: &Entrant) -> Result<Testbed, KvbenchError> {
    Testbed::start(&entrant.name, entrant.kind, &entrant.setup, 1).await
}

/// Returns a copy of `entrant` with another number of shards. This affects only Quorate.
fn with_shards(entrant: &Entrant, shards: u32) -> Entrant {
    Entrant { setup: ClusterSetup { shards, ..entrant.setup.clone() }, ..entrant.clone() }
}

/// Returns the readings of a rate and of its errors.
fn rate(name: &str, per_second: f64, errors: u64) -> [(String, f64); 2] {
    [(name.to_owned(), per_second), (errors_of(name), errors as f64)]
}

/// Pairs of workload and number of clients.
type Trials = &'static [(Workload, u32)];

async fn speed(entrant: &Entrant, scale: &Scale) -> Result<Readings, KvbenchError> {
    use Workload::{Bundle, Get, Mixed, Put, Scan, StaleGet, Swap};
    const BOTH: Trials = &[
        (Put, 1),
        (Put, 64),
        (Put, 256),
        (Mixed, 64),
        (Swap, 64),
        (Scan, 8),
        (Get, 64),
        (Get, 256),
        (StaleGet, 64),
        (StaleGet, 256),
    ];
    let (bare, native): (Trials, Trials) = match entrant.kind {
        StoreKind::Quorate => (BOTH, &[(Put, 256), (Bundle, 2), (Get, 256)]),
        StoreKind::QuorateEtcd | StoreKind::Etcd => (BOTH, &[(Bundle, 2)]),
        StoreKind::Noop => (&[(Put, 64), (Put, 256), (Get, 64), (Get, 256)], &[]),
    };
    let mut testbed = loaded(entrant, &scale.config).await?;
    let mut readings = Readings::new();
    let bare = bare.iter().map(|trial| (ClientKind::Bare, *trial));
    for (client_kind, (workload, clients)) in
        bare.chain(native.iter().map(|trial| (ClientKind::Native, *trial)))
    {
        let result = testbed.measure(client_kind, workload, clients, &scale.config).await?;
        let native = client_kind == ClientKind::Native && entrant.kind == StoreKind::Quorate;
        let name = format!("{}{} {clients}", if native { "native " } else { "" }, workload.name());
        readings.extend(rate(&format!("{name} rate"), result.per_second, result.failed));
        readings.insert(format!("{name} p50"), result.p50_us);
        readings.insert(format!("{name} p99"), result.p99_us);
        readings.insert(format!("{name} cpu"), result.server_cpu_us);
        let syncs = result.syncs_per_write.filter(|_| entrant.kind != StoreKind::Noop);
        readings.extend(syncs.map(|syncs| (format!("{name} syncs"), syncs)));
    }
    Ok(readings)
}

async fn apart(entrant: &Entrant, scale: &Scale) -> Result<Readings, KvbenchError> {
    let setup = ClusterSetup { delay: Some(DELAY), ..entrant.setup.clone() };
    let config = TrialConfig { keys: scale.config.keys / KEY_DIVISOR, ..scale.config.clone() };
    let mut testbed = loaded(&Entrant { setup, ..entrant.clone() }, &config).await?;
    let mut readings = Readings::new();
    for workload in [Workload::Put, Workload::Get] {
        let one = testbed.measure(ClientKind::Bare, workload, 1, &config).await?;
        readings.insert(format!("apart {} 1 p50", workload.name()), one.p50_us);
        let many = testbed.measure(ClientKind::Bare, workload, 64, &config).await?;
        readings.extend(rate(
            &format!("apart {} 64 rate", workload.name()),
            many.per_second,
            many.failed,
        ));
    }
    Ok(readings)
}

async fn cache(entrant: &Entrant, scale: &Scale) -> Result<Readings, KvbenchError> {
    let setup = ClusterSetup { memory: Some(LITTLE_MEMORY), ..entrant.setup.clone() };
    let all = TrialConfig { keys: scale.uncached_keys, ..scale.config.clone() };
    let mut testbed = loaded(&Entrant { setup, ..entrant.clone() }, &all).await?;
    let few = TrialConfig { keys: all.keys / KEY_DIVISOR, ..all.clone() };
    let mut readings = Readings::new();
    // The first trial warms the cache and absorbs the checkpoints left over from loading.
    for (name, config) in [("cached", &few), ("cached", &few), ("uncached", &all)] {
        let result = testbed.measure(ClientKind::Bare, Workload::Get, 64, config).await?;
        readings.extend(rate(name, result.per_second, result.failed));
    }
    Ok(readings)
}

async fn age(entrant: &Entrant, scale: &Scale) -> Result<Readings, KvbenchError> {
    let (minutes, duration) = scale.minutes;
    let mut testbed = loaded(entrant, &scale.config).await?;
    let config = TrialConfig { warm_up: Duration::ZERO, duration, ..scale.config.clone() };
    let mut readings = Readings::new();
    let mut written = 0;
    for minute in 1..=minutes {
        let result = testbed.measure(ClientKind::Bare, Workload::Put, 256, &config).await?;
        if minute == 1 {
            readings.extend(rate("first minute", result.per_second, result.failed));
        }
        // Overwritten by each later trial.
        readings.extend(rate("last minute", result.per_second, result.failed));
        let before = written;
        written += result.operations;
        if before < scale.overwritten && written >= scale.overwritten {
            testbed.compact().await?;
            let disk = testbed.cluster.disk()? as f64;
            let live = config.keys * (config.value_size + crate::trial::KEY_SIZE) as u64;
            readings.insert("overwritten disk".to_owned(), disk);
            readings.insert("overwritten times".to_owned(), disk / (live * NODES as u64) as f64);
        }
    }
    Ok(readings)
}

async fn leader(entrant: &Entrant, scale: &Scale) -> Result<Readings, KvbenchError> {
    // Use one shard, like etcd, so that all writes depend on one leader.
    let mut testbed = empty(&with_shards(entrant, 1)).await?;
    let failover = failover::median(&mut testbed, scale.kills).await?;
    Ok(Readings::from([("silence".to_owned(), failover.as_secs_f64() * 1e6)]))
}

async fn shards(entrant: &Entrant, scale: &Scale) -> Result<Readings, KvbenchError> {
    const SHARDS: [u32; 4] = [1, 8, 64, 256];
    let mut testbeds = Vec::new();
    for shards in SHARDS {
        testbeds.push(loaded(&with_shards(entrant, shards), &scale.config).await?);
    }
    let all =
        interleave::run(&mut testbeds, ClientKind::Bare, Workload::Put, 256, &scale.config).await?;
    let means = SHARDS.iter().zip(all.iter().map(|turns| Mean::of(turns)));
    Ok(means
        .flat_map(|(n, mean)| rate(&format!("shards {n}"), mean.per_second, mean.failed))
        .collect())
}

/// The numbers of clients on the plot's x axis.
pub(super) const CURVE: [u32; 5] = [1, 4, 16, 64, 256];

/// Returns the name of the reading for a point on the plot.
pub(super) fn curve(workload: Workload, clients: u32, figure: &str) -> String {
    format!("curve {} {clients} {figure}", workload.name())
}

async fn curves(entrant: &Entrant, scale: &Scale) -> Result<Readings, KvbenchError> {
    let mut testbed = loaded(entrant, &scale.config).await?;
    let mut readings = Readings::new();
    for workload in [Workload::Put, Workload::Get] {
        for clients in CURVE {
            let result =
                testbed.measure(ClientKind::Bare, workload, clients, &scale.config).await?;
            readings.insert(curve(workload, clients, "rate"), result.per_second);
            readings.insert(curve(workload, clients, "p99"), result.p99_us);
        }
    }
    Ok(readings)
}

async fn idle(entrant: &Entrant, scale: &Scale) -> Result<Readings, KvbenchError> {
    let mut readings = Readings::new();
    let many =
        (entrant.kind == StoreKind::Quorate).then(|| ("idle 256", with_shards(entrant, 256)));
    for (name, entrant) in [("idle", entrant.clone())].into_iter().chain(many) {
        let testbed = empty(&entrant).await?;
        // Let the background work from startup finish.
        sleep(scale.idle).await;
        let (before, started) = (testbed.cluster.usage()?, Instant::now());
        sleep(scale.idle).await;
        let taken = testbed.cluster.usage()?.cpu.saturating_sub(before.cpu);
        let share = taken.as_secs_f64() / started.elapsed().as_secs_f64() / NODES as f64;
        readings.insert(name.to_owned(), share);
    }
    Ok(readings)
}
