//! What the leader of one shard does for an import or a change of mode.

use std::time::Duration;

use prost::Message;
use quorate_proto::raft::v1::{
    Command, ConfirmModeRequest, ConfirmModeResponse, ImportBatch, ImportShardRequest,
    ImportShardResponse, Tick,
};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, SMALL_BYTES};
use quorate_router::forward::Forward;
use quorate_router::led::{LedShard, failure};
use quorate_router::write::rejected;
use quorate_state_machine::{CommandResponse, Rejection, Watermark, command};
use quorate_txn::WaitKind;
use quorate_util::time_limit::transfer_time;
use tokio::time::Instant;

use super::batches::ENTRY_BYTES_MAX;
use crate::environment::DataContext;

/// How long a call to a leader may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a call waits for the sweeper or for intents.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Returns the limit of a call. An importer can divide batches for a slow link, but not a row.
pub(super) fn call_timeout(bytes: usize) -> Duration {
    CALL_TIMEOUT + transfer_time(bytes.saturating_sub(ENTRY_BYTES_MAX) as u64)
}

/// A request that the leader of a shard serves, on this node or another.
pub(crate) trait LeaderCall: Forward + Message + Clone {
    fn shard(&self) -> u64;

    fn serve(
        self,
        ctx: &DataContext,
    ) -> impl Future<Output = Result<Self::Response, Failure>> + Send;
}

impl LeaderCall for ImportShardRequest {
    fn shard(&self) -> u64 {
        self.shard
    }

    async fn serve(self, ctx: &DataContext) -> Result<ImportShardResponse, Failure> {
        let (shard, batch) = (GroupId(self.shard), self.batch.unwrap_or_default());
        let led = leader_at(ctx, shard, batch.mode_epoch).await?;
        let only_deletes = batch.rows.iter().filter(|row| row.deleted).count() == batch.row_count();
        // An import never uses the memory that is reserved for small writes.
        let bytes = (batch.encoded_len() as u64).max(SMALL_BYTES + 1);
        let (mut until, mut ticket) = (None, None);
        loop {
            let of_shard = |failure| Failure { shard: shard.0, ..failure };
            ctx.node_ctx.check_disks(shard, only_deletes).map_err(of_shard)?;
            let room = ctx.node_ctx.wait_for_room(shard, bytes, Instant::now() + CALL_TIMEOUT / 2);
            let room = room.await.map_err(of_shard)?;
            let mut import = command::import(batch.clone());
            if command::needs_clock(&import) {
                import.clock_ms = led.clocks()?.set_ms;
            }
            let response = propose(&led, import).await?;
            drop(room);
            if let CommandResponse::Imported { rows, more } = response {
                count(ctx, &batch, rows);
                return Ok(ImportShardResponse { failure: None, rows: rows as u32, more });
            }
            if let CommandResponse::Rejected(Rejection::KeyLocked(_)) = response {
                // Without a ticket, overlapping read-only transactions could starve a mirror.
                let (locks, waits) = (command::import_locks(&batch), &ctx.node_ctx.waits);
                ticket.get_or_insert_with(|| waits.enter(shard, WaitKind::Write, locks.clone()));
                let is_free = |now: &Watermark| now.lock_conflict(&locks, &[]).is_none();
                let until = *until.get_or_insert_with(|| Instant::now() + WAIT_MAX);
                if Instant::now() < until && led.wait_for(until, is_free).await {
                    continue;
                }
            }
            return Err(Failure { shard: shard.0, ..rejected(response, false) });
        }
    }
}

impl LeaderCall for ConfirmModeRequest {
    fn shard(&self) -> u64 {
        self.shard
    }

    async fn serve(self, ctx: &DataContext) -> Result<ConfirmModeResponse, Failure> {
        let Self { shard, mode_epoch, map_epoch } = self;
        ctx.node_ctx.map.observe_epoch(map_epoch);
        let led = leader_at(ctx, GroupId(shard), mode_epoch).await?;
        // Unlike a ReadIndex, an entry also follows the writes that were acknowledged early.
        let response = propose(&led, command::tick(Tick::default(), 0)).await?;
        if !matches!(response, CommandResponse::Ticked { .. }) {
            return Err(Failure { shard, ..rejected(response, false) });
        }
        // Taken first, so that a committed write is either an intent here or a key below.
        let watermark = led.shard.watermark();
        if watermark.mode.epoch != mode_epoch {
            let cause =
                format!("was set to {} mode by a later request", watermark.mode.mode.name());
            return Err(failure(Reason::WrongMode, GroupId(shard), &cause));
        }
        let empty = watermark.scan_conflicts(b"", b"").is_empty()
            && led.shard.reader.status().counts.keys == 0;
        Ok(ConfirmModeResponse { failure: None, empty })
    }
}

/// Returns the local leader of a shard, once it has reached `mode_epoch`.
async fn leader_at(
    ctx: &DataContext,
    shard: GroupId,
    mode_epoch: u64,
) -> Result<LedShard, Failure> {
    let moved = || failure(Reason::NoLeader, shard, "has no leader, or is being split or merged");
    let led = LedShard::find(&ctx.node_ctx, shard).ok_or_else(moved)?;
    if !led.wait_for(Instant::now() + WAIT_MAX, |now| now.mode.epoch >= mode_epoch).await {
        return Err(failure(Reason::NoLeader, shard, "has not yet changed its mode"));
    }
    led.check_led().map(|()| led)
}

async fn propose(led: &LedShard, command: Command) -> Result<CommandResponse, Failure> {
    let deadline = Instant::now() + call_timeout(command.encoded_len());
    Ok(led.commit(command, deadline).await?.response)
}

fn count(ctx: &DataContext, batch: &ImportBatch, applied: usize) {
    let plain = batch.rows.iter().take(applied).map(Message::encoded_len);
    let bytes: usize = plain.chain(batch.crdt_rows.iter().map(Message::encoded_len)).sum();
    ctx.metrics
        .counts
        .imported_rows
        .inc_by((applied + batch.crdt_rows.len() + batch.leases.len()) as u64);
    ctx.metrics.counts.imported_bytes.inc_by(bytes as u64);
}
