//! Conversion of protobuf durations from untrusted input.

use std::time::Duration;

/// Converts a duration, or returns `None` if it is negative. The library's conversion overflows
/// when it negates the least value.
#[must_use]
pub fn non_negative(duration: prost_types::Duration) -> Option<Duration> {
    let duration = duration.normalized();
    Some(Duration::new(duration.seconds.try_into().ok()?, duration.nanos.try_into().ok()?))
}
