//! The lock methods, on the node that the client called.

use std::time::Duration;

use quorate_proto::duration::non_negative;
use quorate_proto::raft::v1::call_shard_request::Call;
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::raft::v1::{CommandOperation, DeleteKey};
use quorate_proto::v1::{
    AcquireLockRequest, AcquireLockResponse, Failure, ObserveLockRequest, ObserveLockResponse,
    Reason, ReleaseLockRequest, ReleaseLockResponse,
};
use quorate_router::Store;
use quorate_router::context::RequestContext;
use quorate_router::node_context::duration;
use quorate_router::validate::{check_key, check_value, invalid};
use quorate_router::write::{WriteCommand, WriteGuards};
use tokio::time::Instant;

use crate::lease::leader::LONG_WAIT;
use crate::lease::leases::{check_id, check_recently_usable, find_usable};
use crate::lease::router::Router;

/// The longest wait in one call to the leader. Between calls, a waiter notices that its lease has
/// ended or that the leader does not respond.
const SLICE: Duration = Duration::from_secs(2);

/// A wait ends up to this long before the deadline, which leaves time to take the lock.
const RESPONSE_MARGIN: Duration = Duration::from_millis(250);

/// When a request stops waiting; `None` if it does not wait.
struct Wait(Option<Instant>);

impl Wait {
    fn new(context: &RequestContext, wait: Option<prost_types::Duration>) -> Result<Self, Failure> {
        let negative = || invalid(Reason::BadRequest, "wait", "wait is negative");
        let wait = non_negative(wait.unwrap_or_default()).ok_or_else(negative)?;
        let remaining = context.remaining();
        let allowed = remaining - RESPONSE_MARGIN.min(remaining / 4);
        Ok(Self((!wait.is_zero()).then(|| Instant::now() + wait.min(allowed))))
    }

    fn next_slice(&self) -> Option<prost_types::Duration> {
        self.0.map(|until| duration(SLICE.min(until.saturating_duration_since(Instant::now()))))
    }

    fn is_long(&self) -> bool {
        self.0.is_some_and(|until| until >= Instant::now() + LONG_WAIT)
    }

    fn is_over(&self) -> bool {
        self.0.is_none_or(|until| Instant::now() >= until)
    }
}

pub(crate) async fn acquire(
    router: &Router,
    context: &RequestContext,
    request: AcquireLockRequest,
) -> Result<AcquireLockResponse, Failure> {
    check_key("key", &request.key)?;
    check_value("value", &request.value, &router.node_ctx.rules)?;
    let (lease, wait) =
        (check_id("lease_id", request.lease_id)?, Wait::new(context, request.wait)?);
    let calls = router.for_client(context, &request.keyspace).await?;
    let next = || {
        let slice = AcquireLockRequest { wait: wait.next_slice(), ..request.clone() };
        (&request.key, Call::Acquire(slice))
    };
    // Most waiters of an overloaded lock never get it, so they must cost little. A long wait may
    // outlast its lease anyway.
    match wait.is_long() {
        true => check_recently_usable(&calls, lease).await?,
        false => drop(find_usable(&calls, lease).await?),
    }
    loop {
        let lock = until_drain(router, calls.to_key(next)).await?.lock.unwrap_or_default();
        if !lock.acquired && wait.is_over() {
            return Ok(lock);
        }
        // If the lease ended while the key was being written, the sweeper deletes the key.
        find_usable(&calls, lease).await?;
        if lock.acquired {
            return Ok(lock);
        }
    }
}

/// Deletes the lock's key, fenced by the lock itself.
pub(crate) async fn release(
    router: &Router,
    context: &RequestContext,
    request: ReleaseLockRequest,
) -> Result<ReleaseLockResponse, Failure> {
    let ReleaseLockRequest { key, fence, keyspace, .. } = request;
    check_key("key", &key)?;
    quorate_router::leases::resolve(&router.node_ctx, context, &keyspace).await?;
    let (guards, kind) =
        (WriteGuards::of([], key.clone(), fence), Some(Kind::Delete(DeleteKey {})));
    let mut delete =
        WriteCommand::batch(vec![CommandOperation { key, kind, ..Default::default() }]);
    (delete.options.keyspace, delete.options.guards) = (keyspace, guards);
    match Store::new(router.node_ctx.clone()).resolve_and_propose(context, delete).await {
        Ok(_) => Ok(ReleaseLockResponse { released: true }),
        Err(failure) if failure.reason() == Reason::Fenced => Ok(ReleaseLockResponse::default()),
        Err(failure) => Err(failure),
    }
}

pub(crate) async fn observe(
    router: &Router,
    context: &RequestContext,
    request: ObserveLockRequest,
) -> Result<ObserveLockResponse, Failure> {
    check_key("key", &request.key)?;
    let wait = Wait::new(context, request.wait)?;
    let calls = router.for_client(context, &request.keyspace).await?;
    let next = || {
        let slice = ObserveLockRequest { wait: wait.next_slice(), ..request.clone() };
        (&request.key, Call::Observe(slice))
    };
    loop {
        let holder =
            until_drain(router, calls.to_key(next)).await?.lock.and_then(|lock| lock.holder);
        if holder.as_ref().map_or(0, |it| it.revision) != request.known_revision || wait.is_over() {
            return Ok(ObserveLockResponse { holder });
        }
    }
}

/// Keeps a wait from holding up the node's shutdown.
async fn until_drain<T>(
    router: &Router,
    wait: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        result = wait => result,
        () = router.node_ctx.lifecycle.wait_until_rejecting() => {
            Err(Failure::of(Reason::Draining, "the node is shutting down; try another node"))
        }
    }
}
