//! Streams, and requests that wait for other clients or read every key.
//!
//! Few clients resume them, so they wait out the loss of a leader instead of failing.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use quorate_auth::{Authorizer, Caller};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::GroupId;
use quorate_router::context::{RequestContext, given_timeout};
use quorate_router::node_context::NodeContext;
use quorate_router::routing::wait_for_route;
use quorate_service::middleware::{OngoingPermit, RequestOrigin, RequestTracker};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use crate::access::{Access, Incoming};
use crate::keyspace::{Call, Keyspace, Messages};
use crate::status::{self, REQUIRE_LEADER};

/// The longest pause before a failed step is repeated.
pub(crate) const REPEAT_DELAY: Duration = Duration::from_millis(250);
/// A stream that requires a leader ends at the second check in a row that finds none.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a waiting request uses its token, which renews it or finds it expired.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// What the listener knows about a stream or a long request.
pub struct StreamOrigin {
    metadata: MetadataMap,
    pub(crate) caller: Arc<Caller>,
    closing: CancellationToken,
    pub(crate) is_grpc: bool,
    deadline: Option<Instant>,
}

impl StreamOrigin {
    /// Describes a request that has just arrived. `closing` is cancelled when its connection should
    /// close.
    #[must_use]
    pub fn new(
        metadata: MetadataMap,
        caller: Arc<Caller>,
        closing: CancellationToken,
        is_grpc: bool,
    ) -> Self {
        let deadline = given_timeout(&metadata).and_then(|it| Instant::now().checked_add(it));
        Self { metadata, caller, closing, is_grpc, deadline }
    }

    pub(crate) fn of_message(&self) -> RequestOrigin<'_> {
        RequestOrigin { metadata: &self.metadata, caller: Some(&self.caller), tracker: None }
    }

    /// Waits until the request must end.
    pub(crate) fn interrupted(&self, keyspace: Arc<Keyspace>) -> BoxFuture<'static, Status> {
        let (closing, deadline) = (self.closing.clone(), self.deadline);
        let requires_leader = self.metadata.get(REQUIRE_LEADER).is_some_and(|it| it == "true");
        let expired = async move {
            match deadline {
                Some(deadline) => sleep_until(deadline).await,
                None => pending().await,
            }
        };
        let interrupted = async move {
            let lifecycle = keyspace.middleware.lifecycle();
            let message = tokio::select! {
                () = lifecycle.wait_until_rejecting() => "the node is shutting down",
                () = closing.cancelled() => "the connection is closing (--max-connections)",
                status = leader_lost(&keyspace), if requires_leader => return status,
                // These requests are safe to repeat, and clients expect this of a lock.
                () = expired => return Status::deadline_exceeded("context deadline exceeded"),
            };
            status::of_failure(&Failure::of(Reason::Draining, message))
        };
        // With its own waker, it is not polled for every response.
        quorate_multiraft::batching::waker::with_batch_waker(interrupted).boxed()
    }
}

async fn leader_lost(keyspace: &Keyspace) -> Status {
    let mut was_missing = false;
    loop {
        sleep(LEADER_CHECK_INTERVAL).await;
        match Box::pin(keyspace.require_leader()).await {
            Err(status) if was_missing => return status,
            result => was_missing = result.is_err(),
        }
    }
}

/// Ends `responses` with the status of `interrupted`.
pub(crate) fn until(interrupted: BoxFuture<'static, Status>, responses: Messages) -> Messages {
    let next = |(mut responses, mut interrupted): (Messages, BoxFuture<'static, Status>)| async {
        let response = tokio::select! {
            biased;
            status = &mut interrupted => return Err(status),
            response = responses.try_next() => response?,
        };
        Ok(response.map(|response| (response, (responses, interrupted))))
    };
    stream::try_unfold((responses, interrupted), next).boxed()
}

/// Waits while the node does not know whether its users and roles are current.
pub(crate) async fn confirmed(authorizer: &Authorizer) {
    while !authorizer.is_confirmed() {
        // Every response passes here, so subscribe only now, and check again.
        let mut changes = authorizer.subscribe();
        if !authorizer.is_confirmed() {
            let _ = changes.changed().await;
        }
    }
}

/// Waits for `delay`, or until the route to the keyspace's shard changes.
pub(crate) async fn wait_for_shard(keyspace: &Keyspace, delay: Duration) {
    let Ok(node_ctx) = keyspace.shards.node_ctx() else { return sleep(delay).await };
    let shard = node_ctx.map.get().and_then(|map| {
        let id = map.proto().keyspace_named(&keyspace.name)?.id;
        map.proto().shards_in(id).first().map(|shard| shard.id)
    });
    // Without a shard, the next attempt depends on the meta group.
    wait_for_route(&node_ctx, GroupId(shard.unwrap_or(0)), delay).await;
}

/// Repeats a read for as long as the shard is unavailable.
pub(crate) async fn retry_while_unavailable<T, F>(
    keyspace: &Keyspace,
    mut read: impl FnMut() -> F,
) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    loop {
        match Box::pin(read()).await {
            Err(failure) if status::of_failure(&failure).code() == Code::Unavailable => {}
            result => return result,
        }
        wait_for_shard(keyspace, REPEAT_DELAY).await;
    }
}

/// An admitted request that has many steps. Unlike a [`Call`], it can move to another task.
#[derive(Clone)]
pub(crate) struct LongCall {
    pub keyspace: Arc<Keyspace>,
    pub id: u32,
    pub node_ctx: Arc<NodeContext>,
    pub context: RequestContext,
}

impl LongCall {
    /// Starts a step with a timeout of its own.
    pub fn step(&self, timeout: Duration) -> Call<'_> {
        let (started, Self { keyspace, id, node_ctx, context }) = (Instant::now(), self);
        let context = RequestContext { started, deadline: started + timeout, ..context.clone() };
        Call { keyspace, id: *id, node_ctx: node_ctx.clone(), context }
    }
}

/// A long request that has not been admitted.
#[derive(Clone, Copy)]
pub(crate) struct LongRequest<'a> {
    pub keyspace: &'a Arc<Keyspace>,
    pub origin: &'a StreamOrigin,
    pub tracker: &'a RequestTracker,
}

impl LongRequest<'_> {
    /// Admits the request. It is counted and audited with the result of its `first` step.
    pub async fn admit<R: Access, T, F>(
        self,
        request: Incoming<R>,
        first: impl FnOnce(LongCall) -> F,
    ) -> Result<(T, LongPermit<R>), Status>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let Self { keyspace, origin, tracker } = self;
        let open = |node_ctx, context| async {
            let Call { id, node_ctx, context, .. } = keyspace.begin(node_ctx, context).await?;
            let context = RequestContext { permit: Default::default(), ..context };
            Box::pin(first(LongCall { keyspace: keyspace.clone(), id, node_ctx, context })).await
        };
        let origin = RequestOrigin { tracker: Some(tracker), ..origin.of_message() };
        let admitted = keyspace.middleware.admit_ongoing(origin, request, open).await;
        let (opened, permit) = admitted.map_err(status::translate)?;
        Ok((opened, LongPermit { permit, authorizer: keyspace.middleware.guard().clone() }))
    }
}

/// The right of an admitted request to go on.
pub(crate) struct LongPermit<R> {
    permit: OngoingPermit<Incoming<R>>,
    authorizer: Arc<Authorizer>,
}

impl<R: Access> LongPermit<R> {
    /// Waits for a response of `bytes`, unless the caller loses access before it is sent.
    pub async fn guard<T>(
        &self,
        response: impl Future<Output = Result<T, Failure>>,
        bytes: impl Fn(&T) -> usize,
    ) -> Result<T, Status> {
        let failed = |failure| status::of_failure(&failure);
        let response = tokio::select! {
            biased;
            response = response => response.map_err(failed)?,
            failure = self.lost() => return Err(failed(failure)),
        };
        confirmed(&self.authorizer).await;
        if let Some(pause) = self.permit.check(|| bytes(&response)).map_err(failed)? {
            sleep(pause).await;
        }
        Ok(response)
    }

    async fn lost(&self) -> Failure {
        let mut changes = self.authorizer.subscribe();
        loop {
            confirmed(&self.authorizer).await;
            if let Err(failure) = self.permit.check(|| 0) {
                return failure;
            }
            let _ = timeout(TOKEN_CHECK_INTERVAL, changes.changed()).await;
        }
    }
}
