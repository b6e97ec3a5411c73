use super::*;

#[test]
fn durations_take_fractions_sums_and_spaces() {
    for (text, millis) in [
        ("0", 0),
        ("1m30s", 90_000),
        ("1.5s", 1_500),
        (".5s", 500),
        ("5.s", 5_000),
        ("1m.5s", 60_500),
        ("0.001h", 3_600),
        (" 100 ms ", 100),
        ("0.29999999999999999999999999999999999999999999s", 300),
    ] {
        assert_eq!(parse_duration(text), Ok(Duration::from_millis(millis)), "{text}");
    }
    let longest = parse_duration(&format!("{}h1s", "9".repeat(60)));
    assert_eq!(longest, Ok(Duration::from_secs(u64::MAX)));
}

#[test]
fn durations_agree_with_humantime() {
    for text in ["10years", "1.5 days", "1h 30min", "6M", "2w", "7µs", "3ns", "1 000ms"] {
        assert_eq!(parse_duration(text), Ok(humantime::parse_duration(text).unwrap()), "{text}");
    }
}

#[test]
fn malformed_durations_are_rejected() {
    for text in ["", "5", "s", ".s", "1m30", "-5s", "1e400s", "1,5s", "1.2.3s", "1 m s", "1é"] {
        assert!(parse_duration(text).is_err(), "{text}");
    }
}

#[test]
fn sizes_take_fractions_and_every_spelling_of_a_unit() {
    for (text, bytes) in [
        ("512MiB", 512 << 20),
        ("512Mi", 512 << 20),
        ("512M", 512 << 20),
        ("512mb", 512 << 20),
        (" 2 GiB ", 2 << 30),
        ("1.5GiB", 3 << 29),
        ("0.1k", 102),
        ("1TiB", 1 << 40),
        ("+10", 10),
        ("10B", 10),
        ("18446744073709551615", u64::MAX),
    ] {
        assert_eq!(parse_size(text), Ok(bytes), "{text}");
    }
    for text in ["", "MiB", "1.5", "1,5G", "-1", "1XiB", "1iB", "1MiBs", "1é", "99999999TiB"] {
        assert!(parse_size(text).is_err(), "{text}");
    }
    assert_eq!(parse_size_in("1Ki", 16..=1024), Ok(1024));
    assert_eq!(parse_size_in("4Gi", 0..=1024).unwrap_err(), "4294967296 is not in 0..=1024");
}

#[test]
fn every_spelling_of_a_time_names_the_same_instant() {
    let noon = std::time::UNIX_EPOCH + Duration::from_secs(1_935_403_200);
    for text in [
        "2031-05-01T12:00:00Z",
        " 2031-05-01t12:00z ",
        "2031-05-01 12:00:00 UTC",
        "2031-05-01\u{a0}12:00 gmt",
        "2031-05-01T14:00:00+02:00",
        "2031-05-01 14:00:00 +0200",
        "2031-05-01 14:00:00+02",
        "2031-05-01 14:00 UTC+2",
        "2031-05-01T08:30-0330",
        "2031-05-01T07:00\u{2212}05:00",
        "2031-05-02T00:45+12:45",
        "@1935403200",
    ] {
        assert_eq!(parse_time(text), Ok(noon), "{text}");
    }
    for text in ["2031-05-01T12:00:00.25Z", "2031-05-01T13:00:00,250+01:00", "@1935403200.25"] {
        assert_eq!(parse_time(text), Ok(noon + Duration::from_millis(250)), "{text}");
    }
    assert_eq!(parse_time("2031-05-01 12:00"), Err(TimeError::NoZone { in_utc: noon }));
}

#[test]
fn ambiguous_and_impossible_times_are_rejected() {
    let dates = ["2031-05-01", "01/05/2031 12:00Z", "2031-02-30T12:00Z", "2031-05-01T12.30Z"];
    for text in dates.into_iter().chain(["", "@", "@-1", "1935403200", "2031-05-é 12:00Z"]) {
        assert_eq!(parse_time(text), Err(TimeError::Malformed), "{text}");
    }
    for zone in ["CST", "PM", "+24:00", "+02:60", "+020", "+-2", "+", "Z+02", "+1é1"] {
        let text = format!("2031-05-01 11:00 {zone}");
        assert_eq!(parse_time(&text), Err(TimeError::UnknownZone), "{text}");
    }
    for text in
        ["@1935403200000", "1960-01-01T00:00:00Z", "1970-01-01T00:00+01", "9999-12-31T23:59-01"]
    {
        assert_eq!(parse_time(text), Err(TimeError::OutOfRange), "{text}");
    }
}
