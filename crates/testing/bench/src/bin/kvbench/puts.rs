//! The puts that fill a cluster, and those that run beside a backup, a mirror or an expiry.

use std::ops::Range;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::TryFutureExt;
use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use quorate_client::{Client, Error};

use crate::load::{FILL_LIMIT, Failure, Tally, value};

const IN_FLIGHT_MAX: usize = 1_024;

/// Writes a key, and returns how long that took.
async fn put(client: &Client, number: u32) -> Result<Duration, Error> {
    let begun = Instant::now();
    client.put(format!("key/{number:07}"), value()).timeout(FILL_LIMIT).await?;
    Ok(begun.elapsed())
}

pub(super) async fn fill(client: &Client, numbers: Range<u32>) -> Result<(), Error> {
    let puts = stream::iter(numbers).map(|number| put(client, number).map_ok(drop));
    puts.buffer_unordered(IN_FLIGHT_MAX / 4).try_collect().await
}

/// Overwrites random keys at a fixed `rate` until `work` ends. Unlike in a closed loop, a stall
/// delays every put that falls into it.
pub(super) async fn during<T>(
    client: &Client,
    keys: u32,
    rate: f64,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<(T, Tally), Failure> {
    let (mut work, mut pending) = (pin!(work), FuturesUnordered::new());
    let (begun, mut sent, mut tally) = (Instant::now(), 0.0, Tally::default());
    let mut record = |result: Result<Duration, Error>| match result {
        Ok(latency) => tally.latencies.record(latency),
        Err(error) => tally.fail(&error),
    };
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    let result = loop {
        while sent <= rate * begun.elapsed().as_secs_f64() && pending.len() < IN_FLIGHT_MAX {
            pending.push(put(client, rand::random_range(0..keys)));
            sent += 1.0;
        }
        tokio::select! {
            result = &mut work => break result?,
            Some(outcome) = pending.next() => record(outcome),
            _ = ticks.tick() => {}
        }
    };
    while let Some(outcome) = pending.next().await {
        record(outcome);
    }
    Ok((result, tally))
}
