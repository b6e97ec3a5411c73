//! The benchmark scenarios. Each starts a fresh cluster for every entrant.

use std::fmt;
use std::time::{Duration, Instant};

use clap::ValueEnum;
use tokio::time::sleep;

use super::silence;
use super::{Entrant, Extent, Readings};
use crate::cluster::{Kind, NODES, Setup};
use crate::fatal::Fatal;
use crate::rounds::LOAD_CLIENTS;
use crate::slice::{Figures, Servers as _, Shape, Work};
use crate::turns::{self, Mean};
use crate::visit::{Visit, Way};

/// The value size in the `large` scenario.
const LARGE: usize = 64 << 10;

/// Scenarios that need a small data set divide the number of keys by this.
const FEWER: u64 = 50;

/// The one-way delay between nodes in the `apart` scenario.
const DELAY: Duration = Duration::from_millis(1);

/// The minimum `--memory`, at which the cache holds about 36,000 rows.
const LITTLE_MEMORY: &str = "128MiB";

/// A group of related measurements.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(in super::super) enum Chapter {
    /// Throughput and latency of every operation
    Speed,
    /// Values of 64 KiB
    Large,
    /// A one-way delay of 1 ms between nodes
    Apart,
    /// Ten times as many keys as the cache holds
    Cache,
    /// Throughput and disk usage over ten minutes of overwrites
    Age,
    /// A million keys: load rate, memory usage and restart time after kill -9
    Size,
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

impl fmt::Display for Chapter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Only `Curve` has no command-line name.
        let value = self.to_possible_value();
        f.write_str(value.as_ref().map_or("plot", |value| value.get_name()))
    }
}

impl Chapter {
    /// Whether the scenario runs only once, because it takes minutes or repeats internally.
    pub(super) fn is_long(self) -> bool {
        matches!(self, Chapter::Cache | Chapter::Age | Chapter::Size | Chapter::Leader)
    }

    /// Whether the scenario applies to this store.
    pub(super) fn is_of(self, kind: Kind) -> bool {
        match kind {
            Kind::Quorate => true,
            Kind::Etcd => !matches!(self, Chapter::Cache | Chapter::Shards),
            Kind::Noop => self == Chapter::Speed,
        }
    }

    /// Measures an entrant.
    pub(super) async fn visit(self, entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
        match self {
            Chapter::Speed => speed(entrant, extent).await,
            Chapter::Large => large(entrant, extent).await,
            Chapter::Apart => apart(entrant, extent).await,
            Chapter::Cache => cache(entrant, extent).await,
            Chapter::Age => age(entrant, extent).await,
            Chapter::Size => size(entrant, extent).await,
            Chapter::Leader => leader(entrant, extent).await,
            Chapter::Shards => shards(entrant, extent).await,
            Chapter::Idle => idle(entrant, extent).await,
            Chapter::Curve => curves(entrant, extent).await,
        }
    }
}

/// Starts a cluster and loads all keys.
async fn loaded(entrant: &Entrant, shape: &Shape) -> Result<(Visit, Figures), Fatal> {
    let mut visit = empty(entrant).await?;
    let figures = visit.measure(Way::Bare, Work::Load, LOAD_CLIENTS, shape).await?;
    Ok((visit, figures))
}

async fn empty(entrant: &Entrant) -> Result<Visit, Fatal> {
    Visit::start(&entrant.name, entrant.kind, &entrant.setup, 1).await
}

/// Returns a copy of `entrant` with another number of shards. This affects only Quorate.
fn with_shards(entrant: &Entrant, shards: u32) -> Entrant {
    Entrant { setup: Setup { shards, ..entrant.setup.clone() }, ..entrant.clone() }
}

/// Pairs of workload and number of clients.
type Slices = &'static [(Work, u32)];

async fn speed(entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
    use Work::{Bundle, Get, Mixed, Put, Scan, StaleGet, Swap};
    const BOTH: Slices = &[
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
    let (bare, native): (Slices, Slices) = match entrant.kind {
        Kind::Quorate => (BOTH, &[(Put, 256), (Get, 256)]),
        Kind::Etcd => (BOTH, &[(Bundle, 2)]),
        Kind::Noop => (&[(Put, 64), (Put, 256), (Get, 64), (Get, 256)], &[]),
    };
    let (mut visit, _) = loaded(entrant, &extent.shape).await?;
    let mut readings = Readings::new();
    let bare = bare.iter().map(|slice| (Way::Bare, *slice));
    for (way, (work, clients)) in bare.chain(native.iter().map(|slice| (Way::Native, *slice))) {
        let figures = visit.measure(way, work, clients, &extent.shape).await?;
        let native = way == Way::Native && entrant.kind == Kind::Quorate;
        let name = format!("{}{} {clients}", if native { "native " } else { "" }, work.name());
        readings.insert(format!("{name} rate"), figures.per_second);
        readings.insert(format!("{name} p50"), figures.p50_us);
        readings.insert(format!("{name} p99"), figures.p99_us);
        readings.insert(format!("{name} cpu"), figures.server_cpu_us);
        let syncs = figures.syncs_per_write.filter(|_| entrant.kind != Kind::Noop);
        readings.extend(syncs.map(|syncs| (format!("{name} syncs"), syncs)));
    }
    Ok(readings)
}

async fn large(entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
    let keys = extent.shape.keys / FEWER;
    let shape = Shape { keys, value_size: LARGE, ..extent.shape.clone() };
    let (mut visit, _) = loaded(entrant, &shape).await?;
    let mut readings = Readings::new();
    for work in [Work::Put, Work::Get] {
        let figures = visit.measure(Way::Bare, work, 64, &shape).await?;
        readings.insert(format!("large {} 64 rate", work.name()), figures.per_second);
    }
    Ok(readings)
}

async fn apart(entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
    let setup = Setup { delay: Some(DELAY), ..entrant.setup.clone() };
    let shape = Shape { keys: extent.shape.keys / FEWER, ..extent.shape.clone() };
    let (mut visit, _) = loaded(&Entrant { setup, ..entrant.clone() }, &shape).await?;
    let mut readings = Readings::new();
    for work in [Work::Put, Work::Get] {
        let one = visit.measure(Way::Bare, work, 1, &shape).await?;
        readings.insert(format!("apart {} 1 p50", work.name()), one.p50_us);
        let many = visit.measure(Way::Bare, work, 64, &shape).await?;
        readings.insert(format!("apart {} 64 rate", work.name()), many.per_second);
    }
    Ok(readings)
}

async fn cache(entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
    let setup = Setup { memory: Some(LITTLE_MEMORY), ..entrant.setup.clone() };
    let all = Shape { keys: extent.uncached_keys, ..extent.shape.clone() };
    let (mut visit, _) = loaded(&Entrant { setup, ..entrant.clone() }, &all).await?;
    let few = Shape { keys: all.keys / FEWER, ..all.clone() };
    let mut readings = Readings::new();
    // The first trial warms the cache and absorbs the checkpoints left over from loading.
    for (name, shape) in [("cached", &few), ("cached", &few), ("uncached", &all)] {
        let figures = visit.measure(Way::Bare, Work::Get, 64, shape).await?;
        readings.insert(name.to_owned(), figures.per_second);
    }
    Ok(readings)
}

async fn age(entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
    let (minutes, duration) = extent.minutes;
    let (mut visit, _) = loaded(entrant, &extent.shape).await?;
    let shape = Shape { warm_up: Duration::ZERO, duration, ..extent.shape.clone() };
    let mut readings = Readings::new();
    let mut written = 0;
    for minute in 1..=minutes {
        let figures = visit.measure(Way::Bare, Work::Put, 256, &shape).await?;
        if minute == 1 {
            readings.insert("first minute".to_owned(), figures.per_second);
        }
        // Overwritten by each later trial.
        readings.insert("last minute".to_owned(), figures.per_second);
        let before = written;
        written += figures.operations;
        if before < extent.overwritten && written >= extent.overwritten {
            visit.compact().await?;
            let disk = visit.cluster.disk()? as f64;
            let live = shape.keys * (shape.value_size + crate::slice::KEY_SIZE) as u64;
            readings.insert("overwritten disk".to_owned(), disk);
            readings.insert("overwritten times".to_owned(), disk / (live * NODES as u64) as f64);
        }
    }
    Ok(readings)
}

async fn size(entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
    let shape = Shape { keys: extent.many_keys, ..extent.shape.clone() };
    let (mut visit, figures) = loaded(entrant, &shape).await?;
    let mut readings = Readings::new();
    readings.insert("many rate".to_owned(), figures.per_second);
    readings.insert("many memory".to_owned(), figures.memory_bytes as f64);
    let figures = visit.measure(Way::Bare, Work::Get, 64, &shape).await?;
    readings.insert("many p99".to_owned(), figures.p99_us);
    for node in 0..NODES {
        visit.cluster.kill(node);
    }
    let begun = Instant::now();
    for node in 0..NODES {
        visit.cluster.start_again(node)?;
    }
    visit.cluster.wait_ready().await?;
    readings.insert("many open".to_owned(), begun.elapsed().as_secs_f64() * 1e6);
    Ok(readings)
}

async fn leader(entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
    // Use one shard, like etcd, so that all writes depend on one leader.
    let mut visit = empty(&with_shards(entrant, 1)).await?;
    let silence = silence::median(&mut visit, extent.kills).await?;
    Ok(Readings::from([("silence".to_owned(), silence.as_secs_f64() * 1e6)]))
}

async fn shards(entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
    const SHARDS: [u32; 4] = [1, 8, 64, 256];
    let mut visits = Vec::new();
    for shards in SHARDS {
        visits.push(loaded(&with_shards(entrant, shards), &extent.shape).await?.0);
    }
    let all = turns::take(&mut visits, Way::Bare, Work::Put, 256, &extent.shape).await?;
    let rates = all.iter().map(|turns| Mean::of(turns).per_second);
    Ok(SHARDS.iter().map(|shards| format!("shards {shards}")).zip(rates).collect())
}

/// The numbers of clients on the plot's x axis.
pub(super) const CURVE: [u32; 5] = [1, 4, 16, 64, 256];

/// Returns the name of the reading for a point on the plot.
pub(super) fn curve(work: Work, clients: u32, figure: &str) -> String {
    format!("curve {} {clients} {figure}", work.name())
}

async fn curves(entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
    let (mut visit, _) = loaded(entrant, &extent.shape).await?;
    let mut readings = Readings::new();
    for work in [Work::Put, Work::Get] {
        for clients in CURVE {
            let figures = visit.measure(Way::Bare, work, clients, &extent.shape).await?;
            readings.insert(curve(work, clients, "rate"), figures.per_second);
            readings.insert(curve(work, clients, "p99"), figures.p99_us);
        }
    }
    Ok(readings)
}

async fn idle(entrant: &Entrant, extent: &Extent) -> Result<Readings, Fatal> {
    let mut readings = Readings::new();
    let many = (entrant.kind == Kind::Quorate).then(|| ("idle 256", with_shards(entrant, 256)));
    for (name, entrant) in [("idle", entrant.clone())].into_iter().chain(many) {
        let visit = empty(&entrant).await?;
        // Let the background work from startup finish.
        sleep(extent.idle).await;
        let (before, begun) = (visit.cluster.usage()?, Instant::now());
        sleep(extent.idle).await;
        let taken = visit.cluster.usage()?.cpu.saturating_sub(before.cpu);
        let share = taken.as_secs_f64() / begun.elapsed().as_secs_f64() / NODES as f64;
        readings.insert(name.to_owned(), share);
    }
    Ok(readings)
}
