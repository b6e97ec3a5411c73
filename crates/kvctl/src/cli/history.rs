//! The options that name a point in a keyspace's change history.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;

/// The time `now`, which stands for a fresh cut, as in the API.
pub const NOW: u64 = 0;

/// A smaller number would be a cut in 1970, so it is probably a revision or a Unix time.
const CUT_MIN: u64 = 1 << 48;

const EXPECTED: &str = "expected a cut as kvctl cut prints it, a time such as \
    2031-05-01T12:00:00Z, a duration ago such as 5m, or now";

const NO_ZONE: &str = "the time zone is missing; add Z for UTC, or an offset such as +02:00";

/// The options of the commands that can read at a cut.
#[derive(Clone, Copy, Debug, Args)]
pub struct SnapshotArgs {
    /// Read all shards at one fresh cut; the keyspace needs a --retention
    #[arg(long)]
    snapshot: bool,

    /// Read all shards at TIME: a cut, an RFC 3339 time, or a duration ago such as 5m
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    at: Option<u64>,
}

impl SnapshotArgs {
    /// Returns the time to read at, or `None` for an ordinary read.
    pub fn time(self) -> Option<u64> {
        self.at.or(self.snapshot.then_some(NOW))
    }
}

/// Parses a log time. A time of day includes all changes within its millisecond.
pub fn parse_time(text: &str) -> Result<u64, &'static str> {
    let text = text.trim();
    if text == "now" {
        return Ok(NOW);
    }
    if let Ok(cut) = text.parse::<u64>() {
        return if cut >= CUT_MIN { Ok(cut) } else { Err(EXPECTED) };
    }
    let time = match quorate_units::parse_duration(text.strip_suffix(" ago").unwrap_or(text)) {
        Ok(ago) => SystemTime::now().checked_sub(ago),
        Err(_) => {
            let text = text.to_ascii_uppercase().replacen(' ', "T", 1);
            let time = rfc3339(&text);
            if time.is_none() && rfc3339(&format!("{text}Z")).is_some() {
                return Err(NO_ZONE);
            }
            time
        }
    };
    let unix = time.and_then(|time| time.duration_since(UNIX_EPOCH).ok()).ok_or(EXPECTED)?;
    u64::try_from(unix.as_millis() << 16 | 0xffff).map_err(|_| EXPECTED)
}

/// Adds offsets to `humantime`, which parses only UTC.
fn rfc3339(text: &str) -> Option<SystemTime> {
    if text.ends_with('Z') {
        return humantime::parse_rfc3339(text).ok();
    }
    let (local, offset) = text.rsplit_once(['+', '-'])?;
    let (hours, minutes) = offset.split_once(':')?;
    let below = |text: &str, end: u64| text.parse::<u64>().ok().filter(|number| *number < end);
    let offset = Duration::from_secs(below(hours, 24)? * 3_600 + below(minutes, 60)? * 60);
    let time = humantime::parse_rfc3339(&format!("{local}Z")).ok()?;
    if text.contains('+') { time.checked_sub(offset) } else { time.checked_add(offset) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_a_time_names_the_same_cut() {
        let cut: u64 = 1_000_000_000_250 << 16 | 0xffff;
        for text in [
            cut.to_string().as_str(),
            "2001-09-09T01:46:40.25Z",
            "2001-09-09t01:46:40.250z",
            "2001-09-09 07:16:40.25+05:30",
            "2001-09-08T20:46:40.25-05:00",
        ] {
            assert_eq!(parse_time(text), Ok(cut), "{text}");
        }
    }

    #[test]
    fn a_duration_counts_back_from_now() {
        let expected = || UNIX_EPOCH.elapsed().unwrap().as_millis() as u64 - 300_000;
        for text in ["5m", "5m ago"] {
            let (least, parsed) = (expected(), parse_time(text).unwrap() >> 16);
            assert!((least..=expected()).contains(&parsed), "{text}");
        }
    }

    #[test]
    fn ambiguous_times_are_rejected() {
        for text in ["", "0", "812", "1764000000000", "2031-05-01", "999y"] {
            assert_eq!(parse_time(text), Err(EXPECTED), "{text}");
        }
    }
}
