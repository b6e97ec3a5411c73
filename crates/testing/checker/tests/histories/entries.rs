//! Resolving indeterminate writes from the committed log.

use quorate_checker::{
    Action, Decision, Event, Expect, Header, History, Level, Operation, Options, Outcome, Receipt,
    Response, Row, Step, Verdict, check,
};
use quorate_testkit::tier::sample;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;

use crate::formats::recorded;
use crate::model::{SMALL, Size, Workload, with_log};

/// The line of a write of a session, as `kvnode inspect --entries` prints it.
fn entry(sequence: u64, index: u64, outcome: &str) -> String {
    format!(
        "{{\"shard\":1,\"index\":{index},\"term\":2,\"kind\":\"command\",\"session\":\"{}\",\
         \"sequence\":{sequence},\"operation\":\"put\",\"outcome\":{outcome}}}\n",
        "ab".repeat(24)
    )
}

/// Clients hold a longer form of the session.
fn write(sequence: u64) -> Option<String> {
    Some(format!("{}0123/{sequence}", "ab".repeat(24)))
}

/// When a request began and ended, and its answer.
type Answered = (u64, u64, Response);

/// Each process has one request; those without an answer are given up at 10.
fn history(requests: Vec<(Vec<Step>, Option<Answered>)>) -> History {
    let mut events = Vec::new();
    for (process, (steps, answered)) in (0..).zip(requests) {
        let write = write(process + 1);
        let (begun, end) = match answered {
            Some((begun, at, answer)) => (begun, Event::Ok { at, process, answer, write }),
            None => (1, Event::Info { at: 10, process, reason: "lost".into(), write }),
        };
        events.push(Event::Invoke { at: begun, process, request: steps.into() });
        events.push(end);
    }
    events.sort_by_key(Event::at);
    History::of(Header::new("by hand"), events).expect("a history")
}

#[test]
fn entries_decide_unknown_outcomes_alone() {
    let lost = || (vec![Step::put("a", 3)], None);
    let answer = Response::new(None, vec![Row::at("a", 7)]);
    let mut history = history(vec![
        lost(),
        lost(),
        lost(),
        lost(),
        lost(),
        (vec![Step::put("a", 4)], Some((2, 3, answer))),
    ]);
    let seen = history.clone();
    let lines = [
        "{\"shard\":1,\"index\":8,\"term\":2,\"kind\":\"empty\",\"session\":null}\n".to_owned(),
        // Asked again: refused at first, then applied, then remembered.
        entry(1, 8, "null"),
        entry(1, 9, "\"applied\""),
        entry(1, 12, "\"repeated\""),
        // The write and its cancel, in the order in which they came.
        entry(2, 10, "\"barred\""),
        entry(2, 13, "\"barred\""),
        entry(3, 11, "null"),
        entry(4, 14, "\"condition_false\""),
        // Its client was answered.
        entry(6, 15, "\"refused\""),
    ];
    assert_eq!(history.resolve(lines.concat().as_bytes()).expect("entries"), 3);
    let decisions: Vec<_> = history.operations.iter().map(|one| one.decision).collect();
    let (applied, not) = (Some(Decision::Applied(9)), Some(Decision::NotApplied));
    assert_eq!(decisions, [applied, not, None, not, None, None]);
    assert_eq!(history.resolve(lines.concat().as_bytes()).expect("entries"), 0, "known before");
    // What the clients saw is as it was.
    assert_eq!(history.events(), seen.events());

    let error = history.resolve(&b"{\"index\":1}\n{}\n"[..]).expect_err("no index").to_string();
    assert!(error.starts_with("line 2: missing field `index`"), "{error}");
}

#[test]
fn a_decided_batch_is_one_moment_of_all_that_it_writes() {
    let found = |seen: [Row; 2], outcome: &str| {
        let batch = vec![
            Step::put("x", 1),
            Step::get("z"),
            Step::put("y", 1).on(Expect::Absent),
            Step::new("w", Action::Delete),
        ];
        let read = vec![Step::get("x"), Step::get("y")];
        let read = (read, Some((20, 30, Response::new(None, seen.into()))));
        let none =
            (vec![Step::get("z")], Some((20, 30, Response::new(None, vec![Row::absent("z")]))));
        let mut history = history(vec![(batch, None), read, none]);
        assert_eq!(history.resolve(entry(1, 9, outcome).as_bytes()).expect("an entry"), 1);
        let report = check(&history, &Options::default());
        report.findings.iter().map(|finding| finding.anomaly).collect::<Vec<_>>()
    };
    let (x, y) = (|| Row::value("x", 9, 1), || Row::value("y", 9, 1));
    let none: [&str; 0] = [];
    assert_eq!(found([x(), y()], "\"applied\""), none);
    // It was applied after its client gave up, and after the read.
    assert_eq!(found([Row::absent("x"), Row::absent("y")], "\"applied\""), none);
    assert_eq!(found([x(), Row::absent("y")], "\"applied\""), ["G-single"]);
    let other = Row::value("x", 8, 1);
    assert_eq!(found([other, y()], "\"applied\"")[0], "applied twice");
    assert_eq!(found([Row::absent("x"), Row::absent("y")], "\"barred\""), none);
    assert_eq!(found([x(), y()], "\"barred\"")[..2], ["G1a", "G1a"]);
}

#[test]
fn a_decided_history_is_written_as_it_was_seen() {
    let mut history = recorded();
    let line = b"{\"index\":9,\"session\":\"00ff\",\"sequence\":3,\"outcome\":\"applied\"}";
    let mut before = Vec::new();
    history.write(&mut before).expect("memory takes it");
    assert_eq!(history.resolve(&line[..]).expect("an entry"), 1);
    let mut after = Vec::new();
    history.write(&mut after).expect("memory takes it");
    assert_eq!(after, before);
    assert_eq!(check(&history, &Options::default()).verdict, Verdict::Valid);
}

/// An answered write of one key at entry 1, and a removal of which its client knows nothing.
fn written_and_lost() -> History {
    let receipt =
        Receipt { level: Level::Linearizable, shard: 1, term: 2, index: 1, node: 1, age_ns: None };
    let answer = |index| {
        let receipt = Receipt { index, ..receipt };
        Response::new(Some(receipt), vec![Row::value("a", 1, 5)])
    };
    let at = |at, process, request: Step| Event::Invoke { at, process, request: request.into() };
    let events = vec![
        at(1, 0, Step::put("a", 5)),
        Event::Ok { at: 2, process: 0, answer: answer(1), write: None },
        at(3, 0, Step::new("a", Action::Delete)),
        at(3, 1, Step::new("a", Action::Delete)),
        Event::Info { at: 4, process: 0, reason: "lost".into(), write: None },
        Event::Info { at: 4, process: 1, reason: "lost".into(), write: None },
        at(5, 0, Step::get("a")),
        Event::Ok { at: 6, process: 0, answer: answer(2), write: None },
    ];
    History::of(Header::new("by hand"), events).expect("a history")
}

/// An entry that asks one thing of one key, without a session.
fn plain(index: u64, operation: &str, key: &str) -> String {
    format!(
        "{{\"shard\":1,\"index\":{index},\"operation\":\"{operation}\",\
         \"key_hashes\":[\"{key}\"]}}\n"
    )
}

const EMPTY: &str = "{\"shard\":1,\"index\":2}\n";

#[test]
fn a_write_that_is_not_in_the_log_was_not_applied() {
    let decided = |lines: &[&str]| {
        let mut history = written_and_lost();
        let known = history.resolve(lines.concat().as_bytes()).expect("entries");
        let decisions = [history.operations[1].decision, history.operations[2].decision];
        assert_eq!(known, decisions.iter().flatten().count());
        let report = check(&history, &Options::default());
        assert_eq!(report.verdict, Verdict::Valid, "{report}");
        decisions
    };
    let put = &plain(1, "put", "h")[..];
    let not = Some(Decision::NotApplied);
    assert_eq!(decided(&[put, EMPTY]), [not, not]);
    // One of the two; which one makes no difference.
    let removal = &plain(3, "delete", "h")[..];
    assert_eq!(decided(&[put, EMPTY, removal]), [Some(Decision::Applied(3)), not]);
    assert_eq!(decided(&[put, EMPTY, &plain(3, "delete", "other")]), [not, not]);
    // It ends before an index that was seen, or has a gap there.
    assert_eq!(decided(&[put]), [None, None]);
    assert_eq!(decided(&[put, removal]), [None, None]);
}

#[test]
fn a_revision_of_an_etcd_keyspace_identifies_no_entry() {
    let written = |index, revision| {
        let level = Level::Linearizable;
        let receipt = Receipt { level, shard: 1, term: 2, index, node: 1, age_ns: None };
        Response::new(Some(receipt), vec![Row::at("a", revision)])
    };
    let loses_a_write = |etcd| {
        let mut history = history(vec![
            (vec![Step::put("a", 1)], Some((1, 2, Response { replayed: true, ..written(4, 2) }))),
            (vec![Step::put("a", 2)], Some((3, 4, written(5, 3)))),
        ]);
        history.header.etcd = etcd;
        let log = [plain(2, "put", "other"), plain(5, "put", "h")].concat();
        history.resolve(log.as_bytes()).expect("entries");
        check(&history, &Options::default()).findings.iter().any(|it| it.anomaly == "lost write")
    };
    assert_eq!([false, true].map(loses_a_write), [true, false]);
}

#[test]
fn the_log_has_what_was_answered_and_nothing_else() {
    let found = |lines: &[&str]| {
        let mut history = written_and_lost();
        history.resolve(lines.concat().as_bytes()).expect("entries");
        let report = check(&history, &Options::default());
        report.findings.iter().map(|finding| finding.anomaly).collect::<Vec<_>>()
    };
    let (put, removal) = (&plain(1, "put", "h")[..], &plain(2, "delete", "h")[..]);
    assert_eq!(found(&["{\"shard\":1,\"index\":1}\n", EMPTY]), ["lost write"]);
    assert_eq!(found(&[put, EMPTY, put, &plain(2, "put", "h")]), ["different entries"]);
    // It was not there at entry 2, as the last read shows.
    assert_eq!(found(&[put, removal])[0], "not a snapshot");
    let removals = [3, 4, 5].map(|index| plain(index, "delete", "h"));
    let [third, fourth, fifth] = removals.each_ref().map(|line| &line[..]);
    assert_eq!(found(&[put, EMPTY, third, fourth]), [""; 0]);
    assert_eq!(found(&[put, EMPTY, third, fourth, fifth]), ["write from nowhere"]);
}

/// Where removals have no answer, each could have hidden a read that shows an absent key.
#[test]
fn the_log_shows_that_a_key_was_not_removed() {
    let (mut missed, mut mutants) = (0, 0);
    for seed in 0..sample(150, 600) {
        let mut random = SmallRng::seed_from_u64(seed);
        let size = Size { unknown: 30, ..SMALL };
        let (mut history, log) = with_log(&mut random, Workload::Register, size);
        let entries = log.lines().map(|line| serde_json::from_str(line).expect("an entry"));
        let removed = |entry: &serde_json::Value| entry["operation"] == "delete";
        let removals: Vec<serde_json::Value> = entries.filter(removed).collect();
        // Reads of what others had seen before, of keys that were not removed from then on.
        let reads = history.operations.iter().enumerate().filter(|(_, operation)| {
            let row = operation.answer().and_then(|answer| answer.rows().next());
            let Some(row) = row.filter(|row| row.revision > Some(0)) else { return false };
            let later = |entry: &serde_json::Value| {
                entry["key_hashes"][0] == row.key[..] && entry["index"].as_u64() > row.revision
            };
            let was_seen = |other: &Operation| {
                let seen = |one: &Row| one.key == row.key && one.revision == row.revision;
                other.ended < operation.begun && other.answer().is_some_and(|a| a.rows().any(seen))
            };
            operation.request.steps[0].action == Action::Get
                && history.operations.iter().any(was_seen)
                && !removals.iter().any(later)
        });
        let Some((number, _)) = reads.choose(&mut random) else { continue };
        let Outcome::Ok(answer) = &mut history.operations[number].outcome else { unreachable!() };
        let row = &mut answer.parts[0].rows[0];
        *row = Row::absent(row.key.clone());
        mutants += 1;
        missed += u64::from(check(&history, &Options::default()).verdict == Verdict::Valid);
        history.resolve(log.as_bytes()).expect("the log of this cluster");
        let report = check(&history, &Options::default());
        assert_eq!(report.verdict, Verdict::Violation, "seed {seed}");
    }
    assert!(
        mutants > sample(75, 300) && missed > mutants / 10,
        "{missed} of {mutants} missed without the log"
    );
}
