//! Admission control: an adaptive concurrency limit that sheds requests before any work is done.
//!
//! Concurrency beyond what saturates the node only adds queueing delay, until clients time out and
//! all work is wasted. The saturation point depends on the machine and the workload, so it is
//! measured. If the minimum delay in a window exceeds `TARGET`, the limit shrinks in proportion
//! (Little's law). If it does not and the limit was reached, the limit grows. As in CoDel, using
//! the minimum ignores isolated slow requests.
//!
//! The minimum says nothing about a flood of one key, because the other keys pass it on their
//! reserve. While one key holds most places, the limit therefore also follows their turnover.
//!
//! The limit never falls below `FLOOR`. On a slow disk the delay is not caused by queueing, and
//! throughput depends on many writes sharing each sync. Nor is it between distant nodes, so both
//! `FLOOR` and `TARGET` grow with the [distance](AdmissionControl::set_distance).
//!
//! Writes beyond the limit wait in a short queue, which absorbs bursts and closed loops. They are
//! rejected at once if it is full, or if its wait has grown beyond their deadline.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::{RequiredPermission, RequiredPermissions};
use quorate_proto::method::{Method, MethodClass};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::SMALL_BYTES;
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::budget::User;
use crate::permit::{AdmissionPermit, Flow, Full, Pools};
use crate::throttle::Throttle;

/// The acceptable queueing delay.
const TARGET: Duration = Duration::from_millis(50);
/// How long a flood of one key may hold each place, as a multiple of [`TARGET`]. Unlike the minimum
/// delay, that time is a mean and includes forwarding.
const HOLD_FACTOR: u32 = 4;
/// The interval between adjustments of the limit.
const WINDOW: Duration = Duration::from_millis(100);
/// The minimum and initial limit, equal to one connection's default concurrency.
const FLOOR: usize = 256;
/// The maximum limit.
const CEILING: usize = 4_096;
/// The most bytes of queued writes, however much memory the node has.
const QUEUED_BYTES_MAX: u64 = 32 << 20;
/// The retry delay suggested to a rejected caller.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The keyspace and the first key of a request, which decide the reserves that it may use.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestTarget {
    keyspace: u64,
    key: u64,
}

impl RequestTarget {
    /// The target with this key.
    #[must_use]
    pub fn new(keyspace: &str, key: &[u8]) -> Self {
        let keyspace = xxh3_64(keyspace.as_bytes());
        Self { keyspace, key: xxh3_64_with_seed(key, keyspace) }
    }

    /// The target of a request. Those that name no single key share one.
    #[must_use]
    pub fn of(request: &dyn RequiredPermissions) -> Self {
        let (keyspace, mut first) = (request.keyspace(), None);
        request.for_each_permission(&mut |permission| {
            if let RequiredPermission::Key(_, key) = permission {
                first.get_or_insert_with(|| Self::new(keyspace, key));
            }
        });
        first.unwrap_or_else(|| Self::new(keyspace, &[]))
    }
}

/// What admission control needs to know about a request.
#[derive(Clone, Copy, Debug)]
pub struct AdmissionRequest {
    /// Its user.
    pub user: User,
    /// Its keyspace and key.
    pub target: RequestTarget,
    /// Whether another node has forwarded it.
    pub is_forwarded: bool,
    /// The memory that it holds while it is in flight.
    pub bytes: u64,
    /// When it stops waiting for capacity.
    pub queue_deadline: Instant,
    /// When its caller stops waiting.
    pub deadline: Instant,
}

/// The concurrency limit for one class of requests.
#[derive(Debug)]
pub struct ConcurrencyLimiter {
    /// The name of the class, for error messages.
    what: &'static str,
    limit: AtomicUsize,
    /// The factor by which distance multiplies [`FLOOR`] and [`TARGET`].
    scale: AtomicU32,
    pools: Arc<Mutex<Pools>>,
    window: Mutex<DelayWindow>,
}

/// The measurements of one interval.
#[derive(Debug)]
struct DelayWindow {
    ends: Instant,
    /// The minimum delays observed, indexed by whether the request is large.
    min_delays: [Option<Duration>; 2],
    /// Those of the previous window.
    previous_min_delays: [Option<Duration>; 2],
    /// The peak number of admitted requests in flight.
    peak: usize,
}

/// A node's concurrency limits. Reads and writes wait for different resources, so they are limited
/// independently.
#[derive(Debug)]
pub struct AdmissionControl {
    /// The limit for writes.
    pub writes: Arc<ConcurrencyLimiter>,
    /// The limit for point reads. Scans are limited separately.
    pub reads: Arc<ConcurrencyLimiter>,
    /// The limit for long polls. Their delay says nothing about load, so only their bytes count.
    long_polls: Arc<ConcurrencyLimiter>,
    /// Slows admitted writes down to what the logs and the delta can take.
    pub throttle: Throttle,
}

impl AdmissionControl {
    /// Allows `held_max` bytes of write requests in flight, as much for long polls, and a quarter
    /// of that for MultiGet. A Get is small and counts only towards the concurrency. Up to twice
    /// as many bytes of writes may be queued.
    #[must_use]
    pub fn new(held_max: u64) -> Self {
        let reads = ConcurrencyLimiter::of("reads", held_max / 4);
        let long_polls = ConcurrencyLimiter::of("lock requests", held_max);
        long_polls.limit.store(u32::MAX as usize, Ordering::Release);
        let writes = ConcurrencyLimiter::of("writes", held_max);
        let queued_max = held_max.saturating_mul(2).min(QUEUED_BYTES_MAX);
        *writes.pools.lock() = Pools::new(held_max, queued_max);
        Self { writes, reads, long_polls, throttle: Throttle::default() }
    }

    /// Sets the round-trip time to the farthest peer, without queueing. A request may need two such
    /// trips: one to the leader, and one from there to a quorum.
    pub fn set_distance(&self, round_trip: Duration) {
        let scale = 1 + (round_trip * 2).div_duration_f64(TARGET) as usize;
        let scale = scale.min(CEILING / FLOOR);
        for limiter in [&self.writes, &self.reads] {
            limiter.scale.store(scale as u32, Ordering::Relaxed);
            limiter.limit.fetch_max(scale * FLOOR, Ordering::AcqRel);
        }
    }

    /// The limit for a method. Those without one are cheap, limited elsewhere, or needed to
    /// diagnose the node.
    fn of(&self, method: Method) -> Option<&Arc<ConcurrencyLimiter>> {
        match method.class() {
            MethodClass::KeyWrite => Some(&self.writes),
            MethodClass::KeyRead => Some(&self.reads),
            MethodClass::LongPoll => Some(&self.long_polls),
            MethodClass::Multiplexed | MethodClass::MetaWrite | MethodClass::Idempotent => None,
        }
    }

    /// Admits a request. Returns `None` if its method is not limited. A write may only be queued,
    /// and must then wait for its [activation](AdmissionPermit::activation).
    ///
    /// # Errors
    /// OVERLOADED if a limit is reached, or the deadline is nearer than the minimum delay.
    pub fn admit(
        &self,
        method: Method,
        request: &AdmissionRequest,
    ) -> Result<Option<AdmissionPermit>, Failure> {
        self.of(method).map(|limiter| limiter.admit(request)).transpose()
    }
}

impl ConcurrencyLimiter {
    /// Creates a limit for `what` (a plural noun), with up to `held_max` request bytes in flight.
    fn of(what: &'static str, held_max: u64) -> Arc<Self> {
        let window = DelayWindow {
            ends: Instant::now() + WINDOW,
            min_delays: [None; 2],
            previous_min_delays: [None; 2],
            peak: 0,
        };
        Arc::new(Self {
            what,
            limit: AtomicUsize::new(FLOOR),
            scale: AtomicU32::new(1),
            pools: Arc::new(Mutex::new(Pools::new(held_max, 0))),
            window: Mutex::new(window),
        })
    }

    /// Admits a request. A quarter of both limits is reserved for small requests.
    ///
    /// # Errors
    /// OVERLOADED if a limit is reached, or the deadline is nearer than the minimum delay.
    fn admit(&self, request: &AdmissionRequest) -> Result<AdmissionPermit, Failure> {
        let AdmissionRequest { user, target, is_forwarded, bytes, .. } = *request;
        let (what, RequestTarget { keyspace, key }) = (self.what, target);
        let flow = Flow { user, keyspace, key, is_forwarded, is_exempt: false };
        let patience = || request.queue_deadline.saturating_duration_since(Instant::now());
        let taken = AdmissionPermit::take(&self.pools, flow, bytes, self.limit(), patience);
        let (permit, in_flight) = taken.map_err(|full| {
            overloaded(match full {
                Full::Places(limit) => format!(
                    "this node has {limit} {what} in flight, the limit while each waits longer \
                     than {:?}; try again later",
                    TARGET * self.scale.load(Ordering::Relaxed)
                ),
                Full::Bytes(limit) => format!(
                    "this node holds too many bytes of {what} in flight to admit another of \
                     {bytes} bytes; the limit is {limit} bytes, a share of --memory; try again \
                     later"
                ),
                Full::Late => "this node is offered more large writes than it can commit before \
                               their deadlines; try again later, or increase the timeout"
                    .to_owned(),
            })
        })?;
        let now = Instant::now();
        let mut window = self.window.lock();
        self.roll_window(&mut window, now);
        window.peak = window.peak.max(in_flight);
        let left = request.deadline.saturating_duration_since(now);
        match window.delay(bytes) {
            Some(delay) if delay > left => {
                let message = format!(
                    "the call has {left:.1?} left, and {what} now take {delay:.1?} at least; \
                     increase the timeout"
                );
                Err(overloaded(message))
            }
            _ => Ok(permit),
        }
    }

    /// Records that a request of `bytes` has waited for the engine from `started` until `now`.
    pub fn observe(&self, bytes: u64, started: Instant, now: Instant) {
        let mut window = self.window.lock();
        self.roll_window(&mut window, now);
        let min_delay = &mut window.min_delays[usize::from(bytes > SMALL_BYTES)];
        *min_delay = shortest([*min_delay, Some(now - started)]);
    }

    /// If the window has expired, adjusts the limit and starts a new window.
    fn roll_window(&self, window: &mut DelayWindow, now: Instant) {
        if now < window.ends {
            return;
        }
        let limit = self.limit.load(Ordering::Acquire);
        let scale = self.scale.load(Ordering::Relaxed);
        let (floor, target) = (FLOOR * scale as usize, TARGET * scale);
        let active = &mut self.pools.lock().active;
        let elapsed = now - window.ends + WINDOW;
        let turnover = std::mem::take(&mut active.released) as f64
            * (target * HOLD_FACTOR).div_duration_f64(elapsed);
        let has_slow_hot_key = active.of_hottest_key() > limit / 2 && turnover < limit as f64;
        let next = match shortest(window.min_delays) {
            Some(min_delay) if min_delay > target => {
                let fits = window.peak as f64 * target.as_secs_f64() / min_delay.as_secs_f64();
                (fits as usize).min(limit)
            }
            _ if has_slow_hot_key => limit - limit / 8,
            // Grow only a limit that was actually reached.
            Some(_) if window.peak >= limit => (limit + limit / 8).min(CEILING),
            _ => limit,
        };
        self.limit.store(next.max(floor), Ordering::Release);
        // Delays from before an idle period are obsolete.
        let recent = now < window.ends + WINDOW;
        *window = DelayWindow {
            ends: now + WINDOW,
            min_delays: [None; 2],
            previous_min_delays: if recent { window.min_delays } else { [None; 2] },
            peak: active.total.count.min(limit),
        };
    }

    /// The number of requests in flight.
    #[cfg(any(test, debug_assertions))]
    pub fn in_flight(&self) -> usize {
        let pools = self.pools.lock();
        pools.active.total.count + pools.parked.total.count + pools.queued.total.count
    }

    /// The current concurrency limit.
    #[must_use]
    pub fn limit(&self) -> usize {
        self.limit.load(Ordering::Acquire)
    }
}

impl DelayWindow {
    /// The minimum delay of requests like one of `bytes`, over this window and the previous one.
    /// Small requests have their own reserves, so the delay of large ones says little about them.
    /// A large request takes at least as long as a small one.
    fn delay(&self, bytes: u64) -> Option<Duration> {
        let [small, large] =
            [0, 1].map(|class| shortest([self.min_delays[class], self.previous_min_delays[class]]));
        if bytes > SMALL_BYTES { large.or(small) } else { small }
    }
}

fn shortest(delays: [Option<Duration>; 2]) -> Option<Duration> {
    delays.into_iter().flatten().min()
}

fn overloaded(message: String) -> Failure {
    let retry_after = RETRY_AFTER.try_into().ok();
    Failure { retry_after, ..Failure::of(Reason::Overloaded, message) }
}
