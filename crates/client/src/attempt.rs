//! The error of a single attempt, classified by whether the attempt may have been applied.

use std::error::Error as StdError;
use std::time::Duration;

use quorate_proto::sent::is_unsent;
use quorate_proto::v1::{Failure, Outcome, Reason};
use tonic::{Code, Status};

use crate::error::{Detail, Error};

/// The error of one attempt, decoded from a gRPC status or detected locally.
#[derive(Clone, Debug)]
pub(crate) struct AttemptError {
    pub code: Code,
    /// The node's structured failure, or `None` if the status came from tonic or a proxy. Boxed to
    /// keep the future of every call small.
    pub failure: Option<Box<Failure>>,
    pub message: String,
    pub request_id: String,
    pub effect: Effect,
    /// The connection itself failed and cannot be used again.
    pub broken: bool,
}

/// The effect of one attempt, regardless of the call's other attempts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Not applied, and it never will be.
    None,
    /// Possibly applied, now or later.
    Maybe,
    /// Not applied, and no other attempt of the same write ever will be.
    Final,
}

impl AttemptError {
    /// Decodes a gRPC status.
    pub fn from_status(status: &Status) -> AttemptError {
        if let Some((failure, request_id)) = Failure::from_details(status.details()) {
            let message = match failure.message.as_str() {
                "" => status.message().to_owned(),
                message => message.to_owned(),
            };
            return AttemptError {
                code: status.code(),
                effect: effect_of(&failure),
                message,
                request_id,
                failure: Some(Box::new(failure)),
                broken: false,
            };
        }
        // tonic's timer for the `grpc-timeout` header expired. The connection is intact.
        if has_source::<tonic::TimeoutExpired>(status) {
            return AttemptError {
                code: Code::DeadlineExceeded,
                message: "the node accepted the request but did not respond in time".into(),
                ..AttemptError::plain(status, Effect::Maybe, false)
            };
        }
        let broken = StdError::source(status).is_some();
        let effect = match is_unsent(status) || (!broken && is_before_any_handler(status.code())) {
            true => Effect::None,
            false => Effect::Maybe,
        };
        AttemptError::plain(status, effect, broken)
    }

    /// Converts the failure of a pipelined operation.
    pub fn from_failure(failure: Failure, request_id: &str) -> AttemptError {
        AttemptError {
            code: Code::from(failure.code),
            effect: effect_of(&failure),
            message: failure.message.clone(),
            request_id: request_id.to_owned(),
            failure: Some(Box::new(failure)),
            broken: false,
        }
    }

    /// Returns whether the node does not serve yet. Behind a load balancer, a new connection may
    /// reach one that does.
    pub fn is_starting(&self) -> bool {
        self.reason() == Some(Reason::Starting)
    }

    fn plain(status: &Status, effect: Effect, broken: bool) -> AttemptError {
        // tonic reports a web server's response as INTERNAL, which would indicate a bug.
        let is_foreign = status.code() == Code::Internal && http_status(status).is_some();
        AttemptError {
            code: if is_foreign { Code::Unknown } else { status.code() },
            failure: None,
            message: status_message(status),
            request_id: String::new(),
            effect,
            broken,
        }
    }

    /// Creates an error that was detected locally, before anything was sent.
    pub fn local(reason: Reason, message: impl Into<String>) -> AttemptError {
        let failure = Failure::of(reason, message);
        AttemptError {
            code: reason.code(),
            message: failure.message.clone(),
            failure: Some(Box::new(failure)),
            request_id: String::new(),
            effect: Effect::None,
            broken: false,
        }
    }

    /// Creates the error for a failed connection attempt.
    pub fn unreachable(message: String) -> AttemptError {
        AttemptError {
            code: Code::Unavailable,
            failure: None,
            message,
            request_id: String::new(),
            effect: Effect::None,
            broken: true,
        }
    }

    /// Creates the error for a node that accepted the request but did not respond in time.
    pub fn timed_out(address: &str, waited: Duration) -> AttemptError {
        AttemptError {
            code: Code::DeadlineExceeded,
            failure: None,
            message: format!("{address} did not answer within {waited:.1?}"),
            request_id: String::new(),
            effect: Effect::Maybe,
            broken: false,
        }
    }

    /// Creates the error for a request that was not sent because its caller had used up the time.
    pub fn too_late(message: String) -> AttemptError {
        AttemptError { code: Code::DeadlineExceeded, broken: false, ..Self::unreachable(message) }
    }

    /// Returns whether a client-side timer expired before any response arrived.
    pub fn is_timeout(&self) -> bool {
        matches!(self.code, Code::DeadlineExceeded | Code::Cancelled)
            && self.failure.is_none()
            && !self.broken
    }

    /// Returns whether the cause is specific to one node, so that another may succeed.
    pub fn is_node_specific(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.only_this_node)
    }

    /// Returns whether the write is committed, although the attempt failed.
    pub fn is_applied(&self) -> bool {
        self.failure.as_ref().is_some_and(|failure| failure.outcome() == Outcome::Applied)
    }

    /// Returns whether authentication or authorization failed.
    pub fn is_auth_error(&self) -> bool {
        matches!(self.code, Code::Unauthenticated | Code::PermissionDenied)
    }

    /// Returns whether the request itself is invalid; see [`Error::Invalid`].
    pub fn is_invalid(&self) -> bool {
        matches!(self.code, Code::InvalidArgument | Code::OutOfRange)
    }

    pub fn reason(&self) -> Option<Reason> {
        let reason = self.failure.as_ref()?.reason();
        (reason != Reason::Unspecified).then_some(reason)
    }

    /// Returns the retry delay that the node requested.
    pub fn retry_after(&self) -> Option<Duration> {
        let delay = self.failure.as_ref()?.retry_after?;
        Duration::try_from(delay).ok()
    }

    /// Converts the error to a [`Detail`], using `request_id` if the node reported none.
    pub fn detail(self, request_id: &str) -> Detail {
        let request_id = match self.request_id.as_str() {
            "" => request_id.to_owned(),
            _ => self.request_id,
        };
        Detail::new(self.code, *self.failure.unwrap_or_default(), self.message, request_id)
    }

    /// Converts the error for a read, or for a write of which no attempt was applied.
    pub fn into_error(self, request_id: &str) -> Error {
        Error::from_unapplied(self.detail(request_id))
    }
}

/// Adds a reason to the bare status with which an older node rejects a method that it lacks.
pub(crate) fn explain_unknown_method(status: Status) -> Status {
    if status.code() == Code::Unimplemented && status.details().is_empty() {
        let message = "the node is too old for this request; upgrade all nodes";
        let details = Failure::of(Reason::NotOffered, message).to_details("");
        return Status::with_details(Code::Unimplemented, message, details);
    }
    status
}

/// Returns whether this code, without a `Failure`, proves that no handler saw the request.
fn is_before_any_handler(code: Code) -> bool {
    match code {
        Code::InvalidArgument
        | Code::OutOfRange
        | Code::Unimplemented
        | Code::Unauthenticated
        | Code::PermissionDenied => true,
        Code::Ok
        | Code::Cancelled
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::NotFound
        | Code::AlreadyExists
        | Code::ResourceExhausted
        | Code::FailedPrecondition
        | Code::Aborted
        | Code::Internal
        | Code::Unavailable
        | Code::DataLoss => false,
    }
}

/// Returns the effect of an attempt that ended with `failure`.
fn effect_of(failure: &Failure) -> Effect {
    if failure.is_cached() {
        return Effect::Final;
    }
    match failure.outcome() {
        Outcome::NotApplied | Outcome::AttemptNotApplied => Effect::None,
        Outcome::Unknown | Outcome::Applied => Effect::Maybe,
        // Reads have no effect. An unrecognized outcome from a newer node may have had one.
        Outcome::Unspecified => match failure.outcome {
            0 if failure.reason().row().is_some_and(is_read_reason) => Effect::None,
            _ => Effect::Maybe,
        },
    }
}

fn is_read_reason(row: &quorate_proto::reason::ReasonRow) -> bool {
    row.outcome == Outcome::Unspecified
}

/// Returns whether the source chain of `status` contains an `E`.
fn has_source<E: StdError + 'static>(status: &Status) -> bool {
    let mut source = StdError::source(status);
    while let Some(error) = source {
        if error.is::<E>() {
            return true;
        }
        source = error.source();
    }
    false
}

/// The prefix of tonic's error message for a response that is not gRPC.
const NOT_GRPC: &str = "grpc-status header missing";
/// What precedes the HTTP status in its message for such a response that has a body.
const NOT_GRPC_BODY: &str = "while receiving response with status: ";

/// Returns the HTTP status of a response that is not gRPC.
fn http_status(status: &Status) -> Option<&str> {
    let message = status.message();
    if message.starts_with(NOT_GRPC) {
        return message.rsplit(' ').next();
    }
    message.split_once(NOT_GRPC_BODY)?.1.split(' ').next()
}

/// Returns the message of a status, followed by its root cause.
fn status_message(status: &Status) -> String {
    if let Some(http) = http_status(status) {
        if http == "431" {
            return "the request headers are too large for the node or a proxy (HTTP status 431); \
                    use a shorter bearer token"
                .to_owned();
        }
        return format!(
            "the response is not gRPC (HTTP status {http}): this is not a Quorate client port"
        );
    }
    let mut last = None;
    let mut source = StdError::source(status);
    while let Some(error) = source {
        last = Some(error);
        source = error.source();
    }
    match last {
        // Some statuses already repeat the message of their cause.
        Some(cause) if !cause.to_string().ends_with(status.message()) => {
            format!("{}: {cause}", status.message())
        }
        Some(cause) => cause.to_string(),
        None => status.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(failure: &Failure) -> AttemptError {
        let details = failure.to_details("r-1");
        AttemptError::from_status(&Status::with_details(Code::from(failure.code), "", details))
    }

    #[test]
    fn the_effect_of_a_described_failure_follows_from_its_outcome() {
        for row in &quorate_proto::reason::REASONS {
            let error = of(&Failure::of(row.reason, "why"));
            let expected = match row.outcome {
                Outcome::Unknown | Outcome::Applied => Effect::Maybe,
                _ if [Reason::NotANumber, Reason::NoLease, Reason::Fenced]
                    .contains(&row.reason) =>
                {
                    Effect::Final
                }
                _ => Effect::None,
            };
            assert_eq!(error.effect, expected, "{:?}", row.reason);
            assert_eq!(error.reason(), Some(row.reason));
            assert!(!error.broken);
            let detail = error.detail("own");
            assert_eq!((detail.message.as_str(), detail.request_id.as_str()), ("why", "r-1"));
            assert_eq!(detail.reason_name(), row.reason.name());
        }
    }

    #[test]
    fn a_rejection_that_the_session_stored_is_final() {
        let barred = Failure {
            outcome: Outcome::NotApplied as i32,
            ..Failure::of(Reason::SequencePast, "barred")
        };
        assert_eq!(of(&barred).effect, Effect::Final);
        assert_eq!(of(&Failure::of(Reason::SequencePast, "past")).effect, Effect::None);
        let refused = Failure {
            outcome: Outcome::NotApplied as i32,
            ..Failure::of(Reason::NotANumber, "no number")
        };
        assert_eq!(of(&refused).effect, Effect::Final);
    }

    #[test]
    fn an_unknown_reason_keeps_its_outcome_and_an_unknown_outcome_may_be_applied() {
        let newer = Failure {
            code: Code::Unavailable as i32,
            reason: 9_999,
            outcome: Outcome::NotApplied as i32,
            ..Failure::default()
        };
        assert_eq!(of(&newer).effect, Effect::None);
        assert_eq!(of(&newer).reason(), None);
        let outcome = Failure { outcome: 9_999, ..newer };
        assert_eq!(of(&outcome).effect, Effect::Maybe);
    }

    #[test]
    fn only_a_connection_that_was_not_made_proves_that_nothing_was_sent() {
        let refused = tonic::ConnectError("connection refused".into());
        let error = AttemptError::from_status(&Status::from_error(Box::new(refused)));
        assert_eq!((error.effect, error.broken), (Effect::None, true));
        assert!(error.message.contains("connection refused"), "{}", error.message);
        let expired = Status::from_error(Box::new(tonic::TimeoutExpired(())));
        let error = AttemptError::from_status(&expired);
        assert_eq!((error.effect, error.broken), (Effect::Maybe, false));
        assert_eq!(error.code, Code::DeadlineExceeded);
        assert_eq!(error.message, "the node accepted the request but did not respond in time");
        let other =
            Status::unimplemented("grpc-status header missing, mapped from HTTP status code 404");
        let message = AttemptError::from_status(&other).message;
        assert!(message.starts_with("the response is not gRPC (HTTP status 404): "), "{message}");
        let reset = std::io::Error::from(std::io::ErrorKind::ConnectionReset);
        let error = AttemptError::from_status(&Status::from_error(Box::new(reset)));
        assert_eq!((error.effect, error.broken), (Effect::Maybe, true));
        assert_eq!(error.message, "connection reset", "the cause is named once");
    }

    #[test]
    fn a_web_page_is_a_wrong_port_and_not_a_bug() {
        let text = format!("invalid compression flag: 60 {NOT_GRPC_BODY}404 Not Found");
        let error = AttemptError::from_status(&Status::internal(text));
        assert_eq!((error.code, error.effect), (Code::Unknown, Effect::Maybe));
        assert!(error.message.contains("(HTTP status 404): this is not"), "{}", error.message);
    }

    #[test]
    fn http_status_431_points_to_the_token() {
        let status = Status::unknown(format!("{NOT_GRPC}, mapped from HTTP status code 431"));
        assert!(AttemptError::from_status(&status).message.ends_with("use a shorter bearer token"));
    }

    #[test]
    fn an_error_is_one_line_with_its_reason() {
        let error = of(&Failure::of(Reason::NoLeader, "shard 3 has no leader")).into_error("");
        assert_eq!(error.to_string(), "not done: shard 3 has no leader (NO_LEADER)");
        let error = AttemptError::unreachable("a:1 cannot be reached".into()).into_error("");
        assert_eq!(error.to_string(), "not done: a:1 cannot be reached (UNAVAILABLE)");
    }
}
