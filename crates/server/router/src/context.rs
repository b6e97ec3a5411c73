//! The context of a request (deadline, id, caller and hop count), and its encoding in gRPC headers.

use std::fmt::Write as _;
use std::pin::Pin;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_admission::{AdmissionPermit, Parked, PermitHandle};
use quorate_auth::Caller;
use quorate_proto::duration::non_negative;
use quorate_proto::limits::{TIMEOUT_DEFAULT, TIMEOUT_MAX};
use quorate_proto::v1::{Failure, PipelineOperation, Reason};
use quorate_state_machine::command::PrincipalTag;
use smallvec::SmallVec;
use tokio::time::Instant;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use crate::stream::StreamSlot;

/// A stream of gRPC responses.
pub type ResponseStream<T> = Pin<Box<dyn futures::Stream<Item = Result<T, Status>> + Send>>;

/// The header with the request id, which is returned, logged and forwarded. Generated if absent.
pub const REQUEST_ID: &str = "x-request-id";
/// W3C trace context, forwarded unchanged.
pub const TRACEPARENT: &str = "traceparent";
/// The header with the number of times that a request has been forwarded.
pub const HOPS: &str = "quorate-hops";
/// The header with the principal's tag, in hexadecimal. It is trusted only from another node.
pub const PRINCIPAL: &str = "quorate-principal";
/// The header with the caller's timeout.
const TIMEOUT: &str = "grpc-timeout";
/// The maximum number of times that a request is forwarded.
pub const HOPS_MAX: u32 = 2;
/// The part of the client's timeout that is reserved for returning the response.
const MARGIN: Duration = Duration::from_millis(20);
/// A shorter wait before the handler is not worth parsing the timeout again.
const NEGLIGIBLE_WAIT: Duration = Duration::from_millis(1);
/// The most time that a throttled write keeps for its commit.
const COMMIT_MARGIN: Duration = Duration::from_secs(1);
/// The longest request id that is kept; a longer one is replaced.
pub const REQUEST_ID_MAX: usize = 128;
/// The longest trace context that is forwarded. A longer one is invalid (version 00 has 55 bytes)
/// and is ignored, so that it cannot exceed a limit of a connection that other calls share.
const TRACEPARENT_MAX: usize = 256;

/// The maximum number of stages recorded. A request over many shards passes more.
const STAGES_MAX: usize = 8;

/// Stages with their times. Most calls pass two.
pub type Stages = SmallVec<(&'static str, Duration), 2>;

/// A caller without credentials.
pub static ANONYMOUS: LazyLock<Arc<Caller>> = LazyLock::new(Arc::default);

/// The state that accompanies a request through the node.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// The request's id.
    pub request_id: String,
    /// The caller's trace context.
    pub traceparent: Option<String>,
    /// The bytes that the caller sent beside the request message, including ignored ones. They
    /// count towards its byte limit.
    pub metadata_bytes: usize,
    /// When the response is due.
    pub deadline: Instant,
    /// When the request arrived.
    pub started: Instant,
    /// How often the request has been forwarded, capped at [`HOPS_MAX`]. Clients can forge it.
    pub hops: u32,
    /// The caller to authorize, or `None` if the forwarding node has already done so.
    pub caller: Option<Arc<Caller>>,
    /// The principal whose sessions the request may use; `None` if authentication is disabled.
    pub principal: Option<PrincipalTag>,
    /// Whether the caller may use only the leases of `principal`. It is not forwarded, so ownership
    /// must be checked on behalf of the node that the client called.
    pub own_leases_only: bool,
    /// The operation's share of its Pipeline; `None` for a separate RPC.
    pub stream_slot: Option<Arc<StreamSlot>>,
    /// The stages passed so far and their times since arrival, for the slow-request log.
    pub stages: Arc<Mutex<Stages>>,
    /// Set when the request is admitted.
    pub permit: OnceLock<PermitHandle>,
}

impl RequestContext {
    /// Creates a context for the node's own work, with a new request id and the default timeout.
    #[must_use]
    pub fn internal() -> Self {
        Self::of(&MetadataMap::new())
    }

    /// Like [`Self::internal`] with the longest timeout, for a caller that has its own.
    #[must_use]
    pub fn untimed() -> Self {
        Self { deadline: Instant::now() + TIMEOUT_MAX, ..Self::internal() }
    }

    /// Reads the context from request headers.
    #[must_use]
    pub fn of(metadata: &MetadataMap) -> Self {
        Self::of_caller(metadata, Some(ANONYMOUS.clone()))
    }

    /// Reads the context of a request from `caller`, or from another node if that is `None`.
    #[must_use]
    pub fn of_caller(metadata: &MetadataMap, caller: Option<Arc<Caller>>) -> Self {
        let [timeout, request_id, traceparent, hops, tag] = header_texts(metadata);
        let timeout = effective_timeout(timeout.and_then(parse_timeout));
        let tag = tag.filter(|_| caller.is_none());
        let metadata_bytes = request_id.map_or(0, str::len) + traceparent.map_or(0, str::len);
        let request_id = request_id
            .filter(|id| !id.is_empty() && id.len() <= REQUEST_ID_MAX)
            .map_or_else(random_id, str::to_owned);
        let started = Instant::now();
        Self {
            request_id,
            traceparent: traceparent.and_then(bounded_traceparent),
            metadata_bytes,
            deadline: started + timeout,
            started,
            hops: hops.and_then(|hops| hops.parse().ok()).unwrap_or(0).min(HOPS_MAX),
            caller,
            principal: tag.and_then(|tag| hex::decode(tag).ok()?.try_into().ok()),
            own_leases_only: false,
            stream_slot: None,
            stages: Arc::default(),
            permit: OnceLock::new(),
        }
    }

    /// Counts the time that the request took to arrive, and waited in the listener, towards the
    /// caller's timeout. The default timeout does not include it, so a slow upload can succeed.
    pub fn deduct(&mut self, waited: Duration, metadata: &MetadataMap) {
        if waited >= NEGLIGIBLE_WAIT
            && let Some(given) = given_timeout(metadata)
        {
            self.deadline = self.started + effective_timeout(Some(given.saturating_sub(waited)));
        }
    }

    /// Derives the context of a pipelined operation from that of its stream. Moves the request id
    /// out of `operation`.
    #[must_use]
    pub fn of_operation(
        &self,
        operation: &mut PipelineOperation,
        stream_slot: Arc<StreamSlot>,
    ) -> Self {
        let started = Instant::now();
        let given = operation.timeout.and_then(non_negative);
        let metadata_bytes =
            operation.request_id.len() + operation.traceparent.len() + operation.principal.len();
        let request_id = match operation.request_id.len() {
            1..=REQUEST_ID_MAX => std::mem::take(&mut operation.request_id),
            _ => operation_id(&self.request_id, operation.id),
        };
        let traceparent =
            bounded_traceparent(&operation.traceparent).or_else(|| self.traceparent.clone());
        Self {
            request_id,
            traceparent,
            metadata_bytes,
            deadline: started + effective_timeout(given.filter(|given| !given.is_zero())),
            started,
            hops: self.hops,
            caller: self.caller.clone(),
            principal: operation.principal[..].try_into().ok().filter(|_| self.caller.is_none()),
            own_leases_only: false,
            stream_slot: Some(stream_slot),
            stages: Arc::default(),
            permit: OnceLock::new(),
        }
    }

    /// Whether the request was admitted ahead of a flood from another user, keyspace or key.
    pub(crate) fn uses_reserve(&self) -> bool {
        self.permit.get().is_some_and(PermitHandle::uses_reserve)
    }

    /// Remembers the permit of a request that is active, so that it can be parked.
    pub(crate) fn attach(&self, permit: &AdmissionPermit) {
        if let Some(handle) = permit.handle() {
            self.permit.get_or_init(|| handle);
        }
    }

    /// Tells admission control that the request has failed.
    pub fn mark_failed(&self) {
        self.permit.get().into_iter().for_each(PermitHandle::mark_failed);
    }

    /// Frees the request's place and bytes in admission control while it waits for something other
    /// than the node's capacity. Returns `None`, and frees nothing, if too many wait.
    #[must_use]
    pub fn park(&self) -> Option<Parked> {
        self.permit.get().cloned().unwrap_or_default().park()
    }

    /// Records that the request has passed a stage.
    pub fn record_stage(&self, stage: &'static str) {
        self.record_stage_at(stage, Instant::now());
    }

    /// Like [`Self::record_stage`], for a caller that has just read the clock.
    pub(crate) fn record_stage_at(&self, stage: &'static str, now: Instant) {
        let mut stages = self.stages.lock();
        if stages.len() < STAGES_MAX {
            stages.push((stage, now - self.started));
        }
    }

    /// Records that a write was proposed or forwarded, which lets its stream's next write proceed.
    pub fn mark_dispatched(&self, stage: &'static str) {
        self.record_stage(stage);
        if let Some(stream) = &self.stream_slot {
            stream.mark_dispatched();
        }
    }

    /// The trace id in the caller's trace context, if that has a valid one.
    #[must_use]
    pub fn trace_id(&self) -> Option<&str> {
        let id = self.traceparent.as_deref()?.split('-').nth(1)?;
        let is_hex = id.len() == 32 && id.bytes().all(|it| it.is_ascii_hexdigit());
        (is_hex && id.bytes().any(|it| it != b'0')).then_some(id)
    }

    /// The time that is left until the deadline.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// When a write stops waiting for capacity. If it were proposed later, it might not commit
    /// before the deadline, and its outcome would be unknown.
    #[must_use]
    pub fn queue_deadline(&self) -> Instant {
        self.deadline - COMMIT_MARGIN.min((self.deadline - self.started) / 4)
    }

    /// Writes the headers for forwarding the request. The hop count prevents forwarding loops.
    ///
    /// # Errors
    /// NO_LEADER if the request has already been forwarded [`HOPS_MAX`] times.
    pub fn forward_into(&self, metadata: &mut MetadataMap) -> Result<(), Failure> {
        if self.hops >= HOPS_MAX {
            let message =
                format!("the call was forwarded {HOPS_MAX} times without reaching a leader");
            return Err(Failure::of(Reason::NoLeader, message));
        }
        metadata.insert(HOPS, MetadataValue::from(self.hops + 1));
        insert_unique(metadata, REQUEST_ID, &self.request_id);
        if let Some(traceparent) = &self.traceparent {
            insert_unique(metadata, TRACEPARENT, traceparent);
        }
        if let Some(principal) = &self.principal {
            insert_unique(metadata, PRINCIPAL, &hex::encode(principal));
        }
        Ok(())
    }

    /// Converts a failure to a gRPC status, with both the standard details and the failure itself.
    #[must_use]
    pub fn status(&self, failure: &Failure) -> Status {
        let code = Code::from_i32(failure.code);
        let details = failure.to_details(&self.request_id);
        let mut status = Status::with_details(code, failure.message.clone(), details);
        self.echo_request_id(status.metadata_mut());
        status
    }

    /// Adds the request id to response headers.
    pub fn echo_request_id(&self, metadata: &mut MetadataMap) {
        insert_unique(metadata, REQUEST_ID, &self.request_id);
    }
}

/// Returns the first value of the timeout, the request id, the trace context, the hop count and
/// the principal. A request has few headers, so one pass costs less than five lookups.
fn header_texts(metadata: &MetadataMap) -> [Option<&str>; 5] {
    let mut texts = [None; 5];
    for (name, value) in metadata.as_ref() {
        let slot = match name.as_str() {
            TIMEOUT => &mut texts[0],
            REQUEST_ID => &mut texts[1],
            TRACEPARENT => &mut texts[2],
            HOPS => &mut texts[3],
            PRINCIPAL => &mut texts[4],
            _ => continue,
        };
        slot.get_or_insert_with(|| value.to_str().ok());
    }
    texts.map(Option::flatten)
}

/// Returns 16 random hexadecimal digits.
fn random_id() -> String {
    let mut digits = vec![0; 16];
    hex::encode_to_slice(rand::random::<[u8; 8]>(), &mut digits).expect("two digits for a byte");
    String::from_utf8(digits).expect("digits are ASCII")
}

/// The request id of a pipelined operation that has none. `format!` would reallocate it twice.
fn operation_id(stream: &str, operation: u64) -> String {
    let mut id = String::with_capacity(stream.len() + "/18446744073709551615".len());
    id.push_str(stream);
    // Writing to a string cannot fail.
    let _ = write!(id, "/{operation}");
    id
}

fn bounded_traceparent(given: &str) -> Option<String> {
    (1..=TRACEPARENT_MAX).contains(&given.len()).then(|| given.to_owned())
}

/// Inserts a per-request header, marked as sensitive to keep it out of the HPACK table.
fn insert_unique(metadata: &mut MetadataMap, name: &'static str, value: &str) {
    if let Ok(mut value) = MetadataValue::try_from(value) {
        value.set_sensitive(true);
        metadata.insert(name, value);
    }
}

/// The failure of a read that timed out while waiting for `waited_for`.
#[must_use]
pub fn read_timeout(waited_for: &str) -> Failure {
    Failure::of(
        Reason::ReadTimeout,
        format!("deadline exceeded while the read waited for {waited_for}"),
    )
}

/// The timeout in a request's headers, however long it is.
#[must_use]
pub fn given_timeout(metadata: &MetadataMap) -> Option<Duration> {
    parse_timeout(metadata.get(TIMEOUT)?.to_str().ok()?)
}

/// The caller's timeout, capped at 30 s and reduced by a margin; 5 s if there is none.
fn effective_timeout(given: Option<Duration>) -> Duration {
    given.map_or(TIMEOUT_DEFAULT, |given| {
        let given = given.min(TIMEOUT_MAX);
        given.saturating_sub(MARGIN.min(given / 10))
    })
}

/// Parses `grpc-timeout`: at most eight digits and a unit.
fn parse_timeout(text: &str) -> Option<Duration> {
    let unit_at = text.len().checked_sub(1)?;
    let (digits, unit) = (text.get(..unit_at)?, text.get(unit_at..)?);
    if digits.is_empty() || digits.len() > 8 || !digits.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let count: u64 = digits.parse().ok()?;
    Some(match unit {
        "H" => Duration::from_secs(count * 3600),
        "M" => Duration::from_secs(count * 60),
        "S" => Duration::from_secs(count),
        "m" => Duration::from_millis(count),
        "u" => Duration::from_micros(count),
        "n" => Duration::from_nanos(count),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_in_their_wire_form() {
        assert_eq!(parse_timeout("250m"), Some(Duration::from_millis(250)));
        assert_eq!(parse_timeout("99999999n"), Some(Duration::from_nanos(99_999_999)));
        assert_eq!(parse_timeout("2H"), Some(Duration::from_secs(7200)));
        for bad in ["", "m", "5", "123456789m", "-1S", "5x", "5é"] {
            assert_eq!(parse_timeout(bad), None, "{bad}");
        }
    }

    #[tokio::test]
    async fn the_wait_before_the_handler_counts_only_towards_the_callers_timeout() {
        let left_ms = |timeout: Option<&str>, waited_ms| {
            let mut metadata = MetadataMap::new();
            timeout.map(|it| metadata.insert("grpc-timeout", it.parse().expect("ascii")));
            let mut context = RequestContext::of(&metadata);
            context.deduct(Duration::from_millis(waited_ms), &metadata);
            (context.deadline - context.started).as_millis()
        };
        assert_eq!([0, 500, 3_000].map(|waited| left_ms(Some("2S"), waited)), [1_980, 1_480, 0]);
        assert_eq!([left_ms(None, 8_000), left_ms(Some("1H"), 60_000)], [5_000, 29_980]);
    }

    #[tokio::test]
    async fn deadlines_are_capped_and_leave_a_margin() {
        let deadline = |timeout: Option<&str>| {
            let mut metadata = MetadataMap::new();
            if let Some(timeout) = timeout {
                metadata.insert("grpc-timeout", timeout.parse().expect("ascii"));
            }
            let context = RequestContext::of(&metadata);
            context.deadline - context.started
        };
        assert_eq!(deadline(None), Duration::from_secs(5));
        assert_eq!(deadline(Some("1S")), Duration::from_millis(980));
        assert_eq!(deadline(Some("50m")), Duration::from_millis(45));
        assert_eq!(deadline(Some("1H")), Duration::from_millis(29_980));
    }

    #[tokio::test]
    async fn a_call_is_passed_on_twice_whatever_its_caller_says() {
        let context = |hops: &str| {
            let mut metadata = MetadataMap::new();
            metadata.insert(HOPS, hops.parse().expect("ascii"));
            RequestContext::of(&metadata)
        };
        for (came_with, leaves_with) in [("0", "1"), ("1", "2"), ("-1", "1"), ("x", "1")] {
            let mut metadata = MetadataMap::new();
            context(came_with).forward_into(&mut metadata).expect("it may go on");
            assert_eq!(metadata.get(HOPS).expect("it is set"), leaves_with, "{came_with}");
        }
        for too_often in ["2", "3", "4294967295"] {
            let refused = context(too_often).forward_into(&mut MetadataMap::new());
            let refused = refused.expect_err("it was passed on often enough");
            assert_eq!(refused.reason(), Reason::NoLeader, "{too_often}");
        }
    }

    #[tokio::test]
    async fn a_principal_is_taken_from_nodes_alone() {
        let mut metadata = MetadataMap::new();
        let context = RequestContext { principal: Some([7; 16]), ..RequestContext::of(&metadata) };
        context.forward_into(&mut metadata).expect("it is passed on");
        let operation = PipelineOperation { principal: vec![8; 16].into(), ..Default::default() };
        let tags = |caller| {
            let call = RequestContext::of_caller(&metadata, caller);
            let stream = StreamSlot::new(Arc::new(tokio::sync::Semaphore::new(1)));
            (call.principal, call.of_operation(&mut operation.clone(), stream.into()).principal)
        };
        assert_eq!(tags(None), (Some([7; 16]), Some([8; 16])));
        assert_eq!(tags(Some(Arc::default())), (None, None));
    }

    #[test]
    fn an_operation_without_a_valid_id_gets_one_from_its_stream() {
        let stream = RequestContext { request_id: "s".to_owned(), ..RequestContext::internal() };
        let ids = [0, 1, REQUEST_ID_MAX + 1].map(|length| {
            let request_id = "x".repeat(length);
            let mut operation = PipelineOperation { id: 7, request_id, ..Default::default() };
            let slot = StreamSlot::new(Arc::new(tokio::sync::Semaphore::new(1)));
            stream.of_operation(&mut operation, slot.into()).request_id
        });
        assert_eq!(ids, ["s/7", "x", "s/7"]);
    }

    #[test]
    fn only_a_valid_trace_id_is_shown() {
        let shown = |id: &str| {
            let traceparent = Some(format!("00-{id}-00000000000000a1-01"));
            let context = RequestContext { traceparent, ..RequestContext::internal() };
            context.trace_id().map(str::to_owned)
        };
        assert_eq!(shown(&"a1".repeat(16)), Some("a1".repeat(16)));
        for bad in ["a1".repeat(15), "0".repeat(32), "\n".repeat(32), String::new()] {
            assert_eq!(shown(&bad), None, "{bad:?}");
        }
    }

    #[test]
    fn the_callers_request_id_is_kept_within_reason() {
        let mut metadata = MetadataMap::new();
        metadata.insert(REQUEST_ID, "mine".parse().expect("ascii"));
        assert_eq!(RequestContext::of(&metadata).request_id, "mine");
        let mut signed = MetadataMap::new();
        RequestContext::of(&metadata).echo_request_id(&mut signed);
        let returned = signed.get(REQUEST_ID).expect("it is returned");
        assert_eq!((returned, returned.is_sensitive()), (&"mine".parse().expect("ascii"), true));
        metadata.insert(REQUEST_ID, "x".repeat(129).parse().expect("ascii"));
        assert_eq!(RequestContext::of(&metadata).request_id.len(), 16);
    }
}
