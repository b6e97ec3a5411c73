//! Converts failures to the statuses that etcd clients recognise.
//!
//! Clients compare the whole text with etcd's. Where it replaces a more specific one, that goes
//! into the header [`CAUSE`].

use quorate_auth::{FIELD_CREDENTIALS, FIELD_TOKEN};
use quorate_proto::escape;
use quorate_proto::v1::{Failure, Reason};
use quorate_store::context::REQUEST_ID;
use tonic::{Code, Status};

/// The response header that has Quorate's own description of a failure.
pub const CAUSE: &str = "quorate-cause";

const PREFIX: &str = "etcdserver: ";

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

pub(crate) fn of_failure(failure: &Failure) -> Status {
    let code = Code::from_i32(failure.code);
    if failure.message.starts_with(PREFIX) {
        return Status::new(code, &failure.message);
    }
    let own = |code| Status::new(code, [PREFIX, &failure.message].concat());
    let (code, text) = match (failure.reason(), failure.field.as_str()) {
        (Reason::NoLeader | Reason::NoQuorum | Reason::WrongShard | Reason::KeyLocked, _) => {
            (Code::Unavailable, "no leader")
        }
        (Reason::Draining, _) => (Code::Unavailable, "server stopped"),
        (Reason::ReadTimeout, _) => (Code::Unavailable, "request timed out"),
        // etcd has UNAVAILABLE here, which proxies would take as permission to write again.
        (Reason::OutcomeUnknown, _) => (code, "request timed out"),
        (Reason::Overloaded, _) => (Code::ResourceExhausted, "too many requests"),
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
    let mut status = Status::new(code, [PREFIX, text].concat());
    let cause = escape::controls(&failure.message).replace(|c: char| !c.is_ascii(), "?");
    if let Ok(cause) = cause.parse() {
        status.metadata_mut().insert(CAUSE, cause);
    }
    status
}

/// Returns the HTTP status with which etcd's gateway reports a code.
#[must_use]
pub fn http_status(code: Code) -> u16 {
    match code {
        Code::Ok => 200,
        Code::InvalidArgument | Code::OutOfRange => 400,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        Code::NotFound => 404,
        Code::Cancelled => 408,
        Code::AlreadyExists | Code::Aborted => 409,
        Code::FailedPrecondition => 412,
        Code::ResourceExhausted => 429,
        Code::Unknown | Code::Internal | Code::DataLoss => 500,
        Code::Unimplemented => 501,
        Code::Unavailable => 503,
        Code::DeadlineExceeded => 504,
    }
}
