//! Internal records: keys in the meta group that any node can read and compare-and-swap.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::limits::TIMEOUT_MAX;
use quorate_proto::map::voters;
use quorate_proto::raft::v1::records_client::RecordsClient;
use quorate_proto::raft::v1::{
    ReadRecordRequest, ReadRecordResponse, SwapRecordRequest, SwapRecordResponse,
};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, NodeId};
use quorate_router::context::RequestContext;
use quorate_router::forward::{Forward, Forwarded, LostResponse, Patience};
use quorate_router::node_context::NodeContext;
use quorate_router::peers::{self, Retry, Target};
use quorate_router::proposal::LocalProposal;
use quorate_router::read::{self, Consistency, ReadRoute};
use quorate_router::routing::{self, LeaderLocation, RETRY_DELAY};
use quorate_router::write::{propose_local, rejected};
use quorate_state_machine::CommandResponse;
use quorate_state_machine::command::encode_swap;
use quorate_storage::{RowKey, RowKind};
use quorate_util::time_limit::TimeLimit;
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;
use tonic::{Request, Status};

/// How long one voter may take to read, before another is asked.
const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// It doubles after a round of timeouts, because the link may be slow or the record large.
pub(super) const READ_LIMIT: TimeLimit = TimeLimit::new(READ_TIMEOUT, TIMEOUT_MAX);

/// Prepares an authenticated request to a node in the map.
pub(super) fn call<T>(
    node_ctx: &NodeContext,
    node: u64,
    message: T,
) -> Option<(RecordsClient<Channel>, Request<T>)> {
    let (node, map) = (NodeId(node), node_ctx.map.get()?);
    let address = &map.node(node)?.peer_address;
    let (channel, request) = node_ctx.connections.request(node, address, message).ok()?;
    Some((RecordsClient::new(channel), request))
}

/// The nodes of the meta group's voters.
pub(super) fn meta_voters(node_ctx: &NodeContext) -> Vec<u64> {
    voters(&peers::meta_group(node_ctx).replicas).map(|it| it.node_id).collect()
}

fn no_leader() -> Failure {
    Failure::of(Reason::NoLeader, "the meta group, which keeps users and roles, has no leader now")
}

/// Waits for the next round of attempts.
async fn pause(
    node_ctx: &NodeContext,
    context: &RequestContext,
    delay: Duration,
) -> Result<(), Failure> {
    if Instant::now() + delay >= context.deadline {
        return Err(no_leader());
    }
    routing::wait_for_route(node_ctx, GroupId::META, delay).await;
    Ok(())
}

/// Reads a record's revision and value linearizably. The value is the default if the record is
/// absent or has the `known` revision.
pub(crate) async fn read<T: Message + Default>(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    key: &str,
    known: u64,
) -> Result<(u64, T), Failure> {
    let mut limit = READ_LIMIT;
    read_within(node_ctx, context, key, known, &mut limit).await
}

/// Like [`read`], with a limit for other voters that the caller keeps between reads.
pub(super) async fn read_within<T: Message + Default>(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    key: &str,
    known: u64,
    limit: &mut TimeLimit,
) -> Result<(u64, T), Failure> {
    let (request, mut local_limit) = (ReadRecordRequest { key: key.to_owned(), known }, READ_LIMIT);
    // The request may itself have been forwarded.
    let context = &RequestContext { hops: 0, ..context.clone() };
    loop {
        let (started, time) = (Instant::now(), local_limit.get().min(context.remaining()));
        let local = timeout(time, read_local(node_ctx, context, &request));
        let response = match local.await {
            Ok(Ok(response)) => Ok(response),
            _ => {
                local_limit.record(started.elapsed());
                let (started, each) = (Instant::now(), limit.get());
                let (meta, request) = (peers::meta_group(node_ctx), PeerRead(&request, each));
                let sent = peers::call(node_ctx, context, Target::Replica(&meta), &request).await;
                match &sent {
                    // A wait for one silent voter must not raise the limit.
                    Forwarded::Ok(_) => limit.record(started.elapsed().min(each / 2)),
                    _ if started.elapsed() >= each => limit.record(each),
                    _ => {}
                }
                sent.into_result()
            }
        };
        if let Ok(response) = response {
            let damaged = |error| Failure::of(Reason::Internal, format!("record {key}: {error}"));
            return Ok((response.revision, T::decode(response.value).map_err(damaged)?));
        }
        // Every node reads at its start. Together they must not starve the voters' election.
        let nodes = node_ctx.map.get().map_or(0, |map| map.proto().nodes.len());
        pause(node_ctx, context, RETRY_DELAY * (nodes / 3).clamp(1, 30) as u32).await?;
    }
}

pub(super) async fn read_local(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: &ReadRecordRequest,
) -> Result<ReadRecordResponse, Failure> {
    let meta = node_ctx
        .engine
        .shards()
        .get(GroupId::META)
        .filter(|it| it.is_serving())
        .ok_or_else(no_leader)?;
    let ReadRoute::Local(receipt) =
        read::ready(node_ctx, context, &meta, &Consistency::Linearizable).await?
    else {
        return Err(no_leader());
    };
    let key = RowKey::new(RowKind::User, 0, request.key.as_bytes());
    let record = read::record(node_ctx, context, &meta, key).await?;
    let found = read::respond(node_ctx, &meta, receipt, record);
    let value = if found.revision == request.known { Bytes::new() } else { found.value };
    Ok(ReadRecordResponse { revision: found.revision, value, failure: None })
}

/// Replaces a record if it has this revision, and returns whether it did.
pub(crate) async fn swap(
    node_ctx: &NodeContext,
    context: &RequestContext,
    key: &str,
    revision: u64,
    value: Bytes,
) -> Result<bool, Failure> {
    let request = SwapRecordRequest { key: key.to_owned(), revision, value };
    let context = &RequestContext { hops: 0, ..context.clone() };
    let mut retry = Retry::at_most_once(context.deadline);
    loop {
        let result = match swap_local(node_ctx, context, &request).await {
            Err(failure) if failure.reason() == Reason::NoLeader => {
                match peers::call(
                    node_ctx,
                    context,
                    Target::Leader(GroupId::META),
                    &PeerSwap(&request),
                )
                .await
                {
                    Forwarded::NotSent(_) => Err(no_leader()),
                    forwarded => forwarded.into_result().map(|response| response.swapped),
                }
            }
            result => result,
        };
        match result {
            Err(failure) if failure.reason() == Reason::NoLeader => {
                retry.pause(node_ctx, context, no_leader()).await?;
            }
            result => return result,
        }
    }
}

pub(super) async fn swap_local(
    node_ctx: &NodeContext,
    context: &RequestContext,
    request: &SwapRecordRequest,
) -> Result<bool, Failure> {
    let meta = node_ctx.engine.shards().get(GroupId::META);
    let meta = meta.filter(|it| routing::leader_of(it, it.leadership()) == LeaderLocation::Local);
    let SwapRecordRequest { key, revision, value } = request.clone();
    let command = encode_swap(key.into(), revision, value);
    let meta = meta.ok_or_else(no_leader)?;
    match propose_local(node_ctx, context, &meta, LocalProposal::new(command)).await? {
        Some((_, CommandResponse::Completed(done))) => Ok(done.applied),
        Some((_, other)) => Err(rejected(other, false)),
        None => Err(no_leader()),
    }
}

struct PeerRead<'a>(&'a ReadRecordRequest, Duration);

#[tonic::async_trait]
impl Forward for PeerRead<'_> {
    type Response = ReadRecordResponse;
    const ON_LOSS: LostResponse = LostResponse::Read;
    const IS_FROM_CLIENT: bool = false;

    fn patience(&self) -> Patience {
        Patience::Each(self.1)
    }

    fn may_try_another(&self, _: &Failure) -> bool {
        true
    }

    fn failure(response: &ReadRecordResponse) -> Option<&Failure> {
        response.failure.as_ref()
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        Ok(RecordsClient::new(channel)
            .read_record(head.map(|()| self.0.clone()))
            .await?
            .into_inner())
    }
}

struct PeerSwap<'a>(&'a SwapRecordRequest);

#[tonic::async_trait]
impl Forward for PeerSwap<'_> {
    type Response = SwapRecordResponse;
    const ON_LOSS: LostResponse = LostResponse::Write;
    const IS_FROM_CLIENT: bool = false;

    fn is_idempotent(&self) -> bool {
        false
    }

    fn failure(response: &SwapRecordResponse) -> Option<&Failure> {
        response.failure.as_ref()
    }

    async fn call(&self, channel: Channel, head: Request<()>) -> Result<Self::Response, Status> {
        Ok(RecordsClient::new(channel)
            .swap_record(head.map(|()| self.0.clone()))
            .await?
            .into_inner())
    }
}
