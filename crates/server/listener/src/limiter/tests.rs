//! Tests of connection eviction and expiry, in virtual time and without sockets.

use futures::FutureExt;

use super::files::RESERVE_MAX;
use super::streams::{PATIENCE, StreamKind, StreamQueue};
use super::*;

const IDLE: Duration = Duration::from_secs(100);
const AGE: Duration = Duration::from_secs(1000);

fn plenty() -> Arc<OpenFiles> {
    Arc::new(OpenFiles::new(1 << 20, 1))
}

fn limiter(clients: usize) -> (Arc<ConnectionLimiter>, Arc<ListenerMetrics>) {
    limiter_with(clients, plenty())
}

fn limiter_with(
    clients: usize,
    files: Arc<OpenFiles>,
) -> (Arc<ConnectionLimiter>, Arc<ListenerMetrics>) {
    let metrics = ListenerMetrics::unregistered();
    let limits = ConnectionLimits {
        clients,
        setting: Key::MaxConnections,
        calls: 1,
        idle: IDLE,
        age: AGE,
        first_request: FIRST_REQUEST_TIMEOUT,
    };
    (Arc::new(ConnectionLimiter::new(limits, files, || 0, metrics.clone())), metrics)
}

/// A connection after its first request.
fn asked(limiter: &Arc<ConnectionLimiter>, caller: CallerKind) -> Arc<ConnectionSlot> {
    let slot = limiter.register();
    let call = slot.begin();
    slot.take(caller).unwrap();
    drop(call);
    slot
}

async fn pass(time: Duration) {
    tokio::time::sleep(time).await;
}

#[tokio::test(start_paused = true)]
async fn the_client_that_was_idle_for_longest_yields_and_one_with_a_call_in_flight_does_not() {
    let (limiter, metrics) = limiter(3);
    let busy = asked(&limiter, CallerKind::Client);
    let call = busy.begin();
    pass(Duration::from_secs(1)).await;
    let first = asked(&limiter, CallerKind::Client);
    pass(Duration::from_secs(1)).await;
    let second = asked(&limiter, CallerKind::Client);
    pass(Duration::from_secs(1)).await;
    // Now the second one was idle for longer.
    drop(first.begin());
    let third = asked(&limiter, CallerKind::Client);
    assert!(second.leaving().is_cancelled());
    assert!([&busy, &first, &third].iter().all(|slot| !slot.leaving().is_cancelled()));
    assert_eq!(metrics.closed_yielded.get(), 1);
    assert_eq!(metrics.connections_refused.get(), 0);

    let calls = [first.begin(), third.begin()];
    let refused = limiter.register().take(CallerKind::Client).unwrap_err();
    assert_eq!(
        refused,
        "this node already serves 3 client connections, and none is idle; the limit is \
         --max-connections"
    );
    assert!(
        limiter.register().take(CallerKind::Probe).is_ok()
            && asked(&limiter, CallerKind::Peer).id > 0
    );
    drop((call, calls));
    // A free place is used before a client has to yield.
    busy.release();
    asked(&limiter, CallerKind::Client);
    assert_eq!(metrics.closed_yielded.get(), 1);
}

#[tokio::test(start_paused = true)]
async fn connections_that_have_yielded_and_do_not_close_are_few_and_closed_soon() {
    let (limiter, metrics) = limiter(1);
    let stubborn: Vec<_> = (0..=EVICTED_MAX).map(|_| asked(&limiter, CallerKind::Client)).collect();
    assert_eq!(metrics.closed_yielded.get(), EVICTED_MAX);
    assert!(limiter.register().take(CallerKind::Client).is_err(), "no more may yield");
    let begun = Instant::now();
    stubborn[0].until_overdue().await;
    assert_eq!(begun.elapsed(), EVICT_TIMEOUT);
    stubborn[0].release();
    assert!(limiter.register().take(CallerKind::Client).is_ok());

    // A call that began before the client received the request to close may end.
    let _call = stubborn[1].begin();
    let begun = Instant::now();
    stubborn[1].until_overdue().await;
    assert_eq!(begun.elapsed(), EVICT_TIMEOUT + SHUTDOWN_TIMEOUT);
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_is_asked_to_close_and_a_call_keeps_it() {
    let (limiter, metrics) = limiter(9);
    let slot = asked(&limiter, CallerKind::Client);
    let begun = Instant::now();
    slot.until_shutdown().await;
    let range = IDLE.mul_f64(1.0 - JITTER)..=IDLE.mul_f64(1.0 + JITTER) + Duration::from_millis(1);
    assert!(range.contains(&begun.elapsed()), "{:?}", begun.elapsed());
    assert_eq!(metrics.closed_idle.get(), 1);

    let slot = asked(&limiter, CallerKind::Client);
    let call = slot.begin();
    let mut leaving = Box::pin(slot.until_shutdown());
    assert!(tokio::time::timeout(IDLE * 5, &mut leaving).await.is_err(), "a call is in flight");
    drop(call);
    let begun = Instant::now();
    leaving.await;
    assert!(range.contains(&begun.elapsed()), "{:?}", begun.elapsed());
}

#[tokio::test(start_paused = true)]
async fn an_old_client_is_asked_to_close_at_an_age_of_its_own() {
    let (limiter, metrics) = limiter(99);
    let range = AGE.mul_f64(1.0 - JITTER)..=AGE.mul_f64(1.0 + JITTER) + Duration::from_millis(1);
    let begun = Instant::now();
    let clients: Vec<_> = (0..20).map(|_| asked(&limiter, CallerKind::Client)).collect();
    let _calls: Vec<_> = clients.iter().map(|slot| slot.begin()).collect();
    let ages = clients.iter().map(|slot| async {
        slot.until_shutdown().await;
        begun.elapsed()
    });
    let mut ages = futures::future::join_all(ages).await;
    assert!(ages.iter().all(|age| range.contains(age)), "{ages:?}");
    ages.sort();
    ages.dedup();
    assert!(ages.len() > 10, "they do not reconnect together: {ages:?}");
    assert_eq!(metrics.closed_aged.get(), 20);
}

#[tokio::test(start_paused = true)]
async fn peers_stay_and_ended_connections_are_not_waited_for() {
    let (limiter, metrics) = limiter(9);
    let peer = asked(&limiter, CallerKind::Peer);
    let mut leaving = Box::pin(peer.until_shutdown());
    assert!(tokio::time::timeout(AGE * 5, &mut leaving).await.is_err());
    peer.release();
    leaving.await;
    let client = asked(&limiter, CallerKind::Client);
    client.release();
    client.until_shutdown().await;
    let closed = [&metrics.closed_idle, &metrics.closed_aged, &metrics.closed_yielded];
    assert_eq!(closed.map(|counter| counter.get()), [0; 3]);
    assert_eq!(metrics.connections.get(), 0);
}

#[tokio::test]
async fn the_limit_on_peer_connections_follows_the_map() {
    let (base, metrics) = limiter(0);
    let (peers, count) = tokio::sync::watch::channel(2);
    let limiter =
        ConnectionLimiter::new(base.limits.clone(), plenty(), move || *count.borrow(), metrics);
    let limiter = Arc::new(limiter);
    let fill = || -> Vec<_> {
        let slots = (0..2000).map(|_| limiter.register());
        slots.take_while(|slot| slot.take(CallerKind::Peer).is_ok()).collect()
    };
    let first = fill();
    peers.send_replace(49);
    let second = fill();
    assert_eq!((first.len(), first.len() + second.len()), (192, 784));
    peers.send_replace(2);
    second.iter().chain(&first[..1]).for_each(|slot| slot.release());
    assert_eq!(fill().len(), 1);
}

#[tokio::test]
async fn streams_have_the_whole_limit_and_short_requests_a_reserve_beyond_it() {
    let (limiter, _) = limiter(300);
    let connect = |is_stream: bool| {
        let slot = limiter.register();
        let mut call = slot.begin();
        if is_stream {
            call.count_as_stream(StreamKind::Wait).ok()?;
        }
        slot.take(CallerKind::Client).ok().map(|()| call)
    };
    let fill = |is_stream| Vec::from_iter((0..1_000).map_while(|_| connect(is_stream)));
    let (mut long, short) = (fill(true), fill(false));
    assert_eq!((long.len(), short.len()), (300, RESERVE_MAX / 2));
    assert_eq!(short.len() + limiter.pending_max(), RESERVE_MAX, "no more files are open");

    let refused = short[0].slot.begin().count_as_stream(StreamKind::Wait).unwrap_err();
    assert_eq!((refused.limit, refused.config_key.as_str()), (300, "max-connections"));
    let mut second = long[0].slot.begin();
    second.count_as_stream(StreamKind::Wait).unwrap();
    drop(long.remove(0));
    assert!(connect(true).is_none(), "that connection has another stream");
    drop(second);
    assert!(connect(true).is_some());
}

#[tokio::test(start_paused = true)]
async fn excess_streams_wait_and_are_refused_only_while_the_queue_is_stuck() {
    let (queue, leaving) = (StreamQueue::new(1), CancellationToken::new());
    let enter = || Box::pin(queue.enter(StreamKind::Wait, &leaving));
    let running = enter().await.unwrap();
    let [mut second, mut third] = [enter(), enter()];
    assert!((&mut second).now_or_never().is_none() && (&mut third).now_or_never().is_none());
    drop(running);
    let _running = second.await.unwrap();
    assert!(tokio::time::timeout(PATIENCE * 100, &mut third).await.is_err(), "it has a place");

    let began = Instant::now();
    for _ in 0..10 {
        let refused = enter().await.expect_err("no place is free");
        assert_eq!((refused.limit, refused.config_key.as_str()), (1, "max-calls-per-connection"));
    }
    assert!((PATIENCE..PATIENCE * 2).contains(&began.elapsed()), "only the first has waited");
    leaving.cancel();
    assert!(third.now_or_never().is_some_and(|it| it.is_ok()));
}

#[tokio::test(start_paused = true)]
async fn quiet_connections_use_the_free_slots_and_a_burst_beyond_them_waits() {
    let (limiter, _) = limiter(1_000);
    let quiet = Vec::from_iter((0..1_000 + RESERVE_MAX).map(|_| limiter.register()));
    assert!(quiet.iter().all(|slot| !slot.closed().is_cancelled()));

    let mut next = Box::pin(limiter.wait_for_room());
    assert!((&mut next).now_or_never().is_none());
    quiet[1].release();
    assert!(next.now_or_never().is_some());
    limiter.register();

    let began = Instant::now();
    limiter.wait_for_room().await;
    asked(&limiter, CallerKind::Client);
    assert_eq!(began.elapsed(), PENDING_GRACE);
    assert!(quiet[0].closed().is_cancelled() && !quiet[2].closed().is_cancelled());
}

#[tokio::test(start_paused = true)]
async fn few_connections_stay_after_a_request_that_did_not_admit_them() {
    let (limiter, _) = limiter(1_000);
    let slots = Vec::from_iter((0..=UNADMITTED_MAX).map(|_| limiter.register()));
    slots.iter().for_each(|slot| slot.mark_http2());
    pass(FIRST_REQUEST_TIMEOUT * 2).await;
    slots.iter().for_each(|slot| slot.start_deadline());
    let began = Instant::now();
    for (slot, after) in [(slots.last(), Duration::ZERO), (slots.first(), FIRST_REQUEST_TIMEOUT)] {
        slot.unwrap().until_shutdown().await;
        assert_eq!(began.elapsed(), after);
    }
}

#[tokio::test]
async fn a_listener_leaves_a_quarter_of_the_open_files_to_the_next() {
    let files = Arc::new(OpenFiles::new(1_600 + 2 * RESERVE_MAX, 2));
    let listeners = [(); 2].map(|()| limiter_with(10_000, files.clone()));
    let held = listeners.each_ref().map(|(limiter, _)| {
        let busy = || {
            let slot = limiter.register();
            let call = slot.begin();
            slot.admit(CallerKind::Client).inspect_err(|_| slot.release()).ok().map(|()| call)
        };
        Vec::from_iter(std::iter::from_fn(busy))
    });
    assert_eq!(held.each_ref().map(Vec::len), [1_200, 300]);
    assert!(listeners[0].1.service.shed.warnings().concat().ends_with("(ulimit -n)"));
}
