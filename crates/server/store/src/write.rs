//! The write path: a [`WriteCommand`] is validated, routed to the leader of its shard, and either
//! proposed on this node or forwarded.

mod ack;
mod command;
mod destination;
mod forward;
mod operation;
mod output;
mod quota;
mod validated;

use std::sync::Arc;

use quorate_bugs::Bug;
use quorate_multiraft::{
    AckPolicy, CancelFlag, Proposal, ProposalOutcome, ProposalRejection, Shard,
};
use quorate_proto::v1::{
    AckLevel, ClusterMap, Failure, MapKeyspace, MapShard, Outcome, ReadLevel, Reason, Receipt,
};
use quorate_raft::{GroupId, LogId};
use quorate_state_machine::{CommandResponse, Rejection, WriteKey};
use quorate_storage::{RowKey, RowKind};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::context::RequestContext;
use crate::forward::Forwarded;
use crate::keyspace;
use crate::metrics::ShedReason;
use crate::node_context::{NodeContext, duration};
use crate::outcome::retry_after;
use crate::read;
use crate::routing::{
    self, LEADER_TIMEOUT, LeaderLocation, forward_to, no_leader, wait_for_change,
};

pub use command::{WriteAction, WriteCommand, WriteOptions};
pub use destination::Destination;
pub use operation::from_batch_operation;
pub use output::{WriteOutput, rejected};
pub use validated::ValidatedWrite;

/// The result of one attempt to write.
enum WriteAttempt {
    /// This node proposed the command.
    Local(Receipt, CommandResponse),
    /// This node forwarded the command.
    Remote(WriteOutput),
}

/// Routes a write to the leader of its shard, following splits and merges, and awaits the result.
pub(crate) async fn write(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    command: &mut ValidatedWrite,
) -> Result<WriteOutput, Failure> {
    if let Some(principal) = &context.principal {
        // A shard learns the owner only from the first write, so the id is checked here.
        if command.client().is_some_and(|tag| node_ctx.rules.session_key.is_foreign(tag, principal))
        {
            return Err(output::failure(&Rejection::SessionForeign, false));
        }
        command.set_principal(principal);
    }
    loop {
        let (name, id) = (&command.options.keyspace, command.destination.keyspace);
        let have_owners = |map: &ClusterMap, _: &MapKeyspace| command.check_owners(map);
        let map = keyspace::map_for(node_ctx, context, name, id, have_owners).await?;
        command.check_version(map.cluster_version())?;
        let keyspace = keyspace::find(map.proto(), name, Some(id))?;
        let owner = keyspace::owner(map.proto(), id, command.key())?;
        let cross_shard = command.check_one_shard(map.proto(), owner).err();
        command.shard = owner.id;
        // A retry may span shards that were one when it was first applied. Every child has the
        // cached response, so the retry is let through.
        let is_child = || map.proto().lineage.iter().any(|line| line.child == owner.id);
        if let Some(cross_shard) = &cross_shard
            && !(command.write_key().is_some() && is_child())
        {
            return Err(cross_shard.clone());
        }
        routing::check_hint(node_ctx, command.options.route.as_ref(), owner)?;
        let shard = node_ctx.engine.shards().get(GroupId(owner.id));
        let is_sealed = || shard.as_ref().is_some_and(|shard| shard.seal().is_some());
        if !is_sealed() || node_ctx.config.bugs.is(Bug::SealedTakesWrites) {
            let target = WriteTarget {
                keyspace,
                owner,
                shard: shard.as_deref(),
                cluster_version: map.cluster_version(),
            };
            let written = write_to(node_ctx, context, target, command).await;
            if let (Some(cross_shard), Ok(_)) = (cross_shard, &written)
                && is_misplaced(&written)
                && !is_sealed()
            {
                return Err(cross_shard);
            }
            // Do not reroute a pipelined write: later writes of its stream are already in flight.
            let hint = command.options.route.as_ref();
            let may_reroute =
                context.stream_slot.is_none() && hint.is_none_or(|hint| hint.shard == 0);
            if !(may_reroute && is_misplaced(&written)) {
                return match written? {
                    WriteAttempt::Local(receipt, response) => {
                        WriteOutput::new(command, response, node_ctx.token(&receipt), receipt)
                    }
                    WriteAttempt::Remote(output) => Ok(output),
                };
            }
        }
        Box::pin(routing::wait_for_children(node_ctx, context, owner.id)).await?;
    }
}

/// Whether the shard rejected the write because it is sealed or does not own all the keys.
fn is_misplaced(written: &Result<WriteAttempt, Failure>) -> bool {
    match written {
        Ok(WriteAttempt::Local(_, CommandResponse::Rejected(Rejection::WrongShard { .. }))) => true,
        Ok(_) => false,
        Err(failure) => failure.reason() == Reason::WrongShard,
    }
}

/// The destination of a write according to one version of the map.
struct WriteTarget<'a> {
    keyspace: &'a MapKeyspace,
    owner: &'a MapShard,
    /// The shard's local replica.
    shard: Option<&'a Shard>,
    cluster_version: u32,
}

async fn write_to(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    WriteTarget { keyspace, owner, shard, cluster_version }: WriteTarget<'_>,
    command: &mut ValidatedWrite,
) -> Result<WriteAttempt, Failure> {
    let leader_deadline = context.deadline.min(context.started + LEADER_TIMEOUT);
    let Some(shard) = shard else {
        let response =
            routing::forward_to_replicas(node_ctx, context, owner, command, leader_deadline)
                .await?;
        return Ok(WriteAttempt::Remote(response));
    };
    let mut leadership = shard.watch_leadership();
    loop {
        let now = *leadership.borrow_and_update();
        if now.is_non_voter {
            let forwarded =
                routing::forward_to_replicas(node_ctx, context, owner, command, leader_deadline);
            return forwarded.await.map(WriteAttempt::Remote);
        }
        let location = routing::leader_of(shard, now);
        let cause = match location {
            LeaderLocation::Local => {
                if keyspace.over_quota {
                    Box::pin(quota::check_exempt(node_ctx, context, keyspace, shard, command))
                        .await?;
                }
                node_ctx.check_quorum(owner)?;
                node_ctx
                    .check_capacity(command.options.frees_space(), command.options.held_bytes())?;
                shard.stats.accesses.record(command.key());
                let payload = command.encode(shard.group.0, shard.epoch, cluster_version);
                let write = ack::LocalWrite { node_ctx, context, shard, command };
                match write.propose(payload, keyspace.settings()).await? {
                    Some((receipt, response)) => return Ok(WriteAttempt::Local(receipt, response)),
                    None => "its leader has just changed".to_owned(),
                }
            }
            LeaderLocation::Remote(node) => {
                match forward_to(node_ctx, context, node, command).await {
                    Forwarded::Ok(response) => return Ok(WriteAttempt::Remote(response)),
                    Forwarded::Lost(failure) if node_ctx.config.bugs.is(Bug::RetriesAsNewWrite) => {
                        command.forget_session();
                        failure.message
                    }
                    Forwarded::Failed(failure) | Forwarded::Lost(failure) => return Err(failure),
                    Forwarded::NotSent(failure) => failure.message,
                }
            }
            LeaderLocation::LocalNotReady => {
                "its leader, this node, is not accepting writes".to_owned()
            }
            LeaderLocation::Unknown => "it has no known leader".to_owned(),
        };
        Box::pin(wait_for_change(&mut leadership, location, leader_deadline)).await;
        if Instant::now() >= leader_deadline {
            return Err(no_leader(shard, &cause));
        }
    }
}

/// Whether the local replica has a cached response for the write.
async fn is_replay(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &Shard,
    write: &ValidatedWrite,
) -> bool {
    let Some(key) = write.write_key() else { return false };
    let cached = read::row(node_ctx, context, shard, RowKey::new(RowKind::Session, 0, &key));
    matches!(cached.await, Ok(Some(_)))
}

/// Cancels a proposal on drop, if it is still queued.
struct CancelOnDrop(CancelFlag);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        // This fails harmlessly if the event loop has already taken the proposal.
        let _ = self.0.try_claim();
    }
}

/// Proposes an encoded command once on a local replica. Returns `None` if it was definitely not
/// proposed, so that it is safe to try the new leader.
///
/// # Errors
/// The failure's outcome says whether the command may have been applied.
pub async fn propose_local(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &Shard,
    payload: bytes::Bytes,
    write: Option<WriteKey>,
    ack: AckPolicy,
) -> Result<Option<(Receipt, CommandResponse)>, Failure> {
    let (sender, receiver) = oneshot::channel();
    let started = Instant::now();
    // Dropping this future, as a disconnecting client does, cancels the proposal.
    let cancel_guard = CancelOnDrop(CancelFlag::default());
    let proposal = Proposal {
        group: shard.group,
        payload,
        write,
        ack,
        reply: sender,
        cancel: cancel_guard.0.clone(),
    };
    let proposed = node_ctx.engine.propose(proposal);
    context.mark_dispatched();
    if proposed.is_err() {
        node_ctx.metrics.shed(ShedReason::Proposals).inc();
        let message = "the proposal queue is full; retry later";
        return Err(retry_after(Failure::of(Reason::Overloaded, message), 100));
    }
    let answer = match timeout_at(context.deadline, receiver).await {
        Ok(Ok(answer)) => answer,
        // The replica stopped, or the node is shutting down.
        Ok(Err(_)) => ProposalOutcome::Unknown,
        Err(_) if cancel_guard.0.try_claim() || node_ctx.config.bugs.is(Bug::SaysNotProposed) => {
            node_ctx.metrics.shed(ShedReason::Deadline).inc();
            node_ctx.admission.writes.observe(started.elapsed());
            let message = "the deadline passed while the write was queued; it was not proposed";
            return Err(retry_after(Failure::of(Reason::Overloaded, message), 100));
        }
        Err(_) => return Err(unknown(shard, Code::DeadlineExceeded, "before it committed")),
    };
    let acknowledge = |at: LogId, level, ack: AckLevel, copies, replicas| {
        let elapsed = started.elapsed();
        node_ctx.admission.writes.observe(elapsed);
        node_ctx.metrics.calls.proposal_seconds.observe_duration(elapsed);
        let receipt = node_ctx.receipt(shard, level, at.term, at.index);
        Receipt { ack: ack.into(), copies, replicas, ..receipt }
    };
    match answer {
        ProposalOutcome::Applied { at, answer, voters, .. } => {
            let (level, majority) = (ReadLevel::Linearizable, voters / 2 + 1);
            Ok(Some((acknowledge(at, level, AckLevel::Quorum, majority, voters), answer)))
        }
        ProposalOutcome::Synced { at, voters, uncommitted_for } => {
            let mut receipt = acknowledge(at, ReadLevel::Eventual, AckLevel::Leader, 1, voters);
            receipt.uncommitted_for = Some(duration(uncommitted_for));
            Ok(Some((receipt, ack::early_response())))
        }
        ProposalOutcome::Rejected(ProposalRejection::VoterUnavailable(node)) => {
            Err(ack::voter_unavailable(shard, node))
        }
        ProposalOutcome::Rejected(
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
        ProposalOutcome::Lost => {
            let message = format!(
                "the leader of shard {} changed, and the new one does not have the write; it was \
                 certainly not applied",
                shard.group.0
            );
            let failure =
                Failure { shard: shard.group.0, ..Failure::of(Reason::NoLeader, message) };
            Err(failure)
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
