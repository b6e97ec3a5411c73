//! Proposes a client's command as soon as there is room for it, and builds its receipt.

use std::mem::DropGuard;
use std::time::Duration;

use bytes::Bytes;
use quorate_multiraft::{CancelFlag, Proposal, ReplicaHandle};
use quorate_proto::v1::{AckLevel, Failure, ReadLevel, Reason, Receipt};
use quorate_raft::{GroupId, LogId};
use quorate_state_machine::{CommandResponse, LogTime, OperationResult, WriteResult};
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::context::RequestContext;
use crate::metrics::ShedReason;
use crate::node_context::{NodeContext, duration};
use crate::outcome::retry_after;
use crate::overdue;
use crate::peers;
use crate::proposal::{Acknowledged, LocalProposal, unknown};

/// How often a session write that has no outcome checks whether its replica can still learn it.
const IMPAIRMENT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The result of [`propose_local`].
pub(super) type Proposed = Result<Option<(Receipt, CommandResponse)>, Failure>;

/// Offers a proposal until the engine's queue takes it. Each pass of the event loop empties that
/// queue, so the wait is short.
async fn wait_for_queue(
    node_ctx: &NodeContext,
    mut proposal: Box<Proposal>,
    until: Instant,
) -> Result<(), Failure> {
    let started = Instant::now();
    let result = loop {
        let drained = node_ctx.engine.queue_drained(proposal.group);
        match node_ctx.engine.propose(*proposal) {
            Ok(()) => break Ok(()),
            Err(refused) => proposal = refused,
        }
        if timeout_at(until, drained).await.is_err() || Instant::now() >= until {
            break Err(node_ctx.out_of_time(ShedReason::Proposals));
        }
    };
    node_ctx.record_throttled(started);
    result
}

/// Proposes an encoded command once on a local replica, as soon as there is room for it. Returns
/// `None` if it will definitely not be applied, so that it is safe to try the new leader.
///
/// # Errors
/// The failure's outcome says whether the command may have been applied.
pub fn propose_local(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    proposal: LocalProposal,
) -> impl Future<Output = Result<Option<(Receipt, CommandResponse)>, Failure>> {
    propose_behind(node_ctx, context, shard, proposal, &[])
}

/// Like [`propose_local`], directly behind the expiry of the keys from [`overdue::find`].
///
/// # Errors
/// As [`propose_local`].
pub async fn propose_behind(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    proposal: LocalProposal,
    overdue_keys: &[Bytes],
) -> Result<Option<(Receipt, CommandResponse)>, Failure> {
    let (started, is_repeatable) = (Instant::now(), proposal.write.is_some());
    // Dropping this future, as a disconnecting client does, cancels the proposal.
    let cancel_guard = DropGuard::new(CancelFlag::default(), |flag| {
        // This fails harmlessly if the event loop has already taken the proposal.
        let _ = flag.try_claim();
    });
    let (bytes, until) = (proposal.payload.len() as u64, context.queue_deadline());
    // The meta group must go on while user data is throttled.
    let _room = match shard.group.0 {
        0 => None,
        group => Some(node_ctx.wait_for_room(GroupId(group), bytes, until).await?),
    };
    overdue::expire(node_ctx, shard, overdue_keys);
    let (proposal, mut receiver) = proposal.bind(shard.group, cancel_guard.clone());
    if let Err(proposal) = node_ctx.engine.propose(proposal) {
        Box::pin(wait_for_queue(node_ctx, proposal, until)).await?;
    }
    context.mark_dispatched("proposed");
    let mut next_check = if is_repeatable { started } else { context.deadline };
    let waited = loop {
        next_check = context.deadline.min(next_check + IMPAIRMENT_CHECK_INTERVAL);
        let waited = timeout_at(next_check, &mut receiver).await;
        if waited.is_ok() || next_check == context.deadline {
            break waited;
        }
        // A former leader whose disk hangs never applies the entry. Its successor answers a retry.
        if peers::is_impaired(node_ctx, shard, shard.leadership()) {
            let when = "when the leader moved away from a slow node or a cut link";
            return Err(unknown(shard.group, Code::Unknown, when));
        }
    };
    let answer = match waited {
        Ok(Ok(answer)) => answer,
        Ok(Err(failure)) if failure.reason() == Reason::NoLeader => return Ok(None),
        Ok(Err(failure)) => {
            if failure.reason() == Reason::Overloaded {
                node_ctx.metrics.shed.record(ShedReason::Uncommitted);
            }
            return Err(failure);
        }
        Err(_) if cancel_guard.try_claim() => {
            node_ctx.metrics.shed.record(ShedReason::Deadline);
            node_ctx.admission.writes.observe(bytes, started, Instant::now());
            let message = "the deadline passed while the write was queued; it was not proposed";
            return Err(retry_after(Failure::of(Reason::Overloaded, message), 100));
        }
        Err(_) => {
            return Err(unknown(shard.group, Code::DeadlineExceeded, "before it committed"));
        }
    };
    let now = Instant::now();
    let acknowledge = |at: LogId, level, ack: AckLevel, copies, replicas| {
        node_ctx.admission.writes.observe(bytes, started, now);
        node_ctx.metrics.calls.proposal_seconds.observe_duration(now - started);
        let receipt = node_ctx.receipt(shard, level, at.term, at.index);
        Receipt { ack: ack.into(), copies, replicas, ..receipt }
    };
    match answer {
        Acknowledged::Applied { at, log_time, response, voters } => {
            context.record_stage_at("committed and applied", now);
            let (level, majority) = (ReadLevel::Linearizable, voters / 2 + 1);
            let receipt = acknowledge(at, level, AckLevel::Quorum, majority, voters);
            Ok(Some((Receipt { log_time, ..receipt }, response)))
        }
        Acknowledged::Synced { at, voters, uncommitted_for } => {
            context.record_stage_at("synced", now);
            let mut receipt = acknowledge(at, ReadLevel::Eventual, AckLevel::Leader, 1, voters);
            receipt.uncommitted_for = Some(duration(uncommitted_for));
            Ok(Some((receipt, early_response())))
        }
    }
}

/// The response to a write that is not committed. It has no revision, because another entry may yet
/// take its index.
fn early_response() -> CommandResponse {
    let result = OperationResult { condition_held: true, ..OperationResult::default() };
    CommandResponse::Completed(WriteResult {
        applied: true,
        replayed: false,
        index: 0,
        log_time: LogTime(0),
        results: vec![result],
    })
}
