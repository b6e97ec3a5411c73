//! Waiting for keys that prepared transactions hold. Shared by reads and writes.

use std::time::Duration;

use quorate_multiraft::{Leadership, ReplicaHandle};
use quorate_proto::v1::{Failure, Reason};
use quorate_state_machine::{Conflict, Watermark};
use tokio::time::{Instant, sleep_until};

use crate::context::RequestContext;
use crate::outcome::retry_after;

/// The delay after which a request may find a locked key free.
const RETRY_AFTER_MS: u64 = 10;

/// A wait ends up to this long before the deadline, so that the caller still learns its cause.
pub(crate) const RESPONSE_MARGIN: Duration = Duration::from_millis(100);

/// Why a wait for a transaction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitEnd {
    /// Its intents are resolved, or have moved to the shard's children.
    Released,
    /// This replica can no longer serve the request.
    RoleChanged,
    TimedOut,
}

/// When a request stops waiting for intents.
pub(crate) fn wait_deadline(context: &RequestContext) -> Instant {
    context.deadline - RESPONSE_MARGIN.min(context.remaining() / 10)
}

/// Waits for the holder of a conflicting intent, as long as this replica `can_serve`.
pub(crate) async fn wait_for_holder(
    shard: &ReplicaHandle,
    conflict: &Conflict,
    until: Instant,
    can_serve: fn(&Leadership) -> bool,
) -> WaitEnd {
    let (mut watermark, mut leadership) = (shard.watch_watermark(), shard.watch_leadership());
    let id = &conflict.holder.attempt.id;
    let is_released = |now: &Watermark| now.sealed || !now.intents.contains(id);
    tokio::select! {
        biased;
        _ = watermark.wait_for(is_released) => WaitEnd::Released,
        _ = leadership.wait_for(|now| !can_serve(now)) => WaitEnd::RoleChanged,
        () = sleep_until(until) => WaitEnd::TimedOut,
    }
}

/// The failure of a request that cannot wait any longer.
pub(crate) fn key_locked(shard: &ReplicaHandle, conflict: &Conflict) -> Failure {
    let (shard, id) = (shard.group.0, hex::encode(&conflict.holder.attempt.id));
    let message = format!(
        "a key in shard {shard} is locked by the prepared transaction {id}; retry, or see `kvctl \
         txns`"
    );
    retry_after(Failure { shard, ..Failure::of(Reason::KeyLocked, message) }, RETRY_AFTER_MS)
}
