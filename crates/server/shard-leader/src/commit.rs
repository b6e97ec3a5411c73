//! Runs a client's transaction through the commit protocol, and builds its receipt.

use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{AckLevel, Failure, ReadLevel, Reason, Receipt};
use quorate_raft::{Index, Term};
use quorate_router::node_context::NodeContext;
use quorate_router::txn::{CrossShardTxn, Decided};
use quorate_state_machine::{CommandResponse, LogTime};
use quorate_txn::{Committed, Transaction};

use crate::environment::DataContext;

/// Returns `None` if the transaction was not applied and must be routed again.
pub(crate) async fn commit(
    ctx: &DataContext,
    txn: CrossShardTxn,
) -> Result<Option<Decided>, Failure> {
    let CrossShardTxn { context, shard, keyspace, anchor, program, guards, session, after } = txn;
    let transaction = Transaction {
        shard: shard.group,
        keyspace,
        anchor,
        program,
        guards,
        session,
        principal: context.principal,
        after: LogTime(after),
        deadline: context.deadline,
    };
    context.mark_dispatched("coordinating");
    match ctx.protocol.commit(transaction, || context.park()).await {
        Ok(committed) => Ok(Some(respond(&ctx.node_ctx, &shard, committed))),
        Err(moved) if matches!(moved.reason(), Reason::NoLeader | Reason::WrongShard) => Ok(None),
        Err(failure) => Err(failure),
    }
}

fn respond(
    node_ctx: &NodeContext,
    shard: &ReplicaHandle,
    Committed { index, term, response, .. }: Committed,
) -> Decided {
    let log_time = match &response {
        CommandResponse::Transaction(decided) => decided.log_time.0,
        _ => 0,
    };
    let replicas = shard.members().incoming().len() as u32;
    let receipt = Receipt {
        ack: AckLevel::Quorum.into(),
        copies: replicas / 2 + 1,
        replicas,
        log_time,
        ..node_ctx.receipt(shard, ReadLevel::Linearizable, Term(term), Index(index))
    };
    (receipt, response)
}
