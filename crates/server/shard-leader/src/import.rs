//! Sends imported rows to their shards, and waits for the shards of a keyspace to change mode.
//!
//! Every call to a shard is safe to repeat. Apply checks the mode epoch and the round, so a call
//! that is delayed can at most write the same rows again.

mod batches;
mod fanout;
mod leader;
mod validate;

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::raft::v1::{ConfirmModeRequest, ImportBatch, ImportShardRequest};
use quorate_proto::v1::{Failure, ImportRequest, ImportResponse, MapKeyspace};
use quorate_router::context::RequestContext;
use quorate_router::keyspace;
use quorate_router::validate::check_cluster_version;
use quorate_state_machine::Map;
use tokio::time::Instant;

use crate::environment::DataContext;
use fanout::Fanout;
pub(crate) use leader::LeaderCall;

/// How long an import is retried without progress. The client then tries another node.
const STALL_MAX: Duration = Duration::from_secs(5);

/// The state of a keyspace's shards, each read linearizably.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ModeStatus {
    /// Whether none has a key or an exclusive intent.
    pub is_empty: bool,
}

/// Validates and applies an import.
pub(crate) async fn run(
    ctx: &DataContext,
    context: &RequestContext,
    request: ImportRequest,
) -> Result<ImportResponse, Failure> {
    let (version, mut pending) = validate::request(request)?;
    let check = |map: &Arc<Map>, it: &MapKeyspace| {
        check_cluster_version("this import", pending.feature_level(), map.cluster_version())?;
        validate::target(it, &version, &pending).map(|()| it.crdt_type)
    };
    pending.crdt_type = keyspace::query(&ctx.node_ctx, context, &version.name, check).await?;
    let mut fanout = Fanout::new(ctx, context, STALL_MAX);
    if pending.clears() {
        let call = |shard| ImportShardRequest { shard, batch: Some(pending.clone()) };
        let cleared = fanout.call_every_shard(version.id, version.mode_epoch, call).await?;
        return Ok(ImportResponse {
            more: cleared.iter().any(|shard| shard.more),
            deleted_keys: cleared.iter().map(|shard| u64::from(shard.rows)).sum(),
            ..ImportResponse::default()
        });
    }
    while pending.row_count() > 0 {
        let route = |map: &Arc<Map>, it: &MapKeyspace| {
            validate::version(it, version.id, version.mode_epoch)?;
            batches::split(map.proto(), it.id, &pending)
        };
        let attempt = RequestContext { started: Instant::now(), ..context.clone() };
        let calls = keyspace::query(&ctx.node_ctx, &attempt, &version.name, route).await?;
        send_rows(&mut fanout, calls, &mut pending).await?;
    }
    Ok(ImportResponse::default())
}

/// Makes each call once, and leaves the rows that were not applied in `pending`.
async fn send_rows(
    fanout: &mut Fanout<'_>,
    calls: Vec<ImportShardRequest>,
    pending: &mut ImportBatch,
) -> Result<(), Failure> {
    pending.rows.clear();
    pending.crdt_rows.clear();
    pending.leases.clear();
    for (call, response) in fanout.attempt(calls).await? {
        let ImportBatch { rows, crdt_rows, leases, .. } = call.batch.unwrap_or_default();
        if let Some(applied) = response {
            pending.rows.extend(rows.into_iter().skip(applied.rows as usize));
        } else {
            pending.rows.extend(rows);
            pending.crdt_rows.extend(crdt_rows);
            pending.leases.extend(leases);
        }
    }
    pending.rows.sort_by(|a, b| a.key.cmp(&b.key));
    Ok(())
}

/// Waits until every shard of a keyspace enforces `mode_epoch`.
pub(crate) async fn wait_for_mode(
    ctx: &DataContext,
    context: &RequestContext,
    keyspace: u32,
    mode_epoch: u64,
) -> Result<ModeStatus, Failure> {
    let call =
        |shard| ConfirmModeRequest { shard, mode_epoch, map_epoch: ctx.node_ctx.map.epoch() };
    let mut fanout = Fanout::new(ctx, context, context.remaining());
    let shards = fanout.call_every_shard(keyspace, mode_epoch, call).await?;
    Ok(ModeStatus { is_empty: shards.iter().all(|shard| shard.empty) })
}
