//! The operations that do not commute with updates, and which the Raft log therefore orders.

use bytes::Bytes;
use quorate_crdt::calm::Operation;
use quorate_crdt::{Applied, Command, Dot, Seen};
use quorate_proto::v1::{
    Coordination, CrdtType, EraseRequest, EraseResponse, Failure, Reason, Receipt,
    ReclaimRightsRequest, ReclaimRightsResponse, SealRequest, SealResponse,
};
use quorate_router::context::RequestContext;
use quorate_router::validate::invalid;
use tokio::time::timeout_at;

use super::local::Local;
use super::route::{is_cut_off, route, try_elsewhere};
use super::target::Target;
use crate::exchange;
use crate::service::CrdtReplicaService;

/// Ends all updates of a key.
///
/// # Errors
/// OUTCOME_UNKNOWN if the key is frozen but a writer is silent. The leader completes such a seal.
pub async fn seal(
    service: &CrdtReplicaService,
    context: &RequestContext,
    request: SealRequest,
) -> Result<SealResponse, Failure> {
    let target = Target::of_key(service, context, &request.keyspace, &request.key).await?;
    route(&target, &request, &Seen::default(), |local| serve_seal(local, &request.key)).await
}

async fn serve_seal(local: Local<'_>, key: &Bytes) -> Result<SealResponse, Failure> {
    let (target, _parked) = (local.target, local.park());
    let is_sealed = local.is_sealed(key).await?;
    let is_exempt = is_sealed || seal_is_exempt(&local, key).await?;
    target.check_quota(is_exempt)?;
    target.choose_path(Operation::Seal, is_sealed);
    let mut is_done = false;
    // A concurrent erase ends a freeze without sealing the key.
    while !is_done {
        target.wait_for_capacity(is_exempt, key.len()).await?;
        let (index, _) = local.commit(&Command::Freeze { key: key.clone() }).await?;
        is_done = wait_for_seal(&local, key, index).await.map_err(|cause| {
            let message = format!(
                "the seal has begun, and completes once every writer responds: {}",
                cause.message
            );
            target.failure(Reason::OutcomeUnknown, message)
        })?;
    }
    let (receipt, seen) = acknowledge(&local, 0);
    Ok(SealResponse { receipt: Some(Receipt { is_final: true, ..receipt }), seen })
}

/// Whether the seal of an unsealed key passes the quota and may use the disk reserve: if it has
/// begun, or is that of an existing bounded counter, which could otherwise not be erased.
pub(super) async fn seal_is_exempt(local: &Local<'_>, key: &Bytes) -> Result<bool, Failure> {
    let is_frozen = local.writer.replica.ledger().frozen.contains_key(key);
    let is_bounded = local.target.schema.crdt_type == CrdtType::Bounded;
    Ok(is_frozen || is_bounded && !local.counter(key).await?.is_empty())
}

/// Waits until the freeze at `index` has ended, and returns whether the key is sealed.
async fn wait_for_seal(local: &Local<'_>, key: &Bytes, index: u64) -> Result<bool, Failure> {
    let ended = async {
        local.writer.wait_applied(index).await;
        local.writer.wait_until(|replica| !replica.ledger().frozen.contains_key(key)).await;
    };
    let deadline = local.target.deadline();
    tokio::select! {
        biased;
        // The leader asks the writers. This round only finds out which of them are silent.
        Err(failure) = local.consult_all(deadline) => Err(failure),
        ended = timeout_at(deadline, ended) => match ended {
            Ok(()) => local.is_sealed(key).await,
            Err(_) => Err(local.timed_out("the shard's leader")),
        },
    }
}

/// Deletes a key and its seal, including all its updates that the serving writer has.
///
/// # Errors
/// The failure's outcome says whether the key may have been erased.
pub async fn erase(
    service: &CrdtReplicaService,
    context: &RequestContext,
    request: EraseRequest,
) -> Result<EraseResponse, Failure> {
    let target = Target::of_key(service, context, &request.keyspace, &request.key).await?;
    let required = target.decode_seen(&request.seen)?;
    if is_cut_off(&target)
        && let Some(result) = try_elsewhere(&target, &request).await
    {
        return result;
    }
    route(&target, &request, &required, |local| serve_erase(local, &request.key)).await
}

async fn serve_erase(local: Local<'_>, key: &Bytes) -> Result<EraseResponse, Failure> {
    let (target, _parked) = (local.target, local.park());
    target.wait_for_capacity(true, key.len()).await?;
    let after = settle_before(&local, Operation::Erase).await?;
    let only_sealed = target.schema.crdt_type == CrdtType::Bounded;
    let (index, _) = local.commit(&Command::Erase { key: key.clone(), only_sealed, after }).await?;
    let (receipt, seen) = acknowledge(&local, index);
    Ok(EraseResponse { receipt: Some(receipt), seen })
}

/// Gives the escrow rights of lost writers to the serving writer.
///
/// # Errors
/// WRONG_KIND unless the key is a bounded counter, or a writer cannot be reached.
pub async fn reclaim_rights(
    service: &CrdtReplicaService,
    context: &RequestContext,
    request: ReclaimRightsRequest,
) -> Result<ReclaimRightsResponse, Failure> {
    let target = Target::of_key(service, context, &request.keyspace, &request.key).await?;
    if target.schema.crdt_type != CrdtType::Bounded {
        let actual = target.schema.crdt_type.name();
        let message = format!("only the type bounded has escrow rights; this one is {actual}");
        return Err(invalid(Reason::WrongKind, "keyspace", message));
    }
    route(&target, &request, &Seen::default(), |local| serve_reclaim(local, &request.key)).await
}

async fn serve_reclaim(local: Local<'_>, key: &Bytes) -> Result<ReclaimRightsResponse, Failure> {
    let _parked = local.park();
    local.target.check_quota(false)?;
    local.target.wait_for_capacity(false, key.len()).await?;
    // Any writer may hold subtractions of the lost one, whose rights must not be spent again.
    settle_before(&local, Operation::Reclaim).await?;
    let claim = Command::Claim { key: key.clone(), to: local.writer.id, lost: true };
    let (_, Applied::Claimed { amount }) = local.commit(&claim).await? else {
        return Err(Failure::of(Reason::Internal, "a claim has the result of another command"));
    };
    let (receipt, seen) = acknowledge(&local, 0);
    Ok(ReclaimRightsResponse { reclaimed: amount.to_string(), receipt: Some(receipt), seen })
}

/// Waits until the updates that must precede `operation` are settled, and returns their heads.
async fn settle_before(local: &Local<'_>, operation: Operation) -> Result<Vec<Dot>, Failure> {
    let target = local.target;
    if target.choose_path(operation, false) == Coordination::AllWriters {
        local.consult_all(target.deadline()).await?;
    }
    let heads = local.writer.replica.heads();
    let settled = exchange::wait_settled(target.ctx, &local.writer, &heads);
    if timeout_at(target.halfway(), settled).await.is_err() {
        let message =
            format!("no leader of shard {} has settled the earlier updates", target.shard.0);
        return Err(target.failure(Reason::NoLeader, message));
    }
    Ok(heads)
}

/// The receipt and `seen` value after a command. The latter covers at least `ordered_index`, even
/// if that is not applied here yet.
fn acknowledge(local: &Local<'_>, ordered_index: u64) -> (Receipt, Bytes) {
    let replica = &local.writer.replica;
    let ordered_index = ordered_index.max(replica.ledger().ordered_index);
    let seen = local.target.encode_seen(&Seen { dots: replica.heads(), ordered_index });
    (Receipt { settled: true, ..local.receipt(replica.status().unsettled) }, seen)
}
