//! Sends the steps of commits and imports to other nodes. The caller times and repeats them.

use quorate_proto::v1::Failure;
use quorate_raft::GroupId;
use quorate_router::context::RequestContext;
use quorate_router::forward::Forward;
use quorate_router::node_context::NodeContext;
use quorate_router::peers::{self, Target};

/// Sends a step once to the leader of `shard`.
pub(crate) async fn call<R: Forward>(
    node_ctx: &NodeContext,
    shard: GroupId,
    step: R,
) -> Result<R::Response, Failure> {
    let context = RequestContext::untimed();
    peers::call(node_ctx, &context, Target::Leader(shard), &step).await.into_result()
}
