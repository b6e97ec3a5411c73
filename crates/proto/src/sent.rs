//! Detects requests that failed before they were sent.
//!
//! This is the only proof that a write without a response was not applied, so clients and
//! forwarding nodes share the check.

use std::error::Error;

/// Returns whether `error` or one of its sources proves that the request was never sent: connecting
/// failed, or the connection closed while the request was still queued.
#[must_use]
pub fn is_unsent(error: &(dyn Error + 'static)) -> bool {
    let mut next = Some(error);
    while let Some(error) = next {
        let canceled = error.downcast_ref().is_some_and(hyper::Error::is_canceled);
        if canceled || error.is::<tonic::ConnectError>() {
            return true;
        }
        next = error.source();
    }
    false
}

/// Alias of [`is_unsent`].
#[deprecated(note = "renamed to `is_unsent`")]
#[must_use]
pub fn never_left(error: &(dyn Error + 'static)) -> bool {
    is_unsent(error)
}
