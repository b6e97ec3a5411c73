//! The loops that drive the trials of several subcommands.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use futures::{StreamExt, stream};
use quorate_client::Error;
use quorate_client::crdt::Update;
use quorate_loadgen::Latencies;
use tokio::task::JoinSet;

use crate::quantities::Quantity;

/// The number of keys of puts and updates.
pub(super) const KEYS: u32 = 10_000;

/// The size of a value, as in the other benchmarks.
pub(super) const VALUE_BYTES: usize = 256;

/// The limit on each wait.
const TIME_LIMIT: Duration = Duration::from_secs(35);

/// The limit on the time to fill a journal or a set. Requests may use all of it.
pub(super) const FILL_LIMIT: Duration = Duration::from_secs(300);

/// The resolution of the convergence time, and the pause after an error.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a trial failed.
pub(super) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Returns a random key.
pub(super) fn key() -> String {
    format!("key/{:07}", rand::random_range(0..KEYS))
}

/// Returns a random value.
pub(super) fn value() -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    rand::fill(&mut value[..]);
    value
}

pub(super) fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

pub(super) fn p50_ms(latencies: &Latencies) -> f64 {
    millis(latencies.summary().p50)
}

/// The outcomes of a load's operations.
#[derive(Default)]
pub(super) struct Tally {
    pub(super) latencies: Latencies,
    pub(super) errors: u64,
}

impl Tally {
    /// Counts an error, and prints the first.
    pub(super) fn fail(&mut self, error: &impl Debug) {
        if self.errors == 0 {
            eprintln!("an operation failed: {error:?}");
        }
        self.errors += 1;
    }

    pub(super) fn merge(&mut self, other: &Tally) {
        self.latencies.merge(&other.latencies);
        self.errors += other.errors;
    }

    /// Returns the successful operations per second.
    pub(super) fn rate(&self, name: &str, duration: Duration) -> Quantity {
        let rate = self.latencies.count() as f64 / duration.as_secs_f64();
        Quantity::of_load(name, rate, self.errors)
    }

    pub(super) fn p99_ms(&self, name: &str) -> Quantity {
        Quantity::of_load(name, millis(self.latencies.summary().p99), self.errors)
    }
}

/// Repeats an operation from each client. Returns all errors, and the latencies of the operations
/// that complete within `duration`, after a warm-up.
pub(super) async fn closed_loop<C, F, T, E>(
    clients: u32,
    duration: Duration,
    client: &C,
    operation: impl Fn(C) -> F + Copy + Send + 'static,
) -> Result<Tally, Failure>
where
    C: Clone + Send + 'static,
    F: Future<Output = Result<T, E>> + Send + 'static,
    E: Debug,
{
    let start = Instant::now() + duration / 4;
    let end = start + duration;
    let repeat = |client: C| async move {
        let mut tally = Tally::default();
        while Instant::now() < end {
            let begun = Instant::now();
            let has_failed = operation(client.clone()).await.map_err(|it| tally.fail(&it)).is_err();
            let now = Instant::now();
            if has_failed {
                tokio::time::sleep(POLL_INTERVAL).await;
            } else if (start..end).contains(&now) {
                tally.latencies.record(now - begun);
            }
        }
        tally
    };
    let tasks: JoinSet<_> = (0..clients).map(|_| repeat(client.clone())).collect();
    let mut all = Tally::default();
    tasks.join_all().await.iter().for_each(|tally| all.merge(tally));
    if all.latencies.count() == 0 {
        return Err(format!("no operation succeeded in {duration:?} (--duration)").into());
    }
    Ok(all)
}

/// Starts numbered operations at a fixed `rate` until `work` ends, and returns all results. Unlike
/// in a closed loop, a stall delays every operation that falls into it.
pub(super) async fn open_loop<T, F: Future>(
    rate: f64,
    in_flight_max: usize,
    operation: impl Fn(usize) -> F,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<(T, Vec<F::Output>), Failure> {
    let (mut work, mut pending) = (Box::pin(work), FuturesUnordered::new());
    let (begun, mut sent, mut outcomes) = (Instant::now(), 0_usize, Vec::new());
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    let result = loop {
        while sent as f64 <= rate * begun.elapsed().as_secs_f64() && pending.len() < in_flight_max {
            pending.push(operation(sent));
            sent += 1;
        }
        tokio::select! {
            result = &mut work => break result?,
            Some(outcome) = pending.next() => outcomes.push(outcome),
            _ = ticks.tick() => {}
        }
    };
    outcomes.extend(pending.collect::<Vec<_>>().await);
    Ok((result, outcomes))
}

/// Sends `count` updates, or as many as the time limit allows. Returns how many it sent.
pub(super) async fn fill(
    count: u64,
    clients: u32,
    update: impl Fn(u64) -> Update,
) -> Result<u64, Failure> {
    let end = Instant::now() + FILL_LIMIT;
    let numbers = (0..count).take_while(|_| Instant::now() < end);
    let updates =
        stream::iter(numbers.map(|number| update(number).timeout(FILL_LIMIT).into_future()));
    let (mut responses, mut sent) = (updates.buffer_unordered(clients as usize), 0);
    while let Some(response) = responses.next().await {
        response?;
        sent += 1;
    }
    if sent < count {
        eprintln!("note: only {sent} of {count} updates were sent within {FILL_LIMIT:?}");
    }
    Ok(sent)
}

/// Polls until a condition holds. Errors count only at the time limit.
pub(super) async fn until(
    what: &str,
    condition: impl AsyncFn() -> Result<bool, Error>,
) -> Result<(), Failure> {
    let end = Instant::now() + TIME_LIMIT;
    loop {
        match condition().await {
            Ok(true) => return Ok(()),
            _ if Instant::now() < end => tokio::time::sleep(POLL_INTERVAL).await,
            Ok(false) => return Err(format!("waited {TIME_LIMIT:?} until {what}").into()),
            Err(error) => return Err(error.into()),
        }
    }
}
