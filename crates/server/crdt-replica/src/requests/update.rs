//! Updates, and the wait for their copies.

use std::sync::Arc;

use prost::Message;
use quorate_crdt::calm::{Demand, Operation};
use quorate_crdt::replica::{Observed, Staged};
use quorate_crdt::{Changes, Dot};
use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::{
    Coordination, Copies, Failure, Reason, Receipt, UpdateRequest, UpdateResponse,
};
use quorate_router::context::RequestContext;
use quorate_router::validate::check_value;
use tokio::time::{Instant, timeout_at};

use super::escrow::{self, Subtraction};
use super::local::Local;
use super::route::{is_cut_off, route, try_elsewhere};
use super::target::{Target, replica_count};
use crate::access::{self, AccessError};
use crate::exchange;
use crate::service::CrdtReplicaService;

/// Applies an update at one writer.
///
/// # Errors
/// The failure's outcome says whether the update may have been applied.
pub async fn update(
    service: &CrdtReplicaService,
    context: &RequestContext,
    request: UpdateRequest,
) -> Result<UpdateResponse, Failure> {
    let target = Target::of_key(service, context, &request.keyspace, &request.key).await?;
    let changes = Arc::new(Changes::parse(target.schema, &request)?);
    for change in &request.changes {
        if let Some(Action::Put(value)) = &change.action {
            check_value("put", value, &target.node_ctx().rules)?;
        }
    }
    let mut required = target.decode_seen(&request.seen)?;
    required.dots.extend(changes.context_dots());
    if matches!(Operation::update(&request), Operation::Update { copies: Demand::Settled, .. })
        && is_cut_off(&target)
        && let Some(result) = try_elsewhere(&target, &request).await
    {
        return result;
    }
    route(&target, &request, &required, |local| serve(local, &request, &changes)).await
}

async fn serve(
    local: Local<'_>,
    request: &UpdateRequest,
    changes: &Arc<Changes>,
) -> Result<UpdateResponse, Failure> {
    let (target, operation) = (local.target, Operation::update(request));
    let wanted = replica_count("copies", request.copies, local.writer_count())?;
    target.check_quota(changes.only_removes())?;
    let bytes = request.encoded_len();
    target.wait_for_capacity(changes.only_removes(), bytes).await?;
    let coordination = target.choose_path(operation, false);

    let Observed { value: staged, seen, unsettled } =
        append(&local, request, bytes, changes).await?;
    let receipt = if coordination == Coordination::None {
        Receipt { copies: 1, ..local.receipt(unsettled) }
    } else {
        let (dot, replica) = (staged.update.dot, &local.writer.replica);
        // The writers are counted after the copies, so they include every writer that has one.
        let count = || (local.copies(dot), local.writer_count());
        let (copies, writers) = match operation {
            Operation::Update { copies: Demand::Settled, .. } => {
                settle(&local, dot).await?;
                count()
            }
            _ if wanted > 1 => replicate(&local, dot, request.copies.unwrap_or_default()).await?,
            _ => count(),
        };
        Receipt {
            copies: copies as u32,
            replicas: copies.max(writers) as u32,
            settled: replica.is_settled(&[dot]),
            ..local.receipt(unsettled)
        }
    };
    Ok(UpdateResponse {
        context: target.schema.context_of(&staged.update),
        counter: staged.counter,
        receipt: Some(receipt),
        seen: target.encode_seen(&seen),
    })
}

/// Makes the update durable in the local journal, acquiring escrow rights as needed.
async fn append(
    local: &Local<'_>,
    request: &UpdateRequest,
    bytes: usize,
    changes: &Arc<Changes>,
) -> Result<Observed<Staged>, Failure> {
    let target = local.target;
    let mut subtraction = Subtraction::new(local, &request.key, escrow::subtracted(request));
    loop {
        let started = Instant::now();
        let update = access::update(&local.writer, target.schema, changes);
        match timeout_at(target.context.deadline, update).await {
            Ok(Ok(staged)) => {
                target.node_ctx().admission.writes.observe(bytes as u64, started, Instant::now());
                return Ok(staged);
            }
            Ok(Err(AccessError::NeedsRights { missing })) => {
                Box::pin(subtraction.acquire(missing)).await?;
            }
            Ok(Err(error)) => return Err(local.access_failure(error)),
            Err(_) => return Err(local.timed_out("the disk")),
        }
    }
}

/// Waits for the copies. Returns their number, and that of the writers among which they count.
async fn replicate(local: &Local<'_>, dot: Dot, copies: Copies) -> Result<(usize, usize), Failure> {
    let (target, _parked) = (local.target, local.park());
    let copied = |count| async move {
        let has_enough = move || local.copies(dot) >= count;
        exchange::wait_for_copies(target.ctx, &local.writer, has_enough).await;
        local.copies(dot)
    };
    let result = timeout_at(target.deadline(), local.wait_for_replicas(copies, copied)).await;
    result.map_err(|_| {
        let (held, wanted) = (local.copies(dot), copies.among(local.writer_count()));
        fewer_copies(target, &format!("only {held} of {wanted} copies were confirmed"))
    })
}

async fn settle(local: &Local<'_>, dot: Dot) -> Result<(), Failure> {
    let (target, dots, _parked) = (local.target, [dot], local.park());
    let settled = exchange::wait_settled(target.ctx, &local.writer, &dots);
    let settled = timeout_at(target.deadline(), settled).await;
    // The dots of a retired origin count as settled, even if the log has skipped them.
    let settled =
        settled.ok().filter(|()| !local.writer.replica.ledger().frontier.is_retired(dot.origin));
    settled.ok_or_else(|| fewer_copies(target, "a majority did not settle it"))
}

fn fewer_copies(target: &Target<'_>, problem: &str) -> Failure {
    let message = format!("the update is applied, but {problem} in time; do not repeat it");
    target.failure(Reason::FewerCopies, message)
}
