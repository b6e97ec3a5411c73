//! Admission control: an adaptive concurrency limit that sheds requests before any work is done.
//!
//! Concurrency beyond what saturates the node only adds queueing delay, until clients time out and
//! all work is wasted. The saturation point depends on the machine and the workload, so it is
//! measured. If the minimum delay in a window exceeds `TARGET`, the limit shrinks in proportion
//! (Little's law). If it does not and the limit was reached, the limit grows. As in CoDel, using
//! the minimum ignores isolated slow requests.
//!
//! The limit never falls below `FLOOR`. On a slow disk the delay is not caused by queueing, and
//! throughput depends on many writes sharing each sync.
//!
//! Writes beyond the limit wait in a short queue, which absorbs bursts and closed loops. They are
//! rejected at once if it is full, or if its wait has grown beyond their deadline.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_auth::{RequiredPermission, RequiredPermissions};
use quorate_proto::method::{Method, MethodClass};
use quorate_proto::v1::{Failure, Reason};
use tokio::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::context::RequestContext;
pub use crate::permit::{AdmissionPermit, Parked, PermitHandle};
use crate::permit::{Flow, Full, Pools};
use crate::shares::{Registry, Shares};
use crate::throttle::Throttle;

/// The acceptable queueing delay.
const TARGET: Duration = Duration::from_millis(50);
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

/// The concurrency limit for one class of requests.
#[derive(Debug)]
pub struct ConcurrencyLimiter {
    /// The name of the class, for error messages.
    what: &'static str,
    limit: AtomicUsize,
    pools: Arc<Mutex<Pools>>,
    window: Mutex<DelayWindow>,
}

/// The measurements of one interval.
#[derive(Debug)]
struct DelayWindow {
    ends: Instant,
    /// The minimum delay observed.
    min_delay: Option<Duration>,
    /// The minimum delay of the previous window.
    previous_min_delay: Option<Duration>,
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
    /// The users' pins for scans, by shard.
    pub(crate) scan_pins: Registry<u64, Shares>,
    /// Slows admitted writes down to what the logs and the delta can take.
    pub(crate) throttle: Throttle,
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
        let (scan_pins, throttle) = Default::default();
        Self { writes, reads, long_polls, scan_pins, throttle }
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

    /// Admits a request of `bytes`. Returns `None` if its method is not limited. A write may only
    /// be queued, and must pass `NodeContext::wait_for_turn` before it proceeds.
    ///
    /// # Errors
    /// OVERLOADED if a limit is reached, or the deadline is nearer than the minimum delay.
    pub fn admit(
        &self,
        method: Method,
        target: RequestTarget,
        context: &RequestContext,
        bytes: u64,
    ) -> Result<Option<AdmissionPermit>, Failure> {
        self.of(method).map(|admission| admission.admit(target, context, bytes)).transpose()
    }
}

impl ConcurrencyLimiter {
    /// Creates a limit for `what` (a plural noun), with up to `held_max` request bytes in flight.
    #[must_use]
    pub fn of(what: &'static str, held_max: u64) -> Arc<Self> {
        let window = DelayWindow {
            ends: Instant::now() + WINDOW,
            min_delay: None,
            previous_min_delay: None,
            peak: 0,
        };
        Arc::new(Self {
            what,
            limit: AtomicUsize::new(FLOOR),
            pools: Arc::new(Mutex::new(Pools::new(held_max, 0))),
            window: Mutex::new(window),
        })
    }

    /// Admits a request of `bytes`. A quarter of both limits is reserved for small requests.
    ///
    /// # Errors
    /// OVERLOADED if a limit is reached, or the deadline is nearer than the minimum delay.
    fn admit(
        &self,
        target: RequestTarget,
        context: &RequestContext,
        bytes: u64,
    ) -> Result<AdmissionPermit, Failure> {
        let what = self.what;
        let flow = Flow {
            user: context.principal,
            keyspace: target.keyspace,
            key: target.key,
            is_forwarded: context.caller.is_none(),
        };
        let patience = || context.queue_deadline().saturating_duration_since(Instant::now());
        let taken = AdmissionPermit::take(&self.pools, flow, bytes, self.limit(), patience);
        let (permit, in_flight) = taken.map_err(|full| {
            overloaded(match full {
                Full::Places(limit) => format!(
                    "this node has {limit} {what} in flight, the limit while each waits longer \
                     than {TARGET:?}; try again later"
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
        if permit.turn.is_none() {
            context.permit.get_or_init(|| permit.handle());
        }
        let now = Instant::now();
        let mut window = self.window.lock();
        self.roll_window(&mut window, now);
        window.peak = window.peak.max(in_flight);
        let left = context.deadline.saturating_duration_since(now);
        match window.delay() {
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

    /// Records how long a request waited for the engine.
    pub fn observe(&self, delay: Duration) {
        self.observe_at(delay, Instant::now());
    }

    /// Like [`Self::observe`], for a caller that has just read the clock.
    pub(crate) fn observe_at(&self, delay: Duration, now: Instant) {
        let mut window = self.window.lock();
        self.roll_window(&mut window, now);
        window.min_delay = Some(window.min_delay.map_or(delay, |min_delay| min_delay.min(delay)));
    }

    /// If the window has expired, adjusts the limit and starts a new window.
    fn roll_window(&self, window: &mut DelayWindow, now: Instant) {
        if now < window.ends {
            return;
        }
        let limit = self.limit.load(Ordering::Acquire);
        let next = match window.min_delay {
            Some(min_delay) if min_delay > TARGET => {
                let fits = window.peak as f64 * TARGET.as_secs_f64() / min_delay.as_secs_f64();
                (fits as usize).clamp(FLOOR, limit)
            }
            // Grow only a limit that was actually reached.
            Some(_) if window.peak >= limit => (limit + limit / 8).min(CEILING),
            _ => limit,
        };
        self.limit.store(next, Ordering::Release);
        // Delays from before an idle period are obsolete.
        let recent = now < window.ends + WINDOW;
        *window = DelayWindow {
            ends: now + WINDOW,
            min_delay: None,
            previous_min_delay: window.min_delay.filter(|_| recent),
            peak: self.pools.lock().active.total.count.min(limit),
        };
    }

    /// The number of requests in flight.
    #[cfg(any(test, feature = "testing"))]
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
    /// The minimum delay over this window and the previous one.
    fn delay(&self) -> Option<Duration> {
        match (self.min_delay, self.previous_min_delay) {
            (Some(now), Some(before)) => Some(now.min(before)),
            (now, before) => now.or(before),
        }
    }
}

fn overloaded(message: String) -> Failure {
    let retry_after = RETRY_AFTER.try_into().ok();
    Failure { retry_after, ..Failure::of(Reason::Overloaded, message) }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use quorate_raft::SMALL_BYTES;
    use tonic::metadata::MetadataMap;

    use super::*;
    use crate::permit::{PARKED_MAX, QUEUED_MAX};

    fn to(keyspace: &str) -> RequestTarget {
        RequestTarget::new(keyspace, b"hot")
    }

    fn context(timeout: &str) -> RequestContext {
        let mut metadata = MetadataMap::new();
        metadata.insert("grpc-timeout", timeout.parse().expect("ascii"));
        RequestContext::of(&metadata)
    }

    /// The result of offering load to a simulated node that completes `rate` requests per second,
    /// each taking at least `least`.
    #[derive(Debug, Default)]
    struct Load {
        done: usize,
        refused: usize,
        longest: Duration,
    }

    async fn offer(
        admission: &Arc<ConcurrencyLimiter>,
        (rate, least): (usize, Duration),
        offered: usize,
        seconds: usize,
    ) -> Load {
        const STEP: Duration = Duration::from_millis(10);
        let steps = 100;
        let (mut load, mut queue) =
            (Load::default(), VecDeque::<(Instant, AdmissionPermit)>::new());
        for _ in 0..seconds * steps {
            for _ in 0..offered / steps {
                match admission.admit(to(""), &context("5S"), 0) {
                    Ok(permit) => queue.push_back((Instant::now(), permit)),
                    Err(failure) => {
                        assert_eq!(failure.reason(), Reason::Overloaded);
                        assert!(failure.retry_after.is_some());
                        load.refused += 1;
                    }
                }
            }
            tokio::time::advance(STEP).await;
            for _ in 0..rate / steps {
                if queue.front().is_none_or(|(begun, _)| begun.elapsed() < least) {
                    break;
                }
                let Some((begun, permit)) = queue.pop_front() else { break };
                admission.observe(begun.elapsed());
                load.done += 1;
                load.longest = load.longest.max(begun.elapsed());
                drop(permit);
            }
        }
        load
    }

    /// Admits and tries to park a user's requests until one is refused.
    fn flood(
        control: &AdmissionControl,
        method: Method,
        user: u8,
        bytes: u64,
    ) -> Vec<(Option<AdmissionPermit>, Option<Parked>)> {
        let admit = || {
            let context = RequestContext { principal: Some([user; 16]), ..context("5S") };
            Some((control.admit(method, to(""), &context, bytes).ok()?, context.park()))
        };
        std::iter::from_fn(admit).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_that_fills_every_limit_leaves_room_for_another() {
        let control = AdmissionControl::new(4 << 20);
        for &method in Method::ALL.iter().filter(|it| control.of(**it).is_some()) {
            let sizes = [2 << 20, SMALL_BYTES, 8 << 10];
            let _held = sizes.map(|bytes| flood(&control, method, 1, bytes));
            for bytes in sizes {
                let others = flood(&control, method, 2, bytes);
                assert!(others.first().is_some_and(|it| it.1.is_some()), "{method:?} {bytes}");
            }
        }
        let held = [1, 2].map(|user| flood(&control, Method::Get, user, 0));
        assert_eq!(held.each_ref().map(Vec::len), [PARKED_MAX + FLOOR, (PARKED_MAX + FLOOR) / 4]);
        drop(held);
        assert_eq!(control.reads.in_flight(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_frees_its_bytes_until_its_last_wait_ends() {
        let (reads, waiter) = (ConcurrencyLimiter::of("reads", 1_000), context("5S"));
        let has_room = || reads.admit(to(""), &context("5S"), 0).is_ok();
        let _permit = reads.admit(to(""), &waiter, 1_000).unwrap();
        assert!(!has_room());
        for _wait in [waiter.park(), waiter.park()] {
            assert!(has_room());
        }
        assert!(!has_room());
    }

    fn is_active(permit: &mut AdmissionPermit) -> bool {
        permit.turn.take_if(|turn| turn.try_recv().is_ok());
        permit.turn.is_none()
    }

    #[tokio::test(start_paused = true)]
    async fn writes_beyond_the_limit_queue_in_order_until_the_queue_is_full() {
        let control = AdmissionControl::new(4 << 20);
        let admit = |timeout| control.writes.admit(to("a"), &context(timeout), 100).ok();
        let mut permits: Vec<_> = std::iter::from_fn(|| admit("5S")).collect();
        assert_eq!(permits.len(), FLOOR + QUEUED_MAX);
        assert_eq!(permits.iter_mut().position(|it| !is_active(it)), Some(FLOOR));
        // The first waiter gives up, and an active write ends.
        drop((permits.remove(FLOOR), permits.remove(0)));
        assert_eq!(permits.iter_mut().position(|it| !is_active(it)), Some(FLOOR));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(admit("1S").is_none(), "the wait is longer than its deadline");
        assert!(admit("5S").is_some());
        permits.clear();
        assert_eq!(control.writes.in_flight(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_leaves_room_for_other_keyspaces_and_forwarded_writes() {
        for bytes in [4 << 10, 1 << 20] {
            let (writes, own) = (AdmissionControl::new(4 << 20).writes, context("5S"));
            let _flood: Vec<_> =
                std::iter::from_fn(|| writes.admit(to("a"), &own, bytes).ok()).collect();
            let forwarded = RequestContext { caller: None, ..context("5S") };
            let others =
                [writes.admit(to("b"), &own, bytes), writes.admit(to("a"), &forwarded, bytes)];
            assert!(others.map(|it| is_active(&mut it.unwrap())) == [true; 2], "{bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_one_key_leaves_a_reserve_for_the_other_keys() {
        let (writes, own) = (AdmissionControl::new(64 << 20).writes, context("5S"));
        let forwarded = RequestContext { caller: None, ..context("5S") };
        let flood =
            |from| Vec::from_iter(std::iter::from_fn(|| writes.admit(to(""), from, 9).ok()));
        let floods = [flood(&own), flood(&forwarded)];
        assert_eq!(floods.each_ref().map(Vec::len), [FLOOR, FLOOR / 4].map(|it| it + QUEUED_MAX));
        let other = |key: usize| {
            let from = [&own, &forwarded][key % 2];
            writes.admit(RequestTarget::new("", &key.to_le_bytes()), from, 9).unwrap()
        };
        let mut others = Vec::from_iter((0..=FLOOR / 4).map(other));
        assert_eq!(others.iter_mut().position(|it| !is_active(it)), Some(FLOOR / 4));
        drop((floods, others));
        assert_eq!(writes.in_flight(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_of_many_keys_gets_no_reserve() {
        let (writes, own) = (AdmissionControl::new(64 << 20).writes, context("5S"));
        let admit = |key: u64| writes.admit(RequestTarget::new("", &key.to_le_bytes()), &own, 9);
        assert_eq!(Vec::from_iter((0..).map_while(|it| admit(it).ok())).len(), FLOOR + QUEUED_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn late_large_writes_of_one_user_are_not_counted_against_another() {
        let writes = AdmissionControl::new(64 << 20).writes;
        let admit = |user: u8| {
            let context = RequestContext { principal: Some([user; 16]), ..context("2S") };
            writes.admit(to(""), &context, 1 << 20).ok()
        };
        let late = admit(1);
        tokio::time::advance(Duration::from_secs(2)).await;
        drop(late);
        let flood = Vec::from_iter(std::iter::from_fn(|| admit(1)));
        assert!(flood.len() < 16, "{} were admitted", flood.len());
        assert!([admit(2), admit(2)].iter().all(Option::is_some));
    }

    const FAST: Duration = Duration::from_millis(1);

    #[tokio::test(start_paused = true)]
    async fn at_three_times_the_load_the_node_does_what_it_can_and_refuses_the_rest() {
        let admission = ConcurrencyLimiter::of("writes", u64::MAX);
        let (rate, offered) = (7_000, 21_000);
        // The first calls fill the queue before a delay shows it.
        offer(&admission, (rate, FAST), offered, 1).await;
        let load = offer(&admission, (rate, FAST), offered, 5).await;
        assert!(load.done >= 5 * rate * 95 / 100, "{load:?}");
        assert!(load.refused >= 5 * rate, "{load:?}");
        assert!(load.longest <= 3 * TARGET, "{load:?}");
        // Below capacity nothing is rejected once the queue has drained.
        offer(&admission, (rate, FAST), rate / 2, 1).await;
        let load = offer(&admission, (rate, FAST), rate / 2, 5).await;
        assert_eq!(load.refused, 0, "{load:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_follows_a_node_that_becomes_faster() {
        let admission = ConcurrencyLimiter::of("writes", u64::MAX);
        offer(&admission, (6_000, FAST), 20_000, 3).await;
        let slow = admission.limit();
        assert!(slow <= 600, "{slow} calls take 100 ms");
        offer(&admission, (15_000, FAST), 20_000, 3).await;
        let load = offer(&admission, (15_000, FAST), 20_000, 2).await;
        assert!(load.done >= 2 * 15_000 * 9 / 10, "{load:?}, {slow} then {}", admission.limit());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_disk_is_no_overload() {
        let admission = ConcurrencyLimiter::of("writes", u64::MAX);
        // All requests under the floor share syncs of 200 ms.
        let disk = (100_000, Duration::from_millis(200));
        let load = offer(&admission, disk, 1_000, 10).await;
        assert_eq!((load.refused, load.done / 900), (0, 10), "{load:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_without_enough_time_is_refused_at_once() {
        let admission = ConcurrencyLimiter::of("reads", u64::MAX);
        admission.observe(Duration::from_millis(30));
        assert!(admission.admit(to(""), &context("100m"), 0).is_ok());
        let refused = admission.admit(to(""), &context("20m"), 0).expect_err("30 ms are more");
        assert_eq!(refused.reason(), Reason::Overloaded);
        assert!(refused.message.starts_with("the call has 18.0ms left, and reads now take 30.0ms"));
        tokio::time::advance(3 * WINDOW).await;
        assert!(admission.admit(to(""), &context("20m"), 0).is_ok(), "the delay was long ago");
        assert_eq!(admission.in_flight(), 0, "each place was given back");
    }

    #[tokio::test(start_paused = true)]
    async fn large_requests_leave_places_and_bytes_to_small_ones() {
        let (large, time) = (SMALL_BYTES + 1, context("5S"));
        let admitted = |admission: &Arc<ConcurrencyLimiter>, bytes: u64| -> Vec<AdmissionPermit> {
            (0..1_000).map_while(|_| admission.admit(to(""), &time, bytes).ok()).collect()
        };
        // The byte limit is reached first.
        let admission = ConcurrencyLimiter::of("writes", 16 * large);
        let mut permits = admitted(&admission, large);
        assert_eq!(permits.len(), 12);
        let small = admitted(&admission, 1_000);
        assert_eq!(small.len(), FLOOR - 12, "all other places");
        drop(small);
        permits.pop();
        assert_eq!(admitted(&admission, large).len(), 1, "what is given back is taken again");
        drop(permits);
        assert_eq!(admission.in_flight(), 0);
        // The concurrency limit is reached first.
        let admission = ConcurrencyLimiter::of("writes", u64::MAX);
        let permits = admitted(&admission, large);
        assert_eq!(permits.len(), FLOOR / 4 * 3);
        assert_eq!(admitted(&admission, 1).len(), FLOOR / 4);
    }

    /// Offers puts of 256 KiB for 15 s to a log that commits 100 per second, whether or not their
    /// callers still wait. Returns how many of the last 5 s succeeded, and how many timed out.
    async fn offer_large_puts(rate: u32, timeout: &str) -> (usize, usize) {
        let (control, mut puts) = (AdmissionControl::new(64 << 20), Vec::new());
        let busy_until = Arc::new(Mutex::new(Instant::now()));
        for _ in 0..15 * rate {
            let (context, busy_until) = (context(timeout), busy_until.clone());
            let permit = control.writes.admit(to(""), &context, 256 << 10).ok();
            puts.push(tokio::spawn(async move {
                let mut permit = permit?;
                if let Some(turn) = permit.turn.take() {
                    tokio::time::timeout_at(context.queue_deadline(), turn).await.ok()?.ok()?;
                }
                let committed = Instant::now().max(*busy_until.lock()) + Duration::from_millis(10);
                *busy_until.lock() = committed;
                tokio::time::sleep_until(committed.min(context.deadline)).await;
                Some(committed <= context.deadline)
            }));
            tokio::time::advance(Duration::from_secs(1) / rate).await;
        }
        let ends = futures::future::try_join_all(puts.split_off(10 * rate as usize)).await.unwrap();
        let count = |end| ends.iter().filter(|it| **it == Some(end)).count();
        (count(true), count(false))
    }

    #[tokio::test(start_paused = true)]
    async fn large_writes_beyond_the_capacity_are_refused_and_the_others_commit_in_time() {
        for rate in [200, 500] {
            let (succeeded, late) = offer_large_puts(rate, "2S").await;
            assert!(succeeded >= 450 && late == 0, "{rate}/s: {succeeded} in time, {late} late");
        }
        assert_eq!(offer_large_puts(110, "10S").await, (550, 0), "patient callers are not refused");
    }

    #[tokio::test(start_paused = true)]
    async fn lock_waits_are_limited_by_bytes_and_shed_nothing_else() {
        let (control, context) = (AdmissionControl::new(5_000 << 10), context("5S"));
        tokio::time::advance(WINDOW).await;
        let admit = |method| control.admit(method, to(""), &context, 1 << 10).ok();
        let waits: Vec<_> = (0..6_000).map_while(|_| admit(Method::AcquireLock)).collect();
        assert_eq!(waits.len(), 5_000);
        for method in [Method::Put, Method::Get, Method::KeepAlive, Method::ReleaseLock] {
            assert!(admit(method).is_some(), "{method:?}");
        }
    }
}
