//! Dispatches the requests of an etcd listener: gRPC, the JSON gateway and the health pages.

mod pages;
mod reader;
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
use quorate_config::Config;
use quorate_etcd::status::{REQUIRE_LEADER, conclude, http_status, translate};
use quorate_etcd::{EtcdApi, Messages, Reply, StreamOrigin, is_streaming, json};
use quorate_proto::method::Method;
use quorate_router::node_context::NodeContextCell;
use quorate_service::direct::PREFIX_BYTES;
use quorate_service::middleware::{RequestOrigin, RequestTracker};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};

use crate::acceptor::{screen_caller, user_of};
use crate::bodies::{BodyBudget, RequestBody, RequestInfo, ResponseBody};
use crate::dispatch::{Payload, TrackedBody, unary_response};
use crate::limiter::{CallerKind, ConnectionSlot};
use crate::protocol::NotGrpc;
use crate::stream_body::StreamBody;
use reader::MessageReader;

/// A larger message is converted to JSON on a blocking thread.
const INLINE_JSON_BYTES_MAX: usize = 64 << 10;

/// Some clients of the gateway parse each HTTP chunk of a stream on its own, so a response is
/// divided only beyond this size.
const CHUNK_BYTES_MAX: usize = 8 << 20;

/// What an etcd listener serves.
#[derive(Clone)]
pub struct EtcdRoutes {
    /// The API of its keyspace.
    pub api: EtcdApi,
    /// The node, which authorizes its requests.
    pub cell: NodeContextCell,
    /// The node's settings.
    pub config: Arc<Config>,
}

/// Dispatches the requests of one connection.
pub(crate) struct EtcdDispatcher {
    routes: EtcdRoutes,
    slot: Arc<ConnectionSlot>,
    caller: Arc<Caller>,
    bodies: Arc<BodyBudget>,
}

/// A request for a method, from an admitted caller.
struct Call<'a> {
    method: Method,
    is_grpc: bool,
    metadata: MetadataMap,
    caller: Arc<Caller>,
    limits: &'a mut RequestInfo,
    messages: MessageReader<RequestBody>,
}

impl EtcdDispatcher {
    pub(crate) fn new(
        routes: EtcdRoutes,
        slot: Arc<ConnectionSlot>,
        caller: Arc<Caller>,
        bodies: Arc<BodyBudget>,
    ) -> Self {
        Self { routes, slot, caller, bodies }
    }

    /// Handles one request.
    pub(crate) async fn dispatch(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<TrackedBody>, Infallible> {
        let ((head, body), call) = (request.into_parts(), self.slot.begin());
        let is_grpc = NotGrpc::of(&head).is_none();
        let origin = head.headers.get(header::ORIGIN).cloned();
        // Any web page can send a request to a loopback address, and the gateway ignores its type.
        let is_refused =
            origin.as_ref().is_some_and(|it| !self.routes.config.etcd_origins.allow(it.as_bytes()));
        let (mut limits, mut tracker) = (None, None);
        let result = if is_refused {
            Err(Status::permission_denied("the page's origin is not listed in --etcd-origins"))
        } else if !is_grpc && head.method != http::Method::POST {
            Ok(Box::pin(pages::serve(&self.routes.api, self.routes.config.etcd_version, &head))
                .await)
        } else {
            let path = head.uri.path();
            let method =
                if is_grpc { quorate_etcd::method_at(path) } else { json::method_at(path) };
            limits = method.map(|method| RequestInfo::of_etcd(&head.headers, method, is_grpc));
            let requires_leader = head.headers.get(REQUIRE_LEADER).is_some_and(|it| it == "true");
            let served = self.serve(head, body, method.zip(limits.as_mut()), is_grpc, &mut tracker);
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
        Ok(response.map(|body| TrackedBody { body, _call: Some(call), _tracker: tracker }))
    }

    /// Serves a request for a method. `tracker` counts it if no handler does.
    async fn serve(
        &self,
        head: Parts,
        body: Incoming,
        known: Option<(Method, &mut RequestInfo)>,
        is_grpc: bool,
        tracker: &mut Option<Arc<RequestTracker>>,
    ) -> Result<Response<Payload>, Status> {
        let method = known.as_ref().map(|it| it.0);
        let track = || RequestTracker::of_method(method, self.slot.metrics());
        let admitted = known.ok_or_else(|| unimplemented(head.uri.path()));
        let admitted = admitted.and_then(|known| Ok((self.admit(known.0, &head)?, known)));
        let (caller, (method, limits)) =
            admitted.inspect_err(|status| track().answered(status.code() as i32))?;
        limits.user = user_of(&self.routes.cell, &caller);
        let body = RequestBody::new(body, limits.clone(), self.bodies.clone(), false);
        let messages = MessageReader::new(body, method, is_grpc);
        let metadata = MetadataMap::from_headers(head.headers);
        let call = Call { method, is_grpc, metadata, caller, limits, messages };
        if is_streaming(method) {
            return Box::pin(self.stream(call)).await;
        }
        let tracker = tracker.insert(track());
        self.unary(call, tracker).await.inspect_err(|it| tracker.answered(it.code() as i32))
    }

    /// Checks the caller before the body is read, and gives its connection a slot.
    fn admit(&self, method: Method, head: &Parts) -> Result<Arc<Caller>, Status> {
        if head.headers.get("grpc-encoding").is_some_and(|it| it != "identity") {
            return Err(Status::unimplemented("compressed requests are not supported"));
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
        let Call { method, is_grpc, metadata, caller, limits, messages } = call;
        let origin =
            RequestOrigin { metadata: &metadata, caller: Some(&caller), tracker: Some(tracker) };
        let response = self.routes.api.unary(method, origin, messages.only().await?).await?;
        let (metadata, reply, extensions) = response.into_parts();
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
                Box::pin(streamed(method, is_grpc, frames, 0)).await?
            }
        };
        response.headers_mut().extend(metadata.into_headers());
        Ok(response)
    }

    async fn stream(&self, call: Call<'_>) -> Result<Response<Payload>, Status> {
        let Call { method, is_grpc, metadata, caller, messages, .. } = call;
        let requires_leader = metadata.get(REQUIRE_LEADER).is_some_and(|it| it == "true");
        let origin = StreamOrigin { metadata, caller, closing: self.slot.leaving().clone() };
        let responses = self.routes.api.stream(method, origin, messages.all());
        let responses = responses.map_err(move |it| conclude(it, method, requires_leader));
        streamed(method, is_grpc, responses.boxed(), CHUNK_BYTES_MAX).await
    }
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
    let is_small = message.len() <= INLINE_JSON_BYTES_MAX;
    run(is_small, move || json::encode_response(method, message.slice(PREFIX_BYTES..))).await
}

/// Converts the frames of responses. A chunk ends with a response, or once it exceeds `bytes_max`.
fn json_chunks(method: Method, frames: Messages, bytes_max: usize) -> Result<Messages, Status> {
    let next = move |(mut frames, mut converter): (Messages, json::Converter)| async move {
        let mut text = Vec::new();
        while let Some(frame) = frames.try_next().await? {
            let is_small = frame.len() <= INLINE_JSON_BYTES_MAX;
            let convert = move || converter.push(&frame, &mut text).map(|()| (converter, text));
            (converter, text) = run(is_small, convert).await?;
            if converter.is_idle() || text.len() > bytes_max {
                return Ok(Some((Bytes::from(text), (frames, converter))));
            }
        }
        Ok(None)
    };
    Ok(stream::try_unfold((frames, json::converter(method)?), next).boxed())
}

/// Runs a conversion, on a blocking thread unless it is small.
async fn run<T: Send + 'static>(
    is_small: bool,
    convert: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    if is_small {
        return convert();
    }
    let converted = tokio::task::spawn_blocking(convert).await;
    // The response may be that of an applied write.
    converted.map_err(|_| Status::unknown("etcdserver: server stopped"))?
}

fn unimplemented(path: &str) -> Status {
    let path: String = path.chars().take(128).collect();
    Status::unimplemented(match path.starts_with("/quorate.") {
        true => format!("this port serves etcd's API; send {path} to the port of --listen"),
        false => format!(
            "Quorate does not serve {path} of etcd's API; kvctl manages members, users and \
             backups, and nothing needs defragmenting (docs/etcd.md)"
        ),
    })
}

fn failure(status: Status, is_grpc: bool) -> Response<Payload> {
    if is_grpc {
        return status.into_http();
    }
    let code = StatusCode::from_u16(http_status(status.code())).unwrap_or_default();
    pages::json(code, json::encode_error(&status))
}
