//! Lists prepared transactions. Every node reports from memory, so the list needs no quorum and is
//! available when it matters most: while the shard of an anchor is down.

mod merge;
mod report;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use quorate_proto::raft::v1::{ListIntentsRequest, ListIntentsResponse};
use quorate_proto::v1::{Failure, ListTransactionsRequest, ListTransactionsResponse};
use quorate_raft::NodeId;
use quorate_router::context::RequestContext;
use quorate_router::keyspace;
use quorate_router::node_context::NodeContext;
use quorate_router::peers::{self, Target};
use quorate_router::read::from_disk;
use tokio::time::timeout;

use crate::environment::DataContext;
pub(crate) use report::intent_age_ms;

/// How long to wait for the report of a node.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn of_cluster(
    ctx: &DataContext,
    context: &RequestContext,
    filter: &ListTransactionsRequest,
) -> Result<ListTransactionsResponse, Failure> {
    keyspace::resolve(&ctx.node_ctx, context, &filter.keyspace, None).await?;
    let (map, limit) = (ctx.node_ctx.map()?, REPORT_TIMEOUT.min(context.remaining() / 2));
    let mut calls = Vec::new();
    for node in map.proto().nodes.iter().filter(|node| !node.is_gone()) {
        calls.push(timeout(limit, ask(ctx, NodeId(node.id), filter.clone())));
    }
    let reports = join_all(calls).await.into_iter().filter_map(|report| report.ok()?.ok());
    let shards = report::selected_shards(map.proto(), filter).map(|(_, shard)| shard).collect();
    Ok(merge::merge(shards, reports))
}

async fn ask(
    ctx: &DataContext,
    node: NodeId,
    filter: ListTransactionsRequest,
) -> Result<ListIntentsResponse, Failure> {
    if node == ctx.node_ctx.node {
        return of_node(&ctx.node_ctx, filter).await;
    }
    let request = ListIntentsRequest { filter: Some(filter) };
    peers::call(&ctx.node_ctx, &RequestContext::internal(), Target::Node(node), &request)
        .await
        .into_result()
}

pub(crate) async fn of_node(
    node_ctx: &Arc<NodeContext>,
    filter: ListTransactionsRequest,
) -> Result<ListIntentsResponse, Failure> {
    let (map, node) = (node_ctx.map()?, node_ctx.clone());
    // Matching many waiters with many intents takes too long for an async thread.
    let report = move || report::report(&node, map.proto(), &filter);
    from_disk(&RequestContext::internal(), &node_ctx.scan_threads, report).await
}
