//! Audit logging, tamper detection and write failures.

use std::fs;

use quorate_proto::raft::v1::CommandOperation;
use quorate_proto::raft::v1::command_operation::Kind;
use quorate_proto::v1::MultiGetRequest;

use super::chain::{ChainLink, file_of, file_starts};
use super::*;
use crate::{AccessRule, AuthorizerConfig, Caller};

/// A log of 20 lines in one file, with its anchor.
fn log() -> (tempfile::TempDir, AuditAnchor) {
    let directory = tempfile::tempdir().unwrap();
    let mut files = AuditFiles::open(directory.path(), 1 << 20).unwrap();
    let calls: Vec<_> = (3..=20).map(|line| format!(r#"{{"call":"Put{line}"}}"#)).collect();
    files.append(&calls).unwrap();
    (directory, files.anchor())
}

#[test]
fn verification_names_the_line_that_was_altered_or_is_missing() {
    type Edit = fn(&mut Vec<String>);
    let cases: [(Edit, &str); 7] = [
        (|lines| lines[6] = lines[6].replace("Put", "Get"), "line 7 was altered"),
        (|lines| drop(lines.remove(6)), "line 7 is missing"),
        (|lines| drop(lines.drain(..2)), "lines 1 to 2 are missing"),
        (|lines| lines.insert(7, lines[6].clone()), "line 7 is duplicated"),
        (|lines| lines.truncate(17), "lines 18 to 20 are missing: the end was cut off"),
        (|lines| rewrite(lines, 6..7), "line 7 was altered, or the one after it"),
        (|lines| rewrite(lines, 6..20), "line 20 does not match the anchor"),
    ];
    for (edit, expected) in cases {
        let (directory, anchor) = log();
        let whole = Verified { first: 1, last: 20, node: None };
        assert_eq!(verify(directory.path(), &anchor), Ok(whole));
        let file = file_of(directory.path(), 1);
        let text = fs::read_to_string(&file).unwrap();
        let mut lines = text.split_inclusive('\n').map(str::to_owned).collect();
        edit(&mut lines);
        fs::write(&file, lines.concat()).unwrap();
        let found = verify(directory.path(), &anchor).unwrap_err();
        assert!(found.starts_with(expected), "{found}");
    }
}

#[test]
fn a_new_log_that_begins_after_the_anchor_is_not_whole() {
    let (directory, anchor) = log();
    let file = file_of(directory.path(), 1);
    let (old, mut new) = (fs::read_to_string(&file).unwrap(), String::new());
    let mut last =
        ChainLink::read(old.split_inclusive('\n').next_back().unwrap().as_bytes()).unwrap();
    last.write(r#"{"first":21}"#, &mut new);
    fs::remove_file(file).unwrap();
    fs::write(file_of(directory.path(), 21), new).unwrap();
    assert_eq!(verify(directory.path(), &anchor), Err("lines 1 to 20 are missing".to_owned()));
}

#[tokio::test]
async fn refusals_and_long_keys_push_little_out_of_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let audit = open(directory.path(), false, false);
    let keys = (0..100).map(|number| vec![number; 4_000].into()).collect();
    let request = MultiGetRequest { keys, ..Default::default() };
    let (caller, rule) =
        (&Caller::default(), AccessRule::of_path("/quorate.v1.Kv/MultiGet").unwrap());
    let ask = AuthRequest { caller, rule, request: &request, request_id: "r", map_epoch: 1 };
    let denied = Failure::of(Reason::PermissionDenied, "");
    audit.refusal(ask, None, 1, &denied);
    audit.flushed().await;
    let text = fs::read_to_string(file_of(directory.path(), 1)).unwrap();
    assert!(text.len() < 4_000 && text.contains(r#""more_keys":98"#), "{text}");
    (0..5_000).for_each(|_| audit.refusal(AuthRequest { request: &(), ..ask }, None, 1, &denied));
    assert!(audit.0.metrics.audit_missed.get() > 2_000);
    assert_eq!(put(&audit), Ok(true));
}

/// Replaces lines by others with the right hashes.
fn rewrite(lines: &mut [String], places: std::ops::Range<usize>) {
    let mut link = ChainLink::read(lines[places.start - 1].as_bytes()).unwrap();
    for line in &mut lines[places] {
        line.clear();
        link.write(r#"{"call":"Get"}"#, line);
    }
}

#[test]
fn the_chain_continues_over_restarts_torn_lines_and_files() {
    let (directory, mut anchor) = log();
    let (directory, call) = (directory.path(), r#"{"call":"Put"}"#.to_owned());
    let file = file_of(directory, 1);
    fs::write(&file, fs::read_to_string(&file).unwrap() + r#"{"line":21,"ca"#).unwrap();
    for _ in 0..3 {
        let mut files = AuditFiles::open(directory, 8 << 10).unwrap();
        for _ in 0..30 {
            anchor = files.anchor();
            files.append([&call]).unwrap();
            assert_eq!(verify(directory, &anchor).unwrap().last, files.anchor().line);
        }
    }
    let kept = file_starts(directory).unwrap();
    assert!(kept.len() == 8 && kept[0] > 20, "{kept:?}");
    fs::remove_file(file_of(directory, kept[0])).unwrap();
    let expected = format!("lines {} to {} are missing", kept[0], kept[1] - 1);
    assert_eq!(verify(directory, &anchor), Err(expected));
}

fn open(directory: &Path, blocks: bool, hashes_keys: bool) -> AuditLog {
    let (directory, levels) = (directory.to_owned(), [Level::All; 4]);
    let settings =
        AuditSettings { directory, node: 1, levels, hashes_keys, blocks, bytes_max: 1 << 20 };
    AuditLog::open(settings, AuthorizerConfig::default().metrics).unwrap()
}

/// Whether the put gets a line.
fn put(audit: &AuditLog) -> Result<bool, Failure> {
    let request = CommandOperation {
        key: "a\nb".into(),
        kind: Some(Kind::Put("hunter2".into())),
        ..Default::default()
    };
    let (caller, rule) = (&Caller::default(), AccessRule::of_path("/quorate.v1.Kv/Put").unwrap());
    let ask = AuthRequest { caller, rule, request: &request, request_id: "r", map_epoch: 1 };
    let entry = audit.begin(ask, None, 1)?;
    Ok(entry.map(|entry| entry.end(0, Reason::Unspecified)).is_some())
}

#[tokio::test]
async fn a_line_has_the_key_or_its_hash_and_never_the_value() {
    for (hashes, key) in [(false, r"a\\nb".to_owned()), (true, hex::encode(&digest(b"a\nb")[..16]))]
    {
        let directory = tempfile::tempdir().unwrap();
        let audit = open(directory.path(), false, hashes);
        put(&audit).unwrap();
        audit.flushed().await;
        let text = fs::read_to_string(file_of(directory.path(), 1)).unwrap();
        let expected = format!(r#""call":"Put","keys":["{key}"],"outcome":"OK""#);
        assert!(text.contains(&expected) && !text.contains("hunter2"), "{text}");
        assert_eq!(verify(directory.path(), &audit.durable()).unwrap().last, 3);
    }
}

#[tokio::test]
async fn a_log_that_cannot_be_written_refuses_or_counts_calls_and_continues() {
    for blocks in [true, false] {
        let home = tempfile::tempdir().unwrap();
        let (directory, away) = (home.path().join("audit"), home.path().join("away"));
        let audit = open(&directory, blocks, false);
        fs::rename(&directory, &away).unwrap();
        let mut taken = 0;
        let missed = loop {
            match put(&audit) {
                Ok(true) => taken += 1,
                other => break other.map_err(|failure| failure.reason()),
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        };
        assert_eq!(missed, if blocks { Err(Reason::Overloaded) } else { Ok(false) });
        fs::rename(&away, &directory).unwrap();
        audit.flushed().await;
        let text = fs::read_to_string(file_of(&directory, 1)).unwrap();
        assert_eq!(text.matches(r#""call":"Put""#).count(), taken);
        assert!(text.contains(r#""missed":1,"#), "{text}");
        let AuthMetrics { audit_lines, audit_missed, .. } = &audit.0.metrics;
        assert_eq!((audit_lines.get(), audit_missed.get()), (taken as u64, 1));
        assert_eq!(put(&audit), Ok(true));
    }
}

#[tokio::test]
async fn a_log_is_not_written_before_it_has_counted_its_missed_calls() {
    let directory = tempfile::tempdir().unwrap();
    let audit = open(directory.path(), false, false);
    for count in 1..=3 {
        audit.0.record_missed();
        audit.flushed().await;
        let text = fs::read_to_string(file_of(directory.path(), 1)).unwrap();
        assert_eq!(text.matches(r#""missed":1,"#).count(), count, "{text}");
    }
}

#[test]
fn the_text_of_a_line_is_fixed() {
    let mut text = String::new();
    chain::ChainLink::default().write(r#"{"call":"Put"}"#, &mut text);
    let hash = "71eb1d8b0e087c6d6494b26354e4f7fecf17fb73df3e571a93a40b60e8262e46";
    assert_eq!(text, format!(r#"{{"line":1,"call":"Put","prev":"","hash":"{hash}"}}"#) + "\n");
}

#[tokio::test]
async fn control_characters_are_escaped_without_loss() {
    let directory = tempfile::tempdir().unwrap();
    let audit = open(directory.path(), false, false);
    let raw = "a\x1b\n\x7f\\\u{9b}\u{2028}";
    let who = Principal { name: raw.into(), tag: [0; 16], rights: Default::default(), quota: None };
    let (caller, rule) = (&Caller::default(), AccessRule::of_path("/quorate.v1.Kv/Put").unwrap());
    let ask = AuthRequest { caller, rule, request: &(), request_id: raw, map_epoch: 1 };
    audit.refusal(ask, Some(&who), 1, &Failure::of(Reason::PermissionDenied, ""));
    audit.flushed().await;
    let text = fs::read_to_string(file_of(directory.path(), 1)).unwrap();
    let line = text.lines().next_back().unwrap();
    assert!(line.chars().all(|c| c.is_ascii_graphic()), "{line:?}");
    let line: serde_json::Value = serde_json::from_str(line).unwrap();
    assert_eq!([&line["principal"], &line["request_id"]], [raw; 2]);
    assert_eq!(verify(directory.path(), &audit.durable()).unwrap().last, 3);
}
