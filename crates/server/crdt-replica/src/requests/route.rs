//! Routes a request to the local writer, or else to the nearest one that can serve it.
//!
//! Only the node that received a request from its client forwards it. An update moves on to another
//! writer only if it was certainly not applied.

use std::cmp::Reverse;

use quorate_crdt::Seen;
use quorate_proto::method::{Method, MethodRequest};
use quorate_proto::v1::{Failure, MapNode, Reason};
use quorate_raft::NodeId;
use quorate_router::context::RequestContext;
use quorate_router::detour;
use quorate_router::forward::{ConnectionClass, Forward, Forwarded, LostResponse};
use quorate_router::leader::Retry;
use quorate_router::routing::{forward_to, route_changed};
use tokio::time::Instant;

use super::local::Local;
use super::mode;
use super::target::Target;

/// Runs `serve` at the local writer once that has the `required` updates, or forwards the request.
pub(super) fn route<'a, R, T, F>(
    target: &'a Target<'a>,
    request: &R,
    required: &Seen,
    serve: impl Fn(Local<'a>) -> F,
) -> impl Future<Output = Result<T, Failure>>
where
    R: Forward<Response = T> + MethodRequest,
    F: Future<Output = Result<T, Failure>>,
{
    route_as(R::METHOD, None, target, request, required, serve)
}

/// Like [`route`], for a request that wraps the message of `method`, or that `only` one node may
/// serve.
pub(super) async fn route_as<'a, R, T, F>(
    method: Method,
    only: Option<NodeId>,
    target: &'a Target<'a>,
    request: &R,
    required: &Seen,
    serve: impl Fn(Local<'a>) -> F,
) -> Result<T, Failure>
where
    R: Forward<Response = T>,
    F: Future<Output = Result<T, Failure>>,
{
    let mut retry = Retry::idempotent();
    let may_serve = only.is_none_or(|node| node == target.node_ctx().node);
    // A writer shows no update before it is on its disk, so reads avoid a slow one too.
    if only.is_none() && method != Method::ExportCrdt && target.prefers_other_writers() {
        match Box::pin(forward(target, None, request, target.no_writer())).await {
            Err(failure) if needs_another_writer(&failure) || is_full(&failure) => {}
            result => return result,
        }
    }
    loop {
        let result = match Local::find(target, method).filter(|_| may_serve) {
            None => Err(target.no_writer()),
            Some(local) => match mode::check(&local, method).await {
                Err(failure) => Err(failure),
                Ok(()) if local.catch_up(required).await => serve(local).await,
                Ok(()) => Err(target.token_ahead()),
            },
        };
        let failure = match result {
            Err(failure) if needs_another_writer(&failure) && !target.is_forwarded() => failure,
            result => return result,
        };
        // Boxed to keep the futures of local requests small.
        match Box::pin(forward(target, only, request, failure)).await {
            Err(failure) if is_no_writer(&failure) => {}
            result => return result,
        }
        if let Some(NodeId(node)) = only {
            let message =
                format!("this node reaches no writer of shard {} on n{node}", target.shard);
            return Err(target.failure(Reason::NoLeader, message));
        }
        Box::pin(wait_for_writer(target, &mut retry)).await?;
    }
}

/// Waits for the next attempt, because a writer may be opening, or a link reconnecting.
async fn wait_for_writer(target: &Target<'_>, retry: &mut Retry) -> Result<(), Failure> {
    let shard = target.shard;
    let context = RequestContext { deadline: target.deadline(), ..target.context.clone() };
    let message = format!("this node cannot reach any writer of shard {shard}");
    let changed = route_changed(target.node_ctx(), shard);
    let paused = retry.pause_until(&context, Failure::of(Reason::NoLeader, message), changed).await;
    paused.map_err(|failure| Failure { shard, ..failure })
}

fn is_no_writer(failure: &Failure) -> bool {
    failure.reason() == Reason::NoLeader && failure.only_this_node
}

fn needs_another_writer(failure: &Failure) -> bool {
    is_no_writer(failure) || matches!(failure.reason(), Reason::TokenAhead | Reason::ReplicaDamaged)
}

fn is_full(failure: &Failure) -> bool {
    matches!(failure.reason(), Reason::JournalFull | Reason::DiskFull)
}

/// Tries each other replica once. Returns the last rejection by a writer if none serves.
async fn forward<R, T>(
    target: &Target<'_>,
    only: Option<NodeId>,
    request: &R,
    mut rejection: Failure,
) -> Result<T, Failure>
where
    R: Forward<Response = T>,
{
    let node_ctx = target.node_ctx();
    let may_wait = request.connection() != ConnectionClass::Unary;
    let _parked = may_wait.then(|| target.context.park());
    let is_read = R::ON_LOSS == LostResponse::Read;
    let mut nodes = nearest_replicas(target);
    nodes.retain(|node| only.is_none_or(|only| only == *node));
    let mut nodes = nodes.into_iter().peekable();
    while let Some(node) = nodes.next().filter(|_| Instant::now() < target.deadline()) {
        let has_fallback = is_read && nodes.peek().is_some();
        let deadline = if has_fallback { target.halfway() } else { target.context.deadline };
        let attempt = RequestContext { deadline, ..target.context.clone() };
        match forward_to(node_ctx, &attempt, node, request).await {
            Forwarded::Ok(response) => return Ok(response),
            Forwarded::NotSent(_) => {}
            Forwarded::Lost(_) if is_read => {}
            Forwarded::Failed(failure) if is_no_writer(&failure) => {}
            Forwarded::Failed(failure) if needs_another_writer(&failure) || is_full(&failure) => {
                rejection = failure;
            }
            Forwarded::Failed(failure) | Forwarded::Lost(failure) => return Err(failure),
        }
    }
    Err(rejection)
}

/// The connected nodes with a replica: healthy before slow and suspect ones, then the nearest, then
/// those with spare CPU. Sending to a disconnected node would only make the outcome unknown.
fn nearest_replicas(target: &Target<'_>) -> Vec<NodeId> {
    let node_ctx = target.node_ctx();
    let map = node_ctx.map.get().unwrap_or_else(|| target.map.clone());
    let mut nodes: Vec<NodeId> = (map.proto().replicas_of(target.shard).iter())
        .filter(|replica| !replica.is_lost() && target.can_reach(replica.node_id))
        .map(|replica| NodeId(replica.node_id))
        .filter(|node| *node != node_ctx.node)
        .collect();
    nodes.sort_by_cached_key(|&node| {
        let is_suspect = detour::is_suspect(node_ctx, node) || (node_ctx.is_draining)(node);
        let is_slow = node_ctx.members.is_disk_slow(node);
        let pair = map.node(node_ctx.node).zip(map.node(node));
        let closeness = pair.map(|(own, other)| closeness(own, other));
        (is_suspect, is_slow, Reverse(closeness), node_ctx.members.is_loaded(node))
    });
    nodes
}

/// Whether two nodes share their region, and their zone. Greater is closer.
fn closeness(own: &MapNode, other: &MapNode) -> [bool; 2] {
    ["region", "zone"].map(|label| own.labels.get(label) == other.labels.get(label))
}
