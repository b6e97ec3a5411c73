//! Converts failures to the statuses that etcd clients recognise.
//!
//! Clients compare the whole text with etcd's. Where it replaces a more specific one, that goes
//! into the header [`CAUSE`].
//!
//! etcd's Go client sends any request again after DEADLINE_EXCEEDED, CANCELLED or a rejected token,
//! and proxies do so after UNAVAILABLE. A write that may be applied therefore fails with UNKNOWN.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use quorate_auth::{FIELD_CREDENTIALS, FIELD_TOKEN};
use quorate_proto::escape;
use quorate_proto::etcd::EtcdError;
use quorate_proto::method::Method;
use quorate_proto::v1::{Failure, Outcome, Reason};
use quorate_router::context::REQUEST_ID;
use tonic::{Code, Status};

/// The response header that has Quorate's own description of a failure.
pub const CAUSE: &str = "quorate-cause";

const PREFIX: &str = "etcdserver: ";

/// The header with which a client asks to be disconnected from a node that has no leader.
pub const REQUIRE_LEADER: &str = "hasleader";

/// What a converted status means. It is attached as the source, which is not sent.
#[derive(Clone, Copy, Debug)]
enum Meaning {
    NoLeader,
    Overloaded,
    Other,
}

impl Meaning {
    fn of(status: &Status) -> Option<Self> {
        status.source()?.downcast_ref().copied()
    }

    fn status(self, code: Code, text: impl Into<String>) -> Status {
        let mut status = Status::new(code, text);
        status.set_source(Arc::new(self));
        status
    }
}

impl fmt::Display for Meaning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl Error for Meaning {}

/// Converts a status of the middleware or the listener. Any other is returned unchanged.
#[must_use]
pub fn translate(status: Status) -> Status {
    let Some((failure, _)) = Failure::from_details(status.details()) else { return status };
    let mut translated = of_failure(&failure);
    if let Some(id) = status.metadata().get(REQUEST_ID) {
        translated.metadata_mut().insert(REQUEST_ID, id.clone());
    }
    translated
}

/// Like [`translate`], for the status that ends a call. It keeps a temporary failure from ending
/// the watchers of the Go client, which resumes them after UNAVAILABLE unless it reads "no leader".
#[must_use]
pub fn conclude(status: Status, method: Method, requires_leader: bool) -> Status {
    let status = translate(status);
    let text = match (method, status.code(), Meaning::of(&status)) {
        (Method::EtcdWatch, Code::Unavailable, Some(Meaning::NoLeader)) if !requires_leader => {
            format!("{PREFIX}leader changed")
        }
        (Method::EtcdWatch, Code::ResourceExhausted, Some(Meaning::Overloaded))
        // The client would reconnect without a pause.
        | (Method::EtcdWatch, Code::Internal, Some(_))
        // It logs in before it resumes, and there loses the code of any text that it knows.
        | (Method::EtcdAuthenticate, Code::Unavailable, Some(_)) => {
            format!("{}; try again", status.message())
        }
        _ => return status,
    };
    Status::with_metadata(Code::Unavailable, text, status.metadata().clone())
}

/// Returns a refusal with exactly this code and text.
pub(crate) fn verbatim(code: Code, text: &str) -> Failure {
    Failure {
        code: code as i32,
        field: EtcdError::FIELD.into(),
        ..Failure::of(Reason::BadRequest, text)
    }
}

/// Returns the failure for results that do not match their request.
pub(crate) fn mismatch() -> Failure {
    Failure::of(Reason::OutcomeUnknown, "the shard returned the wrong kind of response")
}

/// Returns whether the failure is [`EtcdError::ResponseTooLarge`].
pub(crate) fn is_response_too_large(failure: &Failure) -> bool {
    let own = EtcdError::ResponseTooLarge.failure();
    match failure.field.as_str() {
        // Nodes before 0.3.0 send only the text.
        "" => failure.message.starts_with("etcdserver: the response does not fit"),
        field => field == own.field && failure.config_key == own.config_key,
    }
}

/// Like [`of_failure`], with the code after which a client resumes its stream.
pub(crate) fn unavailable(failure: &Failure) -> Status {
    let status = of_failure(failure);
    Meaning::of(&status).unwrap_or(Meaning::Other).status(Code::Unavailable, status.message())
}

pub(crate) fn of_failure(failure: &Failure) -> Status {
    let code = Code::from_i32(failure.code);
    // Methods that are safe to repeat report no outcome, but their reason has one.
    let may_be_applied = [failure.outcome(), failure.reason().outcome()]
        .iter()
        .any(|outcome| matches!(outcome, Outcome::Unknown | Outcome::Applied));
    // Nodes before 0.3.0 mark etcd's errors only by the prefix.
    if (failure.field == EtcdError::FIELD || failure.message.starts_with(PREFIX)) && !may_be_applied
    {
        return Meaning::Other.status(code, &failure.message);
    }
    let own = |code| Meaning::Other.status(code, [PREFIX, &failure.message].concat());
    let mut meaning = Meaning::Other;
    let (code, text) = match (failure.reason(), failure.field.as_str()) {
        _ if may_be_applied => (Code::Unknown, "request timed out"),
        (Reason::NoLeader | Reason::NoQuorum | Reason::WrongShard | Reason::KeyLocked, _) => {
            meaning = Meaning::NoLeader;
            (Code::Unavailable, "no leader")
        }
        (Reason::Draining, _) => (Code::Unavailable, "server stopped"),
        (Reason::ReadTimeout, _) => (Code::Unavailable, "request timed out"),
        (Reason::Overloaded, _) => {
            meaning = Meaning::Overloaded;
            (Code::ResourceExhausted, "too many requests")
        }
        (Reason::Quota | Reason::DiskFull, _) => {
            (Code::ResourceExhausted, "mvcc: database space exceeded")
        }
        (Reason::PermissionDenied, _) => (Code::PermissionDenied, "permission denied"),
        (Reason::Unauthenticated, FIELD_TOKEN) => (Code::Unauthenticated, "invalid auth token"),
        (Reason::Unauthenticated, FIELD_CREDENTIALS) => {
            (Code::InvalidArgument, "user name is empty")
        }
        (Reason::BadKeyspace | Reason::WrongKind, _) => return own(Code::FailedPrecondition),
        (Reason::ReplicaDamaged, _) => return own(Code::Unavailable),
        _ => return own(code),
    };
    let mut status = meaning.status(code, [PREFIX, text].concat());
    let cause = escape::controls(&failure.message).replace(|c: char| !c.is_ascii(), "?");
    if let Ok(cause) = cause.parse() {
        status.metadata_mut().insert(CAUSE, cause);
    }
    status
}

#[cfg(test)]
mod tests {
    use quorate_proto::reason::REASONS;
    use quorate_router::context::RequestContext;

    use super::*;

    fn sent(failure: &Failure, method: Method, requires_leader: bool) -> Status {
        conclude(RequestContext::internal().status(failure), method, requires_leader)
    }

    #[test]
    fn a_write_that_may_be_applied_is_unknown_whatever_its_reason() {
        for row in &REASONS {
            let failure = Failure { field: FIELD_TOKEN.into(), ..Failure::of(row.reason, "why") };
            let code = sent(&failure, Method::EtcdPut, false).code();
            assert!(!matches!(code, Code::DeadlineExceeded | Code::Cancelled), "{row:?}");
            for code in [failure.code, Code::DeadlineExceeded as i32] {
                let failure = Failure { code, outcome: Outcome::Unknown as i32, ..failure.clone() };
                let status = sent(&failure, Method::EtcdPut, false);
                assert_eq!(status.code(), Code::Unknown, "{row:?}");
                assert_eq!(status.message(), "etcdserver: request timed out");
            }
        }
    }

    #[test]
    fn watchers_resume_after_temporary_failures() {
        let unavailable = REASONS.iter().filter(|row| row.code == Code::Unavailable);
        let others = [Reason::ReadTimeout, Reason::Overloaded, Reason::WrongShard];
        for reason in unavailable.map(|row| row.reason).chain(others) {
            let status = sent(&Failure::of(reason, "why"), Method::EtcdWatch, false);
            assert_eq!(status.code(), Code::Unavailable, "{reason:?}");
            assert_ne!(status.message(), "etcdserver: no leader");
        }
        let ended = super::unavailable(&Failure::of(Reason::NoQuorum, "why"));
        assert_eq!(
            conclude(ended, Method::EtcdWatch, false).message(),
            "etcdserver: leader changed"
        );
        let strict = sent(&Failure::of(Reason::NoLeader, "why"), Method::EtcdWatch, true);
        assert_eq!(strict.message(), "etcdserver: no leader");
        let login = sent(&Failure::of(Reason::Draining, "why"), Method::EtcdAuthenticate, false);
        assert_eq!(login.message(), "etcdserver: server stopped; try again");
    }

    #[test]
    fn an_error_is_known_by_its_fields_or_by_the_text_of_an_older_node() {
        let reworded = Failure { message: "other".into(), ..EtcdError::ResponseTooLarge.failure() };
        let text = "etcdserver: the response does not fit in this node's buffers";
        for failure in [reworded, Failure::of(Reason::Overloaded, text)] {
            assert!(is_response_too_large(&failure), "{failure:?}");
            assert_eq!(of_failure(&failure).message(), failure.message);
        }
        assert!(!is_response_too_large(&EtcdError::TooManyRows.failure()));
        assert!(!is_response_too_large(&Failure::of(Reason::Overloaded, "busy")));
    }
}
