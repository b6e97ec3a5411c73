//! The background jobs of leases: extension, expiry, timers and clean-up.
//!
//! They poll only the memory of shards that have leases or their keys.

mod cleanup;
mod deadlines;
mod expiry;
mod extension;
mod schedule;
mod timers;
mod tracked;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_raft::GroupId;
use quorate_router::jobs::Job;
use quorate_router::led::{LedShard, clock_ms};
use quorate_state_machine::CLOCK_SKEW_MAX_MS;
use quorate_state_machine::leases::home_key;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use cleanup::Checks;
use deadlines::NEVER;
pub(crate) use tracked::GRACE;
use tracked::Tracked;

use crate::lease::change::ENTRY_LEASES_MAX;
use crate::lease::metrics::LeaseMetrics;
use crate::lease::router::Router;
use crate::passes::Passes;

/// A longer gap between polls means that the process was paused, and could renew nothing.
const STALL_MIN: Duration = Duration::from_secs(1);

/// The pause between two surveys of all leases, unless a clock is or was wrong.
const SURVEY_PAUSE: Duration = Duration::from_secs(5);

/// Otherwise the pause is this many times as long as the survey.
const SURVEY_PAUSE_FACTOR: u32 = 10;

/// The most leases that a poll asks about, which keeps each answer within one message.
const POLL_CHECKS_MAX: usize = 65_536;

/// The sweeper's state for leases.
pub(crate) struct LeaseJobs {
    router: Arc<Router>,
    metrics: Arc<LeaseMetrics>,
    shards: BTreeMap<GroupId, Arc<Tracked>>,
    /// The shards to visit at the next poll.
    polled: BTreeSet<GroupId>,
    /// The time from which the rounds of checks count.
    epoch: Instant,
    last_poll: Instant,
    surveying: Option<AbortHandle>,
    surveyed: Instant,
}

impl LeaseJobs {
    pub(super) fn new(router: Arc<Router>, metrics: Arc<LeaseMetrics>) -> Self {
        let ((shards, polled), now) = (Default::default(), Instant::now());
        Self {
            router,
            metrics,
            shards,
            polled,
            epoch: now,
            last_poll: now,
            surveying: None,
            surveyed: now,
        }
    }

    /// Follows the leadership of a shard, and has the next poll visit it.
    pub fn examine(&mut self, group: GroupId, led: Option<&LedShard>) {
        let Some(led) = led else { return drop(self.shards.remove(&group)) };
        if self.shards.get(&group).is_none_or(|shard| shard.led.term != led.term) {
            self.shards.insert(group, Arc::new(Tracked::new(led.clone())));
        }
        self.polled.insert(group);
    }

    /// Starts the work that is due.
    pub fn poll(&mut self, passes: &mut Passes) {
        // Read first, so that no pass uses a time from after an undetected stall.
        let now_ms = clock_ms(&self.router.node_ctx);
        let gap = std::mem::replace(&mut self.last_poll, Instant::now()).elapsed();
        // A node that waits for its peers' answers accepts no renewals either.
        if gap > STALL_MIN || !self.router.node_ctx.lifecycle.is_member() {
            self.shards.values().for_each(|shard| shard.restart_grace());
        }
        let polled = std::mem::take(&mut self.polled).into_iter();
        let shards = polled.filter_map(|group| self.shards.get(&group));
        let shards: Vec<_> = shards.filter(|shard| shard.led.is_led()).cloned().collect();
        for shard in &shards {
            take_hints(shard, now_ms, passes);
            // Before a pass takes the deadlines. Its end has the shard examined again.
            if !shard.is_idle() {
                self.polled.insert(shard.led.shard.group);
            }
            self.start_expiry(shard, now_ms, passes);
        }
        self.start_checks(&shards, passes);
        self.start_survey(&shards, passes);
    }

    fn start_expiry(&self, shard: &Arc<Tracked>, now_ms: u64, passes: &mut Passes) {
        let (led, group) = (&shard.led, shard.led.shard.group);
        // An extension counts from when holders can renew.
        if shard.needs_extension()
            && !passes.is_running(Job::LeaseExpiry, group)
            && led.node_ctx.lifecycle.is_member()
            && !led.shard.mode().accepts_imports()
            && led.clocks().is_ok()
        {
            passes.start(Job::LeaseExpiry, led, extension::pass(shard.clone()));
        }
        if !led.shard.is_active() {
            return shard.overdue_ms.store(NEVER, Relaxed);
        }
        if !passes.is_running(Job::LeaseTimers, group) && !shard.is_in_grace() {
            let due: BTreeMap<_, _> =
                shard.timers.lock().due(self.last_poll).take(ENTRY_LEASES_MAX).collect();
            if !due.is_empty() {
                let pass = expiry::end_unrenewed(shard.clone(), self.metrics.clone(), due);
                passes.start(Job::LeaseTimers, led, pass);
            }
        }
        if !passes.is_running(Job::LeaseExpiry, group) && shard.deadlines.lock().next_ms() <= now_ms
        {
            let pass = expiry::pass(shard.clone(), self.metrics.clone(), now_ms);
            passes.start(Job::LeaseExpiry, led, pass);
        }
    }

    /// Asks each home once for all local shards.
    fn start_checks(&self, shards: &[Arc<Tracked>], passes: &mut Passes) {
        let mut homes: BTreeMap<(u32, GroupId), BTreeMap<GroupId, Checks>> = BTreeMap::new();
        let (now, mut room) = (Instant::now(), POLL_CHECKS_MAX);
        for shard in shards.iter().filter(|shard| shard.led.shard.is_active()) {
            let due = shard.checks.lock().start(now, room.min(ENTRY_LEASES_MAX));
            room -= due.len();
            let keyspace = shard.led.keyspace();
            for id in due {
                let home = (keyspace, self.router.owner(keyspace, &home_key(id)));
                let checks = homes.entry(home).or_default().entry(shard.led.shard.group);
                checks.or_insert_with(|| (shard.clone(), Vec::new())).1.push(id);
            }
        }
        for ((keyspace, _), checks) in homes {
            let checks = checks.into_values().collect();
            passes.start_shared(cleanup::check(self.router.clone(), keyspace, checks, self.epoch));
        }
    }

    fn start_survey(&mut self, polled: &[Arc<Tracked>], passes: &mut Passes) {
        let node_ctx = &self.router.node_ctx;
        let clocks =
            node_ctx.clocks.for_expiry(node_ctx.clock.moment(), node_ctx.node, &[node_ctx.node]);
        let is_due = self.surveyed.elapsed() >= SURVEY_PAUSE
            || clocks.is_some_and(|it| it.set_ms.abs_diff(it.fire_ms) > CLOCK_SKEW_MAX_MS)
            || polled.iter().any(|shard| !shard.timers.lock().is_empty());
        if is_due && self.surveying.as_ref().is_none_or(AbortHandle::is_finished) {
            let shards: Vec<_> = self.shards.values().cloned().collect();
            let started = Instant::now();
            self.surveyed = started;
            self.surveying = Some(passes.start_shared(async move {
                for shard in shards {
                    if let Err(failure) = shard.survey().await {
                        shard.led.report(Job::LeaseTimers, &failure);
                    }
                }
                sleep(SURVEY_PAUSE.min(started.elapsed() * SURVEY_PAUSE_FACTOR)).await;
            }));
        }
    }

    pub fn update_gauges(&self) {
        let (now_ms, shards) = (clock_ms(&self.router.node_ctx), || self.shards.values());
        let lag_ms = shards().map(|it| now_ms.saturating_sub(it.overdue_ms.load(Relaxed))).max();
        self.metrics.expiry_lag.set(Duration::from_millis(lag_ms.unwrap_or(0)).as_secs_f64());
        self.metrics.counts.leases.set(shards().map(|it| it.count.load(Relaxed) as i64).sum());
    }
}

/// Takes over what apply has done since the last poll.
fn take_hints(shard: &Arc<Tracked>, now_ms: u64, passes: &mut Passes) {
    let Tracked { led, needs_load, .. } = &**shard;
    let hints = led.shard.take_lease_hints();
    if led.shard.mode().accepts_imports() {
        // Nothing is checked or renewed in these modes, so start afterwards like a new leader.
        needs_load.store(true, Relaxed);
        return shard.restart_grace();
    }
    shard.check_soon(hints.attached);
    shard.deadlines.lock().add(hints.deadlines, now_ms);
    if !((needs_load.swap(false, Relaxed) || hints.rescan) && shard.may_have_leases()) {
        return;
    }
    if passes.is_running(Job::LeaseCleanup, led.shard.group) {
        return needs_load.store(true, Relaxed);
    }
    shard.deadlines.lock().request_load();
    let shard = shard.clone();
    passes.start(Job::LeaseCleanup, led, async move {
        shard.load_attached().await.inspect_err(|_| shard.needs_load.store(true, Relaxed))
    });
}
