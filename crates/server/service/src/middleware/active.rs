//! The end of a request: its response or failure, its metrics and its log line.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll};
use std::time::Duration;

use futures::Stream;
use futures::future::BoxFuture;
use prost::Message;
use quorate_auth::AuthPermit;
use quorate_proto::escape;
use quorate_proto::method::Method;
use quorate_proto::v1::{Failure, ReadLevel, Reason};
use quorate_router::context::{RequestContext, ResponseStream};
use quorate_router::lifecycle::DrainGuard;
use quorate_router::metrics::FinishedRequest;
use quorate_router::node_context::duration;
use quorate_router::outcome::OutcomeScope;
use tonic::{Code, Response, Status};

use super::{Middleware, ResponseSize};

/// Calls that take longer than this are logged.
const SLOW_THRESHOLD: Duration = Duration::from_secs(1);

/// How long a rejection by a principal's limit or by the audit log is delayed. The request occupies
/// a stream meanwhile, which throttles a flood. Token buckets hold one second's worth, so the delay
/// does not reduce the permitted rate.
const REJECTION_DELAY: Duration = Duration::from_millis(100);

/// A request in flight. It is counted on drop, as CANCELLED unless it has finished.
pub(super) struct ActiveRequest {
    pub context: RequestContext,
    pub method: Method,
    /// As the request names it.
    pub keyspace: String,
    pub level: Option<ReadLevel>,
    pub scope: OutcomeScope,
    pub middleware: Middleware,
    pub code: i32,
    pub reason: Reason,
    pub permit: AuthPermit,
    /// Whether a principal's limit or the audit log rejected the request.
    pub is_limited: bool,
    /// Whether the response is withheld if the node has learned meanwhile that it is out.
    pub needs_member: bool,
    /// Whether its duration is a latency, rather than a wait for other clients.
    pub is_timed: bool,
}

impl ActiveRequest {
    /// Rejects a request that was not admitted, and frees its memory at once.
    pub fn reject<R>(self, request: R, failure: Failure) -> BoxFuture<'static, Status> {
        drop(request);
        self.fail_after_delay(failure)
    }

    fn fail_after_delay(self, failure: Failure) -> BoxFuture<'static, Status> {
        let delayed = self.delayed(failure);
        Box::pin(async { self.fail(delayed.await) })
    }

    /// Delays a rate-limit rejection by [`REJECTION_DELAY`], but well within the deadline, so that
    /// the caller still learns that its write was not applied.
    pub fn delayed(&self, failure: Failure) -> BoxFuture<'static, Failure> {
        if !self.is_limited {
            return Box::pin(async { failure });
        }
        let left = self.context.deadline.saturating_duration_since(tokio::time::Instant::now());
        let delay = REJECTION_DELAY.min(left / 2);
        let wait = failure.retry_after.and_then(|wait| Duration::try_from(wait).ok());
        let retry_after = wait.map(|wait| duration(wait.saturating_sub(delay)));
        Box::pin(async move {
            tokio::time::sleep(delay).await;
            Failure { retry_after, ..failure }
        })
    }

    /// Authorizes and charges a message that is about to be sent.
    pub fn release<T: ResponseSize>(&mut self, reply: T) -> Result<T, Failure> {
        self.check_reply(&reply).map(|()| reply)
    }

    fn check_reply(&mut self, reply: &dyn ResponseSize) -> Result<(), Failure> {
        if self.needs_member
            && let Err(failure) = self.middleware.lifecycle().check_member()
        {
            return Err(match self.scope {
                OutcomeScope::Read => failure,
                _ => Failure::of(Reason::OutcomeUnknown, failure.message),
            });
        }
        let Self { context, middleware, permit, .. } = self;
        if let Some(caller) = &context.caller {
            middleware.guard().check_response(permit, caller, &context.request_id)?;
        }
        permit.charge(|| reply.response_bytes());
        Ok(())
    }

    pub fn respond<T: ResponseSize>(mut self, reply: T) -> Result<Response<T>, Status> {
        let mut response = match self.release(reply) {
            Ok(reply) => Response::new(reply),
            Err(failure) => return Err(self.fail(failure)),
        };
        self.code = Code::Ok as i32;
        self.context.echo_request_id(response.metadata_mut());
        Ok(response)
    }

    /// Records the result of a pipelined operation, and returns what its caller gets.
    pub fn conclude<T: ResponseSize>(&mut self, result: Result<T, Failure>) -> Result<T, Failure> {
        let result = result.and_then(|reply| self.release(reply));
        self.code = Code::Ok as i32;
        result.map_err(|failure| self.report(failure))
    }

    pub fn fail(mut self, failure: Failure) -> Status {
        let failure = self.report(failure);
        self.context.status(&failure)
    }

    /// Completes a failure for the caller, and records it as the request's result.
    pub fn report(&mut self, failure: Failure) -> Failure {
        let failure = match self.middleware.cell.get() {
            Some(node_ctx) => node_ctx.complete(failure),
            None => failure,
        };
        self.context.mark_failed();
        (self.code, self.reason) = (failure.code, failure.reason());
        self.scope.report(failure)
    }
}

impl Drop for ActiveRequest {
    fn drop(&mut self) {
        let principal = self.permit.principal.take();
        std::mem::take(&mut self.permit).end(self.code, self.reason);
        let took = self.context.started.elapsed();
        let Self { method, level, .. } = *self;
        if !self.is_timed {
            return self.middleware.metrics.requests.observe_untimed(method, self.code, level);
        }
        self.middleware.metrics.requests.observe(method, self.code, level, took);
        let finished = FinishedRequest {
            method,
            code: self.code.into(),
            context: &self.context,
            keyspace: &self.keyspace,
            user: principal.as_ref().map_or("", |it| it.name.as_str()),
        };
        self.middleware.metrics.recent.observe(finished, took);
        // A Pipeline lives as long as its client.
        if took >= SLOW_THRESHOLD && method != Method::Pipeline {
            let (method, code, hops) = (method.name(), self.code, self.context.hops);
            let request_id = escape::controls(&self.context.request_id);
            let stages = self.context.stages.lock();
            let stages = stages.iter().map(|(stage, after)| format!("{stage} {after:.1?}"));
            let stages = format!("[{}]", stages.collect::<Vec<_>>().join(", "));
            let trace_id = self.context.trace_id();
            tracing::warn!(
                method,
                code,
                request_id,
                trace_id,
                ?took,
                stages,
                hops,
                "request: slow"
            );
        }
    }
}

/// Wraps a response stream so that the request is counted when the stream ends.
pub(super) fn counted<T: Message + 'static>(
    call: ActiveRequest,
    responses: impl Stream<Item = Result<T, Failure>> + Send + 'static,
    in_flight: Option<Arc<DrainGuard>>,
) -> Response<ResponseStream<T>> {
    let context = call.context.clone();
    let responses = CountedStream { responses: Box::pin(responses), call: Some((call, in_flight)) };
    let mut response = Response::new(Box::pin(responses) as ResponseStream<T>);
    context.echo_request_id(response.metadata_mut());
    response
}

/// A response stream that owns its request's accounting.
struct CountedStream<S> {
    responses: Pin<Box<S>>,
    /// The request and its drain guard; `None` once the stream has ended.
    call: Option<(ActiveRequest, Option<Arc<DrainGuard>>)>,
}

impl<T: Message, S: Stream<Item = Result<T, Failure>>> Stream for CountedStream<S> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        let Self { responses, call: Some((call, _)) } = &mut *self else {
            return Poll::Ready(None);
        };
        let next = responses.as_mut().poll_next(cx);
        match next.map(|next| next.map(|result| call.release(result?))) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Some(Ok(response))) => Poll::Ready(Some(Ok(response))),
            Poll::Ready(Some(Err(failure))) => {
                let call = self.call.take();
                Poll::Ready(call.map(|(call, _in_flight)| Err(call.fail(failure))))
            }
            Poll::Ready(None) => {
                if let Some((mut call, _in_flight)) = self.call.take() {
                    call.code = Code::Ok as i32;
                }
                Poll::Ready(None)
            }
        }
    }
}
