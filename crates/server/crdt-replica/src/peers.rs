//! Requests to the writers and leaders on any node. Timeouts and retries are up to the caller.

use bytes::Bytes;
use quorate_crdt::{Command, Dot, dots_from_proto};
use quorate_proto::limits::DECODE_BYTES_MAX;
use quorate_proto::raft::v1::journal_client::JournalClient;
use quorate_proto::raft::v1::{GetHeadsRequest, ProposeCrdtRequest, TransferRightsRequest};
use quorate_proto::sent::is_unsent;
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, NodeId};
use quorate_router::forward::ConnectionClass;
use quorate_router::node_context::NodeContext;
use rand::seq::SliceRandom;
use tonic::{Code, Request, Response, Status};

use crate::calls::Call;
use crate::context::EventualContext;
use crate::proposal::{Committed, failure, no_leader};
use crate::wire;
use crate::writer::Writer;

/// Sends a request once. Fails with NO_LEADER if it was not sent, and else with OUTCOME_UNKNOWN.
pub(crate) async fn call<C: Call>(
    ctx: &EventualContext,
    node: u64,
    call: C,
) -> Result<C::Response, Failure> {
    let failed = |status: Status| {
        let is_refused = is_unsent(&status) || status.code() == Code::Unauthenticated;
        let reason = if is_refused { Reason::NoLeader } else { Reason::OutcomeUnknown };
        Failure::of(reason, format!("the request to node {node} failed: {}", status.message()))
    };
    if node == ctx.node_ctx.node.0 {
        return call.serve(ctx).await.map_err(failed);
    }
    let (map, forwarder, id) = (ctx.node_ctx.map()?, &ctx.node_ctx.forwarder, NodeId(node));
    let Some(peer) = map.node(id).filter(|peer| !peer.is_gone()) else {
        return Err(Failure::of(Reason::NoLeader, format!("the cluster map has no node {node}")));
    };
    // Forwarded requests that wait for this one can fill the unary connection.
    let channel = forwarder.channel(id, ConnectionClass::Operations, &peer.peer_address)?;
    let client = JournalClient::new(channel).max_decoding_message_size(DECODE_BYTES_MAX);
    let mut request = Request::new(call);
    forwarder.add_credentials(id, request.metadata_mut())?;
    C::send(client, request).await.map(Response::into_inner).map_err(failed)
}

/// Returns the heads of a writer, once it has applied `min_index`.
pub(crate) async fn heads(
    ctx: &EventualContext,
    node: u64,
    shard: u64,
    writer: u64,
    min_index: u64,
) -> Result<Vec<Dot>, Failure> {
    match call(ctx, node, GetHeadsRequest { shard, writer, min_index }).await {
        Ok(response) if !response.gone => Ok(dots_from_proto(&response.heads)),
        _ => Err(silent(shard, [node])),
    }
}

/// Asks the writer on `node` for escrow rights. Returns the update that transfers them, if any.
pub(crate) async fn request_rights(
    ctx: &EventualContext,
    asker: &Writer,
    node: u64,
    key: Bytes,
    wanted: u64,
) -> Result<Option<Dot>, Failure> {
    let request = TransferRightsRequest { shard: asker.shard, key, to: asker.id, wanted };
    let response = call(ctx, node, request).await.map_err(|_| silent(asker.shard, [node]))?;
    Ok(response.transfer.map(Dot::from))
}

/// Has the leader of a shard propose a command, at most once.
pub(crate) async fn propose(
    ctx: &EventualContext,
    shard: u64,
    command: &Command,
) -> Result<Committed, Failure> {
    for node in possible_leaders(&ctx.node_ctx, shard)? {
        let request = ProposeCrdtRequest { shard, command: Some(command.to_proto()) };
        match call(ctx, node, request).await.and_then(wire::decode_outcome) {
            Err(failure) if failure.reason() == Reason::NoLeader => {}
            outcome => return outcome,
        }
    }
    Err(no_leader(shard))
}

fn possible_leaders(node_ctx: &NodeContext, shard: u64) -> Result<Vec<u64>, Failure> {
    let local = node_ctx.engine.shards().get(GroupId(shard)).filter(|local| local.is_serving());
    if let Some(known) = local.map(|local| local.leadership()).filter(|it| !it.is_outside_group()) {
        return Ok(Vec::from_iter(known.leader.map(|node| node.0)));
    }
    let map = node_ctx.map()?;
    let replicas = map.proto().replicas_of(shard).iter().filter(|it| !it.is_lost() && !it.reader);
    let mut nodes: Vec<_> = replicas.map(|replica| replica.node_id).collect();
    // A node that never responds must not come first in every attempt.
    nodes.shuffle(&mut rand::rng());
    nodes.sort_by_key(|node| node_ctx.members.is_down(NodeId(*node)));
    Ok(nodes)
}

/// The failure of a request that needs the writers on `nodes`.
pub(crate) fn silent(shard: u64, nodes: impl IntoIterator<Item = u64>) -> Failure {
    let nodes: Vec<_> = nodes.into_iter().map(|node| format!("n{node}")).collect();
    let noun = if nodes.len() == 1 { "writer" } else { "writers" };
    let predicate = format!(
        "got no response from its {noun} on {}; retry when it is reachable. Only if a node is \
         permanently lost, run `kvctl node remove` or `kvctl node replace`",
        nodes.join(" ")
    );
    failure(Reason::WriterSilent, shard, &predicate)
}
