//! What the watches of a node share: feeds, cohorts, limits, and notice of new maps and shutdown.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorate_admission::{Budget, Permit, User};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_router::metrics::ShedReason;
use quorate_router::outcome::retry_after;
use quorate_util::token_bucket::TokenBucket;
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval};

use crate::cohort::Cohorts;
use crate::feed::Feed;
use crate::page::{PAGE_BYTES_MAX, PAGE_BYTES_MIN};
use crate::pump::Pump;
use crate::ring::RingBudget;
use crate::source::Source;

const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The limit on the shards of all watches together, each of which takes some memory.
const CURSORS_MAX: usize = 1 << 20;
/// A `--max-watches` above the default raises that limit to this many for each watch.
const CURSORS_PER_WATCH: usize = 100;
/// The small responses per second and core beyond which watches batch their events.
const RESPONSE_RATE: f64 = 2_500.0;
const BATCH_DELAY_MAX: Duration = Duration::from_millis(50);
/// The logs of cohorts take one of this many parts of the memory for recent changes.
const BUFFER_PARTS: usize = 8;

/// The limits on the watches of a node.
#[derive(Clone, Copy, Debug)]
pub struct WatchLimits {
    /// The number of watches.
    pub watches_max: usize,
    /// The memory for recent changes. It also scales the pages that each watch reads.
    pub buffer_bytes: usize,
}

pub(crate) struct Hub {
    pub source: Arc<Source>,
    pub cohorts: Cohorts,
    limits: WatchLimits,
    budget: Arc<RingBudget>,
    pumps: Mutex<BTreeMap<GroupId, Weak<Pump>>>,
    watches: Mutex<Watches>,
    watch_budget: Budget,
    /// Limits the shards of all watches together.
    cursor_budget: Budget,
    /// Mirrors the map's epoch, so that watches can check it without a lock.
    map_epoch: AtomicU64,
    responses: Mutex<TokenBucket>,
}

#[derive(Default)]
struct Watches {
    by_id: BTreeMap<u64, Arc<Notify>>,
    next_id: u64,
}

impl Hub {
    pub fn new(source: Source, limits: WatchLimits) -> Arc<Self> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let rate = RESPONSE_RATE * cores as f64;
        let cohort_bytes = limits.buffer_bytes / BUFFER_PARTS;
        let (watches, gauge) = (limits.watches_max, source.metrics.watches.clone());
        let cursors = CURSORS_MAX.max(watches.saturating_mul(CURSORS_PER_WATCH));
        Arc::new(Self {
            watch_budget: Budget::with_share(watches as u64).with_gauge(gauge),
            cursor_budget: Budget::with_share(cursors as u64),
            source: Arc::new(source),
            cohorts: Cohorts::new(RingBudget::new(cohort_bytes)),
            limits,
            budget: RingBudget::new(limits.buffer_bytes - cohort_bytes),
            pumps: Mutex::default(),
            watches: Mutex::default(),
            map_epoch: 0.into(),
            responses: Mutex::new(TokenBucket::full(rate, rate / 4.0, Instant::now())),
        })
    }

    /// Runs until the node rejects requests.
    pub async fn run(self: Arc<Self>) {
        let node_ctx = &self.source.node_ctx;
        let (mut maps, mut sweeps) = (node_ctx.map.watch(), interval(SWEEP_INTERVAL));
        maps.mark_changed();
        sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Ok(()) = maps.changed() => {
                    self.map_epoch.store(node_ctx.map.epoch(), Ordering::Release);
                    self.wake_all();
                }
                _ = sweeps.tick() => self.sweep(),
                () = node_ctx.lifecycle.wait_until_rejecting() => return self.wake_all(),
            }
        }
    }

    fn wake_all(&self) {
        self.watches.lock().by_id.values().for_each(|watch| watch.notify_one());
    }

    fn sweep(&self) {
        self.cohorts.sweep();
        self.pumps.lock().retain(|_, pump| pump.strong_count() > 0);
        let pumps: Vec<_> = self.pumps.lock().values().filter_map(Weak::upgrade).collect();
        let lag = pumps.iter().map(|pump| pump.feed.sweep()).max().unwrap_or_default();
        let metrics = &self.source.metrics;
        metrics.watch_lag_seconds.set(lag.as_secs() as i64);
        metrics.watch_feeds.set(pumps.len() as i64);
        metrics.watch_buffer_bytes.set((self.budget.used() + self.cohorts.budget.used()) as i64);
    }

    pub fn map_epoch(&self) -> u64 {
        self.map_epoch.load(Ordering::Acquire)
    }

    /// Admits a watch that starts with this many shards.
    pub fn register(self: &Arc<Self>, user: User, cursors: usize) -> Result<Registration, Failure> {
        let take = |budget: &Budget, amount: usize, of: &str| {
            budget.try_take(user, amount as u64).ok_or_else(|| {
                self.source.node_ctx.metrics.shed.record(ShedReason::Watches);
                overloaded(budget.limit(), of)
            })
        };
        let _permits = [
            take(&self.watch_budget, 1, "watches")?,
            take(&self.cursor_budget, cursors, "shards over all watches")?,
        ];
        let mut watches = self.watches.lock();
        let (id, wake) = (watches.next_id, Arc::<Notify>::default());
        watches.next_id += 1;
        watches.by_id.insert(id, wake.clone());
        Ok(Registration { hub: self.clone(), id, user, _permits, wake })
    }

    /// Returns the pump of a shard, starting it if necessary.
    pub fn pump(&self, shard: GroupId) -> Arc<Pump> {
        let mut pumps = self.pumps.lock();
        pumps.get(&shard).and_then(Weak::upgrade).unwrap_or_else(|| {
            let feed = Feed::new(self.budget.clone());
            let pump = Arc::new(Pump::spawn(self.source.clone(), shard, feed));
            pumps.insert(shard, Arc::downgrade(&pump));
            pump
        })
    }

    /// The bytes that one watch should read at a time.
    pub fn window(&self) -> usize {
        let watches = self.watches.lock().by_id.len().max(1);
        (self.limits.buffer_bytes / watches).clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX)
    }

    /// Counts a small response, and returns how long its watch should collect events for the next.
    /// A response costs far more than an event, so a large fan-out would otherwise starve writers.
    pub fn batch_delay(&self) -> Option<Duration> {
        let (now, mut responses) = (Instant::now(), self.responses.lock());
        let delay = responses.time_until(1.0, now);
        if delay >= Some(BATCH_DELAY_MAX) {
            return Some(BATCH_DELAY_MAX);
        }
        responses.take(1.0, now);
        delay
    }
}

fn overloaded(limit: u64, of: &str) -> Failure {
    let message = format!(
        "this node has reached its limit of {limit} {of}; use another node, or raise --max-watches"
    );
    retry_after(Failure { limit, ..Failure::of(Reason::Overloaded, message) }, 1_000)
}

/// Counts a watch until it is dropped.
pub(crate) struct Registration {
    hub: Arc<Hub>,
    id: u64,
    pub user: User,
    _permits: [Permit; 2],
    /// Notified whenever the watch may have something to do.
    pub wake: Arc<Notify>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.hub.watches.lock().by_id.remove(&self.id);
    }
}
