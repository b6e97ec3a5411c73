//! Calls: the one wrapper that every call of every service goes through, in every phase of the
//! node.
//!
//! It reads the call's context, asks the guard whether its caller may make it, the lifecycle
//! whether calls are served and the admission whether there is room for one more, counts the call
//! once when it ends (however it ends, a caller that leaves included), logs slow ones, completes
//! failures, states what a failure means for a write, and makes the gRPC status. Handlers return
//! bare failures.

mod request;

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{self, Poll};
use std::time::{Duration, Instant};

use futures::Stream;
use prost::Message;
use quorate_auth::{Ask, Caller, Guard, Pass, Rule};
use quorate_bugs::Bugs;
use quorate_proto::escape;
use quorate_proto::limits::VALUE_BYTES_CEILING;
use quorate_proto::method::Method;
use quorate_proto::v1::{Failure, ReadLevel, Reason};
use quorate_state_machine::Map;
use quorate_store::Store;
use quorate_store::admission::Admitted;
use quorate_store::context::{Answers, Context, UNKNOWN};
use quorate_store::metrics::{ServiceMetrics, Shed};
use quorate_store::node_context::{
    AnswerBudget, CallGuard, Lifecycle, Shared, SharedCell, duration,
};
use quorate_store::outcome::Subject;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status, Streaming};

pub use request::{KvOperation, RequestInfo, check_features, oversized};

/// Calls that take longer than this are logged.
const SLOW: Duration = Duration::from_secs(1);

/// How long a refusal at a limit of a principal, or of the audit log, is held back. Meanwhile the
/// call keeps its place in its connection, so a flood stops itself. Buckets hold a second, so
/// nothing of a rate is lost by it.
const REFUSAL_DELAY: Duration = Duration::from_millis(100);

/// The shared state of the calls of all services.
#[derive(Clone)]
pub struct Calls {
    cell: Arc<SharedCell>,
    metrics: Arc<ServiceMetrics>,
}

/// The connection that a call came on, as its listener knows it.
pub trait Connection: Send + Sync {
    /// Counts the connection as used for as long as the guard lives. A stream of operations does so
    /// while one of them is under way, and is idle between them.
    fn begin(&self) -> Box<dyn Send>;

    /// Whether the other end has proved to be a node of the cluster.
    fn is_of_node(&self) -> bool;

    /// Cancelled when the connection is to be closed: a stream ends then.
    fn leaving(&self) -> &CancellationToken;
}

/// The connection of a call, which its listener puts into the extensions of the request.
#[derive(Clone)]
pub struct CallerConnection(pub Arc<dyn Connection>);

/// What a listener knows of a call beside its request.
#[derive(Clone, Copy)]
pub struct Origin<'a> {
    /// Its headers.
    pub metadata: &'a MetadataMap,
    /// Who has made it; `None` = a node passes it on.
    pub caller: Option<&'a Arc<Caller>>,
    /// What counts it unless a handler does.
    pub arrival: Option<&'a Arrival>,
}

impl<'a> Origin<'a> {
    fn of<R>(request: &'a Request<R>) -> Self {
        Self::of_parts(request.metadata(), request.extensions())
    }

    fn of_parts(metadata: &'a MetadataMap, extensions: &'a Extensions) -> Self {
        let is_of_node = extensions.get().is_some_and(|it: &CallerConnection| it.0.is_of_node());
        let caller = (!is_of_node).then(|| extensions.get::<Arc<Caller>>().unwrap_or(&UNKNOWN));
        Self { metadata, caller, arrival: extensions.get::<Arc<Arrival>>().map(Arc::as_ref) }
    }
}

impl Calls {
    /// The calls of a node, from the start of the process on.
    #[must_use]
    pub fn new(cell: SharedCell, metrics: Arc<ServiceMetrics>) -> Self {
        Self { cell: Arc::new(cell), metrics }
    }

    /// The lifecycle of the node.
    #[must_use]
    pub fn life(&self) -> &Arc<Lifecycle> {
        &self.cell.life
    }

    /// What checks its calls.
    #[must_use]
    pub fn guard(&self) -> &Arc<Guard> {
        &self.cell.guard
    }

    /// A call with one answer, served once the node is ready; stale reads as soon as the storage is
    /// open.
    ///
    /// # Errors
    /// The status of the failure.
    pub async fn unary<R, T, F>(
        &self,
        request: Request<R>,
        run: impl FnOnce(Arc<Shared>, Context, R) -> F,
    ) -> Result<Response<T>, Status>
    where
        R: RequestInfo,
        T: Message,
        F: Future<Output = Result<T, Failure>>,
    {
        let origin = Origin::of(&request);
        let mut call = self.begin(None, origin, request.get_ref());
        let (shared, _under_way) = match self.admit(&mut call, origin, request.get_ref()) {
            Ok(admitted) => admitted,
            Err(failure) => return Err(call.refuse(request, failure).await),
        };
        match run(shared, call.context.clone(), request.into_inner()).await {
            Ok(answer) => Ok(call.answer(answer)),
            Err(failure) => Err(call.fail(failure)),
        }
    }

    /// A call that is one operation: as [`Self::unary`], without a copy of the context.
    ///
    /// # Errors
    /// The status of the failure.
    pub async fn operation<R: KvOperation>(
        &self,
        request: Request<R::Request>,
    ) -> Result<Response<R::Response>, Status> {
        let (metadata, extensions, request) = request.into_parts();
        self.operation_of(Origin::of_parts(&metadata, &extensions), R::from(request)).await
    }

    /// The same from its parts.
    pub(crate) async fn operation_of<R: KvOperation>(
        &self,
        origin: Origin<'_>,
        request: R,
    ) -> Result<Response<R::Response>, Status> {
        let mut call = self.begin(request.read_level(), origin, &request);
        let (shared, _under_way) = match self.admit(&mut call, origin, &request) {
            Ok(admitted) => admitted,
            Err(failure) => return Err(Box::pin(call.refuse(request, failure)).await),
        };
        match request.execute(&Store::new(shared), &call.context).await {
            Ok(answer) => Ok(call.answer(answer)),
            Err(failure) => Err(call.fail(failure)),
        }
    }

    /// An operation of a Pipeline, with what a drain waits for until its answer is sent.
    pub async fn in_pipeline<R: KvOperation>(
        &self,
        context: Context,
        request: R,
    ) -> (Result<R::Response, Failure>, Option<Arc<CallGuard>>) {
        let mut call = self.call(request.read_level(), context, &request);
        let (shared, (guard, place)) = match self.enter(&mut call, &request) {
            Ok(entered) => entered,
            Err(failure) => {
                call.context.in_stream.iter().for_each(|stream| stream.handed_over());
                let failure = Box::pin(call.delayed(request, failure)).await;
                return (Err(call.report(failure)), None);
            }
        };
        // It may be given back before the end.
        match &call.context.in_stream {
            Some(stream) => stream.keep_place(place),
            None => drop(place),
        }
        let result = match request.execute(&Store::new(shared), &call.context).await {
            Ok(answer) => {
                call.code = Code::Ok as i32;
                call.pass.charge(|| answer.encoded_len());
                Ok(answer)
            }
            Err(failure) => Err(call.report(failure)),
        };
        (result, Some(guard))
    }

    /// The failure of an operation of a Pipeline that is refused before it is looked at.
    pub fn refused_in_pipeline<R: KvOperation>(
        &self,
        context: &Context,
        request: &R,
        failure: Failure,
    ) -> Failure {
        self.call(request.read_level(), context.clone(), request).report(failure)
    }

    /// The room for answers that are not taken; `None` while the node has no storage.
    #[must_use]
    pub fn answers(&self) -> Option<Arc<dyn AnswerBudget>> {
        Some(self.cell.get()?.answers.clone())
    }

    /// The mistake to make, in a build that has them.
    #[must_use]
    pub fn bugs(&self) -> Bugs {
        self.cell.get().map_or_else(Bugs::default, |shared| shared.config.bugs)
    }

    /// The cluster map, if the node has one.
    #[must_use]
    pub fn map(&self) -> Option<Arc<Map>> {
        self.cell.get()?.map.get()
    }

    /// The longest value that the node takes, in bytes.
    #[must_use]
    pub fn value_bytes_max(&self) -> usize {
        self.cell.get().map_or(VALUE_BYTES_CEILING, |shared| shared.rules.value_bytes_max)
    }

    /// A call that lasts as long as its stream, which a drain does not wait for: what comes on it
    /// is counted by itself.
    ///
    /// # Errors
    /// The status of a failure before the first message.
    pub async fn lasting<R, T, S>(
        &self,
        request: Request<Streaming<R>>,
        run: impl FnOnce(Context, Streaming<R>) -> S,
    ) -> Result<Response<Answers<T>>, Status>
    where
        R: RequestInfo + Default,
        T: Message + 'static,
        S: Stream<Item = Result<T, Failure>> + Send + 'static,
    {
        // No message has arrived yet, so the stream is checked like an empty one.
        let mut call = self.begin(None, Origin::of(&request), &R::default());
        if let Err(failure) = self.enter(&mut call, &R::default()) {
            return Err(call.refuse(request, failure).await);
        }
        // What comes on it has passes of its own.
        std::mem::take(&mut call.pass).end(Code::Ok as i32, Reason::Unspecified);
        let answers = run(call.context.clone(), request.into_inner());
        Ok(counted(call, answers, None))
    }

    /// A call that is answered with a stream. It ends when the stream does, or when its reader
    /// leaves. `run` has its place among the calls under way, which must not wait for a reader.
    ///
    /// # Errors
    /// The status of a failure before the first message.
    pub async fn stream<R, T, S, F>(
        &self,
        level: ReadLevel,
        request: Request<R>,
        run: impl FnOnce(Arc<Shared>, Context, Option<Admitted>, R) -> F,
    ) -> Result<Response<Answers<T>>, Status>
    where
        R: RequestInfo,
        T: Message + 'static,
        S: Stream<Item = Result<T, Failure>> + Send + 'static,
        F: Future<Output = Result<S, Failure>>,
    {
        let origin = Origin::of(&request);
        let mut call = self.begin(Some(level), origin, request.get_ref());
        let (shared, (guard, place)) = match self.admit(&mut call, origin, request.get_ref()) {
            Ok(admitted) => admitted,
            Err(failure) => return Err(call.refuse(request, failure).await),
        };
        match run(shared, call.context.clone(), place, request.into_inner()).await {
            Ok(answers) => Ok(counted(call, answers, Some(guard))),
            Err(failure) => Err(call.fail(failure)),
        }
    }

    /// A call that is answered in every phase of the node, with the shared state where there is one
    /// already.
    ///
    /// # Errors
    /// The status of the failure.
    pub async fn in_any_phase<R, T, F>(
        &self,
        request: Request<R>,
        run: impl FnOnce(Option<Arc<Shared>>, R) -> F,
    ) -> Result<Response<T>, Status>
    where
        R: RequestInfo,
        T: Message,
        F: Future<Output = Result<T, Failure>>,
    {
        let mut call = self.begin(None, Origin::of(&request), request.get_ref());
        let allowed = self.authorize(&mut call, request.get_ref());
        let features = request.get_ref().required_features();
        if let Err(failure) = allowed.and_then(|()| check_features(features)) {
            return Err(call.refuse(request, failure).await);
        }
        match run(self.cell.get(), request.into_inner()).await {
            Ok(answer) => Ok(call.answer(answer)),
            Err(failure) => Err(call.fail(failure)),
        }
    }

    fn begin<R: RequestInfo>(
        &self,
        level: Option<ReadLevel>,
        origin: Origin<'_>,
        request: &R,
    ) -> Call {
        if let Some(arrival) = origin.arrival {
            arrival.handled.store(true, Ordering::Relaxed);
        }
        self.call(level, Context::of_caller(origin.metadata, origin.caller.cloned()), request)
    }

    fn call<R: RequestInfo>(
        &self,
        level: Option<ReadLevel>,
        context: Context,
        request: &R,
    ) -> Call {
        let (method, scope, calls) = (R::METHOD, request.outcome_scope(), self.clone());
        let (code, reason, pass) = (Code::Cancelled as i32, Reason::Unspecified, Pass::default());
        Call { context, method, level, scope, calls, code, reason, pass, is_limited: false }
    }

    /// Has the guard let a call in, unless that of the node which passes it on has.
    fn authorize<R: RequestInfo>(&self, call: &mut Call, request: &R) -> Result<(), Failure> {
        let Some(caller) = &call.context.caller else { return Ok(()) };
        let pass = self.cell.guard.admit(Ask {
            caller,
            rule: Rule::of(call.method),
            request: request.permissions(),
            request_id: &call.context.request_id,
            map_epoch: self.cell.map_epoch(),
        });
        call.pass = pass.inspect_err(|it| call.is_limited = it.reason() == Reason::Overloaded)?;
        call.pass.charge(|| request.charged_bytes() + call.context.metadata_bytes);
        call.context.principal = call.pass.principal.as_ref().map(|principal| principal.tag);
        Ok(())
    }

    /// As [`Self::enter`], for a call whose listener makes the drain wait until its answer is sent.
    fn admit<R: RequestInfo>(
        &self,
        call: &mut Call,
        origin: Origin<'_>,
        request: &R,
    ) -> Result<(Arc<Shared>, UnderWay), Failure> {
        let (shared, under_way) = self.enter(call, request)?;
        if let Some(arrival) = origin.arrival {
            // It is given once; a second one would only be dropped earlier.
            let _ = arrival.guard.set(under_way.0.clone());
        }
        Ok((shared, under_way))
    }

    /// Whether the node takes the request: with what a drain waits for, and the request's place.
    /// The guard is taken before the phase is read, so that a drain that begins later sees it.
    ///
    /// # Errors
    /// The failure of a request that is not allowed, comes before the node is ready or while it
    /// drains, requires more than this version has, or comes when there is too much to do.
    fn enter<R: RequestInfo>(
        &self,
        call: &mut Call,
        request: &R,
    ) -> Result<(Arc<Shared>, UnderWay), Failure> {
        self.authorize(call, request)?;
        let Call { method, level, ref context, .. } = *call;
        let guard = Arc::new(self.cell.life.call());
        let shared = self.admitted(level)?;
        check_features(request.required_features())?;
        match shared.admission.admit(method, context, request.held_bytes()) {
            Ok(place) => Ok((shared, (guard, place))),
            Err(failure) => {
                shared.metrics.shed(Shed::Calls).inc();
                Err(failure)
            }
        }
    }

    fn admitted(&self, level: Option<ReadLevel>) -> Result<Arc<Shared>, Failure> {
        match level {
            // A draining node rejects these too: they would keep it, and be cut off.
            Some(ReadLevel::Stale) if !self.cell.life.refuses() => self.cell.open(),
            _ => self.cell.serving(),
        }
    }
}

/// What a call holds until its end: what the drain waits for, and its place.
type UnderWay = (Arc<CallGuard>, Option<Admitted>);

/// A call of the client API from its arrival on. One that no handler ever has is counted when this
/// is dropped: refused at the door, not readable, of a method that is not there, or given up before
/// its request was whole.
pub struct Arrival {
    metrics: Arc<ServiceMetrics>,
    /// `None` = this version does not know it.
    method: Option<Method>,
    began: Instant,
    code: AtomicI32,
    /// Whether a handler has it, and with it a [`Call`] that counts it.
    handled: AtomicBool,
    /// What the drain waits for, of a call that was admitted: not for its handler alone, but until
    /// its answer is sent, which is as long as the listener keeps this.
    guard: OnceLock<Arc<CallGuard>>,
}

impl Arrival {
    /// The call of this path; `None` if it is not of the client API. Goes into the extensions of
    /// the request.
    #[must_use]
    pub fn of(path: &str, metrics: &Arc<ServiceMetrics>) -> Option<Arc<Self>> {
        let (_, method) = path.strip_prefix("/quorate.v1.")?.split_once('/')?;
        Some(Arc::new(Self {
            metrics: metrics.clone(),
            method: Method::named(method),
            began: Instant::now(),
            code: AtomicI32::new(Code::Cancelled as i32),
            handled: AtomicBool::new(false),
            guard: OnceLock::new(),
        }))
    }

    /// Whether a handler has the call.
    #[must_use]
    pub fn is_handled(&self) -> bool {
        self.handled.load(Ordering::Relaxed)
    }

    /// Takes the code that the call was answered with, should no handler have had it.
    pub fn answered(&self, code: i32) {
        self.code.store(code, Ordering::Relaxed);
    }
}

impl Drop for Arrival {
    fn drop(&mut self) {
        if *self.handled.get_mut() {
            return;
        }
        let (requests, code) = (&self.metrics.requests, *self.code.get_mut());
        match self.method {
            Some(method) => requests.observe(method, code, None, self.began.elapsed()),
            None => requests.observe_unknown(code),
        }
    }
}

/// One call under way. It is counted when it is dropped, with the code that it has then: CANCELLED,
/// if its caller left before the end.
struct Call {
    context: Context,
    method: Method,
    level: Option<ReadLevel>,
    scope: Subject,
    calls: Calls,
    code: i32,
    reason: Reason,
    pass: Pass,
    /// Whether the guard has refused it as too much.
    is_limited: bool,
}

impl Call {
    /// The status of a call that is not let in.
    async fn refuse<R>(self, request: R, failure: Failure) -> Status {
        let failure = self.delayed(request, failure).await;
        self.fail(failure)
    }

    /// A refusal, when it is due: that of a limit after [`REFUSAL_DELAY`], but in time for the
    /// caller, which would otherwise not know that its write was not applied.
    async fn delayed<R>(&self, request: R, failure: Failure) -> Failure {
        drop(request);
        if !self.is_limited {
            return failure;
        }
        let left = self.context.deadline.saturating_duration_since(tokio::time::Instant::now());
        let delay = REFUSAL_DELAY.min(left / 2);
        tokio::time::sleep(delay).await;
        let wait = failure.retry_after.and_then(|wait| Duration::try_from(wait).ok());
        Failure { retry_after: wait.map(|wait| duration(wait.saturating_sub(delay))), ..failure }
    }

    fn answer<T: Message>(mut self, answer: T) -> Response<T> {
        self.pass.charge(|| answer.encoded_len());
        self.code = Code::Ok as i32;
        let mut response = Response::new(answer);
        self.context.sign(response.metadata_mut());
        response
    }

    fn fail(mut self, failure: Failure) -> Status {
        let failure = self.report(failure);
        self.context.status(&failure)
    }

    /// The failure as it is sent; the call ends with it.
    fn report(&mut self, failure: Failure) -> Failure {
        let failure = match self.calls.cell.get() {
            Some(shared) => shared.complete(failure),
            None => failure,
        };
        (self.code, self.reason) = (failure.code, failure.reason());
        self.scope.report(failure)
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        std::mem::take(&mut self.pass).end(self.code, self.reason);
        let took = self.context.started.elapsed();
        let Self { method, level, .. } = *self;
        self.calls.metrics.requests.observe(method, self.code, level, took);
        // A stream of operations lives as long as its client.
        if took >= SLOW && method != Method::Pipeline {
            let (method, code, hops) = (method.name(), self.code, self.context.hops);
            let request_id = escape::controls(&self.context.request_id);
            let stages = self.context.stages.lock();
            let stages = stages.iter().map(|(stage, after)| format!("{stage} {after:.1?}"));
            let stages = format!("[{}]", stages.collect::<Vec<_>>().join(", "));
            tracing::warn!(method, code, request_id, ?took, stages, hops, "request: slow");
        }
    }
}

/// The response of a call that is answered with a stream; its end is that of the call.
fn counted<T: Message + 'static>(
    call: Call,
    answers: impl Stream<Item = Result<T, Failure>> + Send + 'static,
    under_way: Option<Arc<CallGuard>>,
) -> Response<Answers<T>> {
    let context = call.context.clone();
    let answers = Counted { answers: Box::pin(answers), call: Some((call, under_way)) };
    let mut response = Response::new(Box::pin(answers) as Answers<T>);
    context.sign(response.metadata_mut());
    response
}

/// The answers of a call, counted at their end.
struct Counted<S> {
    answers: Pin<Box<S>>,
    /// With what a drain waits for; `None` once the end was counted.
    call: Option<(Call, Option<Arc<CallGuard>>)>,
}

impl<T: Message, S: Stream<Item = Result<T, Failure>>> Stream for Counted<S> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> Poll<Option<Self::Item>> {
        match self.answers.as_mut().poll_next(cx) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Some(Ok(answer))) => {
                self.call.iter().for_each(|(call, _)| call.pass.charge(|| answer.encoded_len()));
                Poll::Ready(Some(Ok(answer)))
            }
            Poll::Ready(Some(Err(failure))) => {
                let call = self.call.take();
                Poll::Ready(call.map(|(call, _under_way)| Err(call.fail(failure))))
            }
            Poll::Ready(None) => {
                if let Some((mut call, _under_way)) = self.call.take() {
                    call.code = Code::Ok as i32;
                }
                Poll::Ready(None)
            }
        }
    }
}
