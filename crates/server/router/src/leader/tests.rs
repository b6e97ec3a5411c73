//! Calls to scripted nodes, on the paused clock.

use std::future::{pending, ready};
use std::time::Duration;

use futures::FutureExt;
use quorate_proto::v1::Outcome;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::context::RequestContext;
use crate::routing::{LEADER_TIMEOUT, RETRY_DELAY};

const THIS: NodeId = NodeId(9);
const SHARD: u64 = 7;
const SECOND: Duration = Duration::from_secs(1);

fn call(cache: &LeaderCache, on_loss: LostResponse) -> Call<'_> {
    Call { this: THIS, cache, shard: SHARD, on_loss }
}

fn led_by(node: Option<u64>) -> Leadership {
    Leadership { leader: node.map(NodeId), ..Leadership::default() }
}

/// Nodes 1 to 3, with the cached leader first.
fn replicas(cache: &LeaderCache) -> Route {
    let mut nodes = [1, 2, 3].map(NodeId).to_vec();
    nodes.sort_by_key(|node| cache.leader(SHARD) != Some(*node));
    Route::Replicas(nodes)
}

/// Makes a call without a local replica, and returns the node that it went to.
async fn guess(cache: &LeaderCache, respond: impl Fn(u64) -> Option<Forwarded<()>>) -> u64 {
    let mut asked = 0;
    let send = |Candidate { node, is_guess }| {
        assert!(is_guess);
        asked = node.0;
        let response = respond(node.0);
        // The forwarder does this for a real call.
        if let Some(Forwarded::Failed(failure)) = &response {
            cache.record_failure(node, failure);
        }
        async { if let Some(response) = response { response } else { pending().await } }
    };
    let _ = timeout(SECOND, call(cache, LostResponse::Step).attempt(replicas(cache), send)).await;
    asked
}

async fn guesses<const N: usize>(respond: impl Fn(u64) -> Option<Forwarded<()>>) -> [u64; N] {
    let (cache, mut asked) = (LeaderCache::default(), [0; N]);
    for node in &mut asked {
        *node = guess(&cache, &respond).await;
    }
    asked
}

fn follows(leader_node_id: u64) -> Forwarded<()> {
    Forwarded::Failed(Failure { leader_node_id, ..not_led(SHARD) })
}

#[tokio::test]
async fn a_voter_calls_only_the_other_node_that_it_knows_to_lead() {
    let cache = LeaderCache::default();
    for (leader, expected) in [(Some(2), Some(2)), (None, None), (Some(THIS.0), None)] {
        let (_elections, leadership) = watch::channel(led_by(leader));
        let send = |to: Candidate| ready(Forwarded::Ok(to));
        match call(&cache, LostResponse::Write).attempt(Route::Voter(leadership), send).await {
            Forwarded::Ok(to) => assert_eq!((Some(to.node.0), to.is_guess), (expected, false)),
            Forwarded::NotSent(failure) => {
                assert_eq!((expected, failure.outcome()), (None, Outcome::NotApplied));
            }
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_repeatable_call_stops_waiting_for_a_replaced_leader() {
    let cache = LeaderCache::default();
    for (on_loss, waited) in [(LostResponse::Step, SECOND), (LostResponse::Write, 3 * SECOND)] {
        let (elections, leadership) = watch::channel(led_by(Some(2)));
        let paused = |_| sleep(3 * SECOND).map(Forwarded::Ok);
        let (call, started) = (call(&cache, on_loss), Instant::now());
        let election = sleep(SECOND).map(|()| elections.send_replace(led_by(Some(3))));
        let (result, _) = tokio::join!(call.attempt(Route::Voter(leadership), paused), election);
        assert_eq!(started.elapsed(), waited);
        match result {
            Forwarded::Lost(failure) => assert_eq!(failure.outcome(), Outcome::Unknown),
            other => assert!(matches!((on_loss, other), (LostResponse::Write, Forwarded::Ok(())))),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_replica_follows_a_hint_and_stays_with_the_leader() {
    let asked = guesses(|node| Some(if node == 3 { Forwarded::Ok(()) } else { follows(3) })).await;
    assert_eq!(asked, [1, 3, 3, 3]);
}

#[tokio::test(start_paused = true)]
async fn the_search_passes_paused_unreachable_and_leaderless_nodes() {
    let unreachable = || Some(Forwarded::NotSent(not_led(SHARD)));
    let obstacles: [&dyn Fn() -> _; 3] = [&|| None, &unreachable, &|| Some(follows(0))];
    for obstacle in obstacles {
        let respond = |node| if node == 3 { Some(Forwarded::Ok(())) } else { obstacle() };
        assert_eq!(guesses(respond).await, [1, 2, 3, 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_outdated_hint_does_not_trap_the_search() {
    let respond = |node| match node {
        1 => Some(follows(2)),
        2 => None,
        _ => Some(Forwarded::Ok(())),
    };
    assert_eq!(guesses(respond).await, [1, 2, 1, 2, 3, 3]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_misses_skip_no_replica() {
    let cache = LeaderCache::default();
    let paused = || guess(&cache, |_| None);
    assert_eq!(tokio::join!(paused(), paused(), paused()), (1, 1, 1));
    assert_eq!(paused().await, 2);
}

/// Returns how long a failure is retried, and what is then reported.
async fn give_up(mut retry: Retry, reason: Reason) -> (Duration, Reason, Outcome) {
    let context = RequestContext::internal();
    loop {
        if let Err(failure) = retry.pause(&context, Failure::of(reason, "why")).await {
            return (context.started.elapsed(), failure.reason(), failure.outcome());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_is_repeated_only_if_it_was_certainly_not_applied() {
    let (never, long) = (Duration::ZERO, LEADER_TIMEOUT - RETRY_DELAY);
    let once = Retry::at_most_once;
    let unavailable = (long, Reason::NoLeader, Outcome::NotApplied);
    for reason in [Reason::NoLeader, Reason::WrongShard, Reason::Draining] {
        assert_eq!(give_up(once(), reason).await, unavailable);
    }
    let unknown = (never, Reason::OutcomeUnknown, Outcome::Unknown);
    assert_eq!(give_up(once(), Reason::OutcomeUnknown).await, unknown);
    assert_eq!(give_up(Retry::idempotent(), Reason::OutcomeUnknown).await, unavailable);
    assert_eq!(give_up(once(), Reason::Overloaded).await.0, never);
    assert_eq!(give_up(Retry::idempotent(), Reason::Overloaded).await.0, long);
    assert_eq!(give_up(Retry::idempotent(), Reason::NoLease).await.0, never);
    let mut patient = once();
    patient.set_allowance(RETRY_DELAY * 10);
    assert_eq!(give_up(patient, Reason::NoLeader).await.0, long + RETRY_DELAY * 10);
}

#[tokio::test(start_paused = true)]
async fn a_change_ends_the_pause_between_attempts() {
    let (context, mut retry) = (RequestContext::internal(), Retry::idempotent());
    let soon = RETRY_DELAY / 10;
    for (change, pause) in [(soon, Duration::ZERO), (soon, soon), (LEADER_TIMEOUT, RETRY_DELAY)] {
        let (before, changed) = (context.started.elapsed(), tokio::time::sleep(change));
        retry.pause_until(&context, not_led(1), changed).await.expect("another attempt");
        assert_eq!(context.started.elapsed() - before, pause);
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_leaders_have_throttled_still_waits_for_the_next_leader() {
    let (context, mut retry) = (RequestContext::untimed(), Retry::at_most_once());
    for _ in 0..3 {
        tokio::time::advance(2 * LEADER_TIMEOUT).await;
        retry.pause(&context, not_led(1)).await.expect("another attempt");
    }
}
