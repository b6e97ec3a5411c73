//! A time to live, as an argument or in the input of `batch` and `txn`.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::limits::{TTL_MAX, TTL_MIN};
use quorate_util::units::parse_duration;
use serde_json::{Deserializer, Value};

/// Parses a time to live. A number without a unit is in seconds.
pub fn parse_ttl(text: &str) -> Result<Duration, String> {
    let has_unit = text.contains(char::is_alphabetic);
    let ttl = parse_duration(&format!("{text}{}", if has_unit { "" } else { "s" })).ok();
    let ttl = ttl.filter(|ttl| (TTL_MIN..=TTL_MAX).contains(ttl));
    ttl.ok_or_else(|| "must be from 1s to 10 years, such as 30s, 5m or 7d".into())
}

/// Returns a notice if a valid duration has the unit `M`, which is easily taken for minutes.
pub fn month_notice(duration: &str) -> Option<String> {
    let has_months = duration.split(|c: char| !c.is_alphabetic()).any(|unit| unit == "M");
    has_months.then(|| format!("the M in {} means months; minutes are m", duration.trim()))
}

/// Returns the notices for the TTLs in the valid input of `batch` or `txn`.
pub fn month_notices(input: &[u8]) -> BTreeSet<String> {
    let text = quorate_tls::text::decode(input).unwrap_or_default();
    let values = Deserializer::from_str(&text).into_iter::<Value>();
    let (mut pending, mut notices) =
        (Vec::from_iter(values.map_while(Result::ok)), BTreeSet::new());
    while let Some(value) = pending.pop() {
        notices.extend(value.get("ttl").and_then(Value::as_str).and_then(month_notice));
        match value {
            Value::Array(items) => pending.extend(items),
            Value::Object(fields) => pending.extend(fields.into_iter().map(|(_, field)| field)),
            _ => {}
        }
    }
    notices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_number_is_in_seconds() {
        for (text, millis) in [("30", 30_000), (" 1.5 ", 1_500), ("2m", 120_000)] {
            assert_eq!(parse_ttl(text), Ok(Duration::from_millis(millis)));
        }
    }

    #[test]
    fn an_error_suggests_only_valid_ttls() {
        for text in ["0", "", "-1", "0.5", "500ms", "1m30", "11y", "soon"] {
            let error = parse_ttl(text).unwrap_err();
            let (_, examples) = error.split_once("such as ").unwrap();
            for example in examples.replace(" or", ",").split(", ") {
                assert!(parse_ttl(example).is_ok(), "{text}: {example}");
            }
        }
    }

    #[test]
    fn months_are_found_at_any_depth_and_named_once() {
        let input = br#"{"then": [{"ttl": "5M"}, {"else": [{"ttl": "1y2M"}, {"value": "3M"}]}]}
            {"ttl": "5M"} {"ttl": "5m"} {"ttl": 5}"#;
        let expected = ["1y2M", "5M"].map(|ttl| month_notice(ttl).unwrap());
        assert_eq!(month_notices(input), BTreeSet::from(expected));
    }
}
