//! Submits one encoded command to a local replica, and interprets the outcome.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use quorate_multiraft::{
    AckPolicy, CancelFlag, Proposal, ProposalOutcome, ProposalRejection, Shard,
};
use quorate_proto::v1::{AckLevel, Failure, Outcome, ReadLevel, Reason, Receipt};
use quorate_raft::{LogId, NodeId};
use quorate_state_machine::{CommandResponse, LogTime, OperationResult, WriteKey, WriteResult};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::context::RequestContext;
use crate::detour;
use crate::metrics::ShedReason;
use crate::node_context::{NodeContext, duration};
use crate::outcome::retry_after;

/// How often a session write that has no outcome checks whether its replica can still learn it.
const IMPAIRMENT_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The result of [`propose_local`].
pub(super) type Proposed = Result<Option<(Receipt, CommandResponse)>, Failure>;

/// A command for a shard that this node leads.
#[derive(Debug)]
pub struct LocalProposal {
    /// The encoded command.
    pub payload: Bytes,
    /// Identifies a session write, so that a retry can share the entry of an attempt in flight.
    pub write: Option<WriteKey>,
    /// When to acknowledge it.
    pub ack: AckPolicy,
    /// The entry is stamped above this time, which is not checked against the ceiling.
    pub after: LogTime,
}

impl LocalProposal {
    /// Creates a proposal without a session or a lower bound, acknowledged by a quorum.
    #[must_use]
    pub fn new(payload: Bytes) -> Self {
        Self { payload, write: None, ack: AckPolicy::Quorum, after: LogTime(0) }
    }

    fn bind(
        self,
        shard: &Shard,
        reply: oneshot::Sender<ProposalOutcome>,
        cancel: CancelFlag,
    ) -> Proposal {
        let Self { payload, write, ack, after } = self;
        Proposal { group: shard.group, payload, write, ack, after, reply, cancel }
    }
}

/// Queues a command at once, regardless of admission, quotas and the disk reserve. The future has
/// no deadline, and dropping it cancels nothing.
pub fn propose_exempt(
    node_ctx: &NodeContext,
    shard: &Shard,
    proposal: LocalProposal,
) -> impl Future<Output = ProposalOutcome> + Send + use<> {
    let (reply, outcome) = oneshot::channel();
    node_ctx.engine.propose_exempt(proposal.bind(shard, reply, CancelFlag::default()));
    outcome.map(|outcome| outcome.unwrap_or(ProposalOutcome::Unknown))
}

/// Cancels a proposal on drop, if it is still queued.
struct CancelOnDrop(CancelFlag);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        // This fails harmlessly if the event loop has already taken the proposal.
        let _ = self.0.try_claim();
    }
}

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
pub async fn propose_local(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &Shard,
    proposal: LocalProposal,
) -> Result<Option<(Receipt, CommandResponse)>, Failure> {
    let (sender, mut receiver) = oneshot::channel();
    let (started, is_repeatable) = (Instant::now(), proposal.write.is_some());
    // Dropping this future, as a disconnecting client does, cancels the proposal.
    let cancel_guard = CancelOnDrop(CancelFlag::default());
    let (bytes, until) = (proposal.payload.len() as u64, context.queue_deadline());
    // The meta group must go on while user data is throttled.
    let _room = match shard.group.0 {
        0 => None,
        group => Some(node_ctx.wait_for_room(group, bytes, until).await?),
    };
    let proposal = proposal.bind(shard, sender, cancel_guard.0.clone());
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
        if detour::is_impaired(node_ctx, shard, shard.leadership()) {
            let when = "when the leader moved away from a slow disk or a cut link";
            return Err(unknown(shard, Code::Unknown, when));
        }
    };
    let answer = match waited {
        Ok(Ok(answer)) => answer,
        // The replica stopped, or the node is shutting down.
        Ok(Err(_)) => ProposalOutcome::Unknown,
        Err(_) if cancel_guard.0.try_claim() => {
            node_ctx.metrics.shed(ShedReason::Deadline).inc();
            node_ctx.admission.writes.observe(started.elapsed());
            let message = "the deadline passed while the write was queued; it was not proposed";
            return Err(retry_after(Failure::of(Reason::Overloaded, message), 100));
        }
        Err(_) => return Err(unknown(shard, Code::DeadlineExceeded, "before it committed")),
    };
    let now = Instant::now();
    let acknowledge = |at: LogId, level, ack: AckLevel, copies, replicas| {
        let elapsed = now - started;
        node_ctx.admission.writes.observe_at(elapsed, now);
        node_ctx.metrics.calls.proposal_seconds.observe_duration(elapsed);
        let receipt = node_ctx.receipt(shard, level, at.term, at.index);
        Receipt { ack: ack.into(), copies, replicas, ..receipt }
    };
    match answer {
        ProposalOutcome::Applied { at, log_time, answer, voters } => {
            context.record_stage_at("committed and applied", now);
            let (level, majority) = (ReadLevel::Linearizable, voters / 2 + 1);
            let receipt = acknowledge(at, level, AckLevel::Quorum, majority, voters);
            Ok(Some((Receipt { log_time, ..receipt }, answer)))
        }
        ProposalOutcome::Synced { at, voters, uncommitted_for } => {
            context.record_stage_at("synced", now);
            let mut receipt = acknowledge(at, ReadLevel::Eventual, AckLevel::Leader, 1, voters);
            receipt.uncommitted_for = Some(duration(uncommitted_for));
            Ok(Some((receipt, early_response())))
        }
        ProposalOutcome::Rejected(ProposalRejection::VoterUnavailable(node)) => {
            Err(voter_unavailable(shard, node))
        }
        // Even a planned transfer loses entries, if its target is elected after it has timed out.
        ProposalOutcome::Lost
        | ProposalOutcome::Rejected(
            ProposalRejection::NotLeader(_)
            | ProposalRejection::Transferring
            | ProposalRejection::LocalNotReady
            | ProposalRejection::NoReplica,
        ) => Ok(None),
        ProposalOutcome::Rejected(ProposalRejection::Full) => {
            node_ctx.metrics.shed(ShedReason::Uncommitted).inc();
            let message = "the shard has too many uncommitted entries; retry later";
            Err(retry_after(Failure::of(Reason::Overloaded, message), 100))
        }
        ProposalOutcome::Rejected(ProposalRejection::TooLarge) => {
            Err(Failure::of(Reason::TooLarge, "the write exceeds the maximum size of a log entry"))
        }
        ProposalOutcome::Unknown => {
            Err(unknown(shard, Code::Unknown, "when this replica stopped following its entry"))
        }
    }
}

fn unknown(shard: &Shard, code: Code, when: &str) -> Failure {
    let message = format!(
        "the write was proposed to shard {}, and the wait for it ended {when}; it may be applied",
        shard.group.0
    );
    Failure {
        code: code as i32,
        outcome: Outcome::Unknown as i32,
        shard: shard.group.0,
        ..Failure::of(Reason::OutcomeUnknown, message)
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

/// The failure of a write that needs every voter and was not proposed.
pub(super) fn voter_unavailable(shard: &Shard, node: NodeId) -> Failure {
    let (shard, node) = (shard.group.0, node.0);
    let message = format!(
        "ack level `all` needs every voter of shard {shard}, but node {node} is down, draining or \
         catching up; retry when it is back, or use `quorum` if the keyspace allows it"
    );
    retry_after(Failure { shard, ..Failure::of(Reason::NoQuorum, message) }, 1_000)
}
