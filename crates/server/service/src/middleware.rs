//! The middleware that wraps every request of every service.
//!
//! In order, it reads the request context, authorizes the caller, checks the node's phase and the
//! required features, and applies admission control. When the request ends, even by cancellation,
//! it is counted once and logged if slow. Handlers return plain failures; the middleware adds
//! routing details and the write's outcome, and converts them to a gRPC status.

mod active;
mod arrival;
mod long_lived;
mod request;
mod tracker;

use std::sync::Arc;

use futures::Stream;
use prost::Message;
use quorate_admission::{AdmissionPermit, Budget, RequestTarget};
use quorate_auth::{AccessRule, AuthPermit, AuthRequest, Authorizer, Caller, Principal};
use quorate_proto::limits::{KEYSPACE_NAME_BYTES_MAX, VALUE_BYTES_CEILING};
use quorate_proto::method::Method;
use quorate_proto::v1::{Failure, ReadLevel, ReadOptions, Reason};
use quorate_router::Store;
use quorate_router::context::{ANONYMOUS, RequestContext, ResponseStream, read_timeout};
use quorate_router::lifecycle::{DrainGuard, Lifecycle};
use quorate_router::metrics::{ServiceMetrics, ShedReason};
use quorate_router::node_context::{NodeContext, NodeContextCell};
use quorate_state_machine::Map;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status, Streaming};

use active::{ActiveRequest, counted};
pub use long_lived::OngoingPermit;
pub use request::{KvOperation, RequestInfo, check_features, oversized, undecodable};
pub use tracker::RequestTracker;

/// The middleware, shared by all services. Cheap to clone.
#[derive(Clone)]
pub struct Middleware {
    cell: Arc<NodeContextCell>,
    pub(crate) metrics: Arc<ServiceMetrics>,
}

/// The listener's view of the connection on which a request arrived.
pub trait Connection: Send + Sync {
    /// Marks the connection as busy until the guard is dropped. A Pipeline holds one only while it
    /// has operations in flight.
    fn begin(&self) -> Box<dyn Send>;

    /// Whether the other end has authenticated as a node of the cluster.
    fn is_peer(&self) -> bool;

    /// Cancelled when the connection should close, which asks its Pipelines and watches to end.
    fn closing(&self) -> &CancellationToken;
}

/// A response, which is charged to its principal's byte limit.
pub trait ResponseSize {
    /// Returns its encoded length.
    fn response_bytes(&self) -> usize;
}

impl<M: Message> ResponseSize for M {
    fn response_bytes(&self) -> usize {
        self.encoded_len()
    }
}

/// The request extension in which the listener passes the connection.
#[derive(Clone)]
pub struct CallerConnection(pub Arc<dyn Connection>);

/// What the listener knows about a request besides its message.
#[derive(Clone, Copy)]
pub struct RequestOrigin<'a> {
    /// The request headers.
    pub metadata: &'a MetadataMap,
    /// The caller, or `None` if another node forwarded the request.
    pub caller: Option<&'a Arc<Caller>>,
    /// Counts the request if no handler does.
    pub tracker: Option<&'a RequestTracker>,
}

impl<'a> RequestOrigin<'a> {
    fn of<R>(request: &'a Request<R>) -> Self {
        Self::of_parts(request.metadata(), request.extensions())
    }

    pub(crate) fn of_parts(metadata: &'a MetadataMap, extensions: &'a Extensions) -> Self {
        let is_peer = extensions.get().is_some_and(|it: &CallerConnection| it.0.is_peer());
        let caller = (!is_peer).then(|| extensions.get::<Arc<Caller>>().unwrap_or(&ANONYMOUS));
        Self { metadata, caller, tracker: extensions.get::<Arc<RequestTracker>>().map(Arc::as_ref) }
    }
}

impl Middleware {
    /// Creates the middleware. It is usable before the node has opened its storage.
    #[must_use]
    pub fn new(cell: NodeContextCell, metrics: Arc<ServiceMetrics>) -> Self {
        Self { cell: Arc::new(cell), metrics }
    }

    /// The lifecycle of the node.
    #[must_use]
    pub fn lifecycle(&self) -> &Arc<Lifecycle> {
        &self.cell.lifecycle
    }

    /// The authorizer.
    #[must_use]
    pub fn guard(&self) -> &Arc<Authorizer> {
        &self.cell.authorizer
    }

    /// Returns the principal whose permissions limit what the response may show, if any.
    pub(crate) fn viewer<R>(
        &self,
        request: &Request<R>,
    ) -> Result<Option<Arc<Principal>>, Failure> {
        self.guard().viewer(RequestOrigin::of(request).caller.map(Arc::as_ref))
    }

    /// Runs a unary handler, once the node is ready.
    ///
    /// # Errors
    /// The request was rejected, or the handler failed.
    pub async fn unary<R, T, F>(
        &self,
        request: Request<R>,
        run: impl FnOnce(Arc<NodeContext>, RequestContext, R) -> F,
    ) -> Result<Response<T>, Status>
    where
        R: RequestInfo,
        T: Message,
        F: Future<Output = Result<T, Failure>>,
    {
        let (metadata, extensions, request) = request.into_parts();
        self.unary_from(RequestOrigin::of_parts(&metadata, &extensions), request, run).await
    }

    /// Like [`Self::unary`], for a request that is already taken apart.
    ///
    /// # Errors
    /// The request was rejected, or the handler failed.
    pub async fn unary_from<R, T, F>(
        &self,
        origin: RequestOrigin<'_>,
        request: R,
        run: impl FnOnce(Arc<NodeContext>, RequestContext, R) -> F,
    ) -> Result<Response<T>, Status>
    where
        R: RequestInfo,
        T: ResponseSize,
        F: Future<Output = Result<T, Failure>>,
    {
        let mut call = self.begin(request.level(), origin, &request);
        let (node_ctx, (_guard, mut permit)) = match self.admit(&mut call, origin, &request) {
            Ok(admitted) => admitted,
            Err(failure) => return Err(call.reject(request, failure).await),
        };
        if let Err(failure) = node_ctx.wait_for_permit(&call.context, &mut permit).await {
            return Err(call.fail(failure));
        }
        match run(node_ctx, call.context.clone(), request).await {
            Ok(response) => call.respond(response),
            Err(failure) => Err(call.fail(failure)),
        }
    }

    /// Executes a Get or a write. Unlike [`Self::unary`], it does not clone the context, and serves
    /// stale reads as soon as storage is open.
    ///
    /// # Errors
    /// The request was rejected, or the operation failed.
    pub async fn operation<R: KvOperation>(
        &self,
        request: Request<R::Request>,
    ) -> Result<Response<R::Response>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        self.execute(RequestOrigin::of_parts(&metadata, &extensions), R::from(request)).await
    }

    /// Like [`Self::operation`], for a request that is already converted. Unless it is inlined,
    /// its caller copies the whole future twice.
    #[inline(always)]
    pub(crate) fn execute<R: KvOperation>(
        &self,
        origin: RequestOrigin<'_>,
        request: R,
    ) -> impl Future<Output = Result<Response<R::Response>, Status>> {
        let mut call = self.begin(self.level_of(&request), origin, &request);
        // An `async fn` would store and copy its arguments twice.
        async move {
            let (node_ctx, (_guard, mut permit)) = match self.admit(&mut call, origin, &request) {
                Ok(admitted) => admitted,
                Err(failure) => return Err(call.reject(request, failure).await),
            };
            if let Err(failure) = node_ctx.wait_for_permit(&call.context, &mut permit).await {
                return Err(call.fail(failure));
            }
            match request.execute(&Store::new(node_ctx), &call.context).await {
                Ok(response) => call.respond(response),
                Err(failure) => Err(call.fail(failure)),
            }
        }
    }

    /// Executes a pipelined operation. The returned guard delays a drain until the response is
    /// sent.
    pub fn pipelined<R: KvOperation>(
        &self,
        context: RequestContext,
        request: R,
    ) -> impl Future<Output = (Result<R::Response, Failure>, Option<Arc<DrainGuard>>)> {
        let mut call = self.call(self.level_of(&request), context, &request);
        async move {
            let (node_ctx, (guard, mut permit)) = match self.enter(&mut call, &request) {
                Ok(entered) => entered,
                Err(failure) => {
                    call.context.stream_slot.iter().for_each(|stream| stream.mark_dispatched());
                    drop(request);
                    let failure = call.delayed(failure).await;
                    return (Err(call.report(failure)), None);
                }
            };
            if let Err(failure) = node_ctx.wait_for_permit(&call.context, &mut permit).await {
                return (Err(call.report(failure)), Some(guard));
            }
            // The slot may release the permit early.
            if let Some(stream) = &call.context.stream_slot {
                stream.hold_permit(permit.take());
            }
            let result = request.execute(&Store::new(node_ctx), &call.context).await;
            (call.conclude(result), Some(guard))
        }
    }

    /// Counts and reports a pipelined operation that its stream has rejected.
    pub fn reject_pipelined<R: KvOperation>(
        &self,
        context: &RequestContext,
        request: &R,
        failure: Failure,
    ) -> Failure {
        let mut call = self.call(self.level_of(request), context.clone(), request);
        call.record_arrival(request, true);
        call.report(failure)
    }

    /// The budget for unread responses; `None` until storage is open.
    #[must_use]
    pub fn response_budget(&self) -> Option<Budget> {
        Some(self.cell.get()?.response_budget.clone())
    }

    /// The cluster map, if the node has one.
    #[must_use]
    pub fn map(&self) -> Option<Arc<Map>> {
        self.cell.get()?.map.get()
    }

    /// The node's shared state; `None` until storage is open.
    pub(crate) fn node_ctx(&self) -> Option<Arc<NodeContext>> {
        self.cell.get()
    }

    /// The level at which a read is admitted and counted.
    pub(crate) fn read_level(&self, keyspace: &str, options: Option<&ReadOptions>) -> ReadLevel {
        let Some(options) = options else { return ReadLevel::Linearizable };
        if options.keyspace_default
            && options.level() == ReadLevel::Unspecified
            && let Some(map) = self.map()
            && let Some(keyspace) = map.proto().keyspace_named(keyspace)
        {
            return keyspace.settings().default_read();
        }
        options.level()
    }

    fn level_of(&self, request: &impl KvOperation) -> Option<ReadLevel> {
        request.read_options().map(|(keyspace, options)| self.read_level(keyspace, options))
    }

    /// The maximum size of a value, in bytes.
    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        self.cell.get().map_or(VALUE_BYTES_CEILING, |node_ctx| node_ctx.rules.value_bytes_max)
    }

    /// Runs a bidirectional streaming handler. A drain waits for the stream's operations, but not
    /// for the stream itself.
    ///
    /// # Errors
    /// The stream was rejected.
    pub async fn bidi_stream<R, T, S>(
        &self,
        request: Request<Streaming<R>>,
        run: impl FnOnce(RequestContext, Streaming<R>) -> S,
    ) -> Result<Response<ResponseStream<T>>, Status>
    where
        R: RequestInfo + Default,
        T: Message + 'static,
        S: Stream<Item = Result<T, Failure>> + Send + 'static,
    {
        // No message has arrived yet, so the stream is checked like an empty one.
        let mut call = self.begin(None, RequestOrigin::of(&request), &R::default());
        if let Err(failure) = self.enter(&mut call, &R::default()) {
            return Err(call.reject(request, failure).await);
        }
        // Each operation is authorized separately.
        std::mem::take(&mut call.permit).end(Code::Ok as i32, Reason::Unspecified);
        let responses = run(call.context.clone(), request.into_inner());
        Ok(counted(call, responses, None))
    }

    /// Runs a server-streaming read, which lasts until the stream ends or the client disconnects.
    /// `run` receives the admission permit, and must not hold it while waiting for the client.
    ///
    /// # Errors
    /// The request failed before its first message.
    pub async fn stream<R, T, S, F>(
        &self,
        level: ReadLevel,
        request: Request<R>,
        run: impl FnOnce(Arc<NodeContext>, RequestContext, Option<AdmissionPermit>, R) -> F,
    ) -> Result<Response<ResponseStream<T>>, Status>
    where
        R: RequestInfo,
        T: Message + 'static,
        S: Stream<Item = Result<T, Failure>> + Send + 'static,
        F: Future<Output = Result<S, Failure>>,
    {
        let origin = RequestOrigin::of(&request);
        let mut call = self.begin(Some(level), origin, request.get_ref());
        let (node_ctx, (guard, permit)) = match self.admit(&mut call, origin, request.get_ref()) {
            Ok(admitted) => admitted,
            Err(failure) => return Err(call.reject(request, failure).await),
        };
        match run(node_ctx, call.context.clone(), permit, request.into_inner()).await {
            Ok(responses) => Ok(counted(call, responses, Some(guard))),
            Err(failure) => Err(call.fail(failure)),
        }
    }

    /// Runs a unary handler in any phase of the node, passing the node context if it exists yet.
    ///
    /// # Errors
    /// The request was rejected, or the handler failed.
    pub async fn in_any_phase<R, T, F>(
        &self,
        request: Request<R>,
        run: impl FnOnce(Option<Arc<NodeContext>>, R) -> F,
    ) -> Result<Response<T>, Status>
    where
        R: RequestInfo,
        T: Message,
        F: Future<Output = Result<T, Failure>>,
    {
        let mut call = self.begin(None, RequestOrigin::of(&request), request.get_ref());
        let allowed = self.authorize(&mut call, request.get_ref());
        let features = request.get_ref().required_features();
        let allowed = allowed.and_then(|()| check_features(features));
        call.record_arrival(request.get_ref(), allowed.is_err());
        if let Err(failure) = allowed {
            return Err(call.reject(request, failure).await);
        }
        let handled = Box::pin(run(self.cell.get(), request.into_inner()));
        let result = timeout_at(call.context.deadline, handled).await;
        match result.unwrap_or_else(|_| Err(read_timeout("the status of a node"))) {
            Ok(response) => call.respond(response),
            Err(failure) => Err(call.fail(failure)),
        }
    }

    fn begin(
        &self,
        level: Option<ReadLevel>,
        origin: RequestOrigin<'_>,
        request: &dyn RequestInfo,
    ) -> ActiveRequest {
        let mut context = RequestContext::of_caller(origin.metadata, origin.caller.cloned());
        if let Some(waited) = origin.tracker.and_then(RequestTracker::mark_handled) {
            context.deduct(waited, origin.metadata);
        }
        self.call(level, context, request)
    }

    fn call(
        &self,
        level: Option<ReadLevel>,
        context: RequestContext,
        request: &dyn RequestInfo,
    ) -> ActiveRequest {
        let (method, scope, middleware) = (request.method(), request.outcome_scope(), self.clone());
        let (code, reason, permit) =
            (Code::Cancelled as i32, Reason::Unspecified, AuthPermit::default());
        // The request has not been validated yet. No keyspace has the name "?".
        let keyspace = request.permissions().keyspace();
        let keyspace = if keyspace.len() <= KEYSPACE_NAME_BYTES_MAX { keyspace } else { "?" };
        ActiveRequest {
            context,
            method,
            keyspace: keyspace.to_owned(),
            level,
            scope,
            middleware,
            code,
            reason,
            permit,
            is_limited: false,
            needs_member: false,
            is_timed: true,
        }
    }

    /// Authorizes a request, unless the forwarding node already has.
    fn authorize(
        &self,
        call: &mut ActiveRequest,
        request: &dyn RequestInfo,
    ) -> Result<(), Failure> {
        let Some(caller) = &call.context.caller else { return Ok(()) };
        let permit = self.cell.authorizer.admit(AuthRequest {
            caller,
            rule: AccessRule::of(call.method),
            request: request.permissions(),
            request_id: &call.context.request_id,
            map_epoch: self.cell.map_epoch(),
        });
        call.permit = permit.inspect_err(|failure| {
            call.is_limited = failure.reason() == Reason::Overloaded;
            // A full audit log names no limit, and has an alert of its own.
            if call.is_limited && failure.limit > 0 {
                self.metrics.shed.record(ShedReason::UserLimit);
            }
        })?;
        call.permit.charge(|| request.charged_bytes() + call.context.metadata_bytes);
        let principal = call.permit.principal.as_ref();
        call.context.principal = principal.map(|principal| principal.tag);
        call.context.own_leases_only =
            principal.is_some_and(|it| !it.administers(request.permissions().keyspace()));
        Ok(())
    }

    /// Like [`Self::enter`], and also delays a drain until the listener has sent the response.
    fn admit(
        &self,
        call: &mut ActiveRequest,
        origin: RequestOrigin<'_>,
        request: &dyn RequestInfo,
    ) -> Result<(Arc<NodeContext>, InFlightGuards), Failure> {
        let (node_ctx, in_flight) = self.enter(call, request)?;
        if let Some(tracker) = origin.tracker {
            tracker.hold(in_flight.0.clone());
        }
        Ok((node_ctx, in_flight))
    }

    /// Admits or refuses a request, and attributes its load either way.
    fn enter(
        &self,
        call: &mut ActiveRequest,
        request: &dyn RequestInfo,
    ) -> Result<(Arc<NodeContext>, InFlightGuards), Failure> {
        let entered = self.check_entry(call, request);
        call.record_arrival(request, entered.is_err());
        entered
    }

    /// Checks permissions, phase, features and admission, in that order. The request is counted
    /// before the phase is read, so that a drain that starts later waits for it.
    fn check_entry(
        &self,
        call: &mut ActiveRequest,
        request: &dyn RequestInfo,
    ) -> Result<(Arc<NodeContext>, InFlightGuards), Failure> {
        self.authorize(call, request)?;
        // The operations of a Pipeline fail one by one.
        call.needs_member = call.method != Method::Pipeline;
        let ActiveRequest { method, level, ref context, .. } = *call;
        let guard = Arc::new(self.cell.lifecycle.call());
        // Leases expire once their shard has a leader, so renewals cannot wait for the others.
        let needs_ready = level != Some(ReadLevel::Stale)
            && method.service() != "Crdt"
            && !matches!(method, Method::KeepAlive | Method::EtcdLeaseKeepAlive);
        let node_ctx = self.check_phase(needs_ready)?;
        check_features(request.required_features())?;
        let target = RequestTarget::of(request.permissions());
        let permit = node_ctx.admit(method, target, context, request.reserved_bytes())?;
        Ok((node_ctx, (guard, permit)))
    }

    fn check_phase(&self, needs_ready: bool) -> Result<Arc<NodeContext>, Failure> {
        self.cell.lifecycle.check_member()?;
        match needs_ready {
            // A draining node rejects even stale reads, which would delay it and then be cut off.
            false if !self.cell.lifecycle.refuses() => self.cell.open(),
            _ => self.cell.serving(),
        }
    }
}

/// What an admitted request holds: its drain guard and its admission permit.
type InFlightGuards = (Arc<DrainGuard>, Option<AdmissionPermit>);
