//! The failures of admin requests.

use quorate_proto::v1::{Failure, Reason};

pub(crate) fn refused<T>(message: String) -> Result<T, Failure> {
    Err(Failure::of(Reason::ChangeRefused, message))
}

pub(crate) fn bad_request<T>(field: &str, message: String) -> Result<T, Failure> {
    Err(Failure { field: field.to_owned(), ..Failure::of(Reason::BadRequest, message) })
}
