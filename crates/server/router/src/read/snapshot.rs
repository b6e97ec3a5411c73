//! Reads at a cut. Any replica can serve one once its resolved time has reached the cut.

use std::sync::Arc;

use bytes::Bytes;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::v1::{Failure, Reason};
use quorate_state_machine::history::{HistoryError, PastRows};
use quorate_state_machine::{LogTime, Record, Watermark};
use tokio::time::Instant;

use super::scope::ReadScope;
use super::{from_disk, read_failure};
use crate::closing::close;
use crate::context::{RequestContext, read_timeout};
use crate::intents::{key_locked, wait_deadline};
use crate::node_context::NodeContext;
use crate::recording::{compacted, keep_cut, not_recording, wait_for_recording, wait_until};

/// Waits until no further change to `scope` can fall into the cut, or the shard is sealed. Returns
/// `false` if the read should be forwarded instead.
pub(super) async fn wait_for_cut(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    shard: &ReplicaHandle,
    scope: ReadScope<'_>,
    at: LogTime,
) -> Result<bool, Failure> {
    wait_for_recording(node_ctx, context, shard).await?;
    keep_cut(node_ctx, shard.span.keyspace(), at);
    let is_final =
        |now: &Watermark| now.sealed || now.log_time >= at && scope.conflict_at(now, at).is_none();
    if is_final(&shard.watermark()) {
        return Ok(true);
    }
    let _parked = context.park();
    match close(node_ctx, context, shard.group, at).await {
        // After WRONG_SHARD, this replica is about to apply the seal.
        Err(failure) if failure.reason() != Reason::WrongShard => return Err(failure),
        _ => context.record_stage("closed"),
    }
    let may_forward = context.hops == 0 && !shard.leadership().is_leader;
    let until = match may_forward {
        true => Instant::now() + context.remaining() / 2,
        false => wait_deadline(context),
    };
    let is_reached = wait_until(shard, until, is_final).await.is_some();
    if is_reached || may_forward {
        return Ok(is_reached);
    }
    Err(match scope.conflict_at(&shard.watermark(), at) {
        Some(conflict) => key_locked(shard, &conflict),
        None => Failure { shard: shard.group.0, ..read_timeout("this replica to reach the cut") },
    })
}

/// Reads a key at a cut that the replica has reached.
pub(super) async fn get(
    node_ctx: &NodeContext,
    context: &RequestContext,
    shard: &Arc<ReplicaHandle>,
    key: Bytes,
    at: LogTime,
) -> Result<Option<Record>, Failure> {
    let source = shard.clone();
    let record = from_disk(context, &node_ctx.read_threads, move || record_at(&source, &key, at));
    record.await?.map_err(|error| history_failure(node_ctx, shard, at, error))
}

/// The blocking part of [`get`].
pub(crate) fn record_at(
    shard: &ReplicaHandle,
    key: &[u8],
    at: LogTime,
) -> Result<Option<Record>, HistoryError> {
    Ok(PastRows::new(shard.reader.pin_internal(), shard.span.keyspace(), at)?.get(key)?)
}

/// Explains why a shard cannot be read at a cut.
pub(crate) fn history_failure(
    node_ctx: &NodeContext,
    shard: &ReplicaHandle,
    at: LogTime,
    error: HistoryError,
) -> Failure {
    match error {
        HistoryError::Compacted { point } => compacted(shard.group, at, point),
        HistoryError::NotRecording => {
            let map = node_ctx.map.get();
            let keyspace = map.as_ref().and_then(|map| map.proto().keyspace(shard.span.keyspace()));
            not_recording(keyspace.map_or("NAME", |keyspace| &keyspace.name))
        }
        HistoryError::Failed(error) => read_failure(node_ctx, shard, &error),
    }
}
