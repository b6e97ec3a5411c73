//! The trials of watches and of the change history.

use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::TryFutureExt;
use quorate_loadgen::Latencies;
use tokio::task::JoinSet;

use super::subject::Subject;
use super::{Figure, Result};
use crate::args::WatchArgs;
use crate::cluster::NODES;

const KEYS: u32 = 100_000;
const VALUE_BYTES: usize = 256;

/// The number of unmeasured events at the start of a watch.
const WARM_UP_EVENTS: usize = 20;

/// The number and size of the values that fill the flow-control window of a stalled watcher.
const FILL: (usize, usize) = (48, 64 << 10);

pub(super) async fn latency(subject: &Subject, duration: Duration) -> Result<Vec<Figure>> {
    let mut latencies = Latencies::default();
    for turn in 0..NODES {
        // A follower could still send an event of the previous turn's directory.
        let directory = format!("latency{turn}");
        let mut feed = subject.watch(&directory, 1, turn).await?.remove(0);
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
        Figure::compared("put to event p50, ms", millis(summary.p50)),
        Figure::compared("put to event p99, ms", millis(summary.p99)),
    ])
}

pub(super) async fn fan_out(subject: &Subject, args: &WatchArgs) -> Result<Vec<Figure>> {
    let WatchArgs { clients, watchers, events, .. } = *args;
    let mut tasks = JoinSet::new();
    for mut feed in subject.watch("fan", watchers as usize, 0).await? {
        tasks.spawn(async move { feed.expect(events as usize).await });
    }
    let started = Instant::now();
    for client in 0..clients {
        let subject = subject.clone();
        tasks.spawn(async move {
            for _ in (client..events).step_by(clients as usize) {
                put(&subject, "fan", VALUE_BYTES).await?;
            }
            Ok(())
        });
    }
    while let Some(result) = tasks.join_next().await {
        result??;
    }
    let rate = f64::from(watchers) * f64::from(events) / started.elapsed().as_secs_f64();
    Ok(vec![Figure::compared("events per second", rate)])
}

pub(super) async fn stalled(subject: &Subject, args: &WatchArgs) -> Result<Vec<Figure>> {
    let mut latencies: [Latencies; 2] = Default::default();
    put_load(subject, args.clients, args.duration / 4).await?;
    // This order cancels a steady drift.
    for (turn, watchers) in [0, 1, 1, 0].into_iter().enumerate() {
        let _unread = subject.watch("load", watchers, turn).await?;
        for _ in 0..FILL.0 {
            put(subject, "load", FILL.1).await?;
        }
        latencies[watchers].merge(&put_load(subject, args.clients, args.duration / 2).await?);
    }
    let [without, with] = latencies.map(|latencies| millis(latencies.summary().p99));
    Ok(vec![
        Figure::new("put p99 without a watcher, ms", without),
        Figure::new("put p99 with a stalled watcher, ms", with),
        Figure::new("put p99, stalled / without", with / without),
    ])
}

pub(super) async fn history(subject: &Subject, args: &WatchArgs) -> Result<Vec<Figure>> {
    let rate = async || -> Result<f64> {
        put_load(subject, args.clients, args.duration / 2).await?;
        let started = Instant::now();
        let puts = put_load(subject, args.clients, args.duration).await?.count();
        Ok(puts as f64 / started.elapsed().as_secs_f64())
    };
    // Always in this order, because deleting the history would slow the puts without one.
    let off = rate().await?;
    subject.record_history(args.retention).await?;
    let on = rate().await?;
    Ok(vec![
        Figure::new("puts per second, history off", off),
        Figure::new("puts per second, history on", on),
        Figure::new("puts per second, on / off", on / off),
    ])
}

/// Runs a closed loop of puts under `load/`.
async fn put_load(subject: &Subject, clients: u32, duration: Duration) -> Result<Latencies> {
    let end = Instant::now() + duration;
    let client = |subject: Subject| async move {
        let mut latencies = Latencies::default();
        loop {
            let sent = Instant::now();
            put(&subject, "load", VALUE_BYTES).await?;
            latencies.record(sent.elapsed());
            if Instant::now() >= end {
                return Ok(latencies);
            }
        }
    };
    let tasks: JoinSet<Result<Latencies>> = (0..clients).map(|_| client(subject.clone())).collect();
    let mut all = Latencies::default();
    for latencies in tasks.join_all().await {
        all.merge(&latencies?);
    }
    Ok(all)
}

/// Writes a random value to a random key under `directory`.
async fn put(subject: &Subject, directory: &str, bytes: usize) -> Result<()> {
    let mut value = vec![0_u8; bytes];
    rand::fill(&mut value[..]);
    let key = format!("{directory}/{:06}", rand::random_range(0..KEYS));
    subject.put(key, Bytes::from(value)).await
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
