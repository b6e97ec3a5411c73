//! Ends the overdue leases of one shard. Apply checks every deadline again, so nothing here can end
//! a lease that was renewed meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use quorate_proto::raft::v1::LeaseChange;
use quorate_proto::v1::Failure;
use quorate_router::context::RequestContext;
use quorate_state_machine::leases::{self, Lease};

use super::deadlines::NEVER;
use super::tracked::{PAGE_LEASES, Tracked};
use crate::lease::change::{ENTRY_LEASES_MAX, commit};
use crate::lease::metrics::LeaseMetrics;

/// Ends as many of the leases that are due at `now_ms` as fit in one entry.
pub(super) async fn pass(
    shard: Arc<Tracked>,
    metrics: Arc<LeaseMetrics>,
    now_ms: u64,
) -> Result<(), Failure> {
    let overdue = find_overdue(&shard, now_ms).await;
    let overdue = overdue.inspect_err(|_| shard.deadlines.lock().request_load())?;
    // They stay due until a later pass finds them ended or renewed.
    shard.deadlines.lock().add(overdue.iter().copied(), now_ms);
    shard.overdue_ms.store(overdue.iter().map(|it| it.0).min().unwrap_or(NEVER), Relaxed);
    if overdue.is_empty() || shard.is_in_grace() {
        return Ok(());
    }
    let expire = overdue.iter().take(ENTRY_LEASES_MAX).map(|it| it.1).collect();
    let change = LeaseChange { expire, ..LeaseChange::default() };
    end(&shard, &metrics, change, shard.led.clocks()?.fire_ms).await
}

/// Takes overdue leases out of the shard's deadlines, and returns their deadlines and ids.
async fn find_overdue(shard: &Tracked, now_ms: u64) -> Result<Vec<(u64, u64)>, Failure> {
    let entry = |lease: &Lease| (lease.deadline_ms, lease.id);
    let needs_load = shard.deadlines.lock().start_load(now_ms);
    if needs_load {
        let add = |page: Vec<Lease>| shard.deadlines.lock().add(page.iter().map(entry), now_ms);
        shard.visit_leases(add).await?;
    }
    let mut overdue = Vec::new();
    while overdue.len() < ENTRY_LEASES_MAX {
        let ids = shard.deadlines.lock().take_due(now_ms, PAGE_LEASES);
        if ids.is_empty() {
            break;
        }
        let read = move |pin: &_, keyspace| {
            ids.iter().filter_map(|id| leases::get(pin, keyspace, *id).transpose()).collect()
        };
        let page: Vec<Lease> = shard.led.read(&RequestContext::internal(), read).await?;
        // These leases have ended and still have keys, which may be locked for a long time.
        shard.check_soon(page.iter().filter(|it| !it.is_alive()).map(|it| it.id));
        let alive = page.iter().filter(|it| it.is_alive()).map(entry);
        overdue.extend(alive.clone().filter(|it| it.0 <= now_ms));
        shard.deadlines.lock().add(alive.filter(|it| it.0 > now_ms), now_ms);
    }
    Ok(overdue)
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
