//! The leader's path for a write that may have to wait: for intents on its keys, for the ceiling of
//! log time, for the clocks that its TTL needs, or for the search for its overdue keys.

use std::time::Duration;

use quorate_multiraft::ReplicaHandle;
use quorate_proto::raft::v1::LockSet;
use quorate_proto::v1::{Failure, KeyspaceSettings, Reason};
use quorate_state_machine::command::needs_clock;
use quorate_state_machine::{CommandResponse, Conflict, LogTime, Rejection};
use quorate_txn::{WaitKind, WaitTicket, key_locks};
use tokio::time::Instant;

use super::ack::LocalWrite;
use super::is_replay;
use super::proposal::Proposed;
use super::validated::ValidatedWrite;
use crate::context::RequestContext;
use crate::intents::{RESPONSE_MARGIN, WaitEnd, key_locked, wait_deadline, wait_for_holder};
use crate::node_context::NodeContext;
use crate::{overdue, time};

/// How long after its arrival a pipelined write may wait for intents. It holds up its stream's
/// later writes to the shard.
const PIPELINE_WAIT_MAX: Duration = Duration::from_millis(50);

/// Whether a write needs [`WaitingWrite`].
pub(super) fn may_wait(
    node_ctx: &NodeContext,
    shard: &ReplicaHandle,
    write: &ValidatedWrite,
) -> bool {
    shard.has_intents()
        || write.was_blocked()
        || needs_clock(&write.command)
        || !time::is_within_ceiling(node_ctx, LogTime(write.options.after))
        || overdue::is_possible(node_ctx, shard)
}

/// Checks that a write which apply has rejected for `conflict` may be proposed again. In a Pipeline
/// it may not, because later writes have already been proposed.
pub(super) fn check_may_repeat(
    context: &RequestContext,
    shard: &ReplicaHandle,
    conflict: &Conflict,
) -> Result<(), Failure> {
    if context.stream_slot.is_some() || context.remaining() < RESPONSE_MARGIN {
        return Err(key_locked(shard, conflict));
    }
    Ok(())
}

/// Whether a write failed only because it was forwarded in the Pipeline between two nodes. As a
/// separate RPC it can wait until its deadline.
pub(super) fn should_resend(
    context: &RequestContext,
    write: &ValidatedWrite,
    failure: &Failure,
) -> bool {
    failure.reason() == Reason::KeyLocked
        && context.stream_slot.is_none()
        && !write.was_blocked()
        && context.remaining() > 2 * RESPONSE_MARGIN
}

/// The waits of one write on one leader.
pub(super) struct WaitingWrite<'a> {
    node_ctx: &'a NodeContext,
    context: &'a RequestContext,
    shard: &'a ReplicaHandle,
    /// Held from the first conflict until the write is applied, so that younger Prepares give way.
    ticket: Option<WaitTicket>,
}

impl<'a> WaitingWrite<'a> {
    pub(super) fn new(
        node_ctx: &'a NodeContext,
        context: &'a RequestContext,
        shard: &'a ReplicaHandle,
    ) -> Self {
        Self { node_ctx, context, shard, ticket: None }
    }

    /// Proposes the write once its keys are free, and again if a Prepare takes one first.
    pub(super) async fn propose(
        mut self,
        command: &mut ValidatedWrite,
        cluster_version: u32,
        settings: &KeyspaceSettings,
    ) -> Proposed {
        let Self { node_ctx, context, shard, .. } = self;
        let after = time::client_after(node_ctx, context, shard, command.options.after).await;
        command.options.after = after.0;
        loop {
            if !self.wait_until_free(command).await? {
                return Ok(None);
            }
            let overdue = overdue::find_for(node_ctx, context, shard, &command.command).await?;
            // Read after the wait, which must not shorten the TTL.
            if needs_clock(&command.command) {
                command.command.clock_ms = time::ttl_clock(node_ctx, context, shard).await?;
            }
            let payload = command.encode(shard.group, shard.epoch, cluster_version);
            let write = LocalWrite { node_ctx, context, shard, command, overdue: &overdue };
            match write.propose(payload, settings).await? {
                Some((_, CommandResponse::Rejected(Rejection::KeyLocked(conflict)))) => {
                    check_may_repeat(context, shard, &conflict)?;
                    self.enqueue(command);
                }
                proposed => return Ok(proposed),
            }
        }
    }

    /// Waits until no intent is in the way. Returns `false` if this replica stops leading first.
    async fn wait_until_free(&mut self, write: &mut ValidatedWrite) -> Result<bool, Failure> {
        let Self { node_ctx, context, shard, .. } = *self;
        while let Some(conflict) = self.conflict(write) {
            // Apply answers a retry from the session, whatever is locked.
            if self.ticket.is_none() && is_replay(node_ctx, context, shard, write).await {
                break;
            }
            let _parked = context.park();
            self.enqueue(write);
            let end = wait_for_holder(shard, &conflict, self.deadline(), |now| now.is_leader).await;
            write.mark_blocked(context);
            match end {
                WaitEnd::Released => context.record_stage("unlocked"),
                WaitEnd::RoleChanged => return Ok(false),
                WaitEnd::TimedOut => return Err(key_locked(shard, &conflict)),
            }
        }
        Ok(true)
    }

    /// A sealed shard has no conflict: it rejects the write, which then goes to the children.
    fn conflict(&self, write: &ValidatedWrite) -> Option<Conflict> {
        let watermark = self.shard.watermark();
        watermark.command_conflict(&write.command).filter(|_| !watermark.sealed)
    }

    fn deadline(&self) -> Instant {
        let deadline = wait_deadline(self.context);
        match self.context.stream_slot {
            Some(_) => deadline.min(self.context.started + PIPELINE_WAIT_MAX),
            None => deadline,
        }
    }

    fn enqueue(&mut self, write: &ValidatedWrite) {
        if self.ticket.is_none() {
            self.node_ctx.metrics.calls.intent_waits.inc();
            let (kind, locks) = wanted_locks(write);
            self.ticket = Some(self.node_ctx.waits.enter(self.shard.group, kind, locks));
        }
    }
}

fn wanted_locks(write: &ValidatedWrite) -> (WaitKind, LockSet) {
    if let Some(locks) = write.lock_set() {
        return (WaitKind::Transaction, locks);
    }
    let keys = write.operations().iter().map(|it| (it.key.clone(), it.may_write()));
    (WaitKind::Write, key_locks(keys))
}
