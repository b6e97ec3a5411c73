//! A trial: one measurement of a workload with a fixed number of clients.
//!
//! An operation counts if it finishes between the two CPU time readings, which excludes the warm-up
//! and the operations still in flight at the end. Errors count whenever they occur. Sync counters
//! are read while the cluster is idle, and divided by all writes acknowledged in between, including
//! the warm-up.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use quorate_loadgen::{Distribution, KeyChooser, Latencies, ValueGenerator};
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::error::KvbenchError;
use super::quota::{Quotas, Saturation};
use super::store::{Freshness, OperationError, StoreClient};
use super::usage::{self, Usage};

/// How long to wait for operations in flight at the end of a trial; longer than their deadline.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for loading keys, to which each key adds a millisecond.
const LOAD_TIMEOUT: Duration = Duration::from_secs(600);

/// The pause after a failure, which prevents a busy loop.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);

/// Monitors the servers during a trial.
pub(super) trait Servers {
    /// Checks that every server is still running.
    ///
    /// # Errors
    /// A server has exited.
    fn check_alive(&mut self) -> Result<(), KvbenchError>;

    /// Returns the total resource usage of the servers.
    ///
    /// # Errors
    /// A server has exited.
    fn usage(&self) -> Result<Usage, KvbenchError>;

    /// Returns the servers' CPU quotas, if they have any.
    fn quotas(&self) -> Option<&Quotas> {
        None
    }

    /// Returns the total number of log syncs.
    ///
    /// # Errors
    /// A server's sync counter cannot be read.
    fn syncs(&self) -> impl Future<Output = Result<f64, KvbenchError>>;

    /// Returns the total disk space allocated to the data directories, in bytes.
    ///
    /// # Errors
    /// A directory cannot be read.
    fn disk(&self) -> Result<u64, KvbenchError>;
}

/// The number of rows per scan.
const ROWS: u64 = 1_000;

/// The page size of Kubernetes' clients.
pub(super) const PAGE_KEYS: u64 = 500;

/// The number of keys per bundle.
const BUNDLE: u64 = 128;

/// The percentage of writes in the mixed workload.
const WRITE_PERCENT: u8 = 10;

/// The number of keys that each client swaps. No other client writes them, so it knows their
/// revisions.
const OWN_KEYS: u64 = 16;

/// The operations that clients run during a trial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
pub(super) enum Workload {
    /// Write every key once, retrying failures. The trial lasts until all are stored.
    #[value(skip)]
    Load,
    /// Like `Load`, in bundles.
    #[value(skip)]
    Fill,
    /// Overwrite existing keys
    Put,
    /// Linearizable reads of existing keys
    Get,
    /// Reads from any node's local state, which etcd calls serializable
    StaleGet,
    /// Nine linearizable reads for each write
    Mixed,
    /// Compare-and-set on a known revision
    Swap,
    /// Transactions that overwrite two random keys, which in Quorate are mostly in different shards
    Txn,
    /// Linearizable scans of 1,000 keys
    Scan,
    /// Read the first 500 keys. The etcd API also counts the others.
    #[value(skip)]
    Page,
    /// Write 128 keys at a time, as one transaction in etcd, and in Quorate as concurrent puts or,
    /// with the native client, one batch per shard; each key counts as an operation
    Bundle,
}

impl Workload {
    /// Returns the display name.
    pub(super) fn name(self) -> &'static str {
        match self {
            Workload::Load => "load",
            Workload::Fill => "fill",
            Workload::Put => "put",
            Workload::Get => "get",
            Workload::StaleGet => "stale get",
            Workload::Mixed => "mixed",
            Workload::Swap => "swap",
            Workload::Txn => "txn",
            Workload::Scan => "scan",
            Workload::Page => "page",
            Workload::Bundle => "bundle",
        }
    }

    /// Whether the workload includes writes.
    pub(super) fn writes(self) -> bool {
        !matches!(self, Workload::Get | Workload::StaleGet | Workload::Scan | Workload::Page)
    }

    /// Returns how many operations each iteration of a client counts as.
    pub(super) fn size(self) -> u64 {
        if matches!(self, Workload::Bundle | Workload::Fill) { BUNDLE } else { 1 }
    }

    /// Whether the workload writes each key once, instead of lasting for a given time.
    fn is_load(self) -> bool {
        matches!(self, Workload::Load | Workload::Fill)
    }
}

/// The parameters shared by all trials of a run.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct TrialConfig {
    /// The number of distinct keys, at least 1. They are chosen uniformly.
    pub(super) keys: u64,
    /// The index at which a load begins.
    #[serde(skip)]
    pub(super) first_loaded: u64,
    /// Whether the order of the keys is unrelated to their indexes. Scans need it to be the same.
    #[serde(skip)]
    pub(super) is_scattered: bool,
    /// The value size in bytes.
    pub(super) value_size: usize,
    /// The operations per second of an open loop. Their latency runs from when they are due, and so
    /// includes any wait for a free client.
    #[serde(skip)]
    pub(super) rate: Option<u32>,
    /// How long to run before measuring.
    #[serde(serialize_with = "seconds")]
    pub(super) warm_up: Duration,
    /// How long to measure.
    #[serde(serialize_with = "seconds")]
    pub(super) duration: Duration,
}

impl TrialConfig {
    /// Returns the key with this index. All keys have the same length, and so the same cost.
    pub(super) fn key(&self, number: u64) -> Bytes {
        if !self.is_scattered {
            return Bytes::from(format!("bench/{number:012}"));
        }
        // Multiplying by an odd number permutes the 48 bits.
        Bytes::from(format!("bench/{:012x}", number.wrapping_mul(0x9e37_79b9_7f4b) << 16 >> 16))
    }
}

/// Serializes a duration as seconds.
fn seconds<S: serde::Serializer>(duration: &Duration, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_f64(duration.as_secs_f64())
}

/// The parameters specific to one trial.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    pub(super) workload: Workload,
    /// The number of clients, each with one operation in flight.
    pub(super) clients: u32,
    /// The name used in messages.
    pub(super) name: String,
    /// A unique id that seeds the trial's keys and values.
    pub(super) number: u64,
}

/// The results of a trial.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct TrialResult {
    /// The number of operations that succeeded in the measurement window.
    pub(super) operations: u64,
    /// The number of operations that failed, also outside the window. Other results exclude them.
    pub(super) failed: u64,
    /// The first error message.
    pub(super) first_failure: Option<String>,
    /// The length of the window.
    pub(super) seconds: f64,
    /// Operations per second.
    pub(super) per_second: f64,
    /// The same in the first and the last quarter of the window. `None` for a load.
    pub(super) quarters_per_second: Option<[f64; 2]>,
    /// The median latency.
    pub(super) p50_us: f64,
    /// The 99th percentile latency.
    pub(super) p99_us: f64,
    /// The highest latency.
    pub(super) max_us: f64,
    /// The CPU time per operation, summed over all servers.
    pub(super) server_cpu_us: f64,
    /// The CPU time per operation of this process.
    pub(super) client_cpu_us: f64,
    /// Log syncs per acknowledged write, summed over all servers. `None` for reads.
    pub(super) syncs_per_write: Option<f64>,
    /// The bytes that all servers wrote to storage in the window.
    pub(super) written_bytes: u64,
    /// The servers' total resident memory at the end.
    pub(super) memory_bytes: u64,
    /// The servers' total disk usage at the end.
    pub(super) disk_bytes: u64,
    /// The use of the CPU quotas in the window. Zero without quotas, and for a load.
    #[serde(skip)]
    pub(super) saturation: Saturation,
}

/// The phase of a trial, which determines whether operations count.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
enum Phase {
    WarmUp,
    Measured,
    Over,
}

struct TrialState {
    phase: AtomicU8,
    /// The next key to load.
    next_key: AtomicU64,
    started: Instant,
    /// The number of iterations that an open loop has scheduled.
    scheduled: AtomicU64,
    /// The number of iterations that have succeeded.
    succeeded: AtomicU64,
    config: TrialConfig,
    trial: Trial,
}

impl TrialState {
    fn new(config: &TrialConfig, trial: Trial) -> Arc<TrialState> {
        Arc::new(TrialState {
            phase: AtomicU8::new(Phase::WarmUp as u8),
            next_key: AtomicU64::new(config.first_loaded),
            started: Instant::now(),
            scheduled: AtomicU64::new(0),
            succeeded: AtomicU64::new(0),
            config: config.clone(),
            trial,
        })
    }

    fn is(&self, phase: Phase) -> bool {
        self.phase.load(Ordering::Relaxed) == phase as u8
    }

    fn enter(&self, phase: Phase) {
        self.phase.store(phase as u8, Ordering::Relaxed);
    }

    /// Waits until the next operation of an open loop is due, and returns when that was.
    async fn wait_due(&self) -> Option<Instant> {
        let rate = f64::from(self.config.rate?);
        let number = self.scheduled.fetch_add(1, Ordering::Relaxed);
        let due = self.started + Duration::from_secs_f64(number as f64 / rate);
        sleep_until(due).await;
        Some(due)
    }

    /// Waits for `duration`, and returns the operations per second meanwhile.
    async fn rate_over(&self, duration: Duration) -> f64 {
        let (before, started) = (self.succeeded.load(Ordering::Relaxed), Instant::now());
        sleep(duration).await;
        let iterations = self.succeeded.load(Ordering::Relaxed) - before;
        (iterations * self.trial.workload.size()) as f64 / started.elapsed().as_secs_f64()
    }
}

/// One client's results.
#[derive(Default)]
struct WorkerStats {
    latencies: Latencies,
    failed: u64,
    first_failure: Option<String>,
    /// Acknowledged writes, including those outside the measurement window.
    writes: u64,
}

impl WorkerStats {
    fn merge(&mut self, other: WorkerStats) {
        self.latencies.merge(&other.latencies);
        self.failed += other.failed;
        self.first_failure = self.first_failure.take().or(other.first_failure);
        self.writes += other.writes;
    }
}

/// Clients that run without being measured, until they are stopped or dropped.
pub(super) struct BackgroundLoad {
    shared: Arc<TrialState>,
    clients: JoinSet<WorkerStats>,
}

impl BackgroundLoad {
    pub(super) fn start<S: StoreClient>(store: &S, config: &TrialConfig, trial: Trial) -> Self {
        let shared = TrialState::new(config, trial);
        let client = |number| run_client(store.clone(), number, Arc::clone(&shared));
        BackgroundLoad { clients: (0..shared.trial.clients).map(client).collect(), shared }
    }

    /// Waits for the operations in flight. Returns the number of failures, and the first.
    pub(super) async fn stop(self) -> (u64, Option<String>) {
        self.shared.enter(Phase::Over);
        let mut sum = WorkerStats::default();
        self.clients.join_all().await.into_iter().for_each(|stats| sum.merge(stats));
        (sum.failed, sum.first_failure)
    }
}

/// Runs a trial against an otherwise idle cluster.
///
/// Takes at most the warm-up and the duration plus 30 s, or [`LOAD_TIMEOUT`] when loading keys.
///
/// # Errors
/// No operation succeeded, the time limit was exceeded, or a server exited.
pub(super) async fn run<S: StoreClient>(
    store: &S,
    cluster: &mut impl Servers,
    config: &TrialConfig,
    trial: Trial,
) -> Result<TrialResult, KvbenchError> {
    let fails = |why: String| KvbenchError::Trial { trial: trial.name.clone(), why };
    let this_process = || {
        let usage = usage::of_process(std::process::id());
        usage.map_err(KvbenchError::io("cannot read this process's usage"))
    };
    let shared = TrialState::new(config, trial.clone());
    let syncs_before = cluster.syncs().await?;
    let mut clients = JoinSet::new();
    if trial.workload.is_load() {
        // Loading has no warm-up, so every operation counts.
        shared.enter(Phase::Measured);
    }
    let mut before = (cluster.usage()?, this_process()?, Instant::now());
    for number in 0..trial.clients {
        clients.spawn(run_client(store.clone(), number, Arc::clone(&shared)));
    }
    let (mut sum, mut quarters_per_second) = (WorkerStats::default(), None);
    let mut saturation = Saturation::default();
    let joined = |clients: JoinSet<WorkerStats>, limit| timeout(limit, clients.join_all());
    let after = if trial.workload.is_load() {
        let limit = LOAD_TIMEOUT + Duration::from_millis(config.keys);
        let tallies = joined(clients, limit).await.map_err(|_| {
            // Each client has one operation in flight.
            let started = shared.next_key.load(Ordering::Relaxed).min(config.keys);
            let stored = started.saturating_sub(u64::from(trial.clients) * trial.workload.size());
            let seconds = limit.as_secs();
            fails(format!("{stored} of {} keys in {seconds} s; use fewer (--keys)", config.keys))
        })?;
        tallies.into_iter().for_each(|stats| sum.merge(stats));
        (cluster.usage()?, this_process()?, Instant::now())
    } else {
        sleep(config.warm_up).await;
        let reading = cluster.quotas().map(Quotas::read).transpose()?;
        before = (cluster.usage()?, this_process()?, Instant::now());
        shared.enter(Phase::Measured);
        let first = shared.rate_over(config.duration / 4).await;
        sleep(config.duration / 2).await;
        quarters_per_second = Some([first, shared.rate_over(config.duration / 4).await]);
        shared.enter(Phase::Over);
        let after = (cluster.usage()?, this_process()?, Instant::now());
        if let Some((quotas, reading)) = cluster.quotas().zip(reading) {
            saturation = quotas.since(&reading)?;
        }
        let tallies = joined(clients, DRAIN_TIMEOUT).await.map_err(|_| {
            let seconds = DRAIN_TIMEOUT.as_secs();
            fails(format!("an operation was still in flight {seconds} s after the trial"))
        })?;
        tallies.into_iter().for_each(|stats| sum.merge(stats));
        after
    };
    cluster.check_alive()?;
    let operations = sum.latencies.count() * trial.workload.size();
    if operations == 0 {
        let first = sum.first_failure.map(|first| format!(", the first: {first}"));
        let (failed, first) = (sum.failed, first.unwrap_or_default());
        return Err(fails(format!("no operation succeeded; {failed} failed{first}")));
    }
    let syncs = cluster.syncs().await? - syncs_before;
    let seconds = after.2.duration_since(before.2).as_secs_f64();
    let each = |time: Duration| time.as_secs_f64() * 1e6 / operations as f64;
    let latency = sum.latencies.summary();
    let micros = |time: Duration| time.as_secs_f64() * 1e6;
    Ok(TrialResult {
        operations,
        failed: sum.failed,
        first_failure: sum.first_failure,
        seconds,
        per_second: operations as f64 / seconds,
        quarters_per_second,
        p50_us: micros(latency.p50),
        p99_us: micros(latency.p99),
        max_us: micros(latency.max),
        server_cpu_us: each(after.0.cpu.saturating_sub(before.0.cpu)),
        client_cpu_us: each(after.1.cpu.saturating_sub(before.1.cpu)),
        syncs_per_write: trial.workload.writes().then(|| syncs / sum.writes.max(1) as f64),
        written_bytes: after.0.written.saturating_sub(before.0.written),
        memory_bytes: after.0.resident,
        disk_bytes: cluster.disk()?,
        saturation,
    })
}

/// An operation that is ready to execute.
enum Operation {
    Put(Bytes, Bytes),
    Get(Bytes, Freshness),
    /// A compare-and-set: the key index, expected revision and new value.
    Swap(u64, u64, Bytes),
    /// The first key index and the most rows.
    Scan(u64, u64),
    Bundle(Vec<(Bytes, Bytes)>),
    Txn([(Bytes, Bytes); 2]),
}

/// One client of the closed loop.
struct Worker<S> {
    store: S,
    number: u64,
    shared: Arc<TrialState>,
    keys: KeyChooser,
    values: ValueGenerator,
    /// The revisions of this client's keys, by key index.
    revisions: HashMap<u64, u64>,
}

/// The key size in bytes.
pub(super) const KEY_SIZE: usize = 18;

impl<S: StoreClient> Worker<S> {
    /// Builds the next operation, for the key index `chosen`.
    async fn prepare(&mut self, chosen: u64) -> Result<Operation, OperationError> {
        let key = |number| self.shared.config.key(number);
        let mut value = || Bytes::from(self.values.next_value());
        Ok(match self.shared.trial.workload {
            Workload::Load | Workload::Put => Operation::Put(key(chosen), value()),
            Workload::Mixed if self.keys.chance(WRITE_PERCENT) => {
                Operation::Put(key(chosen), value())
            }
            Workload::Get | Workload::Mixed => Operation::Get(key(chosen), Freshness::Linearizable),
            Workload::StaleGet => Operation::Get(key(chosen), Freshness::Stale),
            Workload::Swap => {
                let clients = u64::from(self.shared.trial.clients);
                let keys = self.shared.config.keys;
                // A client owns the indexes that equal its number modulo `clients`.
                let own = self.number + clients * (chosen % OWN_KEYS);
                let own = own % (keys - keys % clients).max(1);
                let revision = match self.revisions.get(&own) {
                    Some(revision) => *revision,
                    None => self.store.get(key(own), Freshness::Linearizable).await?.revision,
                };
                Operation::Swap(own, revision, value())
            }
            Workload::Txn => {
                // etcd rejects a transaction that writes a key twice.
                let mut other = self.keys.next_key();
                while other == chosen {
                    other = self.keys.next_key();
                }
                Operation::Txn([(key(chosen), value()), (key(other), value())])
            }
            Workload::Scan => Operation::Scan(chosen, ROWS),
            Workload::Page => Operation::Scan(0, PAGE_KEYS),
            Workload::Fill => {
                let numbers = chosen..self.shared.config.keys.min(chosen + BUNDLE);
                Operation::Bundle(numbers.map(|number| (key(number), value())).collect())
            }
            Workload::Bundle => {
                let keys = self.shared.config.keys;
                let bundle = (0..BUNDLE).map(|more| (key((chosen + more) % keys), value()));
                Operation::Bundle(bundle.collect())
            }
        })
    }

    /// Executes an operation and returns the number of writes. A transaction is one write.
    async fn execute(&mut self, operation: Operation) -> Result<u64, OperationError> {
        let TrialConfig { keys, value_size, .. } = self.shared.config;
        let key = |number| self.shared.config.key(number);
        match operation {
            Operation::Put(key, value) => self.store.put(key, value).await.map(|()| 1),
            Operation::Get(key, freshness) => {
                let found = self.store.get(key, freshness).await?;
                check(found.value.len(), value_size, "bytes of a value").map(|()| 0)
            }
            Operation::Swap(own, revision, value) => {
                // If the request fails, the revision is unknown.
                self.revisions.remove(&own);
                let revision = self.store.swap(key(own), revision, value).await?;
                self.revisions.insert(own, revision);
                Ok(1)
            }
            Operation::Scan(from, limit) => {
                let rows = self.store.scan(key(from), limit).await?;
                check(rows as usize, (keys - from).min(limit) as usize, "rows").map(|()| 0)
            }
            Operation::Bundle(bundle) => self.store.put_all(bundle).await.map(|()| BUNDLE),
            Operation::Txn(puts) => self.store.transact(puts).await.map(|()| 1),
        }
    }
}

/// Runs one client's operations until the trial is over.
async fn run_client<S: StoreClient>(
    mut store: S,
    number: u32,
    shared: Arc<TrialState>,
) -> WorkerStats {
    let TrialConfig { keys, value_size, .. } = shared.config;
    let trial = &shared.trial;
    let seed = (trial.number << 32) | u64::from(number);
    store.begin_at(number as usize);
    let mut client = Worker {
        store,
        number: number.into(),
        shared: Arc::clone(&shared),
        keys: KeyChooser::new(Distribution::Uniform, keys, seed),
        values: ValueGenerator::new(trial.number, number, value_size),
        revisions: HashMap::new(),
    };
    let mut stats = WorkerStats::default();
    let mut again = None;
    while !shared.is(Phase::Over) {
        let next_unloaded = || shared.next_key.fetch_add(trial.workload.size(), Ordering::Relaxed);
        let chosen = if trial.workload.is_load() {
            again.take().unwrap_or_else(next_unloaded)
        } else {
            client.keys.next_key()
        };
        let due = shared.wait_due().await;
        if chosen >= keys || shared.is(Phase::Over) {
            break;
        }
        let operation = client.prepare(chosen).await;
        let started = due.unwrap_or_else(Instant::now);
        let result = match operation {
            Ok(operation) => client.execute(operation).await,
            Err(error) => Err(error),
        };
        let took = started.elapsed();
        match result {
            Ok(written) => {
                stats.writes += written;
                shared.succeeded.fetch_add(1, Ordering::Relaxed);
                if shared.is(Phase::Measured) {
                    stats.latencies.record(took);
                }
            }
            Err(OperationError(message)) => {
                stats.failed += 1;
                stats.first_failure.get_or_insert(message);
                again = Some(chosen);
                sleep(FAILURE_BACKOFF).await;
            }
        }
    }
    stats
}

/// Fails a read whose size differs from what was written.
fn check(read: usize, written: usize, what: &str) -> Result<(), OperationError> {
    if read == written {
        return Ok(());
    }
    Err(OperationError(format!("{read} {what} were read, and {written} were written")))
}

#[cfg(test)]
mod tests;
