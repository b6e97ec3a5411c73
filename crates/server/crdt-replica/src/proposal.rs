//! Proposes CRDT commands to a shard that this node leads.

use quorate_crdt::{Applied, Command, Rejected};
use quorate_multiraft::{ProposalOutcome, ProposalRejection};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_router::node_context::NodeContext;
use quorate_router::write::{LocalProposal, propose_exempt};
use quorate_state_machine::{CommandResponse, Rejection, command};

/// A command that the leader has applied.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Committed {
    pub index: u64,
    pub result: Result<Applied, Rejected>,
}

/// Proposes a command once. Quotas and the disk reserve do not apply, because settling stores
/// updates that are already acknowledged.
pub(crate) async fn propose(
    node_ctx: &NodeContext,
    shard: u64,
    command: &Command,
) -> Result<Committed, Failure> {
    let local = node_ctx.engine.shards().get(GroupId(shard));
    let outcome = local.filter(|local| local.leadership().is_leader).map(|local| {
        let payload = command::encode(&mut command::crdt(command), shard, local.epoch);
        propose_exempt(node_ctx, &local, LocalProposal::new(payload))
    });
    let (reason, predicate) = match outcome.ok_or_else(|| no_leader(shard))?.await {
        ProposalOutcome::Applied { at, answer, .. } => {
            let result = match answer {
                CommandResponse::Crdt(applied) => Ok(applied),
                CommandResponse::Rejected(Rejection::Crdt(rejected)) => Err(rejected),
                _ => return Err(failure(Reason::NoLeader, shard, "is being dropped")),
            };
            return Ok(Committed { index: at.index.0, result });
        }
        ProposalOutcome::Rejected(ProposalRejection::Full) => {
            (Reason::Overloaded, "has too many uncommitted entries; retry later")
        }
        ProposalOutcome::Rejected(_) | ProposalOutcome::Lost => {
            (Reason::NoLeader, "has changed its leader")
        }
        ProposalOutcome::Unknown | ProposalOutcome::Synced { .. } => {
            (Reason::OutcomeUnknown, "lost its leader before it could report the outcome")
        }
    };
    Err(failure(reason, shard, predicate))
}

pub(crate) fn no_leader(shard: u64) -> Failure {
    failure(Reason::NoLeader, shard, "has no reachable leader")
}

/// Creates a failure whose message has the shard as its subject.
pub(crate) fn failure(reason: Reason, shard: u64, predicate: &str) -> Failure {
    Failure { shard, ..Failure::of(reason, format!("shard {shard} {predicate}")) }
}
