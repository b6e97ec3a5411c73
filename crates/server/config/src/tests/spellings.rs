//! Settings as people type and paste them.

use super::*;

fn file(text: &str) -> Start<'_> {
    Start { file: Some(text), ..Start::default() }
}

#[test]
fn a_tilde_is_the_home_directory() {
    let expected = std::env::home_dir().unwrap().join("x");
    for key in [Key::DataDir, Key::AuditDir, Key::SecretFile, Key::Cert] {
        let (value, _) = effective(&file(&format!("{key} = '~/x'")), key);
        assert_eq!(Path::new(&value), expected, "{key}");
    }
}

#[test]
fn durations_and_sizes_are_shown_exactly() {
    for (key, text, shown) in [
        (Key::RepairAfter, "1m30s", "90s"),
        (Key::RepairAfter, "1.5s", "1500ms"),
        (Key::RepairAfter, "1.5ms", "1500000ns"),
        (Key::Memory, "1.5GiB", "1536MiB"),
        (Key::MoveRate, "512Mi", "512MiB"),
    ] {
        assert_eq!(effective(&file(&format!("{key} = '{text}'")), key).0, shown);
    }
    let error = file("data-dir = 'd'\nheartbeat = '100.5ms'").error();
    assert!(error.contains("must be a multiple of 10ms"), "{error}");
}

#[test]
fn a_pasted_character_that_breaks_the_syntax_is_named() {
    for (text, name) in [("\nshards\u{a0}= 4", "U+00A0"), ("data-dir = “d”", "U+201C")] {
        let error = file(text).error();
        assert!(error.contains(name), "{error}");
    }
}

#[test]
fn a_time_takes_an_offset_and_needs_no_quotes() {
    for text in ["'2020-05-01 14:00 +0200'", "2020-05-01T14:00:00+02:00", "'@1588334400'"] {
        let (shown, _) = effective(&file(&format!("tls-migrate = {text}")), Key::TlsMigrate);
        assert_eq!(shown, "2020-05-01T12:00:00Z");
    }
}
