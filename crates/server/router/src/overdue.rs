//! Expires the overdue keys of a write ahead of it, because the sweeper may be far behind.
//!
//! While no key of a shard is due, a write only checks [`is_possible`]. Otherwise the leader
//! [finds](find) the write's candidates, and [queues](expire) their Tick just before the write.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::raft::v1::{Command, LockSet, RangeLock};
use quorate_proto::v1::{Failure, Reason};
use quorate_proto::version::OVERDUE_LEVEL;
use quorate_state_machine::overdue::{among_keys, in_ranges, named_by, ticks};
use quorate_state_machine::{CommandResponse, LogTime, Watermark};
use quorate_storage::{Lookup, RowKey, RowKind};
use tokio::time::{timeout, timeout_at};

use crate::context::RequestContext;
use crate::led::{self, clock_ms, failure};
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::read::{from_disk, read_failure};
use crate::time;

/// How far the cached median of the clocks can be behind. It is discarded once a second.
const CACHED_CLOCK_LAG_MS: u64 = 2_000;

/// The longest wait for a new leader to apply the entries of its predecessor.
const APPLY_WAIT_MAX: Duration = Duration::from_secs(1);

/// Whether a write to a shard that this node leads may have to expire a key. It reads no row.
#[must_use]
pub fn is_possible(node_ctx: &NodeContext, shard: &ReplicaHandle) -> bool {
    let is_reached = |deadline_ms: u64| {
        let recent_ms = match node_ctx.clocks.cached_median_ms() {
            0 => time::now(node_ctx).millis(),
            cached_ms => cached_ms,
        };
        deadline_ms <= recent_ms.saturating_add(CACHED_CLOCK_LAG_MS)
            && deadline_ms <= clock_ms(node_ctx)
    };
    (!shard.has_applied_its_term() || is_reached(shard.deadline_bound()))
        && shard.is_active()
        && node_ctx.map.get().is_some_and(|map| map.cluster_version() >= OVERDUE_LEVEL)
}

/// Returns the keys that [`expire`] must get before a write of `named`. Single keys are looked up
/// only in memory. The overdue keys in ranges can be many, so the free ones are deleted at once.
///
/// # Errors
/// A range could not be read, or its overdue keys were not deleted in time.
pub fn find<'a>(
    node_ctx: &'a NodeContext,
    context: &'a RequestContext,
    shard: &'a ReplicaHandle,
    named: &'a LockSet,
) -> BoxFuture<'a, Result<Vec<Bytes>, Failure>> {
    Box::pin(async move {
        let is_current = shard.has_applied_its_term() || wait_for_apply(context, shard).await;
        let (now_ms, keyspace) = (clock_ms(node_ctx), shard.span.keyspace());
        let mut keys = among_keys(&named.keys, now_ms, |key| match is_current {
            true => shard.reader.try_get_head(&RowKey::new(RowKind::User, keyspace, key)),
            false => Lookup::Tree,
        });
        let found = read_ranges(node_ctx, context, shard, &named.ranges, now_ms).await?;
        if keys.is_empty() && found.is_empty() {
            return Ok(keys);
        }
        // A new leader soon hears its voters. If it does not, expiry pauses for writes too.
        if shard.members().voters().count() > 1 {
            let _ = time::ttl_clock(node_ctx, context, shard).await;
        }
        let watermark = shard.watermark();
        let (locked, free): (Vec<_>, Vec<_>) =
            found.into_iter().partition(|key| watermark.is_locked(key));
        keys.extend(locked);
        expire_and_wait(node_ctx, context, shard, &free).await?;
        Ok(keys)
    })
}

/// Like [`find`], for the keys and ranges that a command names, if [`is_possible`] holds.
///
/// # Errors
/// Those of [`find`].
pub async fn find_for(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    command: &Command,
) -> Result<Vec<Bytes>, Failure> {
    match is_possible(node_ctx, shard).then(|| named_by(command)).flatten() {
        Some(named) => find(node_ctx, context, shard, &named).await,
        None => Ok(Vec::new()),
    }
}

/// Queues the expiry of those of `keys` that are due, ahead of whatever is proposed next. Waiting
/// for it would hold up a Pipeline for a commit per key.
pub fn expire(node_ctx: &NodeContext, shard: &ReplicaHandle, keys: &[Bytes]) {
    if keys.is_empty() {
        return;
    }
    let Some(clocks) = time::expiry_clocks(node_ctx, shard) else { return };
    for tick in ticks(keys, clocks.fire_ms) {
        tokio::spawn(propose(node_ctx, shard, tick));
    }
}

/// Returns whether the replica has applied an entry of its term in time.
async fn wait_for_apply(context: &RequestContext, shard: &ReplicaHandle) -> bool {
    let (term, mut watermark) = (shard.leadership().term.0, shard.watch_watermark());
    let applied = watermark.wait_for(|now: &Watermark| now.term >= term);
    timeout(APPLY_WAIT_MAX.min(context.remaining() / 4), applied).await.is_ok()
}

async fn read_ranges(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    ranges: &[RangeLock],
    now_ms: u64,
) -> Result<Vec<Bytes>, Failure> {
    if ranges.is_empty() {
        return Ok(Vec::new());
    }
    let (ranges, reader, keyspace) = (ranges.to_vec(), shard.reader.clone(), shard.span.keyspace());
    let read = move || in_ranges(&ranges, now_ms, &reader.pin_internal(), keyspace);
    let result = from_disk(context, &node_ctx.scan_threads, read).await;
    result.map_err(|_| unfinished(shard))?.map_err(|error| read_failure(node_ctx, shard, &error))
}

async fn expire_and_wait(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    keys: &[Bytes],
) -> Result<(), Failure> {
    if keys.is_empty() {
        return Ok(());
    }
    let Some(clocks) = time::expiry_clocks(node_ctx, shard) else { return Ok(()) };
    let ticks: Vec<Command> = ticks(keys, clocks.fire_ms).collect();
    for tick in ticks {
        match timeout_at(context.queue_deadline(), propose(node_ctx, shard, tick)).await {
            Ok(Ok(())) => {}
            // The write is turned away too, and goes to the next leader.
            Ok(Err(error)) if error.reason() == Reason::NoLeader => break,
            _ => return Err(unfinished(shard)),
        }
    }
    Ok(())
}

/// Queues a Tick at once. The future counts the keys that it has deleted.
fn propose(
    node_ctx: &NodeContext,
    shard: &ReplicaHandle,
    tick: Command,
) -> impl Future<Output = Result<(), Failure>> + Send + use<> {
    let applied = led::propose(node_ctx, shard, tick, LogTime(0));
    let expired_keys = node_ctx.metrics.calls.expired_keys.clone();
    async move {
        if let CommandResponse::Ticked { expired } = applied.await?.response {
            expired_keys.inc_by(expired as u64);
        }
        Ok(())
    }
}

fn unfinished(shard: &ReplicaHandle) -> Failure {
    let cause = "did not delete the overdue keys in the write's ranges in time; retry later";
    retry_after(failure(Reason::Overloaded, shard.group, cause), 100)
}
