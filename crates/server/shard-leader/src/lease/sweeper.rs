//! Starts expiry and clean-up in the shards that this node leads.
//!
//! It polls only local state, so shards without due leases stay quiescent. The work runs in
//! separate tasks, so that a shard which cannot commit delays no other.

mod cleanup;
mod expiry;
mod schedule;
mod timers;
mod tracked;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use quorate_raft::GroupId;
use quorate_state_machine::CLOCK_SKEW_MAX_MS;
use quorate_state_machine::leases::home_key;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use cleanup::Checks;
use tracked::{NEVER, Tracked};

use crate::lease::metrics::LeaseMetrics;
use crate::lease::replica::{ENTRY_LEASES_MAX, LedShard, clock_ms};
use crate::lease::router::Router;

const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// A longer gap between rounds means that the process was paused, and could renew nothing.
const STALL_MIN: Duration = Duration::from_secs(1);

/// The pause between two surveys of all leases, unless a clock is or was wrong.
const SURVEY_PAUSE: Duration = Duration::from_secs(5);

/// Otherwise the pause is this many times as long as the survey.
const SURVEY_PAUSE_FACTOR: u32 = 10;

/// The most leases that a round asks about, which keeps each answer within one message.
const ROUND_CHECKS_MAX: usize = 65_536;

/// Runs until it is dropped.
pub(crate) async fn run(router: Arc<Router>, metrics: Arc<LeaseMetrics>) {
    let (shards, tasks) = Default::default();
    let mut sweeper =
        Sweeper { router, metrics, shards, tasks, surveying: None, surveyed: Instant::now() };
    let mut last_round = Instant::now();
    loop {
        sleep(ROUND_PAUSE).await;
        // Read first, so that no pass uses a time from after an undetected stall.
        let now_ms = clock_ms(&sweeper.router.node_ctx);
        let has_stalled = std::mem::replace(&mut last_round, Instant::now()).elapsed() > STALL_MIN;
        if has_stalled {
            sweeper.shards.values().for_each(|entry| entry.shard.restart_grace());
        }
        while sweeper.tasks.try_join_next().is_some() {}
        sweeper.follow_leaderships();
        sweeper.start_expiry(last_round, now_ms);
        sweeper.start_checks();
        sweeper.start_survey();
        sweeper.update_gauges(now_ms);
    }
}

struct Sweeper {
    router: Arc<Router>,
    metrics: Arc<LeaseMetrics>,
    shards: BTreeMap<GroupId, Entry>,
    tasks: JoinSet<()>,
    surveying: Option<AbortHandle>,
    surveyed: Instant,
}

struct Entry {
    shard: Arc<Tracked>,
    needs_load: bool,
    loading: Option<AbortHandle>,
    expiring: Option<AbortHandle>,
    timing_out: Option<AbortHandle>,
}

impl Entry {
    /// Takes over what apply has done since the last round.
    fn take_hints(&mut self, tasks: &mut JoinSet<()>) {
        let hints = self.shard.led.shard.take_lease_hints();
        if self.shard.led.shard.mode().accepts_imports() {
            // Nothing is checked or renewed in these modes, so start afterwards like a new leader.
            self.needs_load = true;
            return self.shard.restart_grace();
        }
        self.shard.check_soon(hints.attached);
        if let Some(deadline_ms) = hints.earliest_deadline_ms {
            self.shard.earliest_ms.fetch_min(deadline_ms, Relaxed);
        }
        self.needs_load = (self.needs_load || hints.rescan) && self.shard.may_have_leases();
        if self.needs_load && is_idle(self.loading.as_ref()) {
            self.needs_load = false;
            let shard = self.shard.clone();
            shard.earliest_ms.store(0, Relaxed);
            self.loading = Some(tasks.spawn(async move {
                while shard.led.is_led() && shard.load_attached().await.is_err() {
                    sleep(ROUND_PAUSE).await;
                }
            }));
        }
    }
}

impl Sweeper {
    fn follow_leaderships(&mut self) {
        let node_ctx = &self.router.node_ctx;
        self.shards.retain(|_, entry| entry.shard.led.is_led());
        for group in node_ctx.engine.shards().all().keys() {
            let Some(led) = LedShard::find(node_ctx, *group) else { continue };
            let entry = self.shards.entry(*group).or_insert_with(|| {
                let shard = Arc::new(Tracked::new(led));
                Entry { shard, needs_load: true, loading: None, expiring: None, timing_out: None }
            });
            entry.take_hints(&mut self.tasks);
        }
    }

    fn start_expiry(&mut self, now: Instant, now_ms: u64) {
        for Entry { shard, expiring, timing_out, .. } in self.shards.values_mut() {
            if !shard.led.shard.is_active() {
                shard.overdue_ms.store(NEVER, Relaxed);
                continue;
            }
            if is_idle(timing_out.as_ref()) && !shard.is_in_grace() {
                let due: BTreeMap<_, _> =
                    shard.timers.lock().due(now).take(ENTRY_LEASES_MAX).collect();
                if !due.is_empty() {
                    let pass = expiry::end_unrenewed(shard.clone(), self.metrics.clone(), due);
                    *timing_out = Some(self.tasks.spawn(pass));
                }
            }
            if is_idle(expiring.as_ref()) && shard.earliest_ms.load(Relaxed) <= now_ms {
                let pass = expiry::pass(shard.clone(), self.metrics.clone(), now_ms);
                *expiring = Some(self.tasks.spawn(pass));
            }
        }
    }

    /// Asks each home once for all local shards.
    fn start_checks(&mut self) {
        let mut homes: BTreeMap<(u32, u64), BTreeMap<GroupId, Checks>> = BTreeMap::new();
        let (now, mut room) = (Instant::now(), ROUND_CHECKS_MAX);
        for (group, Entry { shard, .. }) in &self.shards {
            if !shard.led.shard.is_active() {
                continue;
            }
            let due = shard.checks.lock().start(now, room.min(ENTRY_LEASES_MAX));
            room -= due.len();
            let keyspace = shard.led.keyspace();
            for id in due {
                let home = (keyspace, self.router.owner(keyspace, &home_key(id)));
                let checks = homes.entry(home).or_default().entry(*group);
                checks.or_insert_with(|| (shard.clone(), Vec::new())).1.push(id);
            }
        }
        for ((keyspace, _), checks) in homes {
            let checks = checks.into_values().collect();
            self.tasks.spawn(cleanup::check(self.router.clone(), keyspace, checks));
        }
    }

    fn update_gauges(&self, now_ms: u64) {
        let shards = || self.shards.values().map(|entry| &entry.shard);
        let lag_ms = shards().map(|it| now_ms.saturating_sub(it.overdue_ms.load(Relaxed))).max();
        self.metrics.expiry_lag.set(Duration::from_millis(lag_ms.unwrap_or(0)).as_secs_f64());
        self.metrics.counts.leases.set(shards().map(|it| it.count.load(Relaxed) as i64).sum());
    }

    fn start_survey(&mut self) {
        let node_ctx = &self.router.node_ctx;
        let clocks =
            node_ctx.clocks.for_expiry(node_ctx.clock.moment(), node_ctx.node, &[node_ctx.node]);
        let is_due = self.surveyed.elapsed() >= SURVEY_PAUSE
            || clocks.is_some_and(|it| it.set_ms.abs_diff(it.fire_ms) > CLOCK_SKEW_MAX_MS)
            || self.shards.values().any(|entry| !entry.shard.timers.lock().is_empty());
        if is_due && is_idle(self.surveying.as_ref()) {
            let shards: Vec<_> = self.shards.values().map(|entry| entry.shard.clone()).collect();
            let started = Instant::now();
            self.surveyed = started;
            self.surveying = Some(self.tasks.spawn(async move {
                for shard in shards {
                    shard.survey().await;
                }
                sleep(SURVEY_PAUSE.min(started.elapsed() * SURVEY_PAUSE_FACTOR)).await;
            }));
        }
    }
}

fn is_idle(task: Option<&AbortHandle>) -> bool {
    task.is_none_or(AbortHandle::is_finished)
}
