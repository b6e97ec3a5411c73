//! Routes a request to the local writer, or else to the nearest one that can serve it.
//!
//! Only the node that received a request from its client forwards it. An update moves on to another
//! writer only if it was certainly not applied.

use quorate_crdt::Seen;
use quorate_proto::method::{Method, MethodRequest};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::NodeId;
use quorate_router::connections::Pool;
use quorate_router::context::RequestContext;
use quorate_router::forward::{Forward, Forwarded, LostResponse, another_writer_may_serve};
use quorate_router::peers::{self, Retry};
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
    // Other writers drop the updates that they have settled, so a read may need the log as well.
    let needs_others = R::ON_LOSS == LostResponse::Read && request.pool() != Pool::Short;
    if only.is_none()
        && method != Method::ExportCrdt
        && (target.prefers_other_writers() || needs_others && is_cut_off(target))
        && let Some(result) = try_elsewhere(target, request).await
    {
        return result;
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
                format!("this node reaches no writer of shard {} on n{node}", target.shard.0);
            return Err(target.failure(Reason::NoLeader, message));
        }
        Box::pin(wait_for_writer(target, &mut retry)).await?;
    }
}

/// Returns whether a cut link keeps the local replica from learning what is committed, so that a
/// request that needs the Raft log should be forwarded.
pub(super) fn is_cut_off(target: &Target<'_>) -> bool {
    let node_ctx = target.node_ctx();
    let replica = node_ctx.engine.shards().get(target.shard);
    !target.is_forwarded()
        && replica.is_some_and(|it| peers::is_cut_off(node_ctx, &it, it.leadership()))
}

/// Forwards a request. Returns `None` if no other writer serves it.
pub(super) async fn try_elsewhere<R: Forward>(
    target: &Target<'_>,
    request: &R,
) -> Option<Result<R::Response, Failure>> {
    let result = Box::pin(forward(target, None, request, target.no_writer())).await;
    (!result.as_ref().is_err_and(another_writer_may_serve)).then_some(result)
}

/// Waits for the next attempt, because a writer may be opening, or a link reconnecting.
async fn wait_for_writer(target: &Target<'_>, retry: &mut Retry) -> Result<(), Failure> {
    let shard = target.shard;
    let context = RequestContext { deadline: target.deadline(), ..target.context.clone() };
    let message = format!("this node cannot reach any writer of shard {shard}", shard = shard.0);
    retry.pause(target.node_ctx(), &context, target.failure(Reason::NoLeader, message)).await
}

fn is_no_writer(failure: &Failure) -> bool {
    failure.reason() == Reason::NoLeader && failure.only_this_node
}

fn needs_another_writer(failure: &Failure) -> bool {
    is_no_writer(failure) || matches!(failure.reason(), Reason::TokenAhead | Reason::ReplicaDamaged)
}

/// Tries each other replica once. Returns `rejection` if none serves, unless a writer has rejected
/// the request too.
async fn forward<R, T>(
    target: &Target<'_>,
    only: Option<NodeId>,
    request: &R,
    rejection: Failure,
) -> Result<T, Failure>
where
    R: Forward<Response = T>,
{
    if Instant::now() >= target.deadline() {
        return Err(rejection);
    }
    let _parked = (request.pool() != Pool::Short).then(|| target.context.park());
    let writer = peers::Target::Writer { shard: target.shard, only };
    match peers::call(target.node_ctx(), target.context, writer, request).await {
        Forwarded::NotSent(_) => Err(rejection),
        Forwarded::Lost(_) if R::ON_LOSS == LostResponse::Read => Err(rejection),
        forwarded => forwarded.into_result(),
    }
}
