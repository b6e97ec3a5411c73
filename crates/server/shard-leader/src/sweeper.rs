//! The node's sweeper: starts recovery, expiry and retention in the shards that it leads.
//!
//! It wakes when the engine reports a change or a deadline is due, and sends nothing to the other
//! shards, so they stay quiescent. The work runs in separate tasks, so that a shard which cannot
//! commit delays no other.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_raft::GroupId;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::environment::DataContext;
use crate::expiry::{ExpiryPass, NEVER, OldestDue, Pacer, clock_ms};
use crate::gauges;
use crate::replica::{LocalReplica, is_led};
use crate::retention::Retention;

/// The longest sleep before a deadline. Timers are monotonic, so they miss clock corrections.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The pause after a round. Every step of a transaction is a change, and none is urgent here.
const ROUND_PAUSE: Duration = Duration::from_millis(10);

const GAUGE_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(crate) async fn run(ctx: Arc<DataContext>) {
    let node_ctx = ctx.node_ctx.clone();
    let mut maps = node_ctx.map.watch();
    // The sender lives as long as the node.
    let _ = maps.wait_for(Option::is_some).await;
    let (shards, mut sweeper) = (node_ctx.engine.shards(), Sweeper::new(ctx));
    let mut samples = interval(GAUGE_INTERVAL);
    samples.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let next = sweeper.start_due_passes();
        tokio::select! {
            changed = shards.changed() => {
                changed.into_iter().for_each(|group| sweeper.examine(group));
                sleep(ROUND_PAUSE).await;
            }
            Some(Ok(group)) = sweeper.tasks.join_next() => sweeper.finish_pass(group),
            () = sleep(next.unwrap_or_default()), if next.is_some() => {}
            () = sweeper.retention.advance() => {}
            Ok(()) = maps.changed() => {
                shards.all().keys().for_each(|group| sweeper.retention.examine(*group));
            }
            _ = samples.tick() => {
                sweeper.update_gauges();
                // A replica that starts serving after a scrub reports no change.
                shards.all().keys().for_each(|group| sweeper.examine(*group));
            }
        }
        while let Some(Ok(group)) = sweeper.tasks.try_join_next() {
            sweeper.finish_pass(group);
        }
    }
}

struct Sweeper {
    ctx: Arc<DataContext>,
    pacer: Arc<Pacer>,
    /// The shards that wait for their earliest deadline.
    timers: Timers,
    /// The shards with a pass in `tasks`.
    passes: BTreeMap<GroupId, OldestDue>,
    tasks: JoinSet<GroupId>,
    retention: Retention,
}

impl Sweeper {
    fn new(ctx: Arc<DataContext>) -> Self {
        let pacer = Arc::new(Pacer::new(ctx.node_ctx.config.expiry_rate));
        let (timers, passes, tasks) = Default::default();
        Self { retention: Retention::new(ctx.clone()), ctx, pacer, timers, passes, tasks }
    }

    fn led_replica(&self, group: GroupId) -> Option<LocalReplica> {
        LocalReplica::find(&self.ctx.node_ctx, group.0).filter(|replica| is_led(&replica.shard))
    }

    fn examine(&mut self, group: GroupId) {
        let Some(replica) = self.led_replica(group) else { return self.timers.set(group, NEVER) };
        self.ctx.protocol.sweep(group.0);
        self.retention.examine(group);
        if !replica.shard.is_active() {
            self.timers.set(group, NEVER);
        } else if !self.passes.contains_key(&group) {
            self.timers.set(group, replica.shard.earliest_deadline.load(Ordering::Acquire));
        }
    }

    /// Returns when to call this again, or `None` if no shard has a deadline.
    fn start_due_passes(&mut self) -> Option<Duration> {
        let now_ms = clock_ms(&self.ctx.node_ctx);
        while let Some(group) = self.timers.pop_due(now_ms) {
            let Some(replica) = self.led_replica(group) else { continue };
            let pass = ExpiryPass::new(replica, self.pacer.clone(), self.ctx.metrics.clone());
            self.passes.insert(group, pass.oldest_due());
            self.tasks.spawn(async move {
                pass.run().await;
                group
            });
        }
        Some(Duration::from_millis(self.timers.earliest()? - now_ms).min(CLOCK_CHECK_INTERVAL))
    }

    fn finish_pass(&mut self, group: GroupId) {
        self.passes.remove(&group);
        self.examine(group);
    }

    fn update_gauges(&self) {
        let DataContext { node_ctx, metrics, .. } = &*self.ctx;
        gauges::update(node_ctx, metrics);
        let now_ms = clock_ms(node_ctx);
        let lags = self.passes.values().map(|it| now_ms.saturating_sub(it.load(Ordering::Relaxed)));
        metrics.expiry_lag.set(gauges::max_seconds(lags));
    }
}

/// At most one deadline per shard.
#[derive(Default)]
struct Timers {
    by_group: BTreeMap<GroupId, u64>,
    by_deadline: BTreeSet<(u64, GroupId)>,
}

impl Timers {
    fn set(&mut self, group: GroupId, deadline_ms: u64) {
        if let Some(old) = self.by_group.remove(&group) {
            self.by_deadline.remove(&(old, group));
        }
        if deadline_ms != NEVER {
            self.by_group.insert(group, deadline_ms);
            self.by_deadline.insert((deadline_ms, group));
        }
    }

    fn earliest(&self) -> Option<u64> {
        self.by_deadline.first().map(|(deadline_ms, _)| *deadline_ms)
    }

    fn pop_due(&mut self, now_ms: u64) -> Option<GroupId> {
        let &(_, group) = self.by_deadline.first().filter(|(deadline, _)| *deadline <= now_ms)?;
        self.set(group, NEVER);
        Some(group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_deadline_replaces_the_timer_of_its_shard() {
        let mut timers = Timers::default();
        for (group, deadline_ms) in [(1, 10), (2, 20), (3, 5), (1, 30), (3, NEVER)] {
            timers.set(GroupId(group), deadline_ms);
        }
        assert_eq!([19, 20, 29].map(|now| timers.pop_due(now)), [None, Some(GroupId(2)), None]);
        assert_eq!(timers.earliest(), Some(30));
    }
}
