//! When to start the expiry of keys in each shard that this node leads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_raft::GroupId;
use quorate_router::jobs::Job;
use quorate_router::led::{LedShard, clock_ms};

use super::pacer::Pacer;
use super::page::NEVER;
use super::{ExpiryPass, OldestDue};
use crate::environment::DataContext;
use crate::gauges::max_seconds;
use crate::passes::Passes;

/// The longest sleep before a deadline. Timers are monotonic, so they miss clock corrections.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The sweeper's state for keys with a TTL.
pub(crate) struct KeyExpiry {
    ctx: Arc<DataContext>,
    pacer: Arc<Pacer>,
    /// The shards that wait for their earliest deadline.
    timers: Timers,
    /// The shards with a pass.
    overdue: BTreeMap<GroupId, OldestDue>,
}

impl KeyExpiry {
    pub fn new(ctx: Arc<DataContext>) -> Self {
        let pacer = Arc::new(Pacer::new(ctx.node_ctx.config.expiry_rate));
        Self { ctx, pacer, timers: Timers::default(), overdue: BTreeMap::new() }
    }

    /// Sets the timer of a shard, which this node may have ceased to lead.
    pub fn examine(&mut self, group: GroupId, led: Option<&LedShard>, passes: &Passes) {
        if passes.is_running(Job::KeyExpiry, group) {
            return;
        }
        self.overdue.remove(&group);
        let active = led.map(|led| &led.shard).filter(|shard| shard.is_active());
        self.timers
            .set(group, active.map_or(NEVER, |it| it.earliest_deadline.load(Ordering::Acquire)));
    }

    /// Returns when to call this again, or `None` if no shard has a deadline.
    pub fn start_due(&mut self, passes: &mut Passes) -> Option<Duration> {
        let node_ctx = &self.ctx.node_ctx;
        let now_ms = clock_ms(node_ctx);
        while let Some(group) = self.timers.pop_due(now_ms) {
            let Some(led) = LedShard::find(node_ctx, group) else { continue };
            let pass = ExpiryPass::new(led.clone(), self.pacer.clone());
            self.overdue.insert(group, pass.oldest_due.clone());
            passes.start(Job::KeyExpiry, &led, async move {
                pass.run().await;
                Ok(())
            });
        }
        Some(Duration::from_millis(self.timers.earliest()? - now_ms).min(CLOCK_CHECK_INTERVAL))
    }

    pub fn update_gauges(&self) {
        let now_ms = clock_ms(&self.ctx.node_ctx);
        let lag = |oldest: &OldestDue| now_ms.saturating_sub(oldest.load(Ordering::Relaxed));
        self.ctx.metrics.expiry_lag.set(max_seconds(self.overdue.values().map(lag)));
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
