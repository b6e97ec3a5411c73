//! The closed-loop and open-loop drivers.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_client::{Client, Error};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::keys::{KeyChooser, ValueMaker};
use crate::plan::{Kind, Plan};
use crate::report::Report;

/// The time limit for preloading keys.
const PREPARATION_MAX: Duration = Duration::from_secs(120);

/// The minimum number of workers that preload keys.
const PREPARATION_WORKERS: u32 = 64;

/// The pause after a failure, which keeps immediate failures from causing a busy loop. The client
/// has already retried by then.
const REST: Duration = Duration::from_millis(10);

/// An error that aborts a run.
#[derive(Debug)]
pub enum BenchError {
    /// A write failed while preloading keys.
    Preparation(Error),
    /// Preloading exceeded its time limit.
    TooManyKeys {
        /// The number of keys stored.
        stored: u64,
        /// The number of keys requested.
        keys: u64,
    },
    /// A worker panicked.
    Worker(String),
}

impl fmt::Display for BenchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            BenchError::Preparation(error) => {
                write!(f, "the keys to read could not be stored: {error}")
            }
            BenchError::TooManyKeys { stored, keys } => {
                let seconds = PREPARATION_MAX.as_secs();
                write!(f, "only {stored} of {keys} keys could be stored in {seconds} s; take fewer")
            }
            BenchError::Worker(what) => write!(f, "a worker failed: {what}"),
        }
    }
}

impl std::error::Error for BenchError {}

/// Progress of a run, for a task that displays it.
#[derive(Debug, Default)]
pub struct Progress {
    prepared: AtomicU64,
    done: AtomicU64,
    measuring: AtomicBool,
    measured: Notify,
    end: AtomicBool,
}

impl Progress {
    /// Returns the number of keys preloaded so far.
    pub fn prepared(&self) -> u64 {
        self.prepared.load(Ordering::Relaxed)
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
    pub async fn begun_measuring(&self) {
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
struct Shared {
    plan: Plan,
    progress: Arc<Progress>,
    run: u64,
    begun: Instant,
    end: Instant,
    /// The number of operations scheduled so far.
    numbers: AtomicU64,
}

impl Shared {
    /// Returns the next operation's scheduled start, or `None` if the run is over.
    fn next_due(&self) -> Option<Instant> {
        if self.progress.ended() {
            return None;
        }
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        if self.plan.count.is_some_and(|count| number >= count) {
            return None;
        }
        let due = match self.plan.rate {
            None => Instant::now(),
            Some(rate) => {
                let nanos = u128::from(number) * 1_000_000_000 / u128::from(rate.max(1));
                self.begun + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX >> 2))
            }
        };
        (due < self.end).then_some(due)
    }
}

/// Runs `plan` over `connections`, which must not be empty.
///
/// Takes at most the plan's duration plus one timeout. A plan with reads first preloads the keys,
/// which has its own time limit.
pub async fn run(
    connections: &[Client],
    plan: Plan,
    progress: Arc<Progress>,
) -> Result<Report, BenchError> {
    assert!(!connections.is_empty(), "no client to run with");
    let run = rand::random();
    if plan.kind != Kind::Put {
        prepare(connections, &plan, run, &progress).await?;
    }
    let begun = Instant::now();
    let shared = Arc::new(Shared {
        end: begun + plan.duration,
        begun,
        run,
        numbers: AtomicU64::new(0),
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
                workers.spawn(work(client, worker, Arc::clone(&shared)));
            }
        }
        Some(_) => {
            let places = Arc::new(Semaphore::new(shared.plan.in_flight as usize));
            for (number, client) in connections.iter().enumerate() {
                let (client, places) = (client.clone(), Arc::clone(&places));
                workers.spawn(begin_on_time(client, number as u32, Arc::clone(&shared), places));
            }
        }
    }
    let mut report = Report::default();
    let mut last = begun;
    while let Some(worked) = workers.join_next().await {
        let (part, ended) = worked.map_err(|error| BenchError::Worker(error.to_string()))?;
        report.merge(&part);
        last = last.max(ended);
    }
    // The window closes at the deadline, or with the last operation if the run stopped early.
    report.elapsed = last.min(shared.end).duration_since(begun);
    report.ended_early = progress.ended();
    Ok(report)
}

/// A completed operation.
struct Ended {
    reads: bool,
    due: Instant,
    at: Instant,
    result: Result<(), Error>,
}

/// Writes `value`, or reads the key if `value` is `None`.
async fn operate(
    client: &Client,
    plan: &Plan,
    key: String,
    value: Option<Vec<u8>>,
    due: Instant,
) -> Ended {
    let reads = value.is_none();
    let result = match value {
        None => read(client, plan, key).await,
        Some(value) => client.put(key, value).timeout(plan.timeout).await.map(drop),
    };
    Ended { reads, due, at: Instant::now(), result }
}

/// One worker's results.
struct Tally {
    shared: Arc<Shared>,
    report: Report,
    last: Instant,
}

impl Tally {
    fn new(shared: Arc<Shared>) -> Self {
        let last = shared.begun;
        Tally { shared, report: Report::default(), last }
    }

    fn count(&mut self, ended: &Ended) {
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
                let (reason, sentence) = (error.detail().reason_name(), &error.detail().message);
                *operation.failures.entry(reason).or_default() += 1;
                operation.sentences.entry(reason).or_insert_with(|| sentence.clone());
                operation.unknown += u64::from(error.is_unknown());
                self.last = self.last.max(ended.at);
            }
        }
    }

    /// Returns the results and the end of this worker's window. Unless the run has a count or was
    /// stopped, that is the deadline, even if the last operation failed before it.
    fn end(mut self) -> (Report, Instant) {
        if self.shared.plan.count.is_none() && !self.shared.progress.ended() {
            self.last = self.shared.end;
        }
        (self.report, self.last)
    }
}

/// Generates one worker's keys and values.
struct Choices {
    keys: KeyChooser,
    values: ValueMaker,
}

impl Choices {
    fn new(shared: &Shared, task: u32) -> Self {
        let plan = &shared.plan;
        let seed = plan.seed.wrapping_add(u64::from(task).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        Choices {
            keys: KeyChooser::new(plan.distribution, plan.keys, seed),
            // Preloading uses client ids above those of the workers.
            values: ValueMaker::new(shared.run, task, plan.value_size),
        }
    }

    /// Returns the next key, with a value if the operation is a write.
    fn next_operation(&mut self, plan: &Plan) -> (String, Option<Vec<u8>>) {
        let key = plan.key(self.keys.next_key());
        let reads = self.keys.one_of(plan.kind.reads());
        (key, (!reads).then(|| self.values.next_value()))
    }
}

/// Runs operations back to back until the run is over.
async fn work(client: Client, worker: u32, shared: Arc<Shared>) -> (Report, Instant) {
    let plan = &shared.plan;
    let mut choices = Choices::new(&shared, worker);
    let mut tally = Tally::new(Arc::clone(&shared));
    while let Some(due) = shared.next_due() {
        let (key, value) = choices.next_operation(plan);
        let ended = operate(&client, plan, key, value, due).await;
        tally.count(&ended);
        if ended.result.is_err() {
            tokio::time::sleep(REST).await;
        }
    }
    tally.end()
}

/// Starts operations on schedule, then waits for those still in flight.
async fn begin_on_time(
    client: Client,
    task: u32,
    shared: Arc<Shared>,
    places: Arc<Semaphore>,
) -> (Report, Instant) {
    let mut choices = Choices::new(&shared, task);
    let mut tally = Tally::new(Arc::clone(&shared));
    let mut under_way = JoinSet::new();
    while let Some(due) = shared.next_due() {
        // Timers have millisecond resolution, so even an expired one may take that long to fire.
        match due > Instant::now() {
            true => tokio::time::sleep_until(due).await,
            // When behind schedule, avoid starving the operations in flight.
            false => tokio::task::consume_budget().await,
        }
        while let Some(ended) = under_way.try_join_next() {
            tally.count(&joined(ended));
        }
        let Ok(place) = Arc::clone(&places).try_acquire_owned() else {
            tally.report.skipped += 1;
            continue;
        };
        let (key, value) = choices.next_operation(&shared.plan);
        let (client, shared) = (client.clone(), Arc::clone(&shared));
        under_way.spawn(async move {
            let ended = operate(&client, &shared.plan, key, value, due).await;
            drop(place);
            ended
        });
    }
    while let Some(ended) = under_way.join_next().await {
        tally.count(&joined(ended));
    }
    tally.end()
}

/// Unwraps the result of a task that is never aborted, propagating its panic.
fn joined<T>(ended: Result<T, tokio::task::JoinError>) -> T {
    ended.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

async fn read(client: &Client, plan: &Plan, key: String) -> Result<(), Error> {
    let mut get = client.get(key).level(plan.level).timeout(plan.timeout);
    if let Some(staleness) = plan.max_staleness {
        get = get.max_staleness(staleness);
    }
    get.await.map(drop)
}

/// Writes every key once, so that reads find a value.
async fn prepare(
    connections: &[Client],
    plan: &Plan,
    run: u64,
    progress: &Arc<Progress>,
) -> Result<(), BenchError> {
    let next = Arc::new(AtomicU64::new(0));
    let failed = Arc::new(AtomicBool::new(false));
    let give_up = Instant::now() + PREPARATION_MAX;
    let mut workers = JoinSet::new();
    for worker in 0..plan.clients.max(PREPARATION_WORKERS) {
        let client = connections[worker as usize % connections.len()].clone();
        let (plan, next, progress) = (plan.clone(), Arc::clone(&next), Arc::clone(progress));
        let failed = Arc::clone(&failed);
        let number = plan.clients.max(connections.len() as u32) + worker;
        let mut values = ValueMaker::new(run, number, plan.value_size);
        workers.spawn(async move {
            while Instant::now() < give_up && !progress.ended() && !failed.load(Ordering::Relaxed) {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= plan.keys {
                    break;
                }
                let put = client.put(plan.key(number), values.next_value());
                if let Err(error) = put.timeout(plan.timeout).await {
                    failed.store(true, Ordering::Relaxed);
                    return Err(error);
                }
                progress.prepared.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<(), Error>(())
        });
    }
    // Wait for all writes in flight. Report an unknown outcome in preference to a rejection.
    let mut worst: Option<Error> = None;
    while let Some(worked) = workers.join_next().await {
        let worked = worked.map_err(|error| BenchError::Worker(error.to_string()))?;
        if let Err(error) = worked
            && (worst.is_none() || error.is_unknown())
        {
            worst = Some(error);
        }
    }
    if let Some(error) = worst {
        return Err(BenchError::Preparation(error));
    }
    let stored = progress.prepared();
    if stored < plan.keys && !progress.ended() {
        return Err(BenchError::TooManyKeys { stored, keys: plan.keys });
    }
    Ok(())
}
