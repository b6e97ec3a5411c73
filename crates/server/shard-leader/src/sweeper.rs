//! Drives the background jobs of the shards that this node leads: recovery of transactions, expiry
//! of keys, retention of changes, leases, idempotency keys, and the separation of values.
//!
//! It follows the engine's reports of changed replicas, and polls only the memory of shards that
//! have work ahead. It sends nothing to the others, so they stay quiescent.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use quorate_raft::GroupId;
use quorate_router::jobs::Job;
use quorate_router::led::LedShard;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep};

use crate::environment::DataContext;
use crate::expiry::KeyExpiry;
use crate::lease::{GRACE, LeaseJobs};
use crate::passes::Passes;
use crate::retention::Retention;
use crate::separation::Separation;
use crate::{gauges, idempotency};

/// The pause after changes. Every step of a transaction is one, and none is urgent here.
const CHANGE_PAUSE: Duration = Duration::from_millis(10);

/// How often shards with leases or a change history are polled. Ordinary writes wake nobody.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

// The manual says that the keys of an overdue lease are deleted within 3 s of an election. After
// the grace period, one poll ends the lease, and other shards need up to two more to notice.
const _: () =
    assert!(GRACE.as_millis() + CHANGE_PAUSE.as_millis() + 3 * POLL_INTERVAL.as_millis() < 3_000);

const GAUGE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn run(ctx: Arc<DataContext>, leases: LeaseJobs) {
    let node_ctx = ctx.node_ctx.clone();
    let mut maps = node_ctx.map.watch();
    // The sender lives as long as the node.
    let _ = maps.wait_for(Option::is_some).await;
    let (keys, retention) = (KeyExpiry::new(ctx.clone()), Retention::new(ctx.clone()));
    let (passes, separation) = (Passes::default(), Separation::default());
    let mut sweeper = Sweeper { ctx, passes, keys, retention, leases, separation };
    let (mut polls, mut samples) = (every(POLL_INTERVAL), every(GAUGE_INTERVAL));
    let shards = node_ctx.engine.shards();
    loop {
        let next = sweeper.keys.start_due(&mut sweeper.passes);
        tokio::select! {
            changed = shards.changed() => {
                changed.into_iter().for_each(|group| sweeper.examine(group));
                sleep(CHANGE_PAUSE).await;
            }
            (job, group) = sweeper.passes.finished() => sweeper.finish(job, group),
            () = sleep(next.unwrap_or_default()), if next.is_some() => {}
            _ = polls.tick() => sweeper.poll(),
            Ok(()) = maps.changed() => sweeper.examine_all(),
            _ = samples.tick() => {
                sweeper.update_gauges();
                // A replica that starts serving after a scrub reports no change.
                sweeper.examine_all();
            }
        }
        while let Some((job, group)) = sweeper.passes.finished().now_or_never() {
            sweeper.finish(job, group);
        }
    }
}

fn every(period: Duration) -> Interval {
    let mut ticks = interval(period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}

struct Sweeper {
    ctx: Arc<DataContext>,
    passes: Passes,
    keys: KeyExpiry,
    retention: Retention,
    leases: LeaseJobs,
    separation: Separation,
}

impl Sweeper {
    /// An empty replica of a child does not yet have the rows of its parents.
    fn led(&self, group: GroupId) -> Option<LedShard> {
        LedShard::find(&self.ctx.node_ctx, group).filter(|led| led.shard.watermark().index > 0)
    }

    fn examine(&mut self, group: GroupId) {
        let led = self.led(group);
        self.keys.examine(group, led.as_ref(), &self.passes);
        self.leases.examine(group, led.as_ref());
        self.separation.examine(group, led.as_ref(), &mut self.passes);
        if let Some(led) = led {
            self.ctx.protocol.sweep(group);
            idempotency::examine(&led, &mut self.passes);
            self.retention.examine(&led, &mut self.passes);
        }
    }

    fn examine_all(&mut self) {
        let shards = self.ctx.node_ctx.engine.shards().all();
        shards.keys().for_each(|group| self.examine(*group));
    }

    /// Jobs that are polled resume at the next poll, which spaces out the retries of a failure.
    fn finish(&mut self, job: Job, group: GroupId) {
        let led = self.led(group);
        match job {
            Job::KeyExpiry => self.keys.examine(group, led.as_ref(), &self.passes),
            Job::Retention => self.retention.poll_soon(group),
            // A failed pass starts again when all shards are next examined.
            Job::ValueSeparation | Job::IdempotencyExpiry => {}
            _ => self.leases.examine(group, led.as_ref()),
        }
    }

    fn poll(&mut self) {
        self.leases.poll(&mut self.passes);
        for group in self.retention.take_polled() {
            if let Some(led) = self.led(group) {
                self.retention.examine(&led, &mut self.passes);
            }
        }
    }

    fn update_gauges(&self) {
        gauges::update(&self.ctx.node_ctx, &self.ctx.metrics);
        self.keys.update_gauges();
        self.leases.update_gauges();
    }
}
