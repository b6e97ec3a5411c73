//! What the sweeper knows about a shard during one term as its leader.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_proto::v1::Failure;
use quorate_proto::version::{LEASE_EXTENSION_LEVEL, LEASE_TIMER_LEVEL};
use quorate_router::context::RequestContext;
use quorate_router::led::{LedShard, clock_ms};
use quorate_state_machine::leases::{self, Lease};
use tokio::time::Instant;

use super::deadlines::{Deadlines, NEVER};
use super::schedule::Schedule;
use super::timers::{Timers, is_overlong};

/// How long a new leader expires no lease, so that holders can renew after an outage. With the
/// delays of the sweeper, keys are deleted within 3 s.
pub(crate) const GRACE: Duration = Duration::from_millis(2_500);

/// The most leases of one read.
pub(super) const PAGE_LEASES: usize = 1_024;

/// The time after an outage in which no lease expires.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Grace {
    until: Instant,
    /// The leases with greater ids have yet to be extended. The grace lasts until this is `None`.
    pub extend_after: Option<u64>,
}

impl Grace {
    fn begin(led: &LedShard) -> Self {
        let extends = led.node_ctx.map.get().is_some_and(|map| {
            map.cluster_version() >= LEASE_EXTENSION_LEVEL
                && map.proto().keyspace(led.keyspace()).is_some_and(|it| it.etcd)
        });
        Self { until: Instant::now() + GRACE, extend_after: extends.then_some(0) }
    }
}

pub(super) struct Tracked {
    pub led: LedShard,
    pub deadlines: Mutex<Deadlines>,
    /// The deadline of the most overdue lease, or [`NEVER`].
    pub overdue_ms: AtomicU64,
    /// The number of leases at the last survey.
    pub count: AtomicU64,
    /// Whether the leases that have keys here must be read from the rows.
    pub needs_load: AtomicBool,
    pub checks: Mutex<Schedule>,
    pub timers: Mutex<Timers>,
    pub grace: Mutex<Grace>,
}

impl Tracked {
    pub fn new(led: LedShard) -> Self {
        Self {
            grace: Mutex::new(Grace::begin(&led)),
            led,
            deadlines: Mutex::new(Deadlines::new()),
            overdue_ms: AtomicU64::new(NEVER),
            count: AtomicU64::new(0),
            needs_load: AtomicBool::new(true),
            checks: Mutex::default(),
            timers: Mutex::default(),
        }
    }

    /// Whether nothing can become due until apply reports a change.
    pub fn is_idle(&self) -> bool {
        self.deadlines.lock().next_ms() == NEVER
            && !self.needs_load.load(Ordering::Relaxed)
            && !self.needs_extension()
            && self.checks.lock().is_empty()
            && self.timers.lock().is_empty()
    }

    pub fn restart_grace(&self) {
        *self.grace.lock() = Grace::begin(&self.led);
    }

    pub fn is_in_grace(&self) -> bool {
        let Grace { until, extend_after } = *self.grace.lock();
        Instant::now() < until || extend_after.is_some()
    }

    pub fn needs_extension(&self) -> bool {
        self.grace.lock().extend_after.is_some()
    }

    /// Whether the shard has any rows of the kinds that include leases and attachments.
    pub fn may_have_leases(&self) -> bool {
        let counts = self.led.shard.reader.status().counts;
        counts.other_bytes > counts.history_bytes
    }

    pub fn check_soon(&self, leases: impl IntoIterator<Item = u64>) {
        let (mut checks, now) = (self.checks.lock(), Instant::now());
        leases.into_iter().for_each(|lease| checks.add(lease, now));
    }

    /// Schedules a check of every lease that has keys here and is not alive here.
    pub async fn load_attached(&self) -> Result<(), Failure> {
        let mut next = Some(0);
        while let Some(after) = next {
            let read = move |pin: &_, keyspace| {
                let ids = leases::attached_leases(pin, keyspace, after, PAGE_LEASES)?;
                let mut unknown = Vec::new();
                for &id in &ids {
                    if !leases::get(pin, keyspace, id)?.is_some_and(|it| it.is_alive()) {
                        unknown.push(id);
                    }
                }
                Ok((unknown, ids.last().copied()))
            };
            let (unknown, last) = self.led.read(&RequestContext::internal(), read).await?;
            self.check_soon(unknown);
            next = last;
        }
        Ok(())
    }

    /// Reads all leases whose home is the shard, including those that are ending, in pages.
    pub async fn visit_leases(&self, mut visit: impl FnMut(Vec<Lease>)) -> Result<(), Failure> {
        let mut next = self.may_have_leases().then_some(0);
        while let Some(after) = next {
            let read = move |pin: &_, keyspace| leases::list(pin, keyspace, after, PAGE_LEASES);
            let page = self.led.read(&RequestContext::internal(), read).await?;
            next = page.last().map(|lease| lease.id);
            visit(page);
        }
        Ok(())
    }

    /// Updates `count` and `timers`.
    pub async fn survey(&self) -> Result<(), Failure> {
        let LedShard { node_ctx, shard, .. } = &self.led;
        // The holders of imported leases cannot renew them here yet.
        let has_timers = !shard.mode().accepts_imports()
            && node_ctx.map.get().is_some_and(|map| map.cluster_version() >= LEASE_TIMER_LEVEL);
        let (mut timed, mut count) = (Vec::new(), 0);
        let visit = |page: Vec<Lease>| {
            count += page.iter().filter(|lease| lease.is_alive()).count() as u64;
            if has_timers {
                let (now_ms, timers) = (clock_ms(node_ctx), self.timers.lock());
                timed.extend(
                    page.into_iter().filter(|it| is_overlong(it, now_ms) || timers.is_running(it)),
                );
            }
        };
        self.visit_leases(visit).await?;
        self.timers.lock().update(&timed, Instant::now());
        self.count.store(count, Ordering::Relaxed);
        Ok(())
    }
}
