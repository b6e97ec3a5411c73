//! Closes a time in a local or remote shard.
//!
//! Stamps only grow, so once a shard has applied an entry at or above a time, only transactions
//! that are already prepared can still commit below it. A shard that is behind logs an empty Tick.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_multiraft::ReplicaHandle;
use quorate_proto::raft::v1::data_client::DataClient;
use quorate_proto::raft::v1::{CloseTimeRequest, CloseTimeResponse, Tick};
use quorate_proto::v1::{Failure, Reason, TxnRange};
use quorate_raft::GroupId;
use quorate_state_machine::{LogTime, Watermark, command};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::connections::Pool;
use crate::context::{RequestContext, read_timeout};
use crate::forward::{Forward, Forwarded, LostResponse, Patience};
use crate::intents::{key_locked, wait_deadline};
use crate::node_context::NodeContext;
use crate::peers::{self, Target};
use crate::proposal::{LocalProposal, propose_exempt};
use crate::recording::wait_until;
use crate::routing::{self, LEADER_TIMEOUT, LeaderLocation, RETRY_DELAY, no_leader, replaced};
use crate::time;

/// How long a request waits for the ceiling to rise.
const CEILING_WAIT_MS: u64 = 1_000;

#[tonic::async_trait]
impl Forward for CloseTimeRequest {
    type Response = CloseTimeResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;
    const FOLLOWERS_FORWARD: bool = true;

    fn pool(&self) -> Pool {
        Pool::Long
    }

    fn patience(&self) -> Patience {
        Patience::Shared(LEADER_TIMEOUT)
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        Ok(DataClient::new(channel).close_time(head.map(|()| self.clone())).await?.into_inner())
    }
}

/// Makes the log time of a shard reach `time`. A local follower may see that slightly later, and
/// intents may still hold back the resolved time.
///
/// # Errors
/// WRONG_SHARD if the shard was split or merged, TIME_AHEAD, NO_LEADER or READ_TIMEOUT.
pub fn close<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    shard: GroupId,
    time: LogTime,
) -> BoxFuture<'a, Result<(), Failure>> {
    Box::pin(async move {
        let map_epoch = node_ctx.map.epoch();
        let request =
            CloseTimeRequest { shard: shard.0, time: time.0.max(1), range: None, map_epoch };
        resolve(node_ctx, &subrequest(context), &request).await.map(drop)
    })
}

/// The context of a call on behalf of a request, which may have used up its hops.
pub(crate) fn subrequest(context: &RequestContext) -> RequestContext {
    RequestContext { hops: 0, started: Instant::now(), stream_slot: None, ..context.clone() }
}

/// Makes the resolved time of the request's range reach its time.
pub(crate) fn resolve<'a>(
    node_ctx: &'a Arc<NodeContext>,
    context: &'a RequestContext,
    request: &'a CloseTimeRequest,
) -> BoxFuture<'a, Result<CloseTimeResponse, Failure>> {
    Box::pin(async move {
        let until = wait_deadline(context);
        let leader_deadline = until.min(context.started + LEADER_TIMEOUT);
        let is_resolved = |now: &Watermark| times(now, request).resolved_time >= request.time;
        loop {
            let shard = node_ctx.engine.shards().get(GroupId(request.shard));
            let Some(shard) = shard.filter(|it| it.is_serving() && !it.leadership().is_non_voter)
            else {
                return forward(node_ctx, context, request).await;
            };
            let watermark = shard.watermark();
            if is_resolved(&watermark) {
                return Ok(times(&watermark, request));
            } else if watermark.sealed {
                return Err(replaced(shard.group));
            }
            match routing::leader_of(&shard, shard.leadership()) {
                LeaderLocation::Local if Instant::now() >= until => {
                    return Err(unresolved(&shard, &watermark, request));
                }
                LeaderLocation::Local if watermark.log_time.0 >= request.time => {}
                LeaderLocation::Local => request_tick(node_ctx, &shard, LogTime(request.time))?,
                _ if Instant::now() >= leader_deadline => {
                    return Err(no_leader(&shard, "no leader can be reached to close a time"));
                }
                _ => match peers::call(node_ctx, context, Target::Leader(shard.group), request)
                    .await
                {
                    Forwarded::Ok(response) => return Ok(response),
                    Forwarded::Failed(failure) => return Err(failure),
                    Forwarded::Lost(_) | Forwarded::NotSent(_) => {}
                },
            }
            wait_until(&shard, until.min(Instant::now() + RETRY_DELAY), is_resolved).await;
        }
    })
}

/// The times of the request's range in a watermark.
pub(crate) fn times(watermark: &Watermark, request: &CloseTimeRequest) -> CloseTimeResponse {
    let resolved = match &request.range {
        Some(TxnRange { start, end }) => watermark.resolved_time(start, end),
        None => watermark.log_time,
    };
    let index = watermark.revision();
    CloseTimeResponse { log_time: watermark.log_time.0, resolved_time: resolved.0, index }
}

/// Sends the request to the shard's other replicas.
pub(crate) async fn forward(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: &CloseTimeRequest,
) -> Result<CloseTimeResponse, Failure> {
    let map = node_ctx.map()?;
    let owner =
        map.shard(GroupId(request.shard)).ok_or_else(|| replaced(GroupId(request.shard)))?;
    peers::call(node_ctx, context, Target::Replica(owner), request).await.into_result()
}

/// Requests a Tick above `time`, unless the ceiling has yet to rise that far.
fn request_tick(
    node_ctx: &NodeContext,
    shard: &ReplicaHandle,
    time: LogTime,
) -> Result<(), Failure> {
    let (group, epoch) = (shard.group, shard.epoch);
    match time.millis().saturating_sub(time::ceiling(node_ctx).millis()) {
        0 => {}
        1..=CEILING_WAIT_MS => return Ok(()),
        excess_ms => return Err(in_the_future(group, time, excess_ms)),
    }
    let (engine, metrics) = (node_ctx.engine.clone(), node_ctx.metrics.clone());
    node_ctx.closers.request(group, time, move |after| {
        metrics.calls.closing_ticks.inc();
        let payload = command::encode(&mut command::tick(Tick::default(), 0), group.0, epoch);
        let tick =
            propose_exempt(&engine, group, LocalProposal { after, ..LocalProposal::new(payload) });
        async move { Some(tick.await.ok()?.log_time).filter(|stamp| *stamp >= after) }
    });
    Ok(())
}

fn in_the_future(shard: GroupId, time: LogTime, excess_ms: u64) -> Failure {
    let message =
        format!("time {time} is in the future, {excess_ms} ms beyond what the clocks allow");
    Failure { shard: shard.0, log_time: time.0, ..Failure::of(Reason::TimeAhead, message) }
}

fn unresolved(shard: &ReplicaHandle, watermark: &Watermark, request: &CloseTimeRequest) -> Failure {
    let range = request.range.iter().filter(|_| watermark.log_time.0 >= request.time);
    match range.flat_map(|it| watermark.scan_conflicts(&it.start, &it.end)).next() {
        Some(oldest) => key_locked(shard, &oldest),
        None => Failure { shard: request.shard, ..read_timeout("the shard to close its time") },
    }
}
