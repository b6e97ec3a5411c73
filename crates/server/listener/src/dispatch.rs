//! Calls in flight: each call of a connection is counted until the last byte of its answer is sent.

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
use quorate_service::call::{Arrival, CallerConnection, Connection, Origin};
use quorate_service::direct;
use quorate_service::kv::KvService;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic::service::Routes;
use tonic::{Code, Status};

use crate::acceptor::{ConnectionAcceptor, is_peer_call};
use crate::bodies::{BodyBudget, RequestBody, RequestInfo, ResponseBody};
use crate::limiter::{ConnectionSlot, RequestGuard};
use crate::protocol::NotGrpc;

/// The path of streams of operations.
const PIPELINE: &str = "/quorate.v1.Kv/Pipeline";

/// The connection as the services see it.
struct SlotHandle(Arc<ConnectionSlot>);

impl Connection for SlotHandle {
    fn begin(&self) -> Box<dyn Send> {
        Box::new(self.0.begin())
    }

    fn is_of_node(&self) -> bool {
        self.0.is_peer()
    }

    fn leaving(&self) -> &CancellationToken {
        self.0.leaving()
    }
}

/// What a listener serves.
#[derive(Clone)]
pub(crate) struct RouteTable {
    pub(crate) routes: Routes,
    /// The routes of peers, if they share the listener with clients.
    pub(crate) peers: Option<Routes>,
    /// The service of those routes that clients with a place reach [directly](direct).
    pub(crate) direct: Option<KvService>,
}

/// The service of one connection: the routes, and its place for counting.
pub(crate) struct Dispatcher {
    table: RouteTable,
    slot: Arc<ConnectionSlot>,
    acceptor: Arc<ConnectionAcceptor>,
    caller: Arc<Caller>,
    connection: CallerConnection,
    bodies: Arc<BodyBudget>,
}

impl Dispatcher {
    /// The routes, for the connection of this place, whose caller has come through this door.
    pub(crate) fn new(
        table: RouteTable,
        slot: Arc<ConnectionSlot>,
        acceptor: Arc<ConnectionAcceptor>,
        caller: Arc<Caller>,
        bodies: Arc<BodyBudget>,
    ) -> Self {
        let connection = CallerConnection(Arc::new(SlotHandle(slot.clone())));
        Self { table, slot, acceptor, caller, connection, bodies }
    }

    /// Answers a call.
    pub(crate) fn dispatch(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<TrackedBody>, Infallible>> {
        let path = request.uri().path();
        // At once: a call is counted even if it is given up before it is first polled.
        let arrival = Arrival::of(path, self.slot.metrics());
        let limited = RequestInfo::of(&request);
        let (mut head, body) = request.into_parts();
        let not_grpc = NotGrpc::of(&head);
        let caller = match not_grpc {
            None => self.acceptor.screen(&head, &self.caller),
            Some(cause) => Err(cause.status()),
        };
        if let (Err(status), Some(arrival)) = (&caller, &arrival) {
            arrival.answered(status.code() as i32);
        }
        // A stream of operations counts its operations itself.
        let call = (caller.is_ok() && head.uri.path() != PIPELINE).then(|| self.slot.begin());
        async move {
            let response = match (caller, &limited) {
                (Err(status), _) => {
                    let mut response = status.into_http();
                    if let Some(cause) = not_grpc {
                        cause.set_http_status(&mut response);
                    }
                    response
                }
                (Ok(caller), Some(call)) => {
                    let from_peer = self.slot.is_peer();
                    let body = RequestBody::new(body, call.clone(), self.bodies.clone(), from_peer);
                    match self.try_direct(&mut head, body, &caller, arrival.as_deref()).await {
                        Ok(response) => response,
                        Err(body) => {
                            self.route(head, body, caller, arrival.as_ref(), Some(call)).await
                        }
                    }
                }
                (Ok(caller), None) => self.route(head, Body::new(body), caller, None, None).await,
            };
            let response =
                response.map(|body| ResponseBody::new(body, limited, self.bodies.clone()));
            Ok(response.map(|body| TrackedBody { body, _call: call, _arrival: arrival }))
        }
    }

    /// Answers a call without the routes, or gives its body back for them.
    async fn try_direct(
        &self,
        head: &mut Parts,
        mut body: RequestBody,
        caller: &Arc<Caller>,
        arrival: Option<&Arrival>,
    ) -> Result<Response<Payload>, Body> {
        // The routes give a connection its place, and refuse what is compressed.
        let is_usual = self.slot.is_client() && !head.headers.contains_key("grpc-encoding");
        let service = self.table.direct.as_ref().filter(|_| is_usual);
        let Some((service, begin)) = service.zip(direct::of_path(head.uri.path())) else {
            return Err(Body::new(body));
        };
        let metadata = MetadataMap::from_headers(std::mem::take(&mut head.headers));
        let origin = Origin { metadata: &metadata, caller: Some(caller), arrival };
        if let Some(pending) =
            body.decode_single_frame(|it| begin(service.calls(), origin, it)).await
        {
            drop(body);
            return Ok(pending.await.map_or_else(Status::into_http, unary_response));
        }
        head.headers = metadata.into_headers();
        Err(Body::new(body))
    }

    /// Has the routes answer a call. Boxed, so that other calls need no room for it.
    fn route<'a>(
        &self,
        mut head: Parts,
        body: Body,
        caller: Arc<Caller>,
        arrival: Option<&'a Arc<Arrival>>,
        limited: Option<&'a RequestInfo>,
    ) -> BoxFuture<'a, Response<Payload>> {
        // Where the interceptor of each service finds it.
        if self.acceptor.grants_slot(head.uri.path(), &caller) {
            head.extensions.insert(self.slot.clone());
        }
        head.extensions.insert(caller);
        head.extensions.insert(self.connection.clone());
        if let Some(arrival) = arrival {
            head.extensions.insert(arrival.clone());
        }
        let peers = self.table.peers.as_ref().filter(|_| is_peer_call(&head));
        let routes = peers.unwrap_or(&self.table.routes);
        // Routes are always ready.
        let response = routes.clone().call(Request::from_parts(head, body));
        Box::pin(async move {
            let Ok(mut response) = response.await;
            if let Some(arrival) = arrival {
                let call = limited.filter(|_| !arrival.is_handled());
                if let Some(status) = call.and_then(|call| call.unreadable(response.headers())) {
                    response = status.into_http();
                }
                arrival.answered(status(response.headers()));
            }
            response.map(Payload::Stream)
        })
    }
}

fn unary_response(response: tonic::Response<Bytes>) -> Response<Payload> {
    let (metadata, message, _) = response.into_parts();
    let mut response = Response::new(Payload::Message(message));
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

/// The status of an answer without a message; UNKNOWN if there is none.
fn status(headers: &HeaderMap) -> i32 {
    let status = headers.get("grpc-status").and_then(|status| status.to_str().ok());
    status.and_then(|status| status.parse().ok()).unwrap_or(Code::Unknown as i32)
}

/// What is left to send of an answer.
#[derive(Default)]
enum Payload {
    /// Whatever this has.
    Stream(Body),
    /// This message, and the status OK.
    Message(Bytes),
    /// That status.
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
            Self::Message(_) | Self::Status => false,
            Self::Nothing => true,
        }
    }
}

/// The body of an answer. It is dropped after it was sent whole, or when the call is cancelled.
pub(crate) struct TrackedBody {
    body: ResponseBody<Payload>,
    _call: Option<RequestGuard>,
    /// With what a drain waits for.
    _arrival: Option<Arc<Arrival>>,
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
