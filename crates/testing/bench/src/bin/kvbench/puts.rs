//! The puts that fill a cluster, and those that run beside a backup, a mirror or an expiry.

use std::ops::Range;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures::TryFutureExt;
use futures::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use quorate_client::{Client, Error};
use quorate_loadgen::Latencies;

use crate::load::{FILL_LIMIT, Failure, value};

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
) -> Result<(T, Latencies), Failure> {
    let (mut work, mut pending) = (pin!(work), FuturesUnordered::new());
    let (begun, mut sent, mut latencies) = (Instant::now(), 0.0, Latencies::default());
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    let result = loop {
        while sent <= rate * begun.elapsed().as_secs_f64() && pending.len() < IN_FLIGHT_MAX {
            pending.push(put(client, rand::random_range(0..keys)));
            sent += 1.0;
        }
        tokio::select! {
            result = &mut work => break result?,
            Some(latency) = pending.next() => latencies.record(latency?),
            _ = ticks.tick() => {}
        }
    };
    while let Some(latency) = pending.next().await {
        latencies.record(latency?);
    }
    Ok((result, latencies))
}
