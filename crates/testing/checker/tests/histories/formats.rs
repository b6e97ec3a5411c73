//! The history, entry and export formats.

use std::io::{self, Write};

use quorate_checker::{
    Coverage, Expect, FaultState, Header, History, Options, Outcome, Recorder, Response, Row, Step,
    Verdict, check, elle, knossos, porcupine,
};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use crate::model::{self, SMALL, Workload};

#[test]
fn a_history_is_read_as_it_was_written() {
    for workload in [Workload::Register, Workload::Append, Workload::Set, Workload::Session] {
        let history = model::history(&mut SmallRng::seed_from_u64(3), workload, SMALL);
        let mut text = Vec::new();
        history.write(&mut text).expect("memory takes it");
        assert_eq!(History::read(&text[..]).expect("a history"), history);
    }
}

/// The lines that the documentation shows.
#[test]
fn the_documented_format_is_the_one_that_is_read() {
    let documentation = include_str!("../../src/lib.rs");
    let lines = documentation.lines().filter_map(|line| line.strip_prefix("//! {"));
    let text: String = lines.map(|line| format!("{{{line}\n")).collect();
    let history = History::read(text.as_bytes()).expect("a history");
    assert_eq!((history.operations.len(), history.faults.len()), (3, 1));
    let mut again = Vec::new();
    history.write(&mut again).expect("memory takes it");
    assert_eq!(String::from_utf8(again).expect("text"), text, "it is written like that");
}

#[test]
fn what_is_wrong_with_a_file_is_a_sentence_with_the_line() {
    const HEAD: &str = "{\"quorate_history\":1,\"workload\":\"w\"}\n";
    let invoke = |at, rest: &str| {
        format!("{{\"invoke\":{{\"at\":{at},\"process\":7,\"request\":{{{rest}}}}}}}\n")
    };
    let get = "\"steps\":[{\"key\":\"a\",\"do\":\"get\"}]";
    let cases = [
        (String::new(), "line 1: the file is empty"),
        ("hello\n".into(), "line 1: a history begins with {\"quorate_history\":1,…}: expected"),
        (
            "{\"quorate_history\":2,\"sort\":1}\n".into(),
            "line 1: this is version 2 of the format; only 1 is known",
        ),
        (format!("{HEAD}{{\"invok\":1}}\n"), "line 2: unknown variant `invok`, expected one of"),
        (format!("{HEAD}{}\n", &invoke(5, get)[..30]), "line 2: EOF while parsing"),
        (HEAD[..30].into(), "line 1: a history begins with"),
        (
            format!("{HEAD}{}", invoke(5, "")),
            "line 2: a request has one of steps, scan, append, flush, crdt and call",
        ),
        (
            format!("{HEAD}{}{}", invoke(5, get), invoke(6, get)),
            "line 3: process 7 begins before its last operation has ended",
        ),
        (
            format!("{HEAD}{}{}", invoke(5, get), invoke(4, get)),
            "line 3: the time goes back from 5 to 4",
        ),
        (
            format!("{HEAD}{{\"ok\":{{\"at\":1,\"process\":7,\"answer\":{{}}}}}}\n"),
            "line 2: process 7 ends an operation that it has not begun",
        ),
    ];
    for (text, sentence) in cases {
        let error = History::read(text.as_bytes()).expect_err(sentence).to_string();
        assert!(error.starts_with(sentence), "{error}");
    }
}

#[test]
fn a_last_line_that_was_cut_off_is_left_out_and_said_to_be() {
    let whole = recorded();
    let mut text = Vec::new();
    whole.write(&mut text).expect("memory takes it");
    // The last line has a letter of two bytes, which may be cut as well.
    text.splice(text.len() - 1.., *b"\n{\"info\":{\"at\":99,\"process\":0,\"reason\":\"");
    let begun = text.iter().rposition(|byte| *byte == b'\n').expect("lines") + 1;
    text.extend("é".as_bytes());
    for end in begun + 1..=text.len() {
        let mut cut = History::read(&text[..end]).expect("all lines but the last");
        assert!(cut.is_truncated, "at byte {end}");
        cut.is_truncated = false;
        assert_eq!(cut, whole);
    }
    // Without its last byte alone a line is whole.
    assert_eq!(History::read(&text[..begun - 1]).expect("a history"), whole);
    assert_eq!(History::read(&text[..begun]).expect("a history"), whole);
    let broken = [&text[..], b"\n"].concat();
    let error = History::read(&broken[..]).expect_err("a broken line").to_string();
    assert!(error.starts_with("line 13: EOF while parsing"), "{error}");
}

/// A small history that the exports show whole.
pub fn recorded() -> History {
    let mut file = Vec::new();
    let recorder = Recorder::new(&mut file, &Header::new("register")).expect("memory takes it");
    let swap = |value, expect| Step::put("a", value).on(expect);
    recorder.invoke(0, Step::put("a", 1)).ok(Response::new(None, vec![Row::at("a", 5)]), None);
    recorder.fault("kill", "n1", FaultState::Installed, &[1]);
    drop(recorder.invoke(1, swap(2, Expect::Revision(5))));
    recorder.invoke(1, swap(3, Expect::Absent)).fail("NO_LEADER");
    let unknown = Some("00ff/3".to_owned());
    recorder.invoke(2, Step::put("a", 4)).info("OUTCOME_UNKNOWN", unknown);
    let read = Response::new(None, vec![Row::value("a", 7, 2)]);
    recorder.invoke(0, Step::get("a")).ok(read, None);
    recorder.finish().expect("memory takes it");
    let mut history = History::read(&file[..]).expect("a history");
    for (operation, at) in history.operations.iter_mut().zip((10..).step_by(10)) {
        (operation.begun, operation.ended) = (at, at + 5);
    }
    history
}

#[test]
fn a_request_that_is_dropped_has_an_unknown_outcome() {
    let history = recorded();
    assert_eq!(history.operations[1].outcome, Outcome::Info("given up".into()));
    assert_eq!(check(&history, &Options::default()).verdict, Verdict::Valid);
}

#[test]
fn a_writer_that_fails_is_noticed_at_the_end() {
    struct Full(usize);
    impl Write for Full {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let left = self.0.checked_sub(bytes.len());
            self.0 = left.ok_or(io::ErrorKind::StorageFull)?;
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let recorder = Recorder::new(Full(60), &Header::new("register")).expect("a line fits");
    recorder.invoke(0, Step::get("a")).fail("NO_LEADER");
    let error = recorder.finish().err().expect("the second line does not");
    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
}

#[test]
fn other_checkers_read_histories() {
    let history = recorded();
    let text = |write: &dyn Fn(&mut Vec<u8>) -> io::Result<()>| {
        let mut out = Vec::new();
        write(&mut out).expect("memory takes it");
        String::from_utf8(out).expect("text")
    };
    let expected = "\
[
{\"ClientId\":0,\"Input\":{\"key\":\"a\",\"do\":{\"put\":1}},\"Call\":10,\
\"Output\":{\"applied\":true,\"unknown\":false,\"revision\":5},\"Return\":15},
{\"ClientId\":1,\"Input\":{\"key\":\"a\",\"do\":{\"put\":2},\"if\":{\"revision\":5}},\"Call\":20,\
\"Output\":{\"applied\":false,\"unknown\":true},\"Return\":9223372036854775807},
{\"ClientId\":2,\"Input\":{\"key\":\"a\",\"do\":{\"put\":4}},\"Call\":40,\
\"Output\":{\"applied\":false,\"unknown\":true},\"Return\":9223372036854775807},
{\"ClientId\":0,\"Input\":{\"key\":\"a\",\"do\":\"get\"},\"Call\":50,\
\"Output\":{\"applied\":true,\"unknown\":false,\"revision\":7,\"value\":2},\"Return\":55}
]
";
    assert_eq!(text(&|out| porcupine(&history, out)), expected);
    // Process 1 has no outcome and is replaced by process 4.
    let expected = "\
{:index 0, :time 10, :type :invoke, :process 0, :f :write, :value 1}
{:index 1, :time 15, :type :ok, :process 0, :f :write, :value 1}
{:index 2, :time 20, :type :invoke, :process 1, :f :cas, :value [1 2]}
{:index 3, :time 25, :type :info, :process 1, :f :cas, :value [1 2]}
{:index 4, :time 30, :type :invoke, :process 4, :f :cas, :value [nil 3]}
{:index 5, :time 35, :type :fail, :process 4, :f :cas, :value [nil 3]}
{:index 6, :time 40, :type :invoke, :process 2, :f :write, :value 4}
{:index 7, :time 45, :type :info, :process 2, :f :write, :value 4}
{:index 8, :time 50, :type :invoke, :process 0, :f :read, :value nil}
{:index 9, :time 55, :type :ok, :process 0, :f :read, :value 2}
";
    assert_eq!(text(&|out| knossos(&history, "a", out)), expected);
    let transactions = text(&|out| elle(&history, out));
    let first = "{:index 0, :time 10, :type :invoke, :process 0, :f :txn, :value [[:w \"a\" 1]]}\n";
    let last = "{:index 9, :time 55, :type :ok, :process 0, :f :txn, :value [[:r \"a\" 2]]}\n";
    assert!(transactions.starts_with(first) && transactions.ends_with(last), "{transactions}");

    let counter = model::history(&mut SmallRng::seed_from_u64(3), Workload::Counter, SMALL);
    let error = knossos(&counter, "k1", io::sink()).expect_err("it is a counter").to_string();
    assert!(error.starts_with("k1 is not a register: Add("), "{error}");
}

#[test]
fn a_run_that_did_too_little_is_not_valid() {
    let mut history = recorded();
    let mut verdict = |answered, faults: &[&str]| {
        let faults = faults.iter().map(|kind| (*kind).to_owned()).collect();
        history.header.asked = Coverage { answered, faults, loss: false };
        let report = check(&history, &Options::default());
        (report.verdict.exit_code(), report.undecided.join("; "))
    };
    assert_eq!(verdict(2, &["kill"]), (0, String::new()));
    let why = "only 2 operations were answered, of at least 3; the fault pause was never installed";
    assert_eq!(verdict(3, &["kill", "pause"]), (2, why.to_owned()));
    assert_eq!(Verdict::Violation.exit_code(), 1);
}
