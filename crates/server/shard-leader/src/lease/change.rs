//! Changes the leases of a shard that this node leads.

use quorate_proto::raft::v1::LeaseChange;
use quorate_proto::v1::{Failure, Reason};
use quorate_router::context::RequestContext;
use quorate_router::led::LedShard;
use quorate_router::write::rejected;
use quorate_state_machine::leases::LeaseResponse;
use quorate_state_machine::{CommandResponse, Watermark, command};
use quorate_txn::{WaitKind, key_locks};

/// The most leases that one entry ends or cleans up.
pub(crate) const ENTRY_LEASES_MAX: usize = 4_096;

/// Logs a change, regardless of admission and the disk reserve. After a failure it may still be
/// applied.
pub(crate) async fn commit(
    led: &LedShard,
    context: &RequestContext,
    change: LeaseChange,
    clock_ms: u64,
) -> Result<Box<LeaseResponse>, Failure> {
    match led.commit(command::lease(change, clock_ms), context.deadline).await?.response {
        CommandResponse::Leases(done) => Ok(done),
        response => Err(rejected(response, false)),
    }
}

/// Deletes all of the shard's keys of these leases, which must have ended.
pub(crate) async fn purge(
    led: &LedShard,
    context: &RequestContext,
    mut ids: Vec<u64>,
) -> Result<(), Failure> {
    // Without a ticket, the shared intents of fenced writes could keep a lock alive forever.
    let mut _ticket = None;
    while !ids.is_empty() {
        let change = LeaseChange { detach: ids, ..LeaseChange::default() };
        let LeaseResponse { unfinished, locked, deleted_keys, .. } =
            *commit(led, context, change, 0).await?;
        ids = unfinished;
        if locked.is_empty() {
            continue;
        }
        let locks = key_locks(locked.iter().map(|key| (key.clone(), true)));
        _ticket = Some(led.node_ctx.waits.enter(led.shard.group, WaitKind::Expiry, locks));
        if deleted_keys == 0 {
            let is_free = |now: &Watermark| locked.iter().any(|key| !now.is_locked(key));
            wait_for_intents(led, context, is_free).await?;
        }
    }
    Ok(())
}

/// Waits until the shard's intents satisfy `is_free`.
pub(crate) async fn wait_for_intents(
    led: &LedShard,
    context: &RequestContext,
    is_free: impl Fn(&Watermark) -> bool,
) -> Result<(), Failure> {
    if !led.wait_for(context.deadline, is_free).await {
        let message = "a prepared transaction locks a key of the lease; see `kvctl txns`";
        return Err(Failure::of(Reason::KeyLocked, message));
    }
    led.check_led()
}
