//! Parsing and formatting of durations.

use std::time::Duration;

pub use quorate_util::units::{format_duration as show, format_rounded};

pub use crate::records::ttl::parse_ttl;

/// The cap on parsed durations, so that adding one to an `Instant` cannot overflow.
const WAIT_MAX: Duration = Duration::from_secs(100 * 366 * 24 * 3_600);

/// Parses a timeout or an interval.
pub fn parse(text: &str) -> Result<Duration, String> {
    Ok(quorate_util::units::parse_duration(text)?.min(WAIT_MAX))
}

/// Parses a duration greater than zero.
pub fn parse_positive(text: &str) -> Result<Duration, String> {
    match parse(text)? {
        Duration::ZERO => Err("must be longer than 0".into()),
        duration => Ok(duration),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_timeout_is_positive_and_bounded() {
        assert_eq!(parse_positive("99999999999999999999h"), Ok(WAIT_MAX));
        assert_eq!(parse_positive("0s").unwrap_err(), "must be longer than 0");
    }
}
