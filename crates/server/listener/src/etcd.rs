//! Dispatches the requests of an etcd listener: gRPC, the JSON gateway and the health pages.

mod pages;
mod reader;
mod routes;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use hyper::body::Incoming;
use hyper::http::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::http::{self, Request, Response, StatusCode};
use quorate_auth::{Access, AccessRule, Caller};
use quorate_etcd::status::{REQUIRE_LEADER, conclude, translate};
use quorate_etcd::{CountedCall, Messages, Reply, StreamOrigin, is_long_lived, is_streaming, json};
use quorate_gateway::http_status;
use quorate_gateway::json::run;
use quorate_proto::method::Method;
use quorate_service::direct::PREFIX_BYTES;
use quorate_service::middleware::{RequestOrigin, RequestTracker};
use tokio::sync::Semaphore;
use tonic::body::Body;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap, MetadataValue};
use tonic::{Code, Status};

use crate::acceptor::{ConnectionAcceptor, screen_caller, user_of};
use crate::bodies::{BodyBudget, RequestBody, RequestInfo, ResponseBody, gunzip};
use crate::dispatch::{Dispatcher, Payload, TrackedBody, unary_response};
use crate::health;
use crate::limiter::streams::{HEALTH_WATCH, StreamKind, is_stream};
use crate::limiter::{CallerKind, ConnectionSlot, RequestGuard};
use crate::protocol::NotGrpc;
use crate::stream_body::StreamBody;
use reader::MessageReader;
pub use routes::EtcdRoutes;

const ENCODING: &str = "grpc-encoding";

/// Some clients of the gateway parse each HTTP chunk of a stream on its own, so a response is
/// divided only beyond this size.
const CHUNK_BYTES_MAX: usize = 8 << 20;

/// Dispatches the requests of one connection.
pub(crate) struct EtcdDispatcher {
    routes: EtcdRoutes,
    slot: Arc<ConnectionSlot>,
    caller: Arc<Caller>,
    bodies: Arc<BodyBudget>,
    /// Limits the short requests that are being served. HTTP/2 cannot tell them from streams.
    turns: Semaphore,
    health: Arc<Dispatcher>,
}

/// A request for a method, from an admitted caller.
struct Call<'a> {
    method: Method,
    is_grpc: bool,
    metadata: MetadataMap,
    caller: Arc<Caller>,
    limits: &'a mut RequestInfo,
    counted: &'a mut CountedCall,
    messages: MessageReader<RequestBody>,
}

impl EtcdDispatcher {
    pub(crate) fn new(
        routes: EtcdRoutes,
        slot: Arc<ConnectionSlot>,
        acceptor: Arc<ConnectionAcceptor>,
        caller: Arc<Caller>,
        bodies: Arc<BodyBudget>,
    ) -> Self {
        let renewal = routes.config.etcd_renew_tokens.then_some(routes.config.login_ttl);
        let turns = Semaphore::new(routes.config.max_calls_per_connection as usize);
        let renewing = Arc::new(Caller { renewal, ..Caller::clone(&caller) });
        let health = Dispatcher::new(
            routes.health_routes.clone(),
            slot.clone(),
            acceptor,
            caller,
            bodies.clone(),
            routes.streams_max(),
        );
        Self { routes, slot, caller: renewing, bodies, turns, health: Arc::new(health) }
    }

    /// Handles one request.
    pub(crate) async fn dispatch(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<TrackedBody>, Infallible> {
        let (head, body) = request.into_parts();
        let (path, is_grpc) = (head.uri.path(), NotGrpc::of(&head).is_none());
        let method = if is_grpc { quorate_etcd::method_at(path) } else { json::method_at(path) };
        let is_long = method.map_or(path == HEALTH_WATCH, |it| stays_open(it, is_grpc));
        let others = if is_long { self.slot.calls() } else { self.slot.short_calls() };
        let extra = self.routes.admit_stream(others + 1);
        if extra.is_ok() && path.starts_with("/grpc.health.v1.Health/") {
            let request = Request::from_parts(head, body);
            let Ok(response) = Box::pin(self.health.clone().dispatch(request)).await;
            return Ok(response.map(|body| TrackedBody { _extra: extra.ok().flatten(), ..body }));
        }
        let mut call = self.slot.begin();
        let origin = head.headers.get(header::ORIGIN).cloned();
        // Any web page can send a request to a loopback address, and the gateway ignores its type.
        let is_refused =
            origin.as_ref().is_some_and(|it| !self.routes.config.etcd_origins.allow(it.as_bytes()));
        let (mut limits, mut tracker) = (None, None);
        let result = if let Err(refusal) = &extra {
            Err(refusal.clone())
        } else if is_refused {
            Err(Status::permission_denied("the page's origin is not listed in --etcd-origins"))
        } else if let Some(page) = health::page(&self.routes.health, &head) {
            Ok(page.map(Payload::Plain))
        } else if !is_grpc && head.method != http::Method::POST {
            let (api, version) = (&self.routes.api, self.routes.config.etcd_version);
            Ok(Box::pin(pages::serve(api, version, &self.caller, &head)).await)
        } else {
            limits = method.map(|method| RequestInfo::of_method(&head.headers, method, is_grpc));
            let requires_leader = head.headers.get(REQUIRE_LEADER).is_some_and(|it| it == "true");
            let served = self.serve(
                head,
                body,
                method.zip(limits.as_mut()),
                is_grpc,
                &mut call,
                &mut tracker,
            );
            served.await.map_err(|status| match method {
                Some(method) => conclude(status, method, requires_leader),
                None => status,
            })
        };
        let mut response = result.unwrap_or_else(|status| failure(translate(status), is_grpc));
        if let Some(origin) = origin.filter(|_| !is_refused) {
            response.headers_mut().insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            response.headers_mut().insert(header::VARY, HeaderValue::from_name(header::ORIGIN));
        }
        let response = response.map(|body| ResponseBody::new(body, limits, self.bodies.clone()));
        let _extra = extra.ok().flatten();
        Ok(response.map(|body| TrackedBody {
            body,
            _call: Some(call),
            _tracker: tracker,
            _extra,
            _stream: None,
        }))
    }

    /// Serves a request for a method. `tracker` counts it if no handler does.
    async fn serve(
        &self,
        head: Parts,
        body: Incoming,
        known: Option<(Method, &mut RequestInfo)>,
        is_grpc: bool,
        guard: &mut RequestGuard,
        tracker: &mut Option<Arc<RequestTracker>>,
    ) -> Result<Response<Payload>, Status> {
        let method = known.as_ref().map(|it| it.0);
        if let Some(method) = method.filter(|_| self.routes.is_starting()) {
            Box::pin(self.routes.delay_for_start(method, &head.headers)).await;
        }
        let track = || RequestTracker::of_method(method, self.slot.metrics());
        let admitted = known.ok_or_else(|| unimplemented(head.uri.path()));
        let stream = method.is_some_and(|it| stays_open(it, is_grpc)).then_some(guard);
        let admitted = admitted.and_then(|known| Ok((self.admit(known.0, &head, stream)?, known)));
        let (caller, (method, limits)) = admitted.inspect_err(|status| {
            track().answered(status.code() as i32);
            method.iter().for_each(|method| self.routes.api.count(*method).end(status.code()));
        })?;
        let mut counted = self.routes.api.count(method);
        limits.user = user_of(&self.routes.cell, &caller);
        let body = RequestBody::new(body, limits.clone(), self.bodies.clone(), false);
        let mut messages = MessageReader::new(body, method, is_grpc);
        if head.headers.get(ENCODING).is_some_and(|it| it == "gzip") {
            messages.decompress = Some(gunzip);
        }
        let metadata = MetadataMap::from_headers(head.headers);
        let call =
            Call { method, is_grpc, metadata, caller, limits, counted: &mut counted, messages };
        let result = if is_streaming(method) {
            Box::pin(self.stream(call)).await
        } else {
            let tracker = tracker.insert(track());
            self.unary(call, tracker).await.inspect_err(|it| tracker.answered(it.code() as i32))
        };
        counted.end(result.as_ref().map_or_else(Status::code, |_| Code::Ok));
        result
    }

    /// Checks the caller before the body is read, and gives its connection a slot.
    fn admit(
        &self,
        method: Method,
        head: &Parts,
        stream: Option<&mut RequestGuard>,
    ) -> Result<Arc<Caller>, Status> {
        if head.headers.get(ENCODING).is_some_and(|it| it != "identity" && it != "gzip") {
            let mut status = Status::unimplemented("the only supported compression is gzip");
            status
                .metadata_mut()
                .insert("grpc-accept-encoding", MetadataValue::from_static("gzip"));
            return Err(status);
        }
        let conditions = [header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE];
        if let Some(name) = conditions.iter().find(|it| head.headers.contains_key(*it)) {
            let message = format!("the header {name} is not supported; use a txn with a compare");
            return Err(Status::invalid_argument(message));
        }
        let given = head.headers.get("token").or_else(|| head.headers.get(header::AUTHORIZATION));
        let caller = given.map_or_else(
            || self.caller.clone(),
            |given| {
                let given = given.to_str().unwrap_or_default();
                let bearer = given.split_once(' ').filter(|it| it.0.eq_ignore_ascii_case("bearer"));
                let token = Some(bearer.map_or(given, |it| it.1).trim().to_owned());
                Arc::new(Caller { token, ..Caller::clone(&self.caller) })
            },
        );
        let (cell, rule) = (&self.routes.cell, AccessRule::of(method));
        let caller = screen_caller(cell, rule, head, caller)?;
        // `admit_stream` has applied the limit of the connection.
        if let Some(Err(failure)) = stream.map(|it| it.count_as_stream(StreamKind::Wait)) {
            // The Go client resumes a watch only after UNAVAILABLE.
            let code = if method == Method::EtcdWatch {
                Code::Unavailable
            } else {
                Code::ResourceExhausted
            };
            let message = format!("etcdserver: too many requests; {}", failure.message);
            return Err(Status::new(code, message));
        }
        // Anyone can attempt a login, and must not be able to occupy all slots that way.
        if self.slot.is_pending()
            && (rule.access != Access::Password || !cell.authorizer.is_unauthenticated(&caller))
        {
            self.slot.admit(CallerKind::Client, &tonic::Request::new(()))?;
        }
        Ok(caller)
    }

    async fn unary(
        &self,
        call: Call<'_>,
        tracker: &RequestTracker,
    ) -> Result<Response<Payload>, Status> {
        let Call { method, is_grpc, metadata, caller, limits, counted, mut messages } = call;
        // An unread body would fill the window of the connection. It stays charged while it waits.
        messages.receive().await?;
        let api = &self.routes.api;
        if metadata.get(REQUIRE_LEADER).is_some_and(|it| it == "true") {
            Box::pin(api.require_leader()).await?;
        }
        let response = if is_long_lived(method) {
            let origin = StreamOrigin::new(metadata, caller, self.slot.leaving().clone(), is_grpc);
            let message = messages.only().await?;
            counted.received(message.len());
            let served = api.long_lived(method, origin, tracker, message);
            tonic::Response::new(Box::pin(served).await?)
        } else {
            let _turn = self.turns.acquire().await;
            let origin = RequestOrigin {
                metadata: &metadata,
                caller: Some(&caller),
                tracker: Some(tracker),
            };
            let message = messages.only().await?;
            counted.received(message.len());
            api.unary(method, origin, message).await?
        };
        if method == Method::EtcdAuthenticate {
            // The connection now has a user, so it must not time out under further logins.
            self.slot.admit(CallerKind::Client, &tonic::Request::new(()))?;
        }
        let (metadata, reply, extensions) = response.into_parts();
        if let Reply::Whole(message) = &reply {
            counted.sent(message.len());
        }
        let mut response = match reply {
            Reply::Whole(message) if is_grpc => {
                let response = tonic::Response::from_parts(metadata, message, extensions);
                return Ok(unary_response(response));
            }
            Reply::Whole(message) => {
                let text = Box::pin(to_json(method, message)).await?;
                limits.check_fits(&self.bodies, text.len())?;
                pages::json(StatusCode::OK, text)
            }
            Reply::InFrames { frames, .. } => {
                limits.prepay();
                Box::pin(streamed(method, is_grpc, counted.sending(frames), 0)).await?
            }
        };
        response.headers_mut().extend(metadata.into_headers());
        Ok(response)
    }

    async fn stream(&self, call: Call<'_>) -> Result<Response<Payload>, Status> {
        let Call { method, is_grpc, metadata, caller, counted, messages, .. } = call;
        let requires_leader = metadata.get(REQUIRE_LEADER).is_some_and(|it| it == "true");
        if requires_leader {
            self.routes.api.require_leader().await?;
        }
        let origin = StreamOrigin::new(metadata, caller, self.slot.leaving().clone(), is_grpc);
        let responses = self.routes.api.stream(method, origin, counted.receiving(messages.all()));
        let responses = responses.map_err(move |it| conclude(it, method, requires_leader));
        streamed(method, is_grpc, counted.sending(responses.boxed()), CHUNK_BYTES_MAX).await
    }
}

/// Returns whether a request counts as a stream. Clients of the gateway send one renewal at a time.
fn stays_open(method: Method, is_grpc: bool) -> bool {
    is_stream(method) && (is_grpc || method != Method::EtcdLeaseKeepAlive)
}

/// Returns a response whose body is produced as it is sent. See [`json_chunks`] for `bytes_max`.
async fn streamed(
    method: Method,
    is_grpc: bool,
    frames: Messages,
    bytes_max: usize,
) -> Result<Response<Payload>, Status> {
    let (body, kind) = if is_grpc {
        (Body::new(StreamBody::grpc(frames)), GRPC_CONTENT_TYPE)
    } else {
        let mut chunks = json_chunks(method, frames, bytes_max)?;
        // An error before the first chunk becomes the HTTP status.
        let first = chunks.try_next().await?;
        (Body::new(StreamBody::json(stream::iter(first.map(Ok)).chain(chunks))), pages::JSON)
    };
    let mut response = Response::new(Payload::Stream(body));
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    Ok(response)
}

/// Converts a response that has gRPC's prefix.
async fn to_json(method: Method, message: Bytes) -> Result<Bytes, Status> {
    run(message.len(), move || json::encode_response(method, message.slice(PREFIX_BYTES..))).await
}

/// Converts the frames of responses. A chunk ends with a response, or once it exceeds `bytes_max`.
fn json_chunks(method: Method, frames: Messages, bytes_max: usize) -> Result<Messages, Status> {
    let next = move |(mut frames, mut converter): (Messages, json::Converter)| async move {
        let mut text = Vec::new();
        while let Some(frame) = frames.try_next().await? {
            let bytes = frame.len();
            let convert = move || converter.push(&frame, &mut text).map(|()| (converter, text));
            (converter, text) = run(bytes, convert).await?;
            if converter.is_idle() || text.len() > bytes_max {
                return Ok(Some((Bytes::from(text), (frames, converter))));
            }
        }
        Ok(None)
    };
    Ok(stream::try_unfold((frames, json::converter(method)?), next).boxed())
}

fn unimplemented(path: &str) -> Status {
    let path: String = path.chars().take(128).collect();
    if path.starts_with("/quorate.") {
        let message = format!("this port serves etcd's API; send {path} to the port of --listen");
        return Status::unimplemented(message);
    }
    let advice = match path.to_lowercase().contains("member") {
        true => "change members with `kvctl node`",
        false => "docs/etcd.md lists the methods",
    };
    Status::unimplemented(format!("Quorate does not serve {path} of etcd's API; {advice}"))
}

fn failure(status: Status, is_grpc: bool) -> Response<Payload> {
    if is_grpc {
        return status.into_http();
    }
    let code = StatusCode::from_u16(http_status(status.code())).unwrap_or_default();
    pages::json(code, json::encode_error(&status))
}
