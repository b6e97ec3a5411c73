//! Tests of admission control, in virtual time.

use std::collections::VecDeque;

use super::*;
use crate::permit::{PARKED_MAX, Parked, QUEUED_MAX};

fn request(millis: u64) -> AdmissionRequest {
    let (now, timeout) = (Instant::now(), Duration::from_millis(millis));
    AdmissionRequest {
        user: None,
        target: RequestTarget::new("", b"hot"),
        is_forwarded: false,
        bytes: 0,
        queue_deadline: now + timeout - (timeout / 4).min(Duration::from_millis(500)),
        deadline: now + timeout,
    }
}

fn of(bytes: u64) -> AdmissionRequest {
    AdmissionRequest { bytes, ..request(5_000) }
}

fn observe(limiter: &ConcurrencyLimiter, bytes: u64, delay: Duration) {
    limiter.observe(bytes, Instant::now() - delay, Instant::now());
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
    let (mut load, mut queue) = (Load::default(), VecDeque::<(Instant, AdmissionPermit)>::new());
    for _ in 0..seconds * steps {
        for _ in 0..offered / steps {
            match admission.admit(&of(0)) {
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
            admission.observe(0, begun, Instant::now());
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
        let request = AdmissionRequest { user: Some([user; 16]), ..of(bytes) };
        let permit = control.admit(method, &request).ok()?;
        let parked = permit.as_ref().and_then(AdmissionPermit::handle).unwrap_or_default().park();
        Some((permit, parked))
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
    let reads = ConcurrencyLimiter::of("reads", 1_000);
    let has_room = || reads.admit(&of(0)).is_ok();
    let permit = reads.admit(&of(1_000)).unwrap();
    assert!(!has_room());
    for _wait in [(); 2].map(|()| permit.handle().unwrap().park()) {
        assert!(has_room());
    }
    assert!(!has_room());
}

fn is_active(permit: &mut AdmissionPermit) -> bool {
    permit.activated.take_if(|it| it.try_recv().is_ok());
    permit.activated.is_none()
}

#[tokio::test(start_paused = true)]
async fn writes_beyond_the_limit_queue_in_order_until_the_queue_is_full() {
    let control = AdmissionControl::new(4 << 20);
    let admit =
        |millis| control.writes.admit(&AdmissionRequest { bytes: 100, ..request(millis) }).ok();
    let mut permits: Vec<_> = std::iter::from_fn(|| admit(5_000)).collect();
    assert_eq!(permits.len(), FLOOR + QUEUED_MAX);
    assert_eq!(permits.iter_mut().position(|it| !is_active(it)), Some(FLOOR));
    // The first waiter gives up, and an active write ends.
    drop((permits.remove(FLOOR), permits.remove(0)));
    assert_eq!(permits.iter_mut().position(|it| !is_active(it)), Some(FLOOR));
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(admit(1_000).is_none(), "the wait is longer than its deadline");
    assert!(admit(5_000).is_some());
    permits.clear();
    assert_eq!(control.writes.in_flight(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_flood_leaves_room_for_other_keyspaces_and_forwarded_writes() {
    for bytes in [4 << 10, 1 << 20] {
        let (writes, own) = (AdmissionControl::new(4 << 20).writes, of(bytes));
        let _flood: Vec<_> = std::iter::from_fn(|| writes.admit(&own).ok()).collect();
        let forwarded = AdmissionRequest { is_forwarded: true, ..own };
        let others =
            [AdmissionRequest { target: RequestTarget::new("b", b"hot"), ..own }, forwarded]
                .map(|it| writes.admit(&it));
        assert!(others.map(|it| is_active(&mut it.unwrap())) == [true; 2], "{bytes}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_one_key_leaves_a_reserve_for_the_other_keys() {
    let (writes, own) = (AdmissionControl::new(64 << 20).writes, of(9));
    let forwarded = AdmissionRequest { is_forwarded: true, ..own };
    let flood = |from| Vec::from_iter(std::iter::from_fn(|| writes.admit(from).ok()));
    let floods = [flood(&own), flood(&forwarded)];
    assert_eq!(floods.each_ref().map(Vec::len), [FLOOR, FLOOR / 4].map(|it| it + QUEUED_MAX));
    let other = |key: usize| {
        let from = [own, forwarded][key % 2];
        writes
            .admit(&AdmissionRequest { target: RequestTarget::new("", &key.to_le_bytes()), ..from })
            .unwrap()
    };
    let mut others = Vec::from_iter((0..=FLOOR / 4).map(other));
    assert_eq!(others.iter_mut().position(|it| !is_active(it)), Some(FLOOR / 4));
    drop((floods, others));
    assert_eq!(writes.in_flight(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_flood_of_many_keys_gets_no_reserve() {
    let writes = AdmissionControl::new(64 << 20).writes;
    let target = |key: u64| RequestTarget::new("", &key.to_le_bytes());
    let admit = |key| writes.admit(&AdmissionRequest { target: target(key), ..of(9) }).ok();
    let admitted: Vec<AdmissionPermit> = (0..).map_while(admit).collect();
    assert_eq!(admitted.len(), FLOOR + QUEUED_MAX);
}

#[tokio::test(start_paused = true)]
async fn late_large_writes_of_one_user_are_not_counted_against_another() {
    let writes = AdmissionControl::new(64 << 20).writes;
    let admit = |user: u8| {
        let user = Some([user; 16]);
        writes.admit(&AdmissionRequest { user, bytes: 1 << 20, ..request(2_000) }).ok()
    };
    let late = admit(1);
    tokio::time::advance(Duration::from_secs(2)).await;
    drop(late);
    let flood = Vec::from_iter(std::iter::from_fn(|| admit(1)));
    assert!(flood.len() < 16, "{} were admitted", flood.len());
    assert!([admit(2), admit(2)].iter().all(Option::is_some));
}

/// Lets a large write run late, and returns a function that offers another.
async fn after_a_late_write() -> impl Fn() -> Option<AdmissionPermit> {
    let writes = AdmissionControl::new(64 << 20).writes;
    let admit = move || writes.admit(&AdmissionRequest { bytes: 1 << 20, ..request(2_000) }).ok();
    let late = admit();
    tokio::time::advance(Duration::from_secs(2)).await;
    late.unwrap().handle().unwrap().mark_failed();
    admit
}

#[tokio::test(start_paused = true)]
async fn failed_large_writes_do_not_raise_their_limit() {
    let admit = after_a_late_write().await;
    for _ in 0..100 {
        admit().unwrap().handle().unwrap().mark_failed();
    }
    let flood = Vec::from_iter(std::iter::from_fn(admit));
    assert!(flood.len() < 16, "{} were admitted", flood.len());
}

#[tokio::test(start_paused = true)]
async fn limited_large_writes_are_queued_for_a_quarter_of_their_patience() {
    // One is active. Each of the others should take 250 ms, and they can wait for 1.5 s.
    let flood = Vec::from_iter(std::iter::from_fn(after_a_late_write().await));
    assert_eq!(flood.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn a_burst_after_an_overload_is_not_refused() {
    let admit = after_a_late_write().await;
    tokio::time::advance(Duration::from_millis(300)).await;
    let burst = Vec::from_iter(std::iter::from_fn(admit).take(64));
    assert_eq!(burst.len(), 64);
}

#[tokio::test(start_paused = true)]
async fn large_writes_are_limited_only_once_equally_patient_ones_run_late() {
    let writes = AdmissionControl::new(64 << 20).writes;
    let admit = |millis| writes.admit(&AdmissionRequest { bytes: 1 << 20, ..request(millis) }).ok();
    let burst = |millis| Vec::from_iter(std::iter::from_fn(|| admit(millis)).take(64)).len();
    for (millis, patient_burst_fits) in [(2_000, true), (20_000, false)] {
        let late = admit(millis);
        tokio::time::advance(Duration::from_millis(millis)).await;
        drop(late);
        assert!(burst(2_000) < 16);
        assert_eq!(burst(20_000) == 64, patient_burst_fits);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_large_writes_are_limited_before_they_run_late_only_if_others_wait() {
    let (active, queued, refused) = (Some(true), Some(false), None);
    for (in_flight, expected) in [(8, active), (16, queued), (60, refused)] {
        let writes = AdmissionControl::new(64 << 20).writes;
        let admit = || writes.admit(&AdmissionRequest { bytes: 1 << 20, ..request(2_000) }).ok();
        let mut slow = Vec::from_iter((0..in_flight).map(|_| admit().unwrap()));
        tokio::time::advance(Duration::from_secs(1)).await;
        slow.remove(0).handle().unwrap().mark_failed();
        assert_eq!(admit().map(|mut it| is_active(&mut it)), expected, "{in_flight}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_delay_of_large_writes_refuses_no_small_one() {
    let writes = AdmissionControl::new(64 << 20).writes;
    let large = writes.admit(&of(1 << 20)).unwrap();
    observe(&writes, 1 << 20, Duration::from_secs(6));
    assert!(writes.admit(&of(9)).is_ok());
    assert!(writes.admit(&of(1 << 20)).is_err());
    drop(large);
    assert!(writes.admit(&of(9)).is_ok(), "the last large write has just ended");
    observe(&writes, 9, Duration::from_secs(6));
    assert!(writes.admit(&of(9)).is_err());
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

/// Keeps every place taken by requests for `keys` keys, which complete at `rate` per second, while
/// a request of another shard is fast in each window. Returns the limit after five seconds.
async fn limit_beside_fast_requests(
    limiter: &Arc<ConcurrencyLimiter>,
    keys: u64,
    rate: usize,
) -> usize {
    let mut targets = (0..keys).cycle().map(|key| RequestTarget::new("", &key.to_le_bytes()));
    let mut admit = || limiter.admit(&AdmissionRequest { target: targets.next()?, ..of(0) }).ok();
    let mut active = VecDeque::new();
    for _ in 0..500 {
        active.drain(..active.len().min(rate / 100));
        active.extend(std::iter::from_fn(&mut admit));
        tokio::time::advance(Duration::from_millis(10)).await;
        observe(limiter, 0, FAST);
    }
    limiter.limit()
}

#[tokio::test(start_paused = true)]
async fn fast_requests_do_not_raise_the_limit_of_a_slow_hot_key() {
    let limiter = ConcurrencyLimiter::of("writes", u64::MAX);
    assert_eq!(limit_beside_fast_requests(&limiter, 1, 500).await, FLOOR);
    let limit = limit_beside_fast_requests(&limiter, 1, 10_000).await;
    assert!((1_500..2_500).contains(&limit), "{limit} requests should take 200 ms");
    assert_eq!(limit_beside_fast_requests(&limiter, 1, 500).await, FLOOR);
    // The keys of a stalled shard leave no reserve, so the other shards need a higher limit.
    assert_eq!(limit_beside_fast_requests(&limiter, 1_000, 500).await, CEILING);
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
async fn distance_is_no_overload_but_too_many_requests_still_are() {
    let (control, round_trip) = (AdmissionControl::new(u64::MAX), Duration::from_millis(200));
    control.set_distance(round_trip);
    let load = offer(&control.reads, (100_000, 2 * round_trip), 5_000, 5).await;
    assert_eq!(load.refused, 0, "{load:?}");
    let load = offer(&control.reads, (5_000, 2 * round_trip), 15_000, 5).await;
    assert!(load.refused > load.done && load.longest < 5 * round_trip, "{load:?}");

    control.set_distance(Duration::from_millis(1));
    offer(&control.reads, (5_000, FAST), 15_000, 2).await;
    assert!(control.reads.limit() < 2 * FLOOR, "{}", control.reads.limit());
}

#[tokio::test(start_paused = true)]
async fn a_call_without_enough_time_is_refused_at_once() {
    let admission = ConcurrencyLimiter::of("reads", u64::MAX);
    observe(&admission, 0, Duration::from_millis(30));
    assert!(admission.admit(&request(100)).is_ok());
    assert!(admission.admit(&AdmissionRequest { bytes: 1 << 20, ..request(20) }).is_err());
    let refused = admission.admit(&request(20)).expect_err("30 ms are more");
    assert_eq!(refused.reason(), Reason::Overloaded);
    assert!(refused.message.starts_with("the call has 20.0ms left, and reads now take 30.0ms"));
    tokio::time::advance(3 * WINDOW).await;
    assert!(admission.admit(&request(20)).is_ok(), "the delay was long ago");
    assert_eq!(admission.in_flight(), 0, "each place was given back");
}

#[tokio::test(start_paused = true)]
async fn large_requests_leave_places_and_bytes_to_small_ones() {
    let large = SMALL_BYTES + 1;
    let admitted = |admission: &Arc<ConcurrencyLimiter>, bytes: u64| -> Vec<AdmissionPermit> {
        (0..1_000).map_while(|_| admission.admit(&of(bytes)).ok()).collect()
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
async fn offer_large_puts(rate: u32, millis: u64) -> (usize, usize) {
    let (control, mut puts) = (AdmissionControl::new(64 << 20), Vec::new());
    let busy_until = Arc::new(Mutex::new(Instant::now()));
    for _ in 0..15 * rate {
        let (context, busy_until) = (request(millis), busy_until.clone());
        let permit = control.writes.admit(&AdmissionRequest { bytes: 256 << 10, ..context }).ok();
        puts.push(tokio::spawn(async move {
            let mut permit = permit?;
            if let Some(activated) = permit.activation() {
                tokio::time::timeout_at(context.queue_deadline, activated).await.ok()?;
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
        let (succeeded, late) = offer_large_puts(rate, 2_000).await;
        assert!(succeeded >= 450 && late == 0, "{rate}/s: {succeeded} in time, {late} late");
    }
    assert_eq!(offer_large_puts(110, 10_000).await, (550, 0), "patient callers are not refused");
}

#[tokio::test(start_paused = true)]
async fn lock_waits_are_limited_by_bytes_and_shed_nothing_else() {
    let control = AdmissionControl::new(5_000 << 10);
    tokio::time::advance(WINDOW).await;
    let admit = |method| control.admit(method, &of(1 << 10)).ok();
    let waits: Vec<_> = (0..6_000).map_while(|_| admit(Method::AcquireLock)).collect();
    assert_eq!(waits.len(), 5_000);
    for method in [Method::Put, Method::Get, Method::KeepAlive, Method::ReleaseLock] {
        assert!(admit(method).is_some(), "{method:?}");
    }
}
