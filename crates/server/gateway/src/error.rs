//! Failures as HTTP responses.

use bytes::Bytes;
use quorate_proto::duration::std_duration;
use quorate_proto::failure::IDEMPOTENCY_KEY_FIELD;
use quorate_proto::v1::{Failure, Outcome, Reason};
use serde_json::{Value, json};
use tonic::codegen::http::{Response, StatusCode};
use tonic::{Code, Status};

use crate::json::encode_failure;
use crate::response::{json_response, set};

/// Returns the HTTP status of a gRPC code, as etcd's gateway does.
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

/// A failed request.
#[derive(Debug)]
pub struct HttpError {
    status: StatusCode,
    pub(crate) failure: Box<Failure>,
    request_id: String,
    /// The methods of the path, if the request had another.
    allow: Option<&'static str>,
}

impl HttpError {
    /// Creates the error of a request that was not executed.
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        Failure::of(reason, message).into()
    }

    /// Creates an error with the status 404.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::without_reason(Code::NotFound, message.into()).into()
    }

    pub(crate) fn invalid(field: &str, message: impl Into<String>) -> Self {
        Failure { field: field.to_owned(), ..Failure::of(Reason::BadRequest, message) }.into()
    }

    pub(crate) fn wrong_method(allow: &'static str) -> Self {
        Self {
            status: StatusCode::METHOD_NOT_ALLOWED,
            allow: Some(allow),
            ..Self::new(Reason::BadRequest, format!("this path takes {allow}"))
        }
    }

    pub(crate) fn precondition(revision: u64) -> Self {
        let message = match revision {
            0 => "the condition does not hold: the key is absent".to_owned(),
            _ => format!("the condition does not hold: the key has revision {revision}"),
        };
        Self {
            status: StatusCode::PRECONDITION_FAILED,
            ..Self::without_reason(Code::FailedPrecondition, message).into()
        }
    }

    /// For what is a normal response in gRPC.
    fn without_reason(code: Code, message: String) -> Failure {
        Failure { code: code as i32, reason: 0, ..Failure::of(Reason::BadRequest, message) }
    }

    /// Replaces the outcome.
    #[must_use]
    pub fn with_outcome(mut self, outcome: Outcome) -> Self {
        self.failure.set_outcome(outcome);
        self
    }

    /// Returns the gRPC code.
    #[must_use]
    pub fn code(&self) -> i32 {
        self.failure.code
    }

    /// Returns whether the same request may succeed later.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(self.status.as_u16(), 408 | 429 | 500 | 503 | 504)
    }

    pub(crate) fn body(&self) -> Value {
        let mut body = json!({ "error": encode_failure(&self.failure) });
        if !self.request_id.is_empty() {
            body["request_id"] = self.request_id.as_str().into();
        }
        body
    }

    /// Returns the response.
    #[must_use]
    pub fn response(&self) -> Response<Bytes> {
        let mut response = json_response(&self.body());
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        if let Some(delay) = &self.failure.retry_after {
            set(
                headers,
                "retry-after",
                &std_duration(delay).as_millis().div_ceil(1000).to_string(),
            );
        }
        if self.status == StatusCode::UNAUTHORIZED {
            set(headers, "www-authenticate", "Bearer");
        }
        if let Some(methods) = self.allow {
            set(headers, "allow", methods);
        }
        response
    }
}

impl From<Failure> for HttpError {
    fn from(failure: Failure) -> Self {
        let status = match (failure.reason(), Code::from(failure.code)) {
            (Reason::TooLarge | Reason::BadValue, _) if failure.limit != 0 => {
                StatusCode::PAYLOAD_TOO_LARGE
            }
            (Reason::SequenceReused, _) if failure.field == IDEMPOTENCY_KEY_FIELD => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            // 412 is kept for If-Match and If-None-Match.
            (_, Code::FailedPrecondition) => StatusCode::CONFLICT,
            (_, code) => {
                StatusCode::from_u16(http_status(code)).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
            }
        };
        Self { status, failure: Box::new(failure), request_id: String::new(), allow: None }
    }
}

/// A status without details says nothing about a write.
impl From<Status> for HttpError {
    fn from(status: Status) -> Self {
        match Failure::from_details(status.details()) {
            Some((failure, request_id)) => Self { request_id, ..failure.into() },
            None => Self::new(Reason::Internal, status.message()).with_outcome(Outcome::Unknown),
        }
    }
}
