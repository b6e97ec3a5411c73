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

use crate::acceptor::{Door, is_peer_call};
use crate::bodies::{Budget, Call, Received, Sent};
use crate::limiter::{InFlight, Place};
use crate::protocol::NotGrpc;

/// The path of streams of operations.
const PIPELINE: &str = "/quorate.v1.Kv/Pipeline";

/// The connection as the services see it.
struct Placed(Arc<Place>);

impl Connection for Placed {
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
pub(crate) struct Served {
    pub(crate) routes: Routes,
    /// The routes of peers, if they share the listener with clients.
    pub(crate) peers: Option<Routes>,
    /// The service of those routes that clients with a place reach [directly](direct).
    pub(crate) direct: Option<KvService>,
}

/// The service of one connection: the routes, and its place for counting.
pub(crate) struct Calls {
    served: Served,
    place: Arc<Place>,
    door: Arc<Door>,
    caller: Arc<Caller>,
    connection: CallerConnection,
    bodies: Arc<Budget>,
}

impl Calls {
    /// The routes, for the connection of this place, whose caller has come through this door.
    pub(crate) fn new(
        served: Served,
        place: Arc<Place>,
        door: Arc<Door>,
        caller: Arc<Caller>,
        bodies: Arc<Budget>,
    ) -> Self {
        let connection = CallerConnection(Arc::new(Placed(place.clone())));
        Self { served, place, door, caller, connection, bodies }
    }

    /// Answers a call.
    pub(crate) fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<Counted>, Infallible>> {
        let path = request.uri().path();
        // At once: a call is counted even if it is given up before it is first polled.
        let arrival = Arrival::of(path, self.place.metrics());
        let limited = Call::of(&request);
        let (mut head, body) = request.into_parts();
        let not_grpc = NotGrpc::of(&head);
        let caller = match not_grpc {
            None => self.door.screen(&head, &self.caller),
            Some(cause) => Err(cause.status()),
        };
        if let (Err(status), Some(arrival)) = (&caller, &arrival) {
            arrival.answered(status.code() as i32);
        }
        // A stream of operations counts its operations itself.
        let call = (caller.is_ok() && head.uri.path() != PIPELINE).then(|| self.place.begin());
        async move {
            let answer = match (caller, &limited) {
                (Err(status), _) => {
                    let mut answer = status.into_http();
                    if let Some(cause) = not_grpc {
                        cause.set_http_status(&mut answer);
                    }
                    answer
                }
                (Ok(caller), Some(call)) => {
                    let from_peer = self.place.is_peer();
                    let body = Received::new(body, call.clone(), self.bodies.clone(), from_peer);
                    match self.directly(&mut head, body, &caller, arrival.as_deref()).await {
                        Ok(answer) => answer,
                        Err(body) => {
                            self.route(head, body, caller, arrival.as_ref(), Some(call)).await
                        }
                    }
                }
                (Ok(caller), None) => self.route(head, Body::new(body), caller, None, None).await,
            };
            let answer = answer.map(|body| Sent::new(body, limited, self.bodies.clone()));
            Ok(answer.map(|body| Counted { body, _call: call, _arrival: arrival }))
        }
    }

    /// Answers a call without the routes, or gives its body back for them.
    async fn directly(
        &self,
        head: &mut Parts,
        mut body: Received,
        caller: &Arc<Caller>,
        arrival: Option<&Arrival>,
    ) -> Result<Response<Answer>, Body> {
        // The routes give a connection its place, and refuse what is compressed.
        let is_usual = self.place.is_client() && !head.headers.contains_key("grpc-encoding");
        let service = self.served.direct.as_ref().filter(|_| is_usual);
        let Some((service, begin)) = service.zip(direct::of_path(head.uri.path())) else {
            return Err(Body::new(body));
        };
        let metadata = MetadataMap::from_headers(std::mem::take(&mut head.headers));
        let origin = Origin { metadata: &metadata, caller: Some(caller), arrival };
        if let Some(answering) = body.whole(|it| begin(service.calls(), origin, it)).await {
            drop(body);
            return Ok(answering.await.map_or_else(Status::into_http, of_message));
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
        limited: Option<&'a Call>,
    ) -> BoxFuture<'a, Response<Answer>> {
        // Where the interceptor of each service finds it.
        if self.door.gives_place(head.uri.path(), &caller) {
            head.extensions.insert(self.place.clone());
        }
        head.extensions.insert(caller);
        head.extensions.insert(self.connection.clone());
        if let Some(arrival) = arrival {
            head.extensions.insert(arrival.clone());
        }
        let peers = self.served.peers.as_ref().filter(|_| is_peer_call(&head));
        let routes = peers.unwrap_or(&self.served.routes);
        // Routes are always ready.
        let answer = routes.clone().call(Request::from_parts(head, body));
        Box::pin(async move {
            let Ok(mut answer) = answer.await;
            if let Some(arrival) = arrival {
                let call = limited.filter(|_| !arrival.is_handled());
                if let Some(status) = call.and_then(|call| call.unreadable(answer.headers())) {
                    answer = status.into_http();
                }
                arrival.answered(status(answer.headers()));
            }
            answer.map(Answer::Stream)
        })
    }
}

fn of_message(answer: tonic::Response<Bytes>) -> Response<Answer> {
    let (metadata, message, _) = answer.into_parts();
    let mut answer = Response::new(Answer::Message(message));
    *answer.headers_mut() = metadata.into_headers();
    answer.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    answer
}

/// The status of an answer without a message; UNKNOWN if there is none.
fn status(headers: &HeaderMap) -> i32 {
    let status = headers.get("grpc-status").and_then(|status| status.to_str().ok());
    status.and_then(|status| status.parse().ok()).unwrap_or(Code::Unknown as i32)
}

/// What is left to send of an answer.
#[derive(Default)]
enum Answer {
    /// Whatever this has.
    Stream(Body),
    /// This message, and the status OK.
    Message(Bytes),
    /// That status.
    Status,
    #[default]
    Nothing,
}

impl HttpBody for Answer {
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
pub(crate) struct Counted {
    body: Sent<Answer>,
    _call: Option<InFlight>,
    /// With what a drain waits for.
    _arrival: Option<Arc<Arrival>>,
}

impl HttpBody for Counted {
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
