//! Requests to the writers and leaders on any node. Timeouts and retries are up to the caller.

use bytes::Bytes;
use quorate_crdt::{Command, Dot, dots_from_proto};
use quorate_proto::raft::v1::{GetHeadsRequest, ProposeCrdtRequest, TransferRightsRequest};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::{GroupId, NodeId};
use quorate_router::context::RequestContext;
use quorate_router::led::{LedShard, failure};
use quorate_router::peers::{self, Target};

use crate::calls::Call;
use crate::context::EventualContext;
use crate::proposal::Committed;
use crate::wire;
use crate::writer::Writer;

/// Sends a request once to a node, which may be this one.
pub(crate) async fn call<C: Call>(
    ctx: &EventualContext,
    node: u64,
    call: C,
) -> Result<C::Response, Failure> {
    if node == ctx.node_ctx.node.0 {
        return call.serve(ctx).await;
    }
    peers::call(&ctx.node_ctx, &RequestContext::untimed(), Target::Node(NodeId(node)), &call)
        .await
        .into_result()
}

/// Returns the heads of a writer, once it has applied `min_index`.
pub(crate) async fn heads(
    ctx: &EventualContext,
    node: u64,
    shard: GroupId,
    writer: u64,
    min_index: u64,
) -> Result<Vec<Dot>, Failure> {
    match call(ctx, node, GetHeadsRequest { shard: shard.0, writer, min_index }).await {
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
    let request = TransferRightsRequest { shard: asker.shard.0, key, to: asker.id, wanted };
    let response = call(ctx, node, request).await.map_err(|_| silent(asker.shard, [node]))?;
    Ok(response.transfer.map(Dot::from))
}

/// Has the leader of a shard propose a command, at most once.
pub(crate) async fn propose(
    ctx: &EventualContext,
    shard: GroupId,
    command: &Command,
) -> Result<Committed, Failure> {
    let (node_ctx, context) = (&ctx.node_ctx, RequestContext::untimed());
    let request = ProposeCrdtRequest { shard: shard.0, command: Some(command.to_proto()) };
    let response = if LedShard::find(node_ctx, shard).is_some() {
        request.serve(ctx).await
    } else {
        peers::call(node_ctx, &context, Target::Leader(shard), &request).await.into_result()
    };
    wire::decode_outcome(response?)
}

/// The failure of a request that needs the writers on `nodes`.
pub(crate) fn silent(shard: GroupId, nodes: impl IntoIterator<Item = u64>) -> Failure {
    let nodes: Vec<_> = nodes.into_iter().map(|node| format!("n{node}")).collect();
    let noun = if nodes.len() == 1 { "writer" } else { "writers" };
    let predicate = format!(
        "got no response from its {noun} on {}; retry when it is reachable. Only if a node is \
         permanently lost, run `kvctl node remove` or `kvctl node replace`",
        nodes.join(" ")
    );
    failure(Reason::WriterSilent, shard, &predicate)
}
