//! Dispatches requests to services and tracks each one until its response has been sent.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::future::BoxFuture;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::http::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use hyper::http::{HeaderMap, HeaderValue, Request, Response};
use quorate_auth::Caller;
use quorate_proto::method::Method;
use quorate_service::direct::{self, DirectServices};
use quorate_service::middleware::{CallerConnection, Connection, RequestOrigin, RequestTracker};
use quorate_util::future::boxed;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic::service::Routes;
use tonic::{Code, Status};

use crate::acceptor::{ConnectionAcceptor, is_peer_call};
use crate::bodies::{BodyBudget, PeerBody, RequestBody, RequestInfo, ResponseBody};
use crate::limiter::streams::{HEALTH_WATCH, StreamKind, StreamPermit, StreamQueue, is_stream};
use crate::limiter::{ConnectionSlot, RequestGuard};
use crate::protocol::{ENCODING, NotGrpc};

/// The path of the Pipeline method.
const PIPELINE: &str = "/quorate.v1.Kv/Pipeline";

const TOO_MANY_UNPROVEN: &str = "this connection has not proved the cluster's secret, and has \
                                 too many calls (--max-calls-per-connection)";

/// Exposes a connection's slot to the services.
struct SlotHandle(Arc<ConnectionSlot>);

impl Connection for SlotHandle {
    fn begin(&self) -> Box<dyn Send> {
        Box::new(self.0.begin())
    }

    fn is_peer(&self) -> bool {
        self.0.is_peer()
    }

    fn closing(&self) -> &CancellationToken {
        self.0.leaving()
    }
}

/// The services of one listener.
#[derive(Clone)]
pub(crate) struct RouteTable {
    pub(crate) routes: Routes,
    /// Peer routes, if peers share the listener with clients.
    pub(crate) peers: Option<Routes>,
    /// The services for the fast path, which lets admitted clients bypass `routes`.
    pub(crate) direct: Option<DirectServices>,
}

/// What a request waits for before it is served.
#[derive(Clone, Copy)]
enum Need {
    Nothing,
    Turn,
    Stream(StreamKind),
}

/// Dispatches the requests of one connection.
pub(crate) struct Dispatcher {
    table: RouteTable,
    pub slot: Arc<ConnectionSlot>,
    pub acceptor: Arc<ConnectionAcceptor>,
    pub caller: Arc<Caller>,
    connection: CallerConnection,
    pub bodies: Arc<BodyBudget>,
    pub streams: StreamQueue,
    /// Limits the short requests that are being served. HTTP/2 cannot tell them from streams.
    pub turns: Arc<Semaphore>,
}

impl Dispatcher {
    pub(crate) fn new(
        table: RouteTable,
        slot: Arc<ConnectionSlot>,
        acceptor: Arc<ConnectionAcceptor>,
        caller: Arc<Caller>,
        bodies: Arc<BodyBudget>,
        calls_max: u32,
    ) -> Self {
        let streams = StreamQueue::new(calls_max as usize);
        let turns = Arc::new(Semaphore::new(calls_max as usize));
        let connection = CallerConnection(Arc::new(SlotHandle(slot.clone())));
        Self { table, slot, acceptor, caller, connection, bodies, streams, turns }
    }

    /// Handles one request. The future is boxed, because hyper moves it several times.
    pub(crate) fn dispatch(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<TrackedBody>, Infallible>> {
        let path = request.uri().path();
        // Count the request now, in case it is cancelled before its first poll.
        let tracker = RequestTracker::of(path, self.slot.metrics());
        let mut limited = RequestInfo::of(&request);
        let (mut head, body) = request.into_parts();
        let not_grpc = NotGrpc::of(&head);
        let mut caller = match not_grpc {
            None => self.acceptor.screen(&head, &self.caller),
            Some(cause) => Err(cause.status()),
        };
        // A Pipeline tracks its operations individually.
        let mut call = (caller.is_ok() && head.uri.path() != PIPELINE).then(|| self.slot.begin());
        let mut need = Need::Nothing;
        if let (Ok(known), Some(limited)) = (&caller, &mut limited) {
            limited.user = self.acceptor.user(known);
            match self.admit(&head, known, limited, call.as_mut()) {
                Ok(needed) => need = needed,
                Err(status) => caller = Err(status),
            }
        }
        if let (Err(status), Some(tracker)) = (&caller, &tracker) {
            tracker.answered(status.code() as i32);
        }
        boxed(|| async move {
            let (mut turn, mut stream) = (None, None);
            let response = match (caller, &limited) {
                (Err(status), _) => {
                    let mut response = status.into_http();
                    if let Some(cause) = not_grpc {
                        cause.set_http_status(&mut response);
                    }
                    response
                }
                (Ok(caller), Some(call)) => 'served: {
                    let from_peer = self.slot.is_peer();
                    let mut body =
                        RequestBody::new(body, call.clone(), self.bodies.clone(), from_peer);
                    match need {
                        Need::Nothing => {}
                        Need::Turn => {
                            turn = match self.turns.clone().try_acquire_owned() {
                                Ok(turn) => Some(turn),
                                Err(_) => Box::pin(self.wait_for_turn(&mut body)).await,
                            };
                        }
                        Need::Stream(kind) => {
                            match Box::pin(self.enter(kind, &mut body, call)).await {
                                Ok(permit) => stream = permit,
                                Err(status) => {
                                    if let Some(tracker) = &tracker {
                                        tracker.answered(status.code() as i32);
                                    }
                                    break 'served status.into_http();
                                }
                            }
                        }
                    }
                    match self.try_direct(&mut head, body, &caller, tracker.as_deref()).await {
                        Ok(response) => response,
                        Err(body) => {
                            self.route(head, body, caller, tracker.as_ref(), Some(call)).await
                        }
                    }
                }
                (Ok(caller), None) => 'served: {
                    // Only a peer may use all the streams that a peer listener allows.
                    if !self.slot.is_peer() && self.acceptor.is_for_peers() {
                        turn = self.turns.clone().try_acquire_owned().ok();
                        if turn.is_none() {
                            break 'served Status::unauthenticated(TOO_MANY_UNPROVEN).into_http();
                        }
                    }
                    let body = Body::new(PeerBody::new(head.uri.path(), body));
                    self.route(head, body, caller, None, None).await
                }
            };
            let response =
                response.map(|body| ResponseBody::new(body, limited, self.bodies.clone()));
            Ok(response.map(|body| TrackedBody {
                body,
                _call: call,
                _tracker: tracker,
                _extra: turn,
                _stream: stream,
            }))
        })
    }

    /// Classifies a request, and counts a client's stream against the limit of the listener.
    fn admit(
        &self,
        head: &Parts,
        caller: &Caller,
        info: &RequestInfo,
        call: Option<&mut RequestGuard>,
    ) -> Result<Need, Status> {
        if self.acceptor.is_for_peers() || self.acceptor.is_shared() && is_peer_call(head) {
            return Ok(Need::Nothing);
        }
        let path = head.uri.path();
        let kind = match info.method {
            _ if info.streams => return Ok(Need::Stream(StreamKind::Requests)),
            Some(Method::Scan | Method::ExportCrdt) => StreamKind::Scan,
            method if method.is_some_and(is_stream) || path == HEALTH_WATCH => StreamKind::Wait,
            _ => return Ok(Need::Turn),
        };
        if let Some(call) = call.filter(|_| self.acceptor.grants_slot(path, caller)) {
            call.count_as_stream(kind).map_err(|it| info.refusal(it))?;
        }
        Ok(Need::Stream(kind))
    }

    /// Like [`Self::wait_for_turn`], for a stream.
    async fn enter(
        &self,
        kind: StreamKind,
        body: &mut RequestBody,
        info: &RequestInfo,
    ) -> Result<Option<StreamPermit>, Status> {
        if kind != StreamKind::Requests && !body.read_ahead().await {
            return Ok(None);
        }
        self.streams.enter(kind, self.slot.leaving()).await.map(Some).map_err(|it| info.refusal(it))
    }

    /// Returns `None` if the request has failed, which its handler then reports.
    async fn wait_for_turn(&self, body: &mut RequestBody) -> Option<OwnedSemaphorePermit> {
        // An unread body would fill the window that the requests with a turn need to finish.
        if !body.read_ahead().await {
            return None;
        }
        self.turns.clone().acquire_owned().await.ok()
    }

    /// Handles a request on the fast path, or returns its body for normal routing.
    async fn try_direct(
        &self,
        head: &mut Parts,
        mut body: RequestBody,
        caller: &Arc<Caller>,
        tracker: Option<&RequestTracker>,
    ) -> Result<Response<Payload>, Body> {
        // Only the normal routes assign slots and reject compressed requests.
        let is_usual = self.slot.is_client() && !head.headers.contains_key(&ENCODING);
        let services = self.table.direct.as_ref().filter(|_| is_usual);
        let Some((services, begin)) = services.zip(direct::of_path(head.uri.path())) else {
            return Err(Body::new(body));
        };
        let metadata = MetadataMap::from_headers(std::mem::take(&mut head.headers));
        let origin = RequestOrigin { metadata: &metadata, caller: Some(caller), tracker };
        if let Some(pending) = body.decode_single_frame(|it| begin(services, origin, it)).await {
            drop(body);
            return Ok(pending.await.map_or_else(Status::into_http, unary_response));
        }
        head.headers = metadata.into_headers();
        Err(Body::new(body))
    }

    /// Handles a request through tonic's router. Boxed to keep the fast path's future small.
    pub(crate) fn route<'a>(
        &self,
        mut head: Parts,
        body: Body,
        caller: Arc<Caller>,
        tracker: Option<&'a Arc<RequestTracker>>,
        limited: Option<&'a RequestInfo>,
    ) -> BoxFuture<'a, Response<Payload>> {
        // The service's interceptor takes the slot from the extensions.
        if self.acceptor.grants_slot(head.uri.path(), &caller) {
            head.extensions.insert(self.slot.clone());
        }
        head.extensions.insert(caller);
        head.extensions.insert(self.connection.clone());
        if let Some(tracker) = tracker {
            head.extensions.insert(tracker.clone());
        }
        let peers = self.table.peers.as_ref().filter(|_| is_peer_call(&head));
        let routes = peers.unwrap_or(&self.table.routes);
        // Routes are always ready.
        let response = routes.clone().call(Request::from_parts(head, body));
        Box::pin(async move {
            let Ok(mut response) = response.await;
            if let Some(tracker) = tracker {
                let call = limited.filter(|_| !tracker.is_handled());
                if let Some(status) = call.and_then(|call| call.unreadable(response.headers())) {
                    response = status.into_http();
                }
                tracker.answered(status(response.headers()));
            }
            response.map(Payload::Stream)
        })
    }
}

pub(crate) fn unary_response(response: tonic::Response<Bytes>) -> Response<Payload> {
    let (metadata, message, _) = response.into_parts();
    let mut response = Response::new(Payload::Message(message));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// Returns the gRPC status code in `headers`, or `UNKNOWN` if there is none.
fn status(headers: &HeaderMap) -> i32 {
    let status = headers.get("grpc-status").and_then(|status| status.to_str().ok());
    status.and_then(|status| status.parse().ok()).unwrap_or(Code::Unknown as i32)
}

/// The unsent part of a response.
#[derive(Default)]
pub(crate) enum Payload {
    /// A body produced by tonic.
    Stream(Body),
    /// One message, followed by an `OK` status.
    Message(Bytes),
    /// A whole body that is not gRPC.
    Plain(Bytes),
    /// Only the `OK` status.
    Status,
    #[default]
    Nothing,
}

impl HttpBody for Payload {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let (frame, rest) = match &mut *self {
            Self::Stream(body) => return Pin::new(body).poll_frame(context),
            Self::Message(message) => (Frame::data(std::mem::take(message)), Self::Status),
            Self::Plain(body) => (Frame::data(std::mem::take(body)), Self::Nothing),
            Self::Status => {
                let ok = [(Status::GRPC_STATUS, HeaderValue::from_static("0"))];
                (Frame::trailers(HeaderMap::from_iter(ok)), Self::Nothing)
            }
            Self::Nothing => return Poll::Ready(None),
        };
        *self = rest;
        Poll::Ready(Some(Ok(frame)))
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Stream(body) => body.is_end_stream(),
            Self::Message(_) | Self::Plain(_) | Self::Status => false,
            Self::Nothing => true,
        }
    }
}

/// A response body that keeps its request counted as in flight until it is sent or cancelled.
pub(crate) struct TrackedBody {
    pub body: ResponseBody<Payload>,
    pub _call: Option<RequestGuard>,
    /// A draining node waits for this to be dropped.
    pub _tracker: Option<Arc<RequestTracker>>,
    /// A short request's turn, or on an etcd listener a place beyond the limit of the connection.
    pub _extra: Option<OwnedSemaphorePermit>,
    pub _stream: Option<StreamPermit>,
}

impl HttpBody for TrackedBody {
    type Data = Bytes;
    type Error = <Body as HttpBody>::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
