//! The output of the key-value commands in each format.

use std::io;
use std::time::Duration;

use super::del::print_deleted;
use super::get::{print_item, print_single};
use super::incr::print_sum;
use super::scan::row_json;
use super::write::{WriteOutput, print_stored};
use crate::cli::{Encodings, Format};
use crate::encoding::Encoding;
use crate::output::Output;
use crate::output::history::EventPrinter;
use crate::output::leases::LockKind;
use crate::wire::{
    ChangeCause, CutResponse, GetLeaseResponse, GetResponse, IncrementResponse, LeaseStatus,
    LockHolder, PutResponse, ReadLevel, Receipt, ScanRow, StoredValue, WatchEvent,
};

const TEXT: Encodings = Encodings { key_encoding: Encoding::Utf8, value_encoding: Encoding::Utf8 };
const FORMATS: [Option<Format>; 5] =
    [None, Some(Format::Raw), Some(Format::Tsv), Some(Format::Table), Some(Format::Json)];

fn receipt() -> Receipt {
    Receipt {
        level: ReadLevel::Stale.into(),
        shard: 3,
        term: 4,
        index: 812,
        node_id: 2,
        map_epoch: 1,
        history: vec![0xab; 16].into(),
        age_bound: Duration::from_micros(36_500).try_into().ok(),
        leader_node_id: 1,
        ..Default::default()
    }
}

const RECEIPT: &str = concat!(
    r#""receipt":{"level":"stale","shard":3,"term":4,"index":812,"node_id":2,"map_epoch":1,"#,
    r#""history":"abababababababababababababababab","age_bound_ms":37,"leader_node_id":1}"#
);

/// What is printed in each format, the default first.
fn printed(print: impl Fn(&mut Output) -> io::Result<()>) -> [String; 5] {
    FORMATS.map(|format| {
        let (mut output, written) = Output::captured(format);
        print(&mut output).unwrap();
        output.flush().unwrap();
        written.text()
    })
}

fn got(value: &'static [u8]) -> GetResponse {
    GetResponse {
        expires_at_ms: 0,
        lease_id: 0,
        overwrites: 0,
        takeover_revision: 0,
        found: true,
        value: bytes::Bytes::from_static(value),
        revision: 812,
        create_revision: 7,
        log_time: (1_764_000_000_000 << 16) | 5,
        receipt: Some(receipt()),
        token: None,
    }
}

#[test]
fn a_get_prints_the_value() {
    let text = printed(|output| print_single(output, b"k", &got(b"a\tb\n"), &TEXT));
    assert_eq!(text[..4], ["a\tb\n", "a\tb\n", "k\ta\\tb\\n\n", "KEY  VALUE\nk    a\\tb\\n\n"]);
    assert_eq!(
        text[4],
        format!(
            concat!(
                r#"{{"key":"k","found":true,"value":"a\tb\n","#,
                r#""revision":812,"create_revision":7,"#,
                r#""log_time_ms":1764000000000,"log_time_logical":5,{}}}{}"#
            ),
            RECEIPT, "\n"
        )
    );
    let several = printed(|output| print_item(output, b"k", &got(b"v"), &TEXT));
    assert_eq!(several[..3], ["k\tv\n", "v\n", "k\tv\n"]);
}

#[test]
fn a_get_prints_bytes_that_are_not_text() {
    let (mut output, written) = Output::captured(None);
    print_single(&mut output, b"\xff", &got(b"\x00\xfe"), &TEXT).unwrap();
    assert_eq!(written.bytes(), b"\x00\xfe");
    let text = printed(|output| print_single(output, b"\xff", &got(b"\x00\xfe"), &TEXT));
    assert_eq!(text[2], "\\xff\t\\x00\\xfe\n");
    assert!(text[4].starts_with(r#"{"key_base64":"/w==","found":true,"value_base64":"AP4=","#));
    let hex = Encodings { key_encoding: Encoding::Hex, value_encoding: Encoding::Base64 };
    let text = printed(|output| print_single(output, b"\xff", &got(b"\x00\xfe"), &hex));
    assert_eq!(text[1..3], ["AP4=", "ff\tAP4=\n"]);
}

#[test]
fn a_get_of_an_absent_key_prints_nothing() {
    let absent = GetResponse { receipt: Some(receipt()), ..Default::default() };
    let text = printed(|output| print_single(output, b"k", &absent, &TEXT));
    assert_eq!(text[..4], ["", "", "", ""]);
    assert_eq!(text[4], format!(r#"{{"key":"k","found":false,{RECEIPT}}}{}"#, "\n"));
}

#[test]
fn a_get_on_a_terminal_ends_the_line() {
    let (mut output, written) = Output::captured(None);
    output.terminal = true;
    print_single(&mut output, b"k", &got(b"v"), &TEXT).unwrap();
    assert_eq!(written.text(), "v\n");
}

fn written() -> WriteOutput {
    PutResponse {
        applied: true,
        found: true,
        revision: 812,
        create_revision: 7,
        log_time: (9 << 16) | 1,
        previous: None,
        replayed: false,
        receipt: Some(receipt()),
        token: None,
    }
    .into()
}

#[test]
fn a_put_prints_ok_or_the_revision() {
    let text = printed(|output| print_stored(output, b"k", &written(), &TEXT));
    assert_eq!(text[..4], ["OK\n", "OK\n", "k\t812\n", "KEY  REVISION\nk    812\n"]);
    assert_eq!(
        text[4],
        format!(
            concat!(
                r#"{{"key":"k","applied":true,"found":true,"#,
                r#""revision":812,"create_revision":7,"#,
                r#""log_time_ms":9,"log_time_logical":1,"replayed":false,{}}}{}"#
            ),
            RECEIPT, "\n"
        )
    );
}

#[test]
fn a_false_condition_prints_what_is_there() {
    let previous = StoredValue {
        value: bytes::Bytes::from_static(b"there"),
        value_omitted: false,
        revision: 5,
        create_revision: 5,
        log_time: 1 << 16,
    };
    let refused = WriteOutput { applied: false, previous: Some(previous), ..written() };
    for print in [print_stored, print_deleted] {
        let text = printed(|output| print(output, b"k", &refused, &TEXT));
        assert_eq!(text[..3], ["there", "there", "k\tthere\n"]);
        assert!(
            text[4].contains(concat!(
                r#""applied":false,"found":true,"revision":812,"create_revision":7,"#,
                r#""log_time_ms":9,"log_time_logical":1,"#,
                r#""previous":{"value":"there","revision":5,"create_revision":5,"#,
                r#""log_time_ms":1,"log_time_logical":0}"#
            )),
            "{}",
            text[4]
        );
    }
    let absent = WriteOutput { applied: false, found: false, ..Default::default() };
    let text = printed(|output| print_stored(output, b"k", &absent, &TEXT));
    assert_eq!(text[..4], ["", "", "", ""]);
}

#[test]
fn an_increment_prints_the_sum_and_a_removal_the_revision() {
    let sum: WriteOutput =
        IncrementResponse { applied: true, number: -5, ..Default::default() }.into();
    let text = printed(|output| print_sum(output, b"k", &sum, &TEXT));
    assert_eq!(text[..3], ["-5\n", "-5\n", "k\t-5\n"]);
    assert!(
        text[4].contains(r#""log_time_logical":0,"number":-5,"replayed":false"#),
        "{}",
        text[4]
    );
    let text = printed(|output| print_deleted(output, b"k", &written(), &TEXT));
    assert_eq!(text[..3], ["", "", "k\t812\n"]);
}

#[test]
fn a_row_of_a_scan_is_one_json_object() {
    let row = ScanRow {
        expires_at_ms: 0,
        lease_id: 0,
        overwrites: 0,
        takeover_revision: 0,
        key: bytes::Bytes::from_static(b"k"),
        value: bytes::Bytes::from_static(b"\xff"),
        revision: 3,
        create_revision: 2,
        log_time: 1 << 16,
    };
    assert_eq!(
        row_json(&row, true).to_string(),
        concat!(
            r#"{"key":"k","value_base64":"/w==","revision":3,"create_revision":2,"#,
            r#""log_time_ms":1,"log_time_logical":0}"#
        )
    );
    assert_eq!(
        row_json(&row, false).to_string(),
        r#"{"key":"k","revision":3,"create_revision":2,"log_time_ms":1,"log_time_logical":0}"#
    );
}

#[test]
fn an_event_is_one_line() {
    let row = ScanRow { key: "k".into(), revision: 3, log_time: 1 << 16, ..Default::default() };
    let put = WatchEvent {
        row: Some(ScanRow { value: "a\nb".into(), ..row.clone() }),
        ..Default::default()
    };
    let previous = Some(StoredValue { value: "old".into(), ..Default::default() });
    let delete =
        WatchEvent { row: Some(row), deleted: true, cause: ChangeCause::Lease.into(), previous };
    let printer = EventPrinter { encodings: TEXT, previous: true };
    let [default, raw, _, table, json] = printed(|output| {
        printer.event(output, &put)?;
        printer.event(output, &delete)?;
        printer.progress(output, 1 << 16)
    });
    assert_eq!(default, "put\tk\ta\\nb\t\ndelete\tk\t\told\nprogress\t65536\n");
    assert_eq!(raw, "a\nb\n\n");
    assert_eq!(
        Vec::from_iter(table.lines()),
        [
            "TIME                      CHANGE  KEY  VALUE  PREVIOUS",
            "1970-01-01T00:00:00.001Z  put     k    a\\nb",
            "1970-01-01T00:00:00.001Z  delete  k           old",
            "1970-01-01T00:00:00.001Z  progress",
        ]
    );
    assert_eq!(
        Vec::from_iter(json.lines())[1..],
        [
            concat!(
                r#"{"type":"delete","key":"k","cause":"lease","revision":3,"create_revision":0,"#,
                r#""log_time_ms":1,"log_time_logical":0,"time":"65536","previous":{"value":"old","#,
                r#""revision":0,"create_revision":0,"log_time_ms":0,"log_time_logical":0}}"#
            ),
            r#"{"type":"progress","log_time_ms":1,"log_time_logical":0,"time":"65536"}"#
        ]
    );
}

#[test]
fn cuts_and_lease_ids_are_strings_in_json() {
    let text =
        printed(|output| output.cut(&CutResponse { time: 65_538, strict: true, history_mark: 9 }));
    assert_eq!(text[..3], ["65538\n", "65538\n", "65538\t1970-01-01T00:00:00.001Z\ttrue\n"]);
    assert_eq!(
        text[4].trim(),
        r#"{"time":"65538","log_time_ms":1,"log_time_logical":2,"strict":true,"history_mark":"9"}"#
    );

    let [ttl, remaining] = [10, 4].map(|seconds| Duration::from_secs(seconds).try_into().ok());
    let lease = Some(LeaseStatus { id: 7, ttl, remaining });
    let shown = GetLeaseResponse { lease, keys: vec!["k".into()], more: false };
    let text = printed(|output| output.lease(&shown, &TEXT));
    assert_eq!(text[0], "LEASE   TTL  REMAINING\n7      10 s      4.0 s\n\nKEYS\nk\n");
    assert_eq!(text[1..3], ["7\nk\n", "7\t10000\t4000\nk\n"]);
    assert_eq!(
        text[4].trim(),
        r#"{"lease_id":"7","ttl_ms":10000,"remaining_ms":4000,"keys":[{"key":"k"}],"more":false}"#
    );
}

#[test]
fn an_election_without_a_leader_has_empty_fields() {
    let holder = LockHolder { fence: 5, lease_id: 7, value: "a".into(), revision: 6 };
    let text = printed(|output| {
        output.holder(LockKind::Election, b"e", Some(&holder), &TEXT)?;
        output.holder(LockKind::Election, b"e", None, &TEXT)
    });
    assert_eq!(text[..2], ["e\ta\t5\t7\ne\t\t\t\n", "a\n\n"]);
    assert_eq!(
        Vec::from_iter(text[4].lines()),
        [
            r#"{"key":"e","held":true,"value":"a","fence":5,"lease_id":"7"}"#,
            r#"{"key":"e","held":false}"#
        ]
    );
}
