//! Classifies and describes the errors of S3 requests.

use std::error::Error as StdError;
use std::iter::successors;

use object_store::RetryError;
use object_store::client::{HttpError, HttpErrorKind};

use crate::error::Error;

pub(super) struct Failure {
    /// The HTTP status, if the store responded.
    status: Option<u16>,
    /// The S3 error code, such as `NoSuchKey`, or empty.
    code: String,
    /// Whether a retry may succeed.
    pub transient: bool,
    /// The store's message, or the innermost error.
    pub cause: String,
}

impl Failure {
    pub fn new(error: &object_store::Error) -> Self {
        let causes = || successors(Some(error as &(dyn StdError + 'static)), |&it| it.source());
        let response = causes().find_map(|it| it.downcast_ref::<RetryError>());
        let Some(status) = response.and_then(RetryError::status) else {
            let cause = causes().last().map(ToString::to_string).unwrap_or_default();
            let http = causes().find_map(|it| it.downcast_ref::<HttpError>());
            let transient = http.is_some_and(|it| it.kind() != HttpErrorKind::InvalidRequest)
                && !cause.contains("certificate");
            return Self { status: None, code: String::new(), transient, cause };
        };
        // The rest of the body can repeat the request, including its session token.
        let body = response.and_then(RetryError::body).unwrap_or_default();
        let [code, message] = ["Code", "Message"].map(|tag| element(body, tag).unwrap_or_default());
        let cause = match code {
            "" => format!("HTTP {status}"),
            _ => format!("{code}: {}", message.trim_end_matches('.')),
        };
        let status = status.as_u16();
        let transient = matches!(status, 408 | 409 | 429 | 500 | 502..=504)
            || matches!(code, "RequestTimeout" | "IncompleteBody");
        Self { status: Some(status), code: code.to_owned(), transient, cause }
    }

    pub fn is_missing_object(&self) -> bool {
        self.status == Some(404) && self.code != "NoSuchBucket"
    }

    pub fn is_existing_object(&self) -> bool {
        matches!(self.status, Some(304 | 412))
    }

    /// Returns the error with this message, followed by advice.
    pub fn to_error(&self, message: &str) -> Error {
        let (variant, advice): (fn(String) -> Error, _) = match (self.status, &*self.code) {
            (_, "RequestTimeTooSkewed") => (Error::Denied, "; check the clock"),
            (Some(401 | 403), _) | (_, "ExpiredToken" | "InvalidToken") => {
                (Error::Denied, "; check the S3 credentials and their permissions")
            }
            (_, "NoSuchBucket") => (Error::Invalid, "; create it first"),
            _ if self.cause.contains("region") => (Error::Invalid, "; check --s3-region"),
            _ if self.cause.contains("certificate") => (Error::Invalid, "; check --s3-ca-file"),
            (_, "") => (Error::Store, "; check the store and --s3-endpoint"),
            _ => (Error::Store, ""),
        };
        variant(format!("{message}{advice}"))
    }
}

fn element<'a>(xml: &'a str, tag: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{tag}>"))?.1.split_once('<')?.0)
}
