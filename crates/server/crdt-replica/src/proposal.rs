//! Proposes CRDT commands to a shard that this node leads.

use std::sync::Arc;

use quorate_crdt::{Applied, Command, Rejected};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_router::led::{LedShard, failure};
use quorate_router::node_context::NodeContext;
use quorate_router::routing::not_led;
use quorate_state_machine::{CommandResponse, LogTime, Rejection, command};

/// A command that the leader has applied.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Committed {
    pub index: u64,
    pub result: Result<Applied, Rejected>,
}

/// Proposes a command once. Quotas and the disk reserve do not apply, because settling stores
/// updates that are already acknowledged.
pub(crate) async fn propose(
    node_ctx: &Arc<NodeContext>,
    shard: GroupId,
    command: &Command,
) -> Result<Committed, Failure> {
    let led = LedShard::find(node_ctx, shard).ok_or_else(|| not_led(shard))?;
    let applied = led.propose(command::crdt(command), LogTime(0)).await?;
    let result = match applied.response {
        CommandResponse::Crdt(applied) => Ok(applied),
        CommandResponse::Rejected(Rejection::Crdt(rejected)) => Err(rejected),
        _ => return Err(failure(Reason::NoLeader, shard, "is being dropped")),
    };
    Ok(Committed { index: applied.index, result })
}
