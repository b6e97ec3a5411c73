//! Read-only transactions on one shard, which any replica serves from a pin after a ReadIndex.
//!
//! A Get ignores intents that appear after its ReadIndex. A program cannot: on another key, its pin
//! may show a write that followed the commit of such an intent. It then takes a log entry instead.

use std::sync::Arc;

use quorate_multiraft::ReplicaHandle;
use quorate_proto::raft::v1::{LockSet, ProgramOutcome};
use quorate_proto::v1::{CommitResponse, Failure, KeyspaceMode, Program, Receipt};
use quorate_raft::GroupId;
use quorate_state_machine::program::{CommitStamp, evaluate};
use quorate_state_machine::{ApplyError, IntentTable, RowView, UserRows, command, wrong_mode};
use quorate_storage::{AppliedState, RowKind};

use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::read::{Consistency, ReadRoute, from_disk, read_failure, ready};
use crate::routing;
use crate::write::ValidatedWrite;

/// Runs a read-only program on a local replica. Returns `None` if it must go to the leader.
pub(super) async fn read(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: &ValidatedWrite,
    program: &Program,
) -> Result<Option<CommitResponse>, Failure> {
    let (map, locks) = (node_ctx.map()?, program.lock_set());
    let Some(owner) = map.proto().shard_in(request.keyspace(), request.key()) else {
        return Ok(None);
    };
    routing::check_hint(node_ctx, request.options().route.as_ref(), owner)?;
    let shard = node_ctx.engine.shards().get(GroupId(owner.id));
    let Some(shard) = shard.filter(|it| it.is_serving() && command::fits_in(&locks, &it.span))
    else {
        return Ok(None);
    };
    let ReadRoute::Local(receipt) =
        ready(node_ctx, context, &shard, &Consistency::Linearizable).await?
    else {
        return Ok(None);
    };
    if shard.mode() == KeyspaceMode::Restoring {
        return Err(wrong_mode(KeyspaceMode::Restoring));
    }
    shard.stats.accesses.record(request.key());
    let threads =
        if locks.ranges.is_empty() { &node_ctx.read_threads } else { &node_ctx.scan_threads };
    let (replica, program) = (shard.clone(), program.clone());
    let evaluated = from_disk(context, threads, move || run(&replica, &program, &locks)).await?;
    let evaluated = evaluated.map_err(|error| read_failure(node_ctx, &shard, &error))?;
    // An index or log time after a seal means nothing to the shard's children.
    let Some((state, outcome)) = evaluated.filter(|_| shard.seal().is_none()) else {
        return Ok(None);
    };
    if let Some(refusal) = outcome.refusal {
        return Err(refusal.failure());
    }
    let AppliedState { applied, log_time, .. } = state;
    let term = receipt.term.max(applied.term.0);
    let receipt = Receipt { term, index: applied.index.0, log_time, ..receipt };
    Ok(Some(CommitResponse {
        applied: outcome.applied,
        result: outcome.result,
        log_time,
        token: Some(node_ctx.token(&receipt)),
        receipt: Some(receipt),
        ..CommitResponse::default()
    }))
}

/// Evaluates the program on a new pin, unless that has a conflicting intent.
fn run(
    shard: &ReplicaHandle,
    program: &Program,
    locks: &LockSet,
) -> Result<Option<(AppliedState, ProgramOutcome)>, ApplyError> {
    let (pin, keyspace) = (shard.reader.pin_internal(), shard.span.keyspace());
    let (state, mut watermark) = (pin.applied_state(), shard.watermark());
    // Entries were applied in between, so only the rows tell which intents the pin has.
    if watermark.index != state.applied.index.0 {
        let intents = pin.range(RowKind::Intent, keyspace, b"", b"", false);
        watermark.intents = IntentTable::load(intents)?;
    }
    if watermark.lock_conflict(locks, b"").is_some() {
        return Ok(None);
    }
    let stamp = CommitStamp { log_time: state.log_time, ..CommitStamp::default() };
    Ok(Some((state, evaluate(program, &mut UserRows::new(pin, keyspace), stamp)?.outcome)))
}
