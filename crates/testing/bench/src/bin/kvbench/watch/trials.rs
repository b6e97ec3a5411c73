//! The trials of watches and of the change history.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::TryFutureExt;
use quorate_loadgen::Latencies;

use super::subject::{Streams, Subject};
use super::{Figure, Result};
use crate::args::WatchArgs;
use crate::cluster::NODES;
use crate::load::{Tally, VALUE_BYTES, closed_loop, millis};
use crate::quantities::Quantity;
use crate::store::OperationError;

const KEYS: u32 = 100_000;

/// The number of unmeasured events at the start of a watch.
const WARM_UP_EVENTS: usize = 20;

/// The number and size of the values that fill the flow-control window of a stalled watcher.
const FILL: (usize, usize) = (48, 64 << 10);

pub(super) async fn latency(subject: &Subject, duration: Duration) -> Result<Vec<Figure>> {
    let mut latencies = Latencies::default();
    for turn in 0..NODES {
        // A follower could still send an event of the previous turn's directory.
        let directory = format!("latency{turn}");
        let mut feed = subject.watch(&directory, 1, turn, Streams::Separate).await?.remove(0);
        let mut sample = async || -> Result<Duration> {
            let sent = Instant::now();
            let event = feed.expect(1).map_ok(|()| sent.elapsed());
            Ok(tokio::try_join!(event, put(subject, &directory, VALUE_BYTES))?.0)
        };
        for _ in 0..WARM_UP_EVENTS {
            sample().await?;
        }
        let end = Instant::now() + duration / NODES as u32;
        while Instant::now() < end {
            latencies.record(sample().await?);
        }
    }
    let summary = latencies.summary();
    Ok(vec![
        Figure::compared(Quantity::new("put to event p50, ms", millis(summary.p50))),
        Figure::compared(Quantity::new("put to event p99, ms", millis(summary.p99))),
    ])
}

pub(super) async fn stalled(subject: &Subject, args: &WatchArgs) -> Result<Vec<Figure>> {
    let mut tallies: [Tally; 2] = Default::default();
    // This order cancels a steady drift.
    for (turn, watchers) in [0, 1, 1, 0].into_iter().enumerate() {
        let _unread = subject.watch("load", watchers, turn, Streams::Separate).await?;
        for _ in 0..FILL.0 {
            put(subject, "load", FILL.1).await?;
        }
        tallies[watchers].merge(&put_load(subject, args.clients, args.duration / 2).await?);
    }
    let without = tallies[0].p99_ms("put p99 without a watcher, ms");
    let with = tallies[1].p99_ms("put p99 with a stalled watcher, ms");
    let ratio = Figure::new("put p99, stalled / without", with.value() / without.value());
    Ok(vec![Figure::of(without), Figure::of(with), ratio])
}

pub(super) async fn history(subject: &Subject, args: &WatchArgs) -> Result<Vec<Figure>> {
    let WatchArgs { clients, duration, .. } = *args;
    // Always in this order, because deleting the history would slow the puts without one.
    let off = put_load(subject, clients, duration).await?;
    subject.record_history(args.retention).await?;
    let on = put_load(subject, clients, duration).await?;
    let off = off.rate("puts per second, history off", duration);
    let on = on.rate("puts per second, history on", duration);
    let ratio = Figure::new("puts per second, on / off", on.value() / off.value());
    Ok(vec![Figure::of(off), Figure::of(on), ratio])
}

/// Runs a closed loop of puts under `load/`.
async fn put_load(subject: &Subject, clients: u32, duration: Duration) -> Result<Tally> {
    let operation = |subject: Subject| async move { put(&subject, "load", VALUE_BYTES).await };
    let tally = closed_loop(clients, duration, subject, operation).await;
    tally.map_err(|why| OperationError(why.to_string()))
}

/// Writes a random value to a random key under `directory`.
pub(super) async fn put(subject: &Subject, directory: &str, bytes: usize) -> Result<()> {
    let mut value = vec![0_u8; bytes];
    rand::fill(&mut value[..]);
    let key = format!("{directory}/{:06}", rand::random_range(0..KEYS));
    subject.put(key, Bytes::from(value)).await
}
