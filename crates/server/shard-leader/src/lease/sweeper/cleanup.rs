//! Deletes keys whose lease has ended. A home does not know which shards have keys of its leases,
//! so those shards ask it. Without an answer they delete nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use quorate_proto::raft::v1::LiveLease;
use quorate_proto::v1::Failure;
use quorate_router::context::RequestContext;
use quorate_router::jobs::Job;
use quorate_state_machine::leases;
use tokio::time::Instant;

use super::schedule::in_round;
use super::tracked::Tracked;
use crate::lease::change;
use crate::lease::router::Router;

/// The longest time between two checks of a lease. It bounds the life of a key that a revocation
/// did not reach.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// The same while a lease shows its whole TTL as remaining, as one with a wrong deadline does until
/// it ends.
const UNCERTAIN_INTERVAL: Duration = Duration::from_secs(1);

/// A local shard, and leases whose checks it has started.
pub(super) type Checks = (Arc<Tracked>, Vec<u64>);

/// Runs checks of leases that have the same home. The rounds of the next ones count from `epoch`.
pub(super) async fn check(router: Arc<Router>, keyspace: u32, checks: Vec<Checks>, epoch: Instant) {
    let ids: BTreeSet<u64> = checks.iter().flat_map(|(_, ids)| ids).copied().collect();
    let context = RequestContext::internal();
    let answer = router.calls(&context, keyspace).live_leases(ids.into_iter().collect()).await;
    let alive = match answer {
        Ok(alive) => alive,
        Err(failure) => return checks.iter().for_each(|(shard, ids)| fail(shard, ids, &failure)),
    };
    let due = |it: &LiveLease| {
        let limit =
            if it.remaining_ms < it.ttl_ms { CHECK_INTERVAL_MAX } else { UNCERTAIN_INTERVAL };
        in_round(epoch, context.started, limit.min(Duration::from_millis(it.remaining_ms)))
    };
    let next: BTreeMap<_, _> = alive.iter().map(|it| (it.id, due(it))).collect();
    let mut work = Vec::new();
    for (shard, ids) in &checks {
        let (alive, ended) = ids.iter().partition(|id| next.contains_key(id));
        work.push(join(reschedule(shard, alive, &next), purge(shard, ended)));
    }
    join_all(work).await;
}

/// Schedules the next check of the leases, except those found to have no keys left in the shard.
async fn reschedule(shard: &Tracked, alive: Vec<u64>, next: &BTreeMap<u64, Instant>) {
    let searched = shard.checks.lock().start_search(&alive, Instant::now());
    let unused = without_keys(shard, searched).await;
    finish(shard, &alive, |id| next.get(&id).copied().filter(|_| !unused.contains(&id)));
}

/// Returns the leases that have no keys in the shard, or none after a failed read.
async fn without_keys(shard: &Tracked, ids: Vec<u64>) -> BTreeSet<u64> {
    if ids.is_empty() {
        return BTreeSet::new();
    }
    let read = move |pin: &_, keyspace| {
        let mut unused = BTreeSet::new();
        for id in ids {
            if leases::attached_keys(pin, keyspace, id, 1)?.is_empty() {
                unused.insert(id);
            }
        }
        Ok(unused)
    };
    let unused = shard.led.read(&RequestContext::internal(), read).await;
    unused.inspect_err(|it| shard.led.report(Job::LeaseCleanup, it)).unwrap_or_default()
}

async fn purge(shard: &Tracked, ended: Vec<u64>) {
    match change::purge(&shard.led, &RequestContext::internal(), ended.clone()).await {
        Ok(()) => finish(shard, &ended, |_| None),
        Err(failure) => fail(shard, &ended, &failure),
    }
}

/// Reports the failure, and repeats the checks at the next poll.
fn fail(shard: &Tracked, ids: &[u64], failure: &Failure) {
    shard.led.report(Job::LeaseCleanup, failure);
    finish(shard, ids, |_| Some(Instant::now()));
}

fn finish(shard: &Tracked, ids: &[u64], again: impl Fn(u64) -> Option<Instant>) {
    let mut checks = shard.checks.lock();
    ids.iter().for_each(|&id| checks.finish(id, again(id)));
}
