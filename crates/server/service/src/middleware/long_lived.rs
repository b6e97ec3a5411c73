//! Requests that last until others act: watches, and waits for locks and thresholds.
//!
//! They are authorized again whenever the auth state changes, and before every response, which also
//! covers an expired token and an unconfirmed state. The TLS layer closes a connection whose
//! certificate is no longer valid.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use prost::Message;
use quorate_auth::{AccessRule, AuthPermit, AuthRequest, Principal};
use quorate_multiraft::batching::waker::with_batch_waker;
use quorate_proto::limits::{TIMEOUT_DEFAULT, TIMEOUT_MAX};
use quorate_proto::v1::{Failure, Reason};
use quorate_router::context::{RequestContext, ResponseStream};
use quorate_router::node_context::NodeContext;
use quorate_router::outcome::OutcomeScope;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

use super::{ActiveRequest, CallerConnection, Middleware, RequestInfo, RequestOrigin};

impl Middleware {
    /// Runs a unary handler that may take `wait` longer than others. The handler must respond by
    /// the context's deadline and when the node drains. It is cancelled if the caller loses access.
    pub(crate) async fn long_poll<R, T, F>(
        &self,
        wait: Option<Duration>,
        request: Request<R>,
        run: impl FnOnce(RequestContext, R) -> F,
    ) -> Result<Response<T>, Status>
    where
        R: RequestInfo + Clone,
        T: Message,
        F: Future<Output = Result<T, Failure>>,
    {
        let Some(wait) = wait else {
            return self.unary(request, |_, context, request| run(context, request)).await;
        };
        let origin = RequestOrigin::of(&request);
        let mut call = self.begin(None, origin, request.get_ref());
        call.is_timed = false;
        if !origin.metadata.contains_key("grpc-timeout") {
            let timeout = wait.saturating_add(TIMEOUT_DEFAULT).min(TIMEOUT_MAX);
            call.context.deadline = call.context.started + timeout;
        }
        let _admitted = match self.admit(&mut call, origin, request.get_ref()) {
            Ok(admitted) => admitted,
            Err(failure) => return Err(call.reject(request, failure).await),
        };
        let access = OngoingAccess::of(&call, request.into_inner());
        let running = run(call.context.clone(), access.request.clone());
        let result = tokio::select! {
            biased;
            failure = access.lost() => Err(failure),
            result = running => access.check().and(result),
        };
        match result {
            Ok(response) => call.respond(response),
            Err(failure) => Err(call.fail(failure)),
        }
    }

    /// Opens a response stream that has no deadline and delays no drain. The request is counted,
    /// timed and audited once the stream is open. `retain` copies what later authorization needs.
    pub(crate) async fn subscribe<R, T, F>(
        &self,
        request: Request<R>,
        retain: fn(&R) -> R,
        open: impl FnOnce(RequestContext, R) -> F,
    ) -> Result<Response<ResponseStream<T>>, Status>
    where
        R: RequestInfo + Send + Sync + 'static,
        T: Message + 'static,
        F: Future<Output = Result<BoxStream<'static, Result<T, Failure>>, Failure>>,
    {
        let mut call = self.begin(None, RequestOrigin::of(&request), request.get_ref());
        let (node_ctx, _opening) = match self.enter(&mut call, request.get_ref()) {
            Ok(entered) => entered,
            Err(failure) => return Err(call.reject(request, failure).await),
        };
        let connection = request.extensions().get::<CallerConnection>();
        let closing = connection.map(|it| it.0.closing().clone()).unwrap_or_default();
        let access = Arc::new(OngoingAccess::of(&call, retain(request.get_ref())));
        // With its own waker, it is not polled for every response.
        let mut interrupted = with_batch_waker(access.clone().interrupted(closing)).boxed();
        let opened = tokio::select! {
            opened = open(call.context.clone(), request.into_inner()) => opened,
            failure = &mut interrupted => Err(failure),
        };
        let responses = match opened {
            Ok(responses) => responses,
            Err(failure) => return Err(call.fail(failure)),
        };
        let (_quota, context) = (call.permit.split_quota(), call.context.clone());
        let subscription = Subscription { access, responses, interrupted, pause: None, _quota };
        let responses = stream::try_unfold(subscription, |mut subscription| async move {
            Ok(subscription.next().await?.map(|response| (response, subscription)))
        });
        let status = move |it| context.status(&OutcomeScope::Read.report(node_ctx.complete(it)));
        let mut response = Response::new(responses.map(move |it| it.map_err(&status)).boxed());
        call.context.echo_request_id(response.metadata_mut());
        call.code = Code::Ok as i32;
        Ok(response)
    }

    /// Admits one of several requests that share a stream. Like a subscription, it is counted,
    /// timed and audited once `open` has succeeded.
    ///
    /// # Errors
    /// The request was rejected, or `open` failed.
    pub async fn admit_ongoing<R, T, F>(
        &self,
        origin: RequestOrigin<'_>,
        request: R,
        open: impl FnOnce(Arc<NodeContext>, RequestContext) -> F,
    ) -> Result<(T, OngoingPermit<R>), Status>
    where
        R: RequestInfo,
        F: Future<Output = Result<T, Failure>>,
    {
        let mut call = self.begin(None, origin, &request);
        let (node_ctx, _opening) = match self.enter(&mut call, &request) {
            Ok(entered) => entered,
            Err(failure) => return Err(call.reject(request, failure).await),
        };
        let opened = match open(node_ctx, call.context.clone()).await {
            Ok(opened) => opened,
            Err(failure) => return Err(call.fail(failure)),
        };
        call.code = Code::Ok as i32;
        let (access, _quota) = (OngoingAccess::of(&call, request), call.permit.split_quota());
        Ok((opened, OngoingPermit { access, _quota }))
    }
}

/// Holds a long-lived request's place in its principal's quota.
pub struct OngoingPermit<R> {
    access: OngoingAccess<R>,
    _quota: AuthPermit,
}

impl<R: RequestInfo> OngoingPermit<R> {
    /// Authorizes a response of `bytes`, and returns the pause that must follow it.
    ///
    /// # Errors
    /// The caller has lost access.
    pub fn check(&self, bytes: impl FnOnce() -> usize) -> Result<Option<Duration>, Failure> {
        Ok(self.access.check()?.and_then(|principal| principal.pace(bytes)))
    }
}

/// What is needed to authorize an admitted request again.
struct OngoingAccess<R> {
    middleware: Middleware,
    context: RequestContext,
    request: R,
}

impl<R: RequestInfo> OngoingAccess<R> {
    fn of(call: &ActiveRequest, request: R) -> Self {
        Self { middleware: call.middleware.clone(), context: call.context.clone(), request }
    }

    fn check(&self) -> Result<Option<Arc<Principal>>, Failure> {
        let Some(caller) = &self.context.caller else { return Ok(None) };
        self.middleware.guard().recheck(AuthRequest {
            caller,
            rule: AccessRule::of(self.request.method()),
            request: self.request.permissions(),
            request_id: &self.context.request_id,
            map_epoch: self.middleware.cell.map_epoch(),
        })
    }

    /// Waits for a change of the auth state that forbids the request.
    async fn lost(&self) -> Failure {
        let mut changes = self.middleware.guard().subscribe();
        loop {
            if let Err(failure) = self.check() {
                return failure;
            }
            // The sender lives as long as the middleware.
            let _ = changes.changed().await;
        }
    }

    /// Waits until a stream must end.
    async fn interrupted(self: Arc<Self>, closing: CancellationToken) -> Failure {
        let message = tokio::select! {
            failure = self.lost() => return failure,
            () = self.middleware.lifecycle().wait_until_rejecting() => {
                "the node is shutting down; resume at another node"
            }
            () = closing.cancelled() => {
                "the connection is closing (--max-connection-age); resume on a new one"
            }
        };
        Failure::of(Reason::Draining, message)
    }
}

/// An open response stream.
struct Subscription<R, T> {
    access: Arc<OngoingAccess<R>>,
    responses: BoxStream<'static, Result<T, Failure>>,
    interrupted: BoxFuture<'static, Failure>,
    /// The delay that the principal's byte limit imposes on the next response.
    pause: Option<Duration>,
    _quota: AuthPermit,
}

impl<R: RequestInfo, T: Message> Subscription<R, T> {
    async fn next(&mut self) -> Result<Option<T>, Failure> {
        let paced = async {
            if let Some(pause) = self.pause {
                tokio::time::sleep(pause).await;
            }
            self.responses.next().await.transpose()
        };
        let response = tokio::select! {
            biased;
            failure = &mut self.interrupted => return Err(failure),
            response = paced => response?,
        };
        if let Some(response) = &response {
            // Checked last, so that nothing written after a revocation is sent.
            self.pause = self.access.check()?.and_then(|it| it.pace(|| response.encoded_len()));
        }
        Ok(response)
    }
}
