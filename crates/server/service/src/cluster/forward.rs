//! Asks other nodes about themselves, on behalf of a client.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::limits::TIMEOUT_DEFAULT;
use quorate_proto::v1::{Failure, MapNode, Reason};
use quorate_raft::NodeId;
use quorate_router::node_context::NodeContext;
use quorate_router::validate::invalid;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

/// How long a request to all nodes waits for each.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends `message` to the peer listener of `node`. It needs no quorum.
pub(crate) async fn ask<R, T, F: Future<Output = Result<Response<T>, Status>>>(
    node_ctx: Option<Arc<NodeContext>>,
    node: NodeId,
    message: R,
    send: impl FnOnce(Channel, Request<R>) -> F,
) -> Result<T, Failure> {
    let starting = || Failure::of(Reason::Starting, "this node knows no other nodes yet");
    let node_ctx = node_ctx.ok_or_else(starting)?;
    let map = node_ctx.map()?;
    let Some(target) = map.node(node).filter(|it| !it.is_gone()) else {
        let message = format!("the cluster map has no node {}", node.0);
        return Err(invalid(Reason::BadRequest, "node_id", message));
    };
    let (channel, request) = node_ctx.connections.request(node, &target.peer_address, message)?;
    let cause = match timeout(TIMEOUT_DEFAULT, send(channel, request)).await {
        Ok(Ok(response)) => return Ok(response.into_inner()),
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => format!("no response within {TIMEOUT_DEFAULT:?}"),
    };
    let message = format!("n{} cannot reach n{}: {cause}", node_ctx.node.0, node.0);
    Err(Failure::of(Reason::NoLeader, message))
}

/// Sends `message` to all other nodes at once. Returns each node's response or error message, and
/// `own` for this one.
pub(crate) async fn ask_all<R: Clone, T, F: Future<Output = Result<Response<T>, Status>>>(
    node_ctx: &Arc<NodeContext>,
    own: T,
    message: R,
    send: impl Fn(Channel, Request<R>) -> F,
) -> Result<Vec<(MapNode, Result<T, String>)>, Failure> {
    let (map, mut own, mut asked) = (node_ctx.map()?, Some(own), Vec::new());
    for node in map.proto().nodes.iter().filter(|node| !node.is_gone()).cloned() {
        let own = own.take_if(|_| node.id == node_ctx.node.0);
        let other = ask(Some(node_ctx.clone()), NodeId(node.id), message.clone(), &send);
        asked.push(async move {
            if let Some(own) = own {
                return (node, Ok(own));
            }
            match timeout(NODE_TIMEOUT, other).await {
                Ok(response) => (node, response.map_err(|failure| failure.message)),
                Err(_) => (node, Err(format!("no response within {NODE_TIMEOUT:?}"))),
            }
        });
    }
    Ok(join_all(asked).await)
}
