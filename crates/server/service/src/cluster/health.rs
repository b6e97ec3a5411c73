//! The state of the whole cluster, as this node sees it.

use std::sync::Arc;

use quorate_auth::Principal;
use quorate_placement::view::{ClusterView, NodeResponse};
use quorate_proto::v1::cluster_client::ClusterClient;
use quorate_proto::v1::{
    ClusterHealth, Failure, GetStatusRequest, GetStatusResponse, MapNode, Reason,
};
use quorate_router::node_context::NodeContext;

use super::forward;
use super::map::partial_for;

/// Asks all other nodes for their status. The problems name only keyspaces that `viewer` may see.
pub(super) async fn collect(
    node_ctx: Option<Arc<NodeContext>>,
    own: &GetStatusResponse,
    viewer: Option<Arc<Principal>>,
) -> Result<ClusterHealth, Failure> {
    let node_ctx = node_ctx.ok_or_else(|| Failure::of(Reason::Starting, own.detail.clone()))?;
    let map = node_ctx.map()?;
    let responses = statuses(&node_ctx, own.clone()).await?;
    let partial = viewer.and_then(|viewer| partial_for(map.proto(), &viewer));
    Ok(ClusterView::new(responses, partial.or_else(|| Some(map.proto().clone()))).health())
}

/// Returns the status of every node, sorted by id.
pub(crate) async fn statuses(
    node_ctx: &Arc<NodeContext>,
    own: GetStatusResponse,
) -> Result<Vec<NodeResponse>, Failure> {
    let send = |to, it| async move { ClusterClient::new(to).get_status(it).await };
    let responses = forward::ask_all(node_ctx, own, GetStatusRequest::default(), send).await?;
    let convert = |(node, status): (MapNode, _)| NodeResponse {
        id: Some(node.id),
        address: node.client_address,
        status,
        refused: false,
    };
    Ok(responses.into_iter().map(convert).collect())
}
