//! Durations and times as people read them.

use std::time::{Duration, UNIX_EPOCH};

/// The end of the year 9999, beyond which RFC 3339 has no notation.
const UNIX_MS_MAX: u64 = 253_402_300_799_999;

/// Formats Unix milliseconds as RFC 3339.
#[must_use]
pub fn format_unix_ms(unix_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(unix_ms.min(UNIX_MS_MAX));
    humantime::format_rfc3339_millis(time).to_string()
}

/// Formats a duration roughly: `4 s`, `350 ms`, `2 min 30 s`.
#[must_use]
pub fn format_rounded(duration: Duration) -> String {
    match duration.as_millis() {
        millis @ 0..1_000 => format!("{millis} ms"),
        1_000..120_000 => format!("{} s", duration.as_secs()),
        _ => format_duration(duration),
    }
}

/// Formats a duration with at most three significant digits and a suitable unit.
#[must_use]
pub fn format_duration(duration: Duration) -> String {
    let micros = duration.as_micros();
    let seconds = duration.as_secs();
    match micros {
        0..1_000 => format!("{micros} µs"),
        1_000..10_000 => format!("{:.2} ms", micros as f64 / 1e3),
        10_000..100_000 => format!("{:.1} ms", micros as f64 / 1e3),
        100_000..1_000_000 => format!("{} ms", micros / 1_000),
        1_000_000..10_000_000 => format!("{:.1} s", micros as f64 / 1e6),
        _ if seconds < 120 => format!("{seconds} s"),
        _ if seconds < 7_200 => format!("{} min {} s", seconds / 60, seconds % 60),
        _ => format!("{} h {} min", seconds / 3600, seconds / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rough_duration_has_whole_units() {
        assert_eq!(format_rounded(Duration::from_millis(37)), "37 ms");
        assert_eq!(format_rounded(Duration::from_millis(4_900)), "4 s");
        assert_eq!(format_rounded(Duration::from_secs(150)), "2 min 30 s");
    }

    #[test]
    fn a_duration_has_three_digits_and_a_suitable_unit() {
        let show = |micros| format_duration(Duration::from_micros(micros));
        assert_eq!(show(37), "37 µs");
        assert_eq!(show(1_234), "1.23 ms");
        assert_eq!(show(37_400), "37.4 ms");
        assert_eq!(show(123_456), "123 ms");
        assert_eq!(show(4_200_000), "4.2 s");
        assert_eq!(show(95_000_000), "95 s");
        assert_eq!(show(150_000_000), "2 min 30 s");
        assert_eq!(show(7_380_000_000), "2 h 3 min");
    }
}
