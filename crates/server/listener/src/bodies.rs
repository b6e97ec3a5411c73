//! The bodies of requests and answers: how many bytes of them a node holds, and for how long.
//!
//! All listeners of a node share one [`Budget`]. A request counts while it is received, an answer
//! until the transport has taken it. What does not fit is refused as OVERLOADED. Bodies of more
//! than [`quorate_raft::SMALL_BYTES`] may use three quarters of the budget, so that small requests
//! and answers still have room beside large ones that stand still. A request is as large as its
//! message says in its first bytes: many beginnings of large ones are no small requests.
//!
//! A stream would lose more than what does not fit, so it waits instead: the next message of a
//! client until it is its turn to go beyond the budget, which one has at a time. The answers of a
//! Pipeline had room before they came here.
//!
//! A request must be complete within [`Patience::request`]; the messages of a stream of requests
//! each, from their first byte. An answer of which nothing was taken for [`Patience::answer`] is
//! reset: its task is dropped, and HTTP/2 then drops the bytes that it has queued for it.
//!
//! Connections of nodes are exempt where they carry Raft: the transport has queues, acknowledgments
//! and limits of silence of its own.

mod drained;
mod request;
mod response;
mod timer;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hyper::http::{HeaderMap, HeaderValue, Request};
use quorate_proto::v1::{Failure, Reason};
use quorate_raft::room_for;
use quorate_service::context::{Context as CallContext, REQUEST_ID};
use quorate_service::metrics::Method;
use quorate_service::outcome::{Subject, oversized};
use quorate_service::shared::AnswerBudget;
use tokio::sync::Semaphore;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

pub(crate) use self::request::RequestBody;
pub(crate) use self::response::{ResponseBody, with_response_timeout};
use crate::metrics::ListenerMetrics;

/// What a stream that waits leaves unread in its window at most. All that wait together leave no
/// more than the budget.
const STREAM_WINDOW: u64 = 1 << 20;

/// How long a body may stand still.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BodyTimeouts {
    /// From the headers of a request to its end, and from the first byte of a streamed message to
    /// its last.
    pub(crate) request: Duration,
    /// Between two pieces of an answer.
    pub(crate) response: Duration,
}

impl BodyTimeouts {
    /// The times of a node.
    pub(crate) const DEFAULT: Self =
        Self { request: Duration::from_secs(10), response: Duration::from_secs(30) };
}

/// The bytes of bodies that a node holds.
pub struct BodyBudget {
    limit: u64,
    used: AtomicU64,
    /// Streams that may wait for their turn.
    waiting: Arc<Semaphore>,
    /// The turn to go beyond the budget with a message of a stream.
    overdraft: Arc<Semaphore>,
    timeouts: BodyTimeouts,
    metrics: Arc<ListenerMetrics>,
}

impl BodyBudget {
    /// A budget of `limit` bytes.
    #[must_use]
    pub fn new(limit: u64, metrics: &Arc<ListenerMetrics>) -> Self {
        Self::with(limit, BodyTimeouts::DEFAULT, metrics)
    }

    /// A budget with other times.
    pub(crate) fn with(limit: u64, timeouts: BodyTimeouts, metrics: &Arc<ListenerMetrics>) -> Self {
        Self {
            limit,
            used: AtomicU64::new(0),
            waiting: Arc::new(Semaphore::new((limit / STREAM_WINDOW) as usize)),
            overdraft: Arc::new(Semaphore::new(1)),
            timeouts,
            metrics: metrics.clone(),
        }
    }

    /// The bytes that are held now.
    #[cfg(test)]
    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// The streams that wait for their turn.
    #[cfg(test)]
    pub(crate) fn waiting(&self) -> usize {
        (self.limit / STREAM_WINDOW) as usize - self.waiting.available_permits()
    }

    /// A window for the requests of one connection, in bytes: what the client may have sent that
    /// no call has taken yet.
    pub(crate) fn connection_window(&self) -> u32 {
        let window = (self.limit / 4).clamp(1 << 20, 8 << 20);
        u32::try_from(window).unwrap_or(u32::MAX)
    }

    /// Takes `bytes` for a body of `size`; whether they fit.
    fn take(&self, size: u64, bytes: u64) -> bool {
        let limit = room_for(size, self.limit);
        let fits = |used: u64| used.checked_add(bytes).filter(|after| *after <= limit);
        let taken = self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits).is_ok();
        if taken {
            self.metrics.body_bytes.inc_by(i64::try_from(bytes).unwrap_or(i64::MAX));
        }
        taken
    }

    /// Takes `bytes` whether they fit or not.
    fn force_take(&self, bytes: u64) {
        self.used.fetch_add(bytes, Ordering::Relaxed);
        self.metrics.body_bytes.inc_by(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    fn return_bytes(&self, bytes: u64) {
        let before = self.used.fetch_sub(bytes, Ordering::Relaxed);
        assert!(before >= bytes, "{bytes} bytes of bodies returned of {before} taken");
        self.metrics.body_bytes.dec_by(i64::try_from(bytes).unwrap_or(i64::MAX));
    }

    /// Counts a refusal; its sentence.
    fn refuse(&self, what: &str) -> String {
        self.metrics.bodies_refused.inc();
        format!(
            "this node holds too many bytes of unfinished requests and unread answers for {what}; \
             the limit is {} bytes, a share of --memory; retry later",
            self.limit
        )
    }
}

/// The answers of operations, before they are the body of a stream.
impl AnswerBudget for BodyBudget {
    fn take(&self, bytes: u64) -> bool {
        Self::take(self, bytes, bytes)
    }

    fn refused(&self) {
        self.metrics.bodies_refused.inc();
    }

    fn give_back(&self, bytes: u64) {
        self.return_bytes(bytes);
    }
}

/// What one body holds of the budget.
struct Reservation {
    budget: Arc<BodyBudget>,
    bytes: u64,
}

impl Reservation {
    fn new(budget: Arc<BodyBudget>) -> Self {
        Self { budget, bytes: 0 }
    }

    /// Takes `bytes` for a body that will have `announced` in all, as far as is known.
    fn take(&mut self, announced: usize, bytes: usize) -> bool {
        let (announced, bytes) = (announced as u64, bytes as u64);
        let fits = self.budget.take(announced.max(self.bytes + bytes), bytes);
        if fits {
            self.bytes += bytes;
        }
        fits
    }

    fn force_take(&mut self, bytes: usize) {
        self.budget.force_take(bytes as u64);
        self.bytes += bytes as u64;
    }

    fn give_back(&mut self, bytes: u64) {
        if bytes > 0 {
            self.bytes -= bytes;
            self.budget.return_bytes(bytes);
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.give_back(self.bytes);
    }
}

/// What a refusal needs to know of its call.
#[derive(Clone)]
pub(crate) struct RequestInfo {
    request_id: Option<HeaderValue>,
    /// It is a stream of requests, which may be idle between two messages.
    streams: bool,
    /// It is a Pipeline, whose answers had room before they came here.
    prepaid: bool,
    subject: Subject,
}

impl RequestInfo {
    /// The call of this request; `None` if its bodies are not limited here.
    pub(crate) fn of<B>(request: &Request<B>) -> Option<Self> {
        let path = request.uri().path();
        if path.starts_with("/quorate.raft.") {
            return None;
        }
        let name = path.rsplit('/').next().unwrap_or_default();
        let method = Method::named(name);
        Some(Self {
            request_id: request.headers().get(REQUEST_ID).cloned(),
            streams: matches!(name, "Pipeline" | "ServerReflectionInfo"),
            prepaid: method == Some(Method::Pipeline),
            subject: method.map_or(Subject::Read, Subject::of_unread),
        })
    }

    fn status(&self, failure: &Failure) -> Status {
        let mut headers = HeaderMap::new();
        if let Some(id) = &self.request_id {
            headers.insert(REQUEST_ID, id.clone());
        }
        CallContext::of(&MetadataMap::from_headers(headers)).status(failure)
    }

    /// The refusal of a request that was not received whole, so nothing of it is done.
    fn rejection(&self, message: String) -> Status {
        self.status(&self.subject.report(Failure::of(Reason::Overloaded, message)))
    }

    /// The answer to a request that cannot be read, in place of the library's, which has these
    /// headers; `None` if they say something else. Before a handler has a call, the library alone
    /// answers INTERNAL or OUT_OF_RANGE, and means this.
    pub(crate) fn unreadable(&self, headers: &HeaderMap) -> Option<Status> {
        let status = Status::from_header_map(headers)?;
        let failure = match status.code() {
            Code::Internal => {
                let message = format!("the request cannot be read: {}", status.message());
                Failure::of(Reason::BadRequest, message)
            }
            Code::OutOfRange => oversized(&status),
            _ => return None,
        };
        Some(self.status(&self.subject.report(failure)))
    }

    /// The end of a call whose answer is not sent. A write may be applied.
    fn response_dropped(&self, message: String) -> Status {
        let reason = match self.subject {
            Subject::Read => Reason::Overloaded,
            Subject::Write | Subject::Attempt => Reason::OutcomeUnknown,
        };
        self.status(&self.subject.report(Failure::of(reason, message)))
    }
}
