//! Memory and time limits for request and response bodies.
//!
//! All listeners share one [`BodyBudget`]. A request is charged while it is being received, and a
//! response until HTTP/2 has taken it. A body that does not fit is rejected as `OVERLOADED`. Bodies
//! above [`quorate_raft::SMALL_BYTES`] may use only three quarters of the budget, so that stalled
//! large bodies cannot starve small ones. A request is classified by its length prefix, not by the
//! bytes received so far. Each user has a share of the budget.
//!
//! Rejecting a streamed message would fail the whole stream, so the stream waits for the
//! *overdraft* instead: a permit that lets one message at a time exceed the budget. Pipeline
//! responses are admitted before they reach this module.
//!
//! A unary request cannot wait like that: its unread bytes would fill the window of its connection,
//! which the requests that hold the budget may need to finish. A large one is instead read on if
//! its rest fits in the *allowance* for the unread bytes of waiting streams.
//!
//! Requests and responses are subject to [`BodyTimeouts`]. A timed-out response is reset by
//! dropping its task, which makes HTTP/2 discard its queued bytes.
//!
//! The responses of watches have a budget and rules of their own; see [`watches`].
//!
//! The `quorate.raft` services are exempt, because the transport has its own queues,
//! acknowledgements and timeouts.
//!
//! Every gRPC request passes through [`framing`], which bounds what decoding it takes.

mod drained;
mod elements;
mod framing;
mod gzip;
mod peer;
mod request;
mod response;
mod schema;
mod timer;
mod watches;

use std::sync::Arc;
use std::time::Duration;

use hyper::http::request::Parts;
use hyper::http::{HeaderMap, HeaderValue};
use quorate_admission::{Budget, User};
use quorate_proto::method::Method;
use quorate_proto::v1::{Failure, Reason};
use quorate_router::context::RequestContext as CallContext;
use quorate_router::metrics::ShedReason;
use quorate_router::outcome::OutcomeScope;
use quorate_service::middleware::{oversized, undecodable};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

pub(crate) use self::drained::DrainOnDrop;
pub(crate) use self::gzip::gunzip;
pub(crate) use self::peer::PeerBody;
pub(crate) use self::request::RequestBody;
use self::response::TAIL_BYTES;
pub(crate) use self::response::{ResponseBody, with_response_timeout};
use self::watches::WatchBudget;
use crate::history::WATCH;
use crate::metrics::ListenerMetrics;
use crate::protocol::REQUEST_ID;

/// The most that a waiting stream leaves unread in its flow-control window. Waiters are limited so
/// that these bytes together stay within the size of the budget.
const STREAM_WINDOW: u64 = 1 << 20;

/// Timeouts for stalled bodies.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyTimeouts {
    /// From a request's headers to its end, or from the first to the last byte of a streamed
    /// message.
    pub(crate) request: Duration,
    /// Between two chunks of a response.
    pub(crate) response: Duration,
    /// For a whole response of a watch, but only while their budget is scarce.
    pub(crate) watch: Duration,
}

impl BodyTimeouts {
    pub(crate) const DEFAULT: Self = Self {
        request: Duration::from_secs(10),
        response: Duration::from_secs(30),
        watch: Duration::from_secs(2),
    };
}

/// A node-wide limit on the bytes of buffered request and response bodies.
pub struct BodyBudget {
    /// The bytes. Handlers charge the responses that they buffer themselves here too.
    pub bytes: Budget,
    /// The bytes beyond the budget: for the windows of streams that wait for the overdraft, and for
    /// the rest of large unary requests.
    allowance: Budget,
    /// The single permit to exceed the budget with a streamed message.
    overdraft: Budget,
    watches: Arc<WatchBudget>,
    timeouts: BodyTimeouts,
    pub(crate) metrics: Arc<ListenerMetrics>,
}

impl BodyBudget {
    /// Creates a budget of `limit` bytes, and one of `watch_limit` for the responses of watches.
    #[must_use]
    pub fn new(limit: u64, watch_limit: u64, metrics: &Arc<ListenerMetrics>) -> Self {
        Self::with(limit, watch_limit, BodyTimeouts::DEFAULT, metrics)
    }

    /// Creates a budget with custom timeouts.
    pub(crate) fn with(
        limit: u64,
        watch_limit: u64,
        timeouts: BodyTimeouts,
        metrics: &Arc<ListenerMetrics>,
    ) -> Self {
        Self {
            bytes: Budget::new(limit).with_gauge(metrics.body_bytes.clone()),
            allowance: Budget::new(limit),
            overdraft: Budget::new(1),
            watches: Arc::new(WatchBudget::new(watch_limit)),
            timeouts,
            metrics: metrics.clone(),
        }
    }

    #[cfg(test)]
    pub(crate) fn used(&self) -> u64 {
        self.bytes.used()
    }

    /// Returns the number of streams waiting for the overdraft.
    #[cfg(test)]
    pub(crate) fn waiting(&self) -> u64 {
        self.allowance.used() / STREAM_WINDOW
    }

    /// Returns the HTTP/2 connection window: the bytes that a client may send before any are read.
    pub(crate) fn connection_window(&self) -> u32 {
        let window = (self.bytes.limit() / 4).clamp(1 << 20, 8 << 20);
        u32::try_from(window).unwrap_or(u32::MAX)
    }

    /// Counts a rejection and returns its error message.
    fn refuse(&self, what: &str) -> String {
        self.metrics.service.shed.record(ShedReason::Bodies);
        format!(
            "cannot buffer {what}: too many bytes of unfinished requests and unread responses; \
             the limit is {} bytes, a share of --memory, and three quarters of that for one \
             user; retry later",
            self.bytes.limit()
        )
    }
}

/// The API of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Api {
    Grpc,
    Http,
    /// etcd's, as gRPC or JSON.
    Etcd,
}

/// The properties of a request that are needed to limit or reject it.
#[derive(Clone)]
pub(crate) struct RequestProfile {
    pub(crate) api: Api,
    pub(crate) method: Option<Method>,
    /// Whether it is for a `quorate.raft` service.
    pub(crate) is_peer_service: bool,
    /// Set once the caller is known.
    pub(crate) user: User,
    request_id: Option<HeaderValue>,
    /// Whether the client streams messages, and so may be idle between them.
    pub(crate) streams: bool,
    /// Whether responses were already admitted by the budget, as a Pipeline's are.
    prepaid: bool,
    is_watch: bool,
    /// Whether the body consists of gRPC messages.
    pub(crate) is_framed: bool,
    /// Whether a stream may also be idle before its first message.
    starts_idle: bool,
    scope: OutcomeScope,
}

impl RequestProfile {
    /// Classifies a request of the gRPC API.
    pub(crate) fn of_grpc(request: &Parts) -> Self {
        let path = request.uri.path();
        let is_peer_service = path.starts_with("/quorate.raft.");
        let name = path.rsplit('/').next().unwrap_or_default();
        let method = if is_peer_service { None } else { Method::named(name) };
        Self {
            api: Api::Grpc,
            method,
            is_peer_service,
            user: None,
            request_id: request.headers.get(&REQUEST_ID).cloned(),
            streams: matches!(name, "Pipeline" | "ServerReflectionInfo"),
            prepaid: method == Some(Method::Pipeline),
            is_watch: path == WATCH,
            is_framed: true,
            starts_idle: false,
            scope: method.map_or(OutcomeScope::Read, OutcomeScope::of_method),
        }
    }

    /// Classifies a request of the etcd or HTTP API. A JSON response cannot report a rejection in
    /// its trailers, so it must first pass [`Self::check_fits`].
    pub(crate) fn of_method(api: Api, headers: &HeaderMap, method: Method, is_grpc: bool) -> Self {
        let streams = quorate_etcd::is_streaming(method);
        Self {
            api,
            method: Some(method),
            is_peer_service: false,
            user: None,
            request_id: headers.get(&REQUEST_ID).cloned(),
            streams,
            prepaid: !is_grpc,
            is_watch: matches!(method, Method::EtcdWatch | Method::Watch | Method::EtcdObserve),
            is_framed: is_grpc,
            starts_idle: streams,
            scope: OutcomeScope::of_method(method),
        }
    }

    /// Notes that the frames of the response wait for room in the budget themselves.
    pub(crate) fn prepay(&mut self) {
        self.prepaid = true;
    }

    /// Checks that the budget has room for a response.
    pub(crate) fn check_fits(&self, budget: &BodyBudget, bytes: usize) -> Result<(), Status> {
        if bytes <= TAIL_BYTES || budget.bytes.try_take(self.user, bytes as u64).is_some() {
            return Ok(());
        }
        Err(self.response_dropped(budget.refuse("this response")))
    }

    pub(crate) fn status(&self, failure: &Failure) -> Status {
        let mut headers = HeaderMap::new();
        if let Some(id) = &self.request_id {
            headers.insert(&REQUEST_ID, id.clone());
        }
        CallContext::of(&MetadataMap::from_headers(headers)).status(failure)
    }

    /// Returns the status for a request that was not fully received and therefore had no effect.
    pub(crate) fn refusal(&self, failure: Failure) -> Status {
        self.status(&self.scope.report(failure))
    }

    /// Like [`Self::refusal`], for a request that can be sent again later.
    fn rejection(&self, message: String) -> Status {
        self.refusal(Failure::of(Reason::Overloaded, message))
    }

    /// Translates tonic's decoding error in the response `headers`, if there is one. Call this only
    /// if no handler ran: `INTERNAL` and `OUT_OF_RANGE` can then only come from tonic.
    pub(crate) fn unreadable(&self, headers: &HeaderMap) -> Option<Status> {
        let status = Status::from_header_map(headers)?;
        let failure = match status.code() {
            Code::Internal => undecodable(&status),
            Code::OutOfRange => oversized(&status),
            _ => return None,
        };
        Some(self.refusal(failure))
    }

    /// Returns the status for a response that cannot be sent. A write may have been applied.
    fn response_dropped(&self, message: String) -> Status {
        let reason = match self.scope {
            OutcomeScope::Read | OutcomeScope::Repeatable => Reason::Overloaded,
            OutcomeScope::Write | OutcomeScope::Attempt => Reason::OutcomeUnknown,
        };
        self.status(&self.scope.report(Failure::of(reason, message)))
    }
}
