//! The closed-loop and open-loop drivers.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_client::{Client, Error, txn};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::keys::{KeyChooser, ValueGenerator};
use crate::plan::{LoadPlan, OperationMix};
use crate::report::LoadReport;

/// The minimum number of workers that preload keys.
const PRELOAD_WORKERS: u32 = 64;

/// The pause after a failure, which keeps immediate failures from causing a busy loop. The client
/// has already retried by then.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);

/// An error that aborts a run.
#[derive(Debug)]
pub enum BenchError {
    /// A write failed while preloading keys.
    Preload(Error),
    /// A worker panicked.
    Worker(String),
}

impl fmt::Display for BenchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BenchError::Preload(error) => {
                write!(f, "cannot preload the keys to read: {error}")
            }
            BenchError::Worker(what) => write!(f, "a worker failed: {what}"),
        }
    }
}

impl std::error::Error for BenchError {}

/// Progress of a run, for a task that displays it.
#[derive(Debug, Default)]
pub struct LoadProgress {
    preloaded: AtomicU64,
    done: AtomicU64,
    measuring: AtomicBool,
    measured: Notify,
    end: AtomicBool,
}

impl LoadProgress {
    /// Returns the number of keys preloaded so far.
    pub fn preloaded(&self) -> u64 {
        self.preloaded.load(Ordering::Relaxed)
    }

    /// Returns the number of completed operations.
    pub fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }

    /// Returns whether the measurement has started.
    pub fn measuring(&self) -> bool {
        self.measuring.load(Ordering::Relaxed)
    }

    /// Waits until preloading is done and the measurement starts. Supports only one waiter.
    pub async fn wait_for_measurement(&self) {
        self.measured.notified().await;
    }

    /// Stops starting operations. The run then reports its results so far.
    pub fn end(&self) {
        self.end.store(true, Ordering::Relaxed);
    }

    fn ended(&self) -> bool {
        self.end.load(Ordering::Relaxed)
    }
}

/// State shared by all workers.
struct RunState {
    plan: LoadPlan,
    progress: Arc<LoadProgress>,
    /// The keys that preloading created, if it appended.
    appended: Vec<String>,
    run: u64,
    started: Instant,
    end: Instant,
    /// The number of operations scheduled so far.
    scheduled: AtomicU64,
}

impl RunState {
    /// Returns the next operation's scheduled start, or `None` if the run is over.
    fn next_due(&self) -> Option<Instant> {
        if self.progress.ended() {
            return None;
        }
        let number = self.scheduled.fetch_add(1, Ordering::Relaxed);
        if self.plan.count.is_some_and(|count| number >= count) {
            return None;
        }
        let due = match self.plan.rate {
            None => Instant::now(),
            Some(rate) => {
                let nanos = u128::from(number) * 1_000_000_000 / u128::from(rate.max(1));
                self.started + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX >> 2))
            }
        };
        (due < self.end).then_some(due)
    }
}

/// Runs `plan` over `connections`, which must not be empty.
///
/// Takes at most the plan's duration plus one timeout. A plan with reads first preloads the keys,
/// which ends at the first write that fails or times out.
pub async fn run(
    connections: &[Client],
    plan: LoadPlan,
    progress: Arc<LoadProgress>,
) -> Result<LoadReport, BenchError> {
    assert!(!connections.is_empty(), "no client to run with");
    let run = rand::random();
    let appended = match plan.kind {
        OperationMix::Put | OperationMix::Transfer => Vec::new(),
        _ => preload(connections, &plan, run, &progress).await?,
    };
    let started = Instant::now();
    let shared = Arc::new(RunState {
        end: started + plan.duration,
        started,
        appended,
        run,
        scheduled: AtomicU64::new(0),
        progress: Arc::clone(&progress),
        plan,
    });
    progress.measuring.store(true, Ordering::Relaxed);
    progress.measured.notify_one();
    let mut workers = JoinSet::new();
    match shared.plan.rate {
        None => {
            for worker in 0..shared.plan.clients {
                let client = connections[worker as usize % connections.len()].clone();
                workers.spawn(closed_loop(client, worker, Arc::clone(&shared)));
            }
        }
        Some(_) => {
            let permits = Arc::new(Semaphore::new(shared.plan.in_flight as usize));
            for (number, client) in connections.iter().enumerate() {
                let (client, permits) = (client.clone(), Arc::clone(&permits));
                workers.spawn(open_loop(client, number as u32, Arc::clone(&shared), permits));
            }
        }
    }
    let write_name = match shared.plan.kind {
        OperationMix::Transfer => "transfer",
        _ if shared.plan.appends => "append",
        _ if shared.plan.crdt.is_some() => "update",
        _ => "put",
    };
    let mut report = LoadReport { write_name, ..LoadReport::default() };
    let mut last = started;
    while let Some(result) = workers.join_next().await {
        let (part, ended) = result.map_err(|error| BenchError::Worker(error.to_string()))?;
        report.merge(&part);
        last = last.max(ended);
    }
    // The window closes at the deadline, or with the last operation if the run stopped early.
    report.elapsed = last.min(shared.end).duration_since(started);
    report.ended_early = progress.ended();
    Ok(report)
}

/// A completed operation.
struct Completion {
    reads: bool,
    due: Instant,
    at: Instant,
    result: Result<(), Error>,
}

enum Operation {
    Read { key: String },
    Write { key: String, value: Vec<u8> },
    Transfer { from: String, to: String },
}

async fn execute(
    client: &Client,
    plan: &LoadPlan,
    operation: Operation,
    due: Instant,
) -> Completion {
    let reads = matches!(operation, Operation::Read { .. });
    let result = match operation {
        Operation::Read { key } => read(client, plan, key).await,
        Operation::Write { key, value } => write(client, plan, key, value).await.map(drop),
        Operation::Transfer { from, to } => {
            let transfer = client.txn().then(txn::increment(from, -1)).then(txn::increment(to, 1));
            transfer.timeout(plan.timeout).await.map(drop)
        }
    };
    Completion { reads, due, at: Instant::now(), result }
}

/// One worker's results.
struct WorkerStats {
    shared: Arc<RunState>,
    report: LoadReport,
    last: Instant,
}

impl WorkerStats {
    fn new(shared: Arc<RunState>) -> Self {
        let last = shared.started;
        WorkerStats { shared, report: LoadReport::default(), last }
    }

    fn count(&mut self, ended: &Completion) {
        self.shared.progress.done.fetch_add(1, Ordering::Relaxed);
        let end = self.shared.end;
        let operation = if ended.reads { &mut self.report.get } else { &mut self.report.put };
        match &ended.result {
            Ok(()) if ended.at <= end => {
                operation.latencies.record(ended.at.duration_since(ended.due));
                self.last = self.last.max(ended.at);
            }
            // Finished after the measurement window.
            Ok(()) => {
                operation.late += 1;
                self.last = end;
            }
            Err(error) => {
                let (reason, message) = (error.detail().reason_name(), &error.detail().message);
                *operation.failures.entry(reason).or_default() += 1;
                operation.messages.entry(reason).or_insert_with(|| message.clone());
                operation.unknown += u64::from(error.is_unknown());
                self.last = self.last.max(ended.at);
            }
        }
    }

    /// Returns the results and the end of this worker's window. Unless the run has a count or was
    /// stopped, that is the deadline, even if the last operation failed before it.
    fn end(mut self) -> (LoadReport, Instant) {
        if self.shared.plan.count.is_none() && !self.shared.progress.ended() {
            self.last = self.shared.end;
        }
        (self.report, self.last)
    }
}

/// Generates one worker's keys and values.
struct OperationGenerator {
    keys: KeyChooser,
    values: ValueGenerator,
}

impl OperationGenerator {
    fn new(shared: &RunState, task: u32) -> Self {
        let plan = &shared.plan;
        let seed = plan.seed.wrapping_add(u64::from(task).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        OperationGenerator {
            keys: KeyChooser::new(plan.distribution, plan.keys, seed),
            // Preloading uses client ids above those of the workers.
            values: ValueGenerator::new(shared.run, task, plan.value_size),
        }
    }

    fn next_operation(&mut self, shared: &RunState) -> Operation {
        let (plan, number) = (&shared.plan, self.keys.next_key());
        if plan.kind == OperationMix::Transfer {
            let other = self.keys.next_key();
            let other = if other == number { (number + 1) % plan.keys } else { other };
            return Operation::Transfer { from: plan.account(number), to: plan.account(other) };
        }
        let key = shared.appended.get(number as usize).cloned().unwrap_or_else(|| plan.key(number));
        match self.keys.chance(plan.kind.reads()) {
            true => Operation::Read { key },
            false => Operation::Write { key, value: self.values.next_value() },
        }
    }
}

/// Runs operations back to back until the run is over.
async fn closed_loop(client: Client, worker: u32, shared: Arc<RunState>) -> (LoadReport, Instant) {
    let plan = &shared.plan;
    let mut generator = OperationGenerator::new(&shared, worker);
    let mut stats = WorkerStats::new(Arc::clone(&shared));
    while let Some(due) = shared.next_due() {
        let operation = generator.next_operation(&shared);
        let ended = execute(&client, plan, operation, due).await;
        stats.count(&ended);
        if ended.result.is_err() {
            tokio::time::sleep(FAILURE_BACKOFF).await;
        }
    }
    stats.end()
}

/// Starts operations on schedule, then waits for those still in flight.
async fn open_loop(
    client: Client,
    task: u32,
    shared: Arc<RunState>,
    permits: Arc<Semaphore>,
) -> (LoadReport, Instant) {
    let mut generator = OperationGenerator::new(&shared, task);
    let mut stats = WorkerStats::new(Arc::clone(&shared));
    let mut in_flight = JoinSet::new();
    while let Some(due) = shared.next_due() {
        // Timers have millisecond resolution, so even an expired one may take that long to fire.
        match due > Instant::now() {
            true => tokio::time::sleep_until(due).await,
            // When behind schedule, avoid starving the operations in flight.
            false => tokio::task::consume_budget().await,
        }
        while let Some(ended) = in_flight.try_join_next() {
            stats.count(&joined(ended));
        }
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            stats.report.skipped += 1;
            continue;
        };
        let operation = generator.next_operation(&shared);
        let (client, shared) = (client.clone(), Arc::clone(&shared));
        in_flight.spawn(async move {
            let ended = execute(&client, &shared.plan, operation, due).await;
            drop(permit);
            ended
        });
    }
    while let Some(ended) = in_flight.join_next().await {
        stats.count(&joined(ended));
    }
    stats.end()
}

/// Unwraps the result of a task that is never aborted, propagating its panic.
fn joined<T>(ended: Result<T, tokio::task::JoinError>) -> T {
    ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

async fn read(client: &Client, plan: &LoadPlan, key: String) -> Result<(), Error> {
    if let Some(crdt) = plan.crdt {
        return Box::pin(crdt.read(client, key, plan.timeout)).await;
    }
    let mut get = client.get(key).keyspace_level().timeout(plan.timeout);
    if let Some(level) = plan.level {
        get = get.level(level);
    }
    if let Some(staleness) = plan.max_staleness {
        get = get.max_staleness(staleness);
    }
    get.await.map(drop)
}

/// Stores `value` under `key`, or appends it and returns the new key.
async fn write(
    client: &Client,
    plan: &LoadPlan,
    key: String,
    value: Vec<u8>,
) -> Result<Option<String>, Error> {
    if let Some(crdt) = plan.crdt {
        return Box::pin(crdt.write(client, key, value, plan.timeout)).await.map(|()| None);
    }
    if !plan.appends {
        return client.put(key, value).timeout(plan.timeout).await.map(|_| None);
    }
    let appended = client.append(value).timeout(plan.timeout).await?;
    Ok(Some(String::from_utf8_lossy(&appended.key).into_owned()))
}

/// Writes every key once, so that reads find a value. Returns the keys that appends created.
async fn preload(
    connections: &[Client],
    plan: &LoadPlan,
    run: u64,
    progress: &Arc<LoadProgress>,
) -> Result<Vec<String>, BenchError> {
    let next = Arc::new(AtomicU64::new(0));
    let failed = Arc::new(AtomicBool::new(false));
    let mut workers = JoinSet::new();
    for worker in 0..plan.clients.max(PRELOAD_WORKERS) {
        let client = connections[worker as usize % connections.len()].clone();
        let (plan, next, progress) = (plan.clone(), Arc::clone(&next), Arc::clone(progress));
        let failed = Arc::clone(&failed);
        let number = plan.clients.max(connections.len() as u32) + worker;
        let mut values = ValueGenerator::new(run, number, plan.value_size);
        workers.spawn(async move {
            let mut appended = Vec::new();
            while !progress.ended() && !failed.load(Ordering::Relaxed) {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= plan.keys {
                    break;
                }
                let written = write(&client, &plan, plan.key(number), values.next_value()).await;
                appended.extend(written.inspect_err(|_| failed.store(true, Ordering::Relaxed))?);
                progress.preloaded.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<_, Error>(appended)
        });
    }
    // Wait for all writes in flight. Report an unknown outcome in preference to a rejection.
    let mut worst: Option<Error> = None;
    let mut appended = Vec::new();
    while let Some(result) = workers.join_next().await {
        match result.map_err(|error| BenchError::Worker(error.to_string()))? {
            Ok(keys) => appended.extend(keys),
            Err(error) if worst.is_none() || error.is_unknown() => worst = Some(error),
            Err(_) => {}
        }
    }
    worst.map_or(Ok(appended), |error| Err(BenchError::Preload(error)))
}
