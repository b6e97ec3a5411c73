//! Threshold queries.
//!
//! The node that received the request does the waiting. Without a writer it polls one, because long
//! forwarded requests would occupy all streams of the connection that they share.

use std::time::Duration;

use quorate_crdt::Seen;
use quorate_crdt::calm::Operation;
use quorate_crdt::replica::Observed;
use quorate_proto::v1::{AwaitThresholdRequest, AwaitThresholdResponse, Failure, Reason, Receipt};
use quorate_router::context::RequestContext;
use quorate_router::metrics::ShedReason;
use quorate_router::outcome::retry_after;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::local::Local;
use super::route::route;
use super::target::Target;
use crate::service::CrdtReplicaService;
use crate::writer::Writer;

/// The minimum pause between two checks at a local writer.
const LOCAL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between two checks at another node.
const REMOTE_INTERVAL: Duration = Duration::from_millis(200);
/// How often a request checks an unchanged shard, whose writer may have left.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A local check is followed by a pause this many times as long, since counting members is costly.
const PAUSE_FACTOR: u32 = 4;

/// Waits until a threshold query has a final result, the deadline is near, or the node drains.
///
/// # Errors
/// The request is invalid, too many wait already, or no writer can be reached.
pub async fn await_threshold(
    service: &CrdtReplicaService,
    context: &RequestContext,
    mut request: AwaitThresholdRequest,
) -> Result<AwaitThresholdResponse, Failure> {
    let target = Target::of_key(service, context, &request.keyspace, &request.key).await?;
    let threshold = request.threshold.clone().unwrap_or_default();
    quorate_crdt::check_threshold(target.schema.crdt_type, &threshold)?;
    let required = target.decode_seen(&request.seen)?;
    let no_wait = std::mem::replace(&mut request.no_wait, true);

    let first = check(&target, &request, &required).await?;
    if !target.is_forwarded() {
        // A query that got this far is monotone or on a sealed key, and the path is the same.
        target.choose_path(Operation::threshold(&threshold), is_final(&first));
    }
    if no_wait || is_final(&first) {
        return Ok(first);
    }
    let Some(_parked) = context.park() else {
        target.node_ctx().metrics.shed.record(ShedReason::Calls);
        let message = "too many reads are waiting on this node, or their bytes exceed a share of \
                       --memory; retry later";
        return Err(retry_after(Failure::of(Reason::Overloaded, message), 1_000));
    };
    tokio::select! {
        biased;
        () = sleep_until(target.deadline()) => Ok(first),
        () = target.node_ctx().lifecycle.wait_until_rejecting() => Ok(first),
        result = Box::pin(check_until_final(&target, &request, &required)) => result,
    }
}

async fn check_until_final(
    target: &Target<'_>,
    request: &AwaitThresholdRequest,
    required: &Seen,
) -> Result<AwaitThresholdResponse, Failure> {
    loop {
        let (writer, started) = (target.ctx.writer(target.shard), Instant::now());
        let changed =
            writer.as_deref().filter(|_| !target.prefers_other_writers()).map(Writer::changed);
        match check(target, request, required).await {
            Ok(response) if is_final(&response) => return Ok(response),
            Err(failure) if failure.code == Reason::BadRequest.code() as i32 => {
                return Err(failure);
            }
            // "Not yet" remains true while no writer responds.
            Ok(_) | Err(_) => {}
        }
        match changed {
            Some(changed) => {
                sleep(LOCAL_INTERVAL.max(started.elapsed() * PAUSE_FACTOR)).await;
                let _ = timeout(IDLE_INTERVAL, changed).await;
            }
            None => sleep(REMOTE_INTERVAL).await,
        }
    }
}

fn is_final(response: &AwaitThresholdResponse) -> bool {
    response.receipt.as_ref().is_some_and(|receipt| receipt.is_final)
}

async fn check(
    target: &Target<'_>,
    request: &AwaitThresholdRequest,
    required: &Seen,
) -> Result<AwaitThresholdResponse, Failure> {
    route(target, request, required, |local| serve(local, request)).await
}

async fn serve(
    local: Local<'_>,
    request: &AwaitThresholdRequest,
) -> Result<AwaitThresholdResponse, Failure> {
    let (key, threshold) = (request.key.clone(), request.threshold.clone().unwrap_or_default());
    let Observed { value: verdict, seen, unsettled } =
        local.query(move |view| view.threshold(&key, &threshold)).await?;
    let verdict = verdict?;
    let receipt = Receipt { consulted: 1, is_final: verdict.is_final, ..local.receipt(unsettled) };
    let seen = local.target.encode_seen(&seen);
    Ok(AwaitThresholdResponse { reached: verdict.reached, receipt: Some(receipt), seen })
}
