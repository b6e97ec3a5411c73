//! Ends the overdue leases of one shard. Apply checks every deadline again, so nothing here can end
//! a lease that was renewed meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use quorate_proto::raft::v1::LeaseChange;
use quorate_proto::v1::Failure;
use quorate_router::context::RequestContext;
use quorate_state_machine::leases;

use super::tracked::{NEVER, Tracked};
use crate::lease::change::{ENTRY_LEASES_MAX, commit};
use crate::lease::metrics::LeaseMetrics;

/// How far a pass looks for the next deadline. Every renewal leaves a tombstone in the future, and
/// the read has to step over each.
const LOOKAHEAD_MS: u64 = 1_000;

/// Ends one page of the leases that are due at `now_ms`.
pub(super) async fn pass(
    shard: Arc<Tracked>,
    metrics: Arc<LeaseMetrics>,
    now_ms: u64,
) -> Result<(), Failure> {
    // Taken before the rows are read, so that a deadline is in the page or in the next bound.
    let from_ms = shard.earliest_ms.swap(NEVER, Relaxed);
    let next_ms = expire(&shard, &metrics, from_ms, now_ms).await;
    shard.earliest_ms.fetch_min(*next_ms.as_ref().unwrap_or(&from_ms), Relaxed);
    next_ms.map(drop)
}

/// Returns a lower bound on the remaining deadlines.
async fn expire(
    shard: &Tracked,
    metrics: &LeaseMetrics,
    from_ms: u64,
    now_ms: u64,
) -> Result<u64, Failure> {
    let (led, context) = (&shard.led, &RequestContext::internal());
    if from_ms == 0 {
        // These leases have ended and still have keys, which may be locked for a long time.
        let read = |pin: &_, keyspace| leases::deadlines(pin, keyspace, 0, 0, usize::MAX);
        shard.check_soon(led.read(context, read).await?.into_iter().map(|(_, id)| id));
    }
    let horizon_ms = now_ms.saturating_add(LOOKAHEAD_MS);
    let read = move |pin: &_, keyspace| {
        let page = leases::deadlines(pin, keyspace, from_ms.max(1), horizon_ms, ENTRY_LEASES_MAX)?;
        let earliest_ms = match page.first() {
            Some((deadline_ms, _)) => *deadline_ms,
            None if leases::list(pin, keyspace, 0, 1)?.is_empty() => NEVER,
            None => horizon_ms,
        };
        Ok((page, earliest_ms))
    };
    let (page, earliest_ms) = led.read(context, read).await?;
    let expire: Vec<u64> = page.iter().filter(|it| it.0 <= now_ms).map(|it| it.1).collect();
    shard.overdue_ms.store(if expire.is_empty() { NEVER } else { earliest_ms }, Relaxed);
    if expire.is_empty() || shard.is_in_grace() {
        return Ok(earliest_ms);
    }
    let change = LeaseChange { expire, ..LeaseChange::default() };
    end(shard, metrics, change, led.clocks()?.fire_ms).await?;
    Ok(earliest_ms)
}

/// Ends the leases whose timers have run out, given with their deadlines.
pub(super) async fn end_unrenewed(
    shard: Arc<Tracked>,
    metrics: Arc<LeaseMetrics>,
    due: BTreeMap<u64, u64>,
) -> Result<(), Failure> {
    let change = LeaseChange { unrenewed: due.clone(), ..LeaseChange::default() };
    end(&shard, &metrics, change, 0).await?;
    shard.timers.lock().stop(&due);
    Ok(())
}

async fn end(
    shard: &Tracked,
    metrics: &LeaseMetrics,
    change: LeaseChange,
    clock_ms: u64,
) -> Result<(), Failure> {
    let (led, context) = (&shard.led, &RequestContext::internal());
    // Without a quorum, holders cannot renew, and the entry could commit ahead of their renewals
    // once the outage is over.
    led.confirm(context).await?;
    let done = commit(led, context, change, clock_ms).await?;
    metrics.counts.leases_expired.inc_by(done.expired as u64);
    shard.check_soon(done.unfinished);
    Ok(())
}
