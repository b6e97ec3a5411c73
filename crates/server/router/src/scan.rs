//! Range scans. Each shard is pinned at one index, and the serving node merges them in key order.
//!
//! Shards that own the same key range, such as all those of a hash keyspace, are read together.
//! Different key ranges are read one after the other, so a scan opens only those that it reaches.

mod merge;
mod open;
mod page_token;
mod pin;
mod plan;
mod route;
mod source;

use std::sync::Arc;

use futures::{Stream, StreamExt, stream};
use quorate_proto::v1::{Failure, Reason, RouteHint, ScanRequest, ScanResponse};
use quorate_raft::GroupId;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use crate::context::RequestContext;
use crate::node_context::NodeContext;
use crate::{keyspace, routing};
use merge::ScanMerge;
use route::ScanRoute;
use source::RowSource;

pub use open::{ONLY_SHARD_HEADER, REMOTE_SCANS_MAX};
pub use page_token::{PageToken, TokenOrigin};
pub use plan::ScanPlan;

/// The messages buffered for a slow client. The scan then blocks until its pins expire.
const RESPONSES_BUFFERED: usize = 2;

/// Implements [`Store::scan`](crate::Store::scan).
pub(crate) async fn scan(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    mut request: ScanRequest,
    only: Option<GroupId>,
) -> Result<impl Stream<Item = Result<ScanResponse, Failure>> + Send + use<>, Failure> {
    // Required first, because the page token is checked against the map's history.
    node_ctx.map()?;
    // A scan may cover many shards, so the hint's shard is ignored.
    let hint = request.route.clone().map(|hint| RouteHint { shard: 0, ..hint });
    let keyspace = keyspace::resolve(node_ctx, context, &request.keyspace, hint.as_ref()).await?;
    let mut plan = ScanPlan::of(node_ctx, keyspace, &request)?;
    let level = plan.fix_level(node_ctx, context, &mut request.read).await?;
    let mut route = ScanRoute::new(node_ctx, request, level, only);
    if let Some(first) = node_ctx.map()?.proto().shards_in(keyspace).first() {
        routing::check_hint(node_ctx, hint.as_ref(), first)?;
    }
    let sources = route.open_first(context, &plan).await?;
    Ok(spawn_merge(node_ctx, context, plan, sources, route))
}

/// Spawns the merge and returns its messages. The last one has its own channel, so that a slow
/// client cannot keep the merge from ending.
fn spawn_merge(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    plan: ScanPlan,
    sources: Vec<RowSource>,
    route: ScanRoute,
) -> impl Stream<Item = Result<ScanResponse, Failure>> + Send + use<> {
    let (sender, waiting) = mpsc::channel(RESPONSES_BUFFERED);
    let (end, ended) = oneshot::channel();
    let merge = ScanMerge::new(node_ctx.clone(), context.clone(), plan, sources, sender, route);
    let call = node_ctx.lifecycle.call();
    tokio::spawn(async move {
        let _call = call;
        // There is no last message if the client has disconnected.
        if let Some(last) = merge.run().await.transpose() {
            let _ = end.send(last);
        }
    });
    let last = async {
        ended
            .await
            .unwrap_or_else(|_| Err(Failure::of(Reason::Draining, "the node is shutting down")))
    };
    ReceiverStream::new(waiting).map(Ok).chain(stream::once(last))
}

/// Merges scripted responses of remote shards.
#[cfg(debug_assertions)]
pub fn merge_scripted(
    node_ctx: &Arc<NodeContext>,
    context: &RequestContext,
    request: &ScanRequest,
    shards: Vec<crate::context::ResponseStream<ScanResponse>>,
) -> impl Stream<Item = Result<ScanResponse, Failure>> + Send + use<> {
    let plan = ScanPlan::of(node_ctx, 0, request).expect("the request is valid");
    let sources =
        shards.into_iter().map(|it| RowSource::Remote(source::RemoteScan::new(it, None))).collect();
    let route = ScanRoute::new(node_ctx, request.clone(), crate::read::Consistency::Stale, None);
    spawn_merge(node_ctx, context, plan, sources, route)
}
