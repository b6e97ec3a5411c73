//! Writes: to the leader, wherever it is, and proposed at most once by this node.

mod command;
mod forward;
mod operation;
mod output;
mod validated;

use std::sync::Arc;

use quorate_bugs::Bug;
use quorate_multiraft::{Answer, Claim, Proposal, RefusedProposal, Shard};
use quorate_proto::v1::{Failure, MapShard, Outcome, Reason, Receipt};
use quorate_raft::{GroupId, LogId};
use quorate_state_machine::{Refusal, WriteAnswer, WriteKey};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use crate::context::Context;
use crate::forward::Forwarded;
use crate::metrics::Shed;
use crate::node_context::Shared;
use crate::outcome::retry_after;
use crate::routing::{self, LEADER_TIMEOUT, LeaderLocation, no_leader, pass, wait_for_change};

pub use command::{WriteAction, WriteCommand, WriteOptions};
pub use operation::from_batch_operation;
pub use output::{WriteOutput, rejected};
pub use validated::ValidatedWrite;

/// The result of one attempt to write.
enum Written {
    /// This node proposed the command.
    Here(Receipt, WriteAnswer),
    /// This node forwarded the command.
    Elsewhere(WriteOutput),
}

/// Routes a write to the leader of its shard, following splits and merges, and awaits the result.
pub(crate) async fn write(
    shared: &Arc<Shared>,
    context: &Context,
    command: &mut ValidatedWrite,
) -> Result<WriteOutput, Failure> {
    if let Some(principal) = &context.principal {
        // A shard learns the owner only from the first write, so the id is checked here.
        if command.client().is_some_and(|tag| shared.rules.session_key.is_foreign(tag, principal)) {
            return Err(output::failure(&Refusal::SessionForeign, false));
        }
        command.give_principal(principal);
    }
    loop {
        let map = shared.map()?;
        let owner = map.shard_of(command.key_hash());
        let crossing = command.shard_in(map.shards()).err();
        // The keys of a retry may have been in one shard, whose children all remember the answer.
        let is_child = || map.proto().lineage.iter().any(|line| line.child == owner.id);
        if let Some(crossing) = &crossing
            && !(command.write_key().is_some() && is_child())
        {
            return Err(crossing.clone());
        }
        routing::check_hint(shared, command.options.route.as_ref(), owner)?;
        let shard = shared.engine.shards().get(GroupId(owner.id));
        let is_sealed = || shard.as_ref().is_some_and(|shard| shard.seal().is_some());
        if !is_sealed() || shared.config.bugs.is(Bug::SealedTakesWrites) {
            let target =
                Target { owner, shard: shard.as_deref(), cluster_version: map.cluster_version() };
            let written = write_to(shared, context, target, command).await;
            if let (Some(crossing), Ok(_)) = (crossing, &written)
                && is_misplaced(&written)
                && !is_sealed()
            {
                return Err(crossing);
            }
            // In a stream later writes are on their way already, and this one must not follow them.
            let hint = command.options.route.as_ref();
            let may_follow = context.in_stream.is_none() && hint.is_none_or(|hint| hint.shard == 0);
            if !(may_follow && is_misplaced(&written)) {
                return match written? {
                    Written::Here(receipt, answer) => {
                        WriteOutput::new(command, answer, shared.token(&receipt), receipt)
                    }
                    Written::Elsewhere(output) => Ok(output),
                };
            }
        }
        Box::pin(routing::wait_for_children(shared, context, owner.id)).await?;
    }
}

/// Whether the shard of a write has ended, or does not own all its keys; it changed nothing.
fn is_misplaced(written: &Result<Written, Failure>) -> bool {
    match written {
        Ok(Written::Here(_, WriteAnswer::Refused(Refusal::WrongShard { .. }))) => true,
        Ok(_) => false,
        Err(failure) => failure.reason() == Reason::WrongShard,
    }
}

/// Where a write goes, by one map.
struct Target<'a> {
    owner: &'a MapShard,
    /// Its replica on this node.
    shard: Option<&'a Shard>,
    cluster_version: u32,
}

async fn write_to(
    shared: &Arc<Shared>,
    context: &Context,
    Target { owner, shard, cluster_version }: Target<'_>,
    command: &mut ValidatedWrite,
) -> Result<Written, Failure> {
    let give_up = context.deadline.min(context.started + LEADER_TIMEOUT);
    let Some(shard) = shard else {
        let answer = routing::pass_to_replicas(shared, context, owner, command, give_up).await?;
        return Ok(Written::Elsewhere(answer));
    };
    let mut leadership = shard.watch_leadership();
    loop {
        let now = *leadership.borrow_and_update();
        if now.is_outside {
            let passed = routing::pass_to_replicas(shared, context, owner, command, give_up);
            return passed.await.map(Written::Elsewhere);
        }
        let place = routing::leader_of(shard, now);
        let missing = match place {
            LeaderLocation::Here => {
                shared.check_quorum(owner)?;
                shared.check_room(command.options.frees_space(), command.options.held_bytes())?;
                let payload = command.encode(shard.group.0, shard.epoch, cluster_version);
                match propose_local(shared, context, shard, payload, command.write_key()).await? {
                    Some((receipt, answer)) => return Ok(Written::Here(receipt, answer)),
                    None => "its leader has just changed".to_owned(),
                }
            }
            LeaderLocation::At(node) => match pass(shared, context, node, command).await {
                Forwarded::Answered(answer) => return Ok(Written::Elsewhere(answer)),
                Forwarded::Lost(failure) if shared.config.bugs.is(Bug::RetriesAsNewWrite) => {
                    command.forget_session();
                    failure.message
                }
                Forwarded::Failed(failure) | Forwarded::Lost(failure) => return Err(failure),
                Forwarded::NotSent(failure) => failure.message,
            },
            LeaderLocation::LocalNotReady => {
                "its leader, this node, takes no writes now".to_owned()
            }
            LeaderLocation::Unknown => "it has no leader that this node knows of".to_owned(),
        };
        Box::pin(wait_for_change(&mut leadership, place, give_up)).await;
        if Instant::now() >= give_up {
            return Err(no_leader(shard, &missing));
        }
    }
}

/// Withdraws a proposal when it is dropped, unless it was proposed.
struct Withdraws(Claim);

impl Drop for Withdraws {
    fn drop(&mut self) {
        // If it is not the first, the proposal is no longer queued.
        let _ = self.0.decides();
    }
}

/// Proposes once; `None` = it was certainly not proposed, and asking the new leader is safe.
pub async fn propose_local(
    shared: &Shared,
    context: &Context,
    shard: &Shard,
    payload: bytes::Bytes,
    write: Option<WriteKey>,
) -> Result<Option<(Receipt, WriteAnswer)>, Failure> {
    let (sender, receiver) = oneshot::channel();
    let started = Instant::now();
    // A caller that leaves drops this future, and with it withdraws.
    let claim = Withdraws(Claim::default());
    let proposal =
        Proposal { group: shard.group, payload, write, answer: sender, claim: claim.0.clone() };
    let proposed = shared.engine.propose(proposal);
    context.handed_over();
    if proposed.is_err() {
        shared.metrics.shed(Shed::Proposals).inc();
        let message = "too many requests wait to be proposed; try again";
        return Err(retry_after(Failure::of(Reason::Overloaded, message), 100));
    }
    let answer = match timeout_at(context.deadline, receiver).await {
        Ok(Ok(answer)) => answer,
        // The replica stopped, or the node is ending.
        Ok(Err(_)) => Answer::Unknown,
        Err(_) if claim.0.decides() || shared.config.bugs.is(Bug::SaysNotProposed) => {
            shared.metrics.shed(Shed::Deadline).inc();
            shared.admission.writes.observe(started.elapsed());
            let message = "the write waited to be proposed until its time was up; it was not \
                           proposed";
            return Err(retry_after(Failure::of(Reason::Overloaded, message), 100));
        }
        Err(_) => return Err(unknown(shard, Code::DeadlineExceeded, "before it committed")),
    };
    match answer {
        Answer::Applied { at: LogId { term, index }, answer, .. } => {
            shared.admission.writes.observe(started.elapsed());
            shared.metrics.calls.proposal_seconds.observe_duration(started.elapsed());
            let level = quorate_proto::v1::ReadLevel::Linearizable;
            Ok(Some((shared.receipt(shard, level, term, index), answer)))
        }
        Answer::Refused(
            RefusedProposal::NotLeader(_)
            | RefusedProposal::Transferring
            | RefusedProposal::LocalNotReady
            | RefusedProposal::NoReplica,
        ) => Ok(None),
        Answer::Refused(RefusedProposal::Full) => {
            shared.metrics.shed(Shed::Uncommitted).inc();
            let message = "too much is proposed and not yet committed; try again";
            Err(retry_after(Failure::of(Reason::Overloaded, message), 100))
        }
        Answer::Refused(RefusedProposal::TooLarge) => {
            Err(Failure::of(Reason::TooLarge, "the write is larger than a log entry may be"))
        }
        Answer::Lost => {
            let message = format!(
                "the leader of shard {} changed, and the new one does not have the write; it was \
                 certainly not applied",
                shard.group.0
            );
            let failure =
                Failure { shard: shard.group.0, ..Failure::of(Reason::NoLeader, message) };
            Err(failure)
        }
        Answer::Unknown => {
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
