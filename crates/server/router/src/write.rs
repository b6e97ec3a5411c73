//! The write path: a [`WriteCommand`] is validated, routed to the leader of its shard, and either
//! proposed on this node or forwarded.

mod ack;
mod command;
mod destination;
mod forward;
mod guarded;
mod guards;
mod leases;
mod operation;
mod output;
mod proposal;
mod quota;
mod session_origin;
mod transaction;
mod validated;
mod waiting;

use std::sync::Arc;

use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{Failure, MapKeyspace, MapShard, Reason, Receipt};
use quorate_raft::GroupId;
use quorate_state_machine::{CommandResponse, Rejection};
use tokio::time::Instant;

use crate::context::RequestContext;
use crate::forward::{Forwarded, is_not_serving};
use crate::keyspace;
use crate::node_context::NodeContext;
use crate::peers::{self, Retry, Target};
use crate::read;
use crate::routing::{self, LeaderLocation, no_leader};

pub use command::{WriteAction, WriteCommand, WriteOptions};
pub use destination::Destination;
pub(crate) use destination::generated_keys;
pub use guards::WriteGuards;
pub use operation::from_batch_operations;
pub use output::{WriteOutput, rejected};
pub use proposal::{propose_behind, propose_local};
pub use session_origin::session_suffix;
pub use validated::ValidatedWrite;

/// The result of one attempt to write.
enum WriteAttempt {
    /// This node proposed the command.
    Local(Receipt, CommandResponse),
    /// This node forwarded the command.
    Remote(WriteOutput),
    /// This node leads the anchor of a transaction that extends beyond its shard.
    CrossShard,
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
    let mut _parked = None;
    loop {
        let resolved = command.current_keyspace(node_ctx, context).await?;
        let (map, keyspace) = (resolved.map(), &*resolved);
        command.check_version(map.cluster_version())?;
        if let Some(session) = command.session_id() {
            session_origin::check(session, keyspace, &node_ctx.cluster_id)?;
        }
        let owner = keyspace::owner(map.proto(), keyspace.id, command.key())?;
        let cross_shard = command.check_one_shard(map.proto(), owner).err();
        command.shard = GroupId(owner.id);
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
        if !is_sealed() {
            let target = WriteTarget {
                keyspace,
                owner,
                shard: shard.as_deref(),
                cluster_version: map.cluster_version(),
            };
            let written = write_to(node_ctx, context, target, command).await;
            if written.as_ref().is_err_and(|it| waiting::should_resend(context, command, it)) {
                command.mark_blocked(context);
                _parked = context.park();
                continue;
            }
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
                        count_replay(node_ctx, command, &response);
                        WriteOutput::new(command, response, node_ctx.token(&receipt), receipt)
                    }
                    WriteAttempt::Remote(output) => Ok(output),
                    WriteAttempt::CrossShard => Ok(WriteOutput::CrossShard(GroupId(owner.id))),
                };
            }
        }
        Box::pin(routing::wait_for_children(node_ctx, context, GroupId(owner.id))).await?;
    }
}

/// Counts a write that was answered from the table of idempotency keys.
pub(crate) fn count_replay(
    node_ctx: &NodeContext,
    write: &ValidatedWrite,
    response: &CommandResponse,
) {
    let is_replayed = match response {
        CommandResponse::Completed(result) => result.replayed,
        CommandResponse::Transaction(result) => result.replayed,
        _ => false,
    };
    if is_replayed && write.keyed().is_some() {
        node_ctx.metrics.calls.idempotency_replays.inc();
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
    shard: Option<&'a ReplicaHandle>,
    cluster_version: u32,
}

async fn write_to(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    WriteTarget { keyspace, owner, shard, cluster_version }: WriteTarget<'_>,
    command: &mut ValidatedWrite,
) -> Result<WriteAttempt, Failure> {
    let mut retry = Retry::at_most_once(command.leader_deadline(node_ctx, context));
    loop {
        let location = shard.map(|shard| (shard, routing::leader_of(shard, shard.leadership())));
        let failure = match location {
            Some((shard, LeaderLocation::Local)) => {
                crate::keyspace::check_mode_applied(keyspace, shard)?;
                if keyspace.over_quota {
                    Box::pin(quota::check_exempt(node_ctx, context, keyspace, shard, command))
                        .await?;
                }
                if command.keyed().is_some()
                    && let Err(full) = crate::idempotency::check_memory(node_ctx, shard)
                    && !Box::pin(is_replay(node_ctx, context, shard, command)).await
                {
                    return Err(full);
                }
                node_ctx.check_quorum(owner)?;
                node_ctx.check_disks(GroupId(owner.id), command.may_use_reserve())?;
                shard.stats.accesses.record(command.key());
                if command.program().is_some() {
                    Box::pin(command.find_ended_leases(node_ctx, context, shard)).await?;
                }
                if command.needs_coordinator(&shard.span) {
                    return Ok(WriteAttempt::CrossShard);
                }
                let (settings, attempted) = (keyspace.settings(), Instant::now());
                let proposed = if waiting::may_wait(node_ctx, shard, command) {
                    let write = waiting::WaitingWrite::new(node_ctx, context, shard);
                    Box::pin(write.propose(command, cluster_version, settings)).await?
                } else {
                    let payload = command.encode(shard.group, shard.epoch, cluster_version);
                    let write = ack::LocalWrite { node_ctx, context, shard, command, overdue: &[] };
                    write.propose(payload, settings).await?
                };
                match proposed {
                    // A Prepare was ahead of it in the log.
                    Some((_, CommandResponse::Rejected(Rejection::KeyLocked(conflict)))) => {
                        waiting::check_may_repeat(context, shard, &conflict)?;
                        command.mark_blocked(context);
                        continue;
                    }
                    Some((receipt, response)) => return Ok(WriteAttempt::Local(receipt, response)),
                    None => {
                        retry.discount(attempted);
                        retry.extend(command.leader_deadline(node_ctx, context));
                        no_leader(shard, "its leader has just changed")
                    }
                }
            }
            Some((shard, LeaderLocation::LocalNotReady)) => {
                no_leader(shard, "its leader, this node, is not accepting writes")
            }
            _ => match peers::call(node_ctx, context, Target::Leader(GroupId(owner.id)), command)
                .await
            {
                Forwarded::Ok(response) => return Ok(WriteAttempt::Remote(response)),
                Forwarded::Failed(failure) | Forwarded::Lost(failure) => return Err(failure),
                // No election will end this wait, so the client learns the state of the replicas.
                Forwarded::NotSent(failure) if shard.is_none() && is_not_serving(&failure) => {
                    return Err(failure);
                }
                Forwarded::NotSent(failure) => unavailable(GroupId(owner.id), failure),
            },
        };
        Box::pin(retry.pause(node_ctx, context, failure)).await?;
    }
}

/// The failure of a write that could not be sent to the leader.
fn unavailable(GroupId(shard): GroupId, unsent: Failure) -> Failure {
    if unsent.shard == shard {
        return unsent;
    }
    let message = format!("shard {shard} is unavailable: {}", unsent.message);
    Failure { shard, ..Failure::of(Reason::NoLeader, message) }
}

/// Whether the local replica has a cached response for the write.
pub(crate) async fn is_replay(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &ReplicaHandle,
    write: &ValidatedWrite,
) -> bool {
    let Some(key) = write.response_key() else { return false };
    let cached = read::row(node_ctx, context, shard, key);
    matches!(cached.await, Ok(Some(_)))
}
