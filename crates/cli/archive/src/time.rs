//! Conversions of log times, which are Unix milliseconds followed by a 16-bit counter.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The end of the year 9999, beyond which RFC 3339 has no notation.
const MILLIS_MAX: u64 = 253_402_300_799_999;

pub(crate) fn millis(time: u64) -> u64 {
    time >> 16
}

/// Returns the last log time in the millisecond of `time`.
pub(crate) fn end_of_milli(time: u64) -> u64 {
    time | 0xffff
}

pub(crate) fn to_system(time: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(millis(time).min(MILLIS_MAX))
}

pub(crate) fn from_system(time: SystemTime) -> u64 {
    (time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64) << 16
}

/// Formats a log time as RFC 3339, with milliseconds.
#[must_use]
pub fn format_time(time: u64) -> String {
    humantime::format_rfc3339_millis(to_system(time)).to_string()
}
