//! Internal records: keys in the meta group that any node can read and compare-and-swap.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use quorate_proto::map::voters;
use quorate_proto::raft::v1::records_client::RecordsClient;
use quorate_proto::raft::v1::{
    ReadRecordRequest, ReadRecordResponse, SwapRecordRequest, SwapRecordResponse,
};
use quorate_proto::sent::is_unsent;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, NodeId};
use quorate_router::context::RequestContext;
use quorate_router::detour;
use quorate_router::forward::ConnectionClass;
use quorate_router::node_context::NodeContext;
use quorate_router::read::{self, Consistency, ReadRoute};
use quorate_router::routing::{self, LeaderLocation, RETRY_DELAY};
use quorate_router::write::{LocalProposal, propose_local, rejected};
use quorate_state_machine::CommandResponse;
use quorate_state_machine::command::encode_swap;
use quorate_storage::{RowKey, RowKind};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Channel;
use tonic::{Code, Request};

pub(super) const META: GroupId = GroupId(0);
/// How long one voter may take to read, before another is asked.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Prepares an authenticated request to a node in the map.
pub(super) fn call<T>(
    node_ctx: &NodeContext,
    node: u64,
    message: T,
) -> Option<(RecordsClient<Channel>, Request<T>)> {
    let (node, map) = (NodeId(node), node_ctx.map.get()?);
    let address = &map.node(node)?.peer_address;
    let (channel, request) =
        node_ctx.forwarder.request(node, ConnectionClass::Unary, address, message).ok()?;
    Some((RecordsClient::new(channel), request))
}

/// The nodes of the meta group's voters: this node first, and suspect ones last. The order is
/// otherwise random, so that a voter that has just failed does not delay every request.
pub(super) fn meta_voters(node_ctx: &NodeContext) -> Vec<u64> {
    let Some(map) = node_ctx.map.get() else { return Vec::new() };
    let mut nodes: Vec<u64> = voters(&map.proto().meta_replicas).map(|it| it.node_id).collect();
    nodes.sort_by_cached_key(|&node| {
        (node != node_ctx.node.0, detour::is_suspect(node_ctx, NodeId(node)), rand::random::<u8>())
    });
    nodes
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
    routing::wait_for_route(node_ctx, META.0, delay).await;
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
    let request = ReadRecordRequest { key: key.to_owned(), known };
    let at = async |node: u64| {
        if node == node_ctx.node.0 {
            return read_local(node_ctx, context, &request).await.ok();
        }
        let (mut client, request) = call(node_ctx, node, request.clone())?;
        let response = client.read_record(request).await.ok()?.into_inner();
        response.failure.is_none().then_some(response)
    };
    loop {
        for node in meta_voters(node_ctx) {
            if let Ok(Some(response)) =
                timeout(READ_TIMEOUT.min(context.remaining()), at(node)).await
            {
                let damaged =
                    |error| Failure::of(Reason::Internal, format!("record {key}: {error}"));
                return Ok((response.revision, T::decode(response.value).map_err(damaged)?));
            }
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
    let meta =
        node_ctx.engine.shards().get(META).filter(|it| it.is_serving()).ok_or_else(no_leader)?;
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
    let at = async |node: u64| {
        if node == node_ctx.node.0 {
            return swap_local(node_ctx, context, &request).await;
        }
        let (mut client, request) = call(node_ctx, node, request.clone()).ok_or_else(no_leader)?;
        match timeout_at(context.deadline, client.swap_record(request)).await {
            Ok(Ok(response)) => {
                let SwapRecordResponse { swapped, failure } = response.into_inner();
                failure.map_or(Ok(swapped), Err)
            }
            Ok(Err(it)) if is_unsent(&it) || it.code() == Code::Unauthenticated => Err(no_leader()),
            _ => Err(Failure::of(Reason::OutcomeUnknown, "the change may have been made")),
        }
    };
    loop {
        let leader = node_ctx.engine.shards().get(META).and_then(|meta| meta.leadership().leader);
        for node in leader.map_or_else(|| meta_voters(node_ctx), |leader| vec![leader.0]) {
            match at(node).await {
                Err(failure) if failure.reason() == Reason::NoLeader => {}
                decided => return decided,
            }
        }
        pause(node_ctx, context, RETRY_DELAY).await?;
    }
}

pub(super) async fn swap_local(
    node_ctx: &NodeContext,
    context: &RequestContext,
    request: &SwapRecordRequest,
) -> Result<bool, Failure> {
    let meta = node_ctx.engine.shards().get(META);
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
