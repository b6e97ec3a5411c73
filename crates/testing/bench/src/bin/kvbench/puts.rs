//! The puts that fill a cluster, and those that run beside a backup, a mirror or an expiry.

use std::ops::Range;
use std::time::{Duration, Instant};

use futures::TryFutureExt;
use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_client::{Client, Error};

use crate::load::{FILL_LIMIT, Failure, Tally, open_loop, value};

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

/// Overwrites random keys at a fixed `rate` until `work` ends.
pub(super) async fn during<T>(
    client: &Client,
    keys: u32,
    rate: f64,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<(T, Tally), Failure> {
    let send = |_| put(client, rand::random_range(0..keys));
    let (result, outcomes) = open_loop(rate, IN_FLIGHT_MAX, send, work).await?;
    let mut tally = Tally::default();
    for outcome in outcomes {
        match outcome {
            Ok(latency) => tally.latencies.record(latency),
            Err(error) => tally.fail(&error),
        }
    }
    Ok((result, tally))
}
