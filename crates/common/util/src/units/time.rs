//! Points in time. `humantime` does the calendar arithmetic, but reads only one spelling.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::units::{scale, split_while};

/// The start of the year 10000, which RFC 3339 cannot express.
const END: Duration = Duration::from_secs(253_402_300_800);

/// Why a text is not a point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeError {
    /// It has none of the accepted forms.
    Malformed,
    /// It lacks only a zone.
    NoZone {
        /// The time that it would name in UTC.
        in_utc: SystemTime,
    },
    /// Its zone is neither UTC nor a valid offset. Abbreviations such as `CST` are ambiguous.
    UnknownZone,
    /// It is before 1970 or after 9999.
    OutOfRange,
}

impl fmt::Display for TimeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Malformed => {
                "expected a time such as 2031-05-01T12:00:00Z, 2031-05-01 14:00 +02:00 or \
                 @1935403200"
            }
            Self::NoZone { .. } => {
                "the time zone is missing; add Z for UTC, or an offset such as +02:00"
            }
            Self::UnknownZone => "the time zone must be Z, UTC or an offset such as +02:00",
            Self::OutOfRange => {
                "the year must be from 1970 to 9999; a number after @ is in seconds"
            }
        })
    }
}

impl std::error::Error for TimeError {}

/// Parses a date, time of day and zone, such as `2031-05-01T12:00:00.5Z` or `2031-05-01 14:00
/// +0200`, or Unix seconds after an `@`.
///
/// # Errors
/// See [`TimeError`].
pub fn parse_time(text: &str) -> Result<SystemTime, TimeError> {
    let text = text.trim().to_ascii_uppercase();
    let nanos = match text.strip_prefix('@') {
        Some(seconds) => scale(seconds, 1_000_000_000).ok_or(TimeError::Malformed)?,
        None if year(&text).is_some_and(|year| year < 1970) => return Err(TimeError::OutOfRange),
        None => {
            let (in_utc, zone) = date_and_time(&text).ok_or(TimeError::Malformed)?;
            if zone.is_empty() {
                return Err(TimeError::NoZone { in_utc });
            }
            let offset = offset_minutes(zone).ok_or(TimeError::UnknownZone)?;
            let local = in_utc.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
            local.checked_add_signed(-offset * 60_000_000_000).ok_or(TimeError::OutOfRange)?
        }
    };
    if nanos >= END.as_nanos() {
        return Err(TimeError::OutOfRange);
    }
    Ok(UNIX_EPOCH + Duration::from_nanos_u128(nanos))
}

fn year(text: &str) -> Option<u16> {
    text.split_once('-').filter(|(year, _)| year.len() == 4)?.0.parse().ok()
}

/// Reads the date and the time of day as UTC, and returns the text after them.
fn date_and_time(text: &str) -> Option<(SystemTime, &str)> {
    let (date, rest) = text.split_once(|c: char| c == 'T' || c.is_whitespace())?;
    let (clock, zone) = split_while(rest.trim_start(), |c| c.is_ascii_digit() || ":.,".contains(c));
    let seconds = if clock.len() == "12:00".len() { ":00" } else { "" };
    let utc = format!("{date}T{}{seconds}Z", clock.replace(',', "."));
    Some((humantime::parse_rfc3339(&utc).ok()?, zone.trim_start()))
}

/// Returns how far a zone is ahead of UTC.
fn offset_minutes(zone: &str) -> Option<i128> {
    let offset = ["UTC", "GMT"].iter().find_map(|name| zone.strip_prefix(name)).unwrap_or(zone);
    if zone == "Z" || offset.is_empty() {
        return Some(0);
    }
    let offset = offset.trim_start();
    let digits = offset.strip_prefix(['+', '-', '\u{2212}'])?;
    let (hours, minutes) = match digits.split_once(':') {
        Some(parts) => parts,
        None if digits.len() == 4 => digits.split_at_checked(2)?,
        None => (digits, "00"),
    };
    let below = |text: &str, end: i128| {
        let is_plain = text.len() <= 2 && text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse::<i128>().ok().filter(|number| is_plain && *number < end)
    };
    let minutes = below(hours, 24)? * 60 + below(minutes, 60)?;
    Some(if offset.starts_with('+') { minutes } else { -minutes })
}
