//! Pins a local shard in a state that a scan may return.
//!
//! A Get ignores intents that appear after it has reached its level. A scan cannot: the transaction
//! may have committed, and on another key the pin may show a write that followed it. Unless it is
//! stale or reads a cut, a scan therefore needs a pin without exclusive intents in its range.

use std::sync::Arc;

use bytes::Bytes;
use quorate_admission::{Budget, Permit};
use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{Failure, Reason};
use quorate_state_machine::{Conflict, IntentTable};
use quorate_storage::{RowKind, SCAN_PINS_MAX, ScanPin, ScanRange, StorageError};
use quorate_txn::WaitKind;
use tokio::time::{Instant, timeout_at};

use crate::context::{HOPS_MAX, RequestContext};
use crate::intents::{WaitEnd, key_locked, wait_deadline, wait_for_holder};
use crate::metrics::ShedReason;
use crate::node_context::NodeContext;
use crate::outcome::retry_after;
use crate::read::{ReadScope, damaged_failure, from_disk, storage_failure};

/// The result of [`pin_unlocked`].
pub(super) enum Pinned {
    Local(ScanPin),
    /// Only the leader can keep further transactions out of the range.
    Forward,
    /// The intents have moved to the shard's children.
    Sealed,
}

/// Pins the applied state, whatever intents it has.
pub(super) fn pin(node_ctx: &NodeContext, shard: &ReplicaHandle) -> Result<ScanPin, Failure> {
    shard.reader.pin().map_err(|error| match error {
        StorageError::TooManyPins { .. } => too_many(node_ctx, shard),
        error => storage_failure(node_ctx, shard, &error),
    })
}

/// Charges a pin to its user, who can keep it by reading slowly.
pub(super) fn pin_share(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
) -> Result<PinShare, Failure> {
    // The registry keeps a budget only while one of its pins refers to it.
    let pins = node_ctx.scan_pins.get(shard.group.0, || Budget::new(SCAN_PINS_MAX as u64));
    let permit = pins.try_take(context.principal, 1).ok_or_else(|| too_many(node_ctx, shard))?;
    Ok(PinShare { _permit: permit, _pins: pins })
}

/// A pin's part of its user's share, released on drop.
pub(super) struct PinShare {
    _permit: Permit,
    _pins: Arc<Budget>,
}

fn too_many(node_ctx: &NodeContext, shard: &ReplicaHandle) -> Failure {
    node_ctx.metrics.shed.record(ShedReason::ScanPins);
    let message = format!(
        "too many scans of shard {} are in progress; the limit is {SCAN_PINS_MAX}, of which a user \
         has three quarters of what other users leave; retry later, or use another node",
        shard.group.0
    );
    let limit = SCAN_PINS_MAX as u64;
    retry_after(Failure { limit, ..Failure::of(Reason::Overloaded, message) }, 1_000)
}

/// Pins a state without exclusive intents in `range`. While it waits for one, younger Prepares give
/// way as they do to a read-only transaction, so the scan cannot starve.
pub(super) async fn pin_unlocked(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    range: &ScanRange,
) -> Result<Pinned, Failure> {
    let (until, mut ticket) = (wait_deadline(context), None);
    loop {
        let share = pin_share(node_ctx, context, shard)?;
        let pin = pin(node_ctx, shard)?;
        let conflicts = conflicts(node_ctx, context, shard, &pin, range).await?;
        let Some(first) = conflicts.first() else { return Ok(Pinned::Local(pin)) };
        let index = pin.index();
        drop((pin, share));
        if shard.seal().is_some() {
            return Ok(Pinned::Sealed);
        }
        let is_led_elsewhere = shard.leadership().leader.is_some_and(|it| it != node_ctx.node);
        if is_led_elsewhere && context.hops < HOPS_MAX {
            return Ok(Pinned::Forward);
        }
        ticket.get_or_insert_with(|| {
            let locks = ReadScope::Range(range).locks(&conflicts);
            node_ctx.waits.enter(shard.group, WaitKind::Transaction, locks)
        });
        // The watermark can be behind the pin.
        let published = timeout_at(until, shard.applied_index.wait(index)).await;
        if published.is_err() || Instant::now() >= until {
            return Err(key_locked(shard, first));
        }
        for conflict in &conflicts {
            match wait_for_holder(shard, conflict, until, |now| !now.is_outside_group()).await {
                WaitEnd::Released => {}
                WaitEnd::RoleChanged => return Ok(Pinned::Forward),
                WaitEnd::TimedOut => return Err(key_locked(shard, conflict)),
            }
        }
    }
}

/// The exclusive intents that `pin` has in `range`.
async fn conflicts(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    pin: &ScanPin,
    range: &ScanRange,
) -> Result<Vec<Conflict>, Failure> {
    let counts = pin.applied_state().counts;
    if counts.other_bytes == counts.history_bytes {
        return Ok(Vec::new());
    }
    let mut watermark = shard.watermark();
    // Entries were applied in between, so only the rows tell which intents the pin has.
    if watermark.index != pin.index().0 {
        let (kind, keyspace) = (RowKind::Intent, range.keyspace);
        let rows = pin.scan(&ScanRange { kind, keyspace, start: Bytes::new(), end: None }, false);
        let read = move || rows.collect::<Result<Vec<_>, _>>();
        let rows = from_disk(context, &node_ctx.scan_threads, read).await?;
        let rows = rows.map_err(|error| storage_failure(node_ctx, shard, &error))?;
        watermark.intents = IntentTable::load(rows.into_iter().map(Ok)).map_err(|damaged| {
            shard.set_damaged(&damaged.to_string());
            damaged_failure(shard)
        })?;
    }
    Ok(ReadScope::Range(range).conflicts(&watermark))
}
