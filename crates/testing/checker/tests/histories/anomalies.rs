//! A minimal history for each anomaly.

use std::collections::BTreeSet;

use quorate_checker::{
    Action, Content, Event, Expect, Fault, FaultState, Header, History, Level, Options, Part,
    Receipt, Report, Request, Response, Row, Scan, Step, check,
};

/// What a process does, from when to when: two events.
pub fn did(
    process: u64,
    time: (u64, u64),
    request: impl Into<Request>,
    answer: Response,
) -> Vec<Event> {
    let invoke = Event::Invoke { at: time.0, process, request: request.into() };
    vec![invoke, Event::Ok { at: time.1, process, answer, write: None }]
}

pub fn rows(rows: Vec<Row>) -> Response {
    Response::new(None, rows)
}

/// An answer of shard 1 at an index, in term 1, by node 1.
pub fn at(level: Level, index: u64, rows: Vec<Row>) -> Response {
    Response::new(Some(Receipt { level, shard: 1, term: 1, index, node: 1, age_ns: None }), rows)
}

fn history(events: Vec<Vec<Event>>) -> History {
    history_with(Header::new("by hand"), events)
}

pub fn history_with(header: Header, events: Vec<Vec<Event>>) -> History {
    let mut events: Vec<Event> = events.into_iter().flatten().collect();
    events.sort_by_key(Event::at);
    History::of(header, events).expect("a history")
}

/// These anomalies are found, and no others.
pub fn finds(expected: &[&str], events: Vec<Vec<Event>>) {
    finds_in(expected, &history(events));
}

pub fn finds_in(expected: &[&str], history: &History) -> Report {
    let report = check(history, &Options::default());
    let found: BTreeSet<&str> = report.findings.iter().map(|finding| finding.anomaly).collect();
    assert_eq!(found, expected.iter().copied().collect(), "{report}");
    report
}

pub fn get(key: &str) -> Step {
    Step::get(key)
}

pub fn put(key: &str, value: i64) -> Step {
    Step::put(key, value)
}

fn append(key: &str, value: i64) -> Step {
    Step::new(key, Action::Append(value))
}

fn list(key: &str, list: &[i64]) -> Row {
    Row { revision: None, ..Row::value(key, 1, list.to_vec()) }
}

/// All at once, so that time says nothing about their order.
const SAME: (u64, u64) = (1, 9);

#[test]
fn cycles_have_their_names() {
    let both = |value| vec![put("x", value), put("y", value)];
    let at = |x, y| rows(vec![Row::at("x", x), Row::at("y", y)]);
    finds(&["G0"], vec![did(1, SAME, both(1), at(1, 4)), did(2, SAME, both(2), at(2, 3))]);

    let saw = |wrote: &str, saw: &str| rows(vec![Row::at(wrote, 5), Row::value(saw, 5, 1)]);
    finds(
        &["G1c"],
        vec![
            did(1, SAME, vec![put("x", 1), get("y")], saw("x", "y")),
            did(2, SAME, vec![put("y", 1), get("x")], saw("y", "x")),
        ],
    );

    let half = rows(vec![Row::value("x", 5, 1), Row::absent("y")]);
    let read = || vec![get("x"), get("y")];
    finds(&["G-single"], vec![did(1, SAME, both(1), at(5, 5)), did(2, SAME, read(), half)]);

    let missed = |wrote: &str, saw: &str| rows(vec![Row::at(wrote, 5), Row::absent(saw)]);
    finds(
        &["G2"],
        vec![
            did(1, SAME, vec![put("x", 1), get("y")], missed("x", "y")),
            did(2, SAME, vec![put("y", 1), get("x")], missed("y", "x")),
        ],
    );
}

#[test]
fn a_cycle_may_need_time() {
    // The read overlaps both writes, of which the first ended before the second began.
    let half = rows(vec![Row::absent("x"), Row::value("y", 6, 2)]);
    finds(
        &["G-single-realtime"],
        vec![
            did(1, (1, 2), put("x", 1), rows(vec![Row::at("x", 5)])),
            did(2, (3, 4), put("y", 2), rows(vec![Row::at("y", 6)])),
            did(3, (0, 9), vec![get("x"), get("y")], half),
        ],
    );
}

#[test]
fn lists_show_what_they_should_not() {
    let twice = || did(1, (1, 2), vec![append("x", 1), append("x", 2)], Response::default());
    let read = |time, seen: &[i64]| did(3, time, get("x"), rows(vec![list("x", seen)]));
    let found = ["G1b", "G-single", "lost append", "not linearizable"];
    finds(&found, vec![twice(), read((3, 4), &[1])]);
    finds(&["applied twice", "not linearizable"], vec![twice(), read((3, 4), &[1, 2, 2])]);
    let other = did(2, (3, 4), vec![get("x"), get("y")], rows(vec![list("x", &[2, 1])]));
    let found = ["G1b", "incompatible order", "not linearizable"];
    finds(&found, vec![twice(), other, read((5, 6), &[1, 2])]);
}

#[test]
fn values_have_an_origin() {
    let seen = || did(2, (3, 4), get("x"), rows(vec![Row::value("x", 5, 1)]));
    finds(&["value from nowhere", "not linearizable"], vec![seen()]);
    let later = did(1, (5, 6), put("x", 1), rows(vec![Row::at("x", 5)]));
    let found = ["read of the future", "write in the past", "not linearizable"];
    finds(&found, vec![seen(), later]);
    let invoke = Event::Invoke { at: 1, process: 1, request: put("x", 1).into() };
    let denied = vec![invoke, Event::Fail { at: 2, process: 1, reason: "NO_LEADER".into() }];
    finds(&["G1a", "not linearizable"], vec![denied, seen()]);
    // The same if the request was answered, but its condition was false.
    let on = put("x", 1).on(Expect::Absent);
    let refused = did(1, (1, 2), on, rows(vec![]).refused());
    finds(&["G1a", "not linearizable"], vec![refused, seen()]);
}

#[test]
fn revisions_agree_with_each_other() {
    let wrote = |process, time, value, revision| {
        did(process, time, put("x", value), rows(vec![Row::at("x", revision)]))
    };
    let found = ["two writes", "not linearizable"];
    finds(&found, vec![wrote(1, SAME, 1, 5), wrote(2, SAME, 2, 5)]);
    finds(&["bad revision", "not linearizable"], vec![wrote(1, SAME, 1, 0)]);
    let other = did(3, SAME, get("x"), rows(vec![Row::value("x", 6, 1)]));
    let found = ["wrong value", "not linearizable"];
    finds(&found, vec![wrote(1, SAME, 1, 5), wrote(2, SAME, 2, 6), other]);

    let swap = |expect, value| put("x", value).on(expect);
    let over = did(3, SAME, swap(Expect::Revision(5), 3), rows(vec![Row::at("x", 7)]));
    let found = ["lost update", "not linearizable"];
    finds(&found, vec![wrote(1, SAME, 1, 5), wrote(2, SAME, 2, 6), over]);
    let refused = rows(vec![Row::value("x", 5, 1)]).refused();
    let refused = did(3, (10, 11), swap(Expect::Value(1), 3), refused);
    finds(&["wrong refusal", "not linearizable"], vec![wrote(1, SAME, 1, 5), refused]);
}

#[test]
fn sessions_have_four_guarantees() {
    let session = |step: Step| Request::from(step).at(Level::Session);
    let read = |process, time, row| did(process, time, session(get("x")), rows(vec![row]));
    let wrote = |process, time, value, revision| {
        did(process, time, put("x", value), rows(vec![Row::at("x", revision)]))
    };
    let (old, new) = (|| Row::value("x", 5, 1), || Row::value("x", 6, 2));
    let first = || wrote(1, (1, 2), 1, 5);
    finds(&["read your writes"], vec![first(), wrote(2, (3, 4), 2, 6), read(2, (5, 6), old())]);
    let second = || wrote(1, (3, 4), 2, 6);
    let reads = vec![first(), second(), read(2, (5, 6), new()), read(2, (7, 8), old())];
    finds(&["monotonic reads"], reads);
    // Neither guarantee holds between processes, nor for stale reads.
    finds(&[], vec![first(), second(), read(2, (5, 6), new()), read(3, (7, 8), old())]);
    let stale = Request::from(get("x")).at(Level::Stale);
    finds(&[], vec![first(), second(), did(1, (5, 6), stale, rows(vec![old()]))]);

    // A write that goes back is one for the order of versions, too.
    let found = ["monotonic writes", "write in the past", "not linearizable"];
    finds(&found, vec![wrote(1, (1, 2), 2, 6), wrote(1, (3, 4), 1, 5)]);
    let unknown = Event::Invoke { at: 1, process: 3, request: put("x", 2).into() };
    let found = ["writes follow reads", "write in the past"];
    let writes = vec![vec![unknown], read(2, (2, 3), new()), wrote(2, (4, 5), 1, 5)];
    finds(&found[..1], writes);
}

#[test]
fn a_session_does_not_order_what_had_no_answer() {
    let request = put("x", 2).into();
    let invoke = Event::Invoke { at: 1, process: 1, request };
    let (reason, write) = ("OUTCOME_UNKNOWN".into(), Some("00/1".into()));
    let late = vec![invoke, Event::Info { at: 2, process: 1, reason, write }];
    let next = did(1, (3, 4), put("x", 3), rows(vec![Row::at("x", 5)]));
    let mut history = history(vec![late, next]);
    let entry = b"{\"index\":6,\"session\":\"00\",\"sequence\":1,\"outcome\":\"applied\"}\n";
    assert_eq!(history.resolve(&entry[..]).expect("an entry"), 1);
    assert_eq!(check(&history, &Options::default()).findings, []);
}

#[test]
fn receipts_are_true() {
    let stale = |process, time, index| {
        let request = Request::from(get("x")).at(Level::Stale);
        did(process, time, request, at(Level::Stale, index, vec![Row::absent("x")]))
    };
    let weaker = did(1, SAME, get("x"), at(Level::Session, 3, vec![Row::absent("x")]));
    finds(&["weaker than asked"], vec![weaker]);
    finds(&["replica went back"], vec![stale(1, (1, 2), 5), stale(2, (3, 4), 4)]);
    // What ends the process may take back what was not on its disk.
    let (kind, target, state) = ("kill".into(), "n1".into(), FaultState::Installed);
    let kill = Event::Fault(Fault { at: 3, kind, target, state, restarts: vec![1] });
    finds(&[], vec![stale(1, (1, 2), 5), vec![kill], stale(2, (4, 5), 4)]);

    let wrote = |process, key: &str, index, term| {
        let answer = at(Level::Linearizable, index, vec![Row::at(key, index)]);
        let mut events = did(process, SAME, put(key, 1), answer);
        if let Event::Ok { answer: Response { parts, .. }, write, .. } = &mut events[1] {
            parts[0].receipt.as_mut().expect("a receipt").term = term;
            *write = Some(format!("00/{key}"));
        }
        events
    };
    finds(&[], vec![wrote(1, "x", 5, 1), wrote(2, "y", 6, 1)]);
    finds(&["one entry, two writes"], vec![wrote(1, "x", 5, 1), wrote(2, "y", 5, 1)]);
    finds(&["term went back"], vec![wrote(1, "x", 5, 2), wrote(2, "y", 6, 1)]);
    finds(&["sequence used twice"], vec![wrote(1, "x", 5, 1), wrote(2, "x", 6, 1)]);
}

#[test]
fn a_page_is_one_moment_of_its_shard() {
    let wrote = |process, key: &str, index| {
        did(process, SAME, put(key, 1), at(Level::Linearizable, index, vec![Row::at(key, index)]))
    };
    let scan = |index, rows: Vec<Row>, more| {
        let request = Scan { prefix: "s/".into(), ..Scan::default() };
        did(3, SAME, request, Response { more, ..at(Level::Linearizable, index, rows) })
    };
    let row = |key: &str, index| Row::value(key, index, 1);
    let writes = || [wrote(1, "s/a", 5), wrote(2, "s/b", 6)];
    let with = |page| writes().into_iter().chain([page]).collect::<Vec<_>>();
    finds(&[], with(scan(5, vec![row("s/a", 5)], false)));
    finds(&[], with(scan(6, vec![row("s/a", 5)], true)));
    finds(&["not a snapshot"], with(scan(6, vec![row("s/a", 5)], false)));
    finds(&["not a snapshot"], with(scan(6, vec![row("s/b", 6)], true)));
    finds(&["not a snapshot"], with(scan(5, vec![row("s/a", 5), row("s/b", 6)], false)));
    let empty = Response { parts: vec![Part::default()], ..Response::default() };
    let scan = Scan { prefix: "s/".into(), after: Some("s/a".into()), ..Scan::default() };
    finds(&["lost element"], with(did(4, (10, 11), scan, empty)));
}

#[test]
fn joined_pages_show_each_key_at_a_moment_of_its_own() {
    let scan = |time, rows: Vec<Row>| {
        let joined = Scan { prefix: "s/".into(), joined: true, ..Scan::default() };
        // The receipts are those of the pages that did not break.
        let receipts = at(Level::Linearizable, 6, Vec::new());
        let parts = receipts.parts.into_iter().chain([Part { receipt: None, rows }]);
        did(3, time, joined, Response { parts: parts.collect(), ..Response::default() })
    };
    let wrote = |process, time, key: &str, index| {
        did(process, time, put(key, 1), at(Level::Linearizable, index, vec![Row::at(key, index)]))
    };
    let with = |page| vec![wrote(1, (0, 9), "s/a", 5), wrote(2, (0, 9), "s/b", 6), page];
    finds(&[], with(scan((1, 8), vec![Row::value("s/b", 6, 1)])));
    finds(&["lost element"], with(scan((10, 11), vec![Row::value("s/b", 6, 1)])));
    let wrong = ["not linearizable", "value from nowhere", "wrong value"];
    finds(&wrong, with(scan((1, 8), vec![Row::value("s/b", 6, 2)])));
}

#[test]
fn a_receipt_says_at_least_or_exactly_what_is_shown() {
    let wrote = |process, time, step: Step, index| {
        let row = Row::at(&step.key, index);
        did(process, time, step, at(Level::Linearizable, index, vec![row]))
    };
    let remove = || wrote(3, (5, 6), Step::new("x", Action::Delete), 7);
    let writes = || vec![wrote(1, (1, 2), put("x", 1), 5), wrote(2, (3, 4), put("y", 1), 6)];
    // All reads overlap everything, and are stale, so that only their receipts say something.
    let read = |steps: Vec<Step>, answer| {
        let request = Request::from(steps).at(Level::Stale);
        let read = did(4, (0, 9), request, answer);
        writes().into_iter().chain([remove(), read]).collect::<Vec<_>>()
    };
    let stale = |index, rows| at(Level::Stale, index, rows);
    let (x, y) = (|| Row::value("x", 5, 1), || Row::value("y", 6, 1));
    // A single key may be newer than its receipt, and not older.
    finds(&[], read(vec![get("x")], stale(3, vec![x()])));
    finds(&[], read(vec![get("x")], stale(6, vec![x()])));
    finds(&[], read(vec![get("x")], stale(6, vec![Row::absent("x")])));
    finds(&["not a snapshot"], read(vec![get("x")], stale(7, vec![x()])));
    finds(&["not a snapshot"], read(vec![get("y")], stale(6, vec![Row::absent("y")])));
    // The same holds for each of several keys, of which each is a part.
    let both = || vec![get("x"), get("y")];
    let each = |index, rows: [Row; 2]| {
        let parts = rows.into_iter().flat_map(|row| stale(index, vec![row]).parts);
        Response { parts: parts.collect(), ..Response::default() }
    };
    finds(&[], read(both(), each(3, [Row::absent("x"), y()])));
    finds(&["not a snapshot"], read(both(), each(7, [x(), y()])));
    // A transaction is one moment.
    finds(&[], read(both(), stale(6, vec![x(), y()])));
    finds(&["not a snapshot"], read(both(), stale(5, vec![x(), y()])));
    finds(&["not a snapshot"], read(both(), stale(6, vec![Row::absent("x"), y()])));

    // A write is its own entry, also where its condition was false.
    let other = at(Level::Linearizable, 9, vec![Row::at("x", 8)]);
    finds(&["not a snapshot"], vec![did(1, (1, 2), put("x", 1), other)]);
    let refused = |index, row| {
        let swap = put("x", 2).on(Expect::Value(3));
        let refused = did(5, (0, 9), swap, at(Level::Linearizable, index, vec![row]).refused());
        writes().into_iter().chain([refused]).collect::<Vec<_>>()
    };
    finds(&[], refused(4, Row::absent("x")));
    finds(&["not a snapshot"], refused(4, x()));

    // Who has seen a row has seen its index, whatever the receipt says.
    let newer = did(4, (5, 6), get("y"), at(Level::Linearizable, 5, vec![y()]));
    let strong = |process| {
        let answer = at(Level::Linearizable, 5, vec![Row::absent("z")]);
        vec![newer.clone(), did(process, (7, 8), get("z"), answer)]
    };
    let put_y = || did(2, (3, 4), put("y", 1), rows(vec![Row::at("y", 6)]));
    let with = |reads: Vec<Vec<Event>>| [put_y()].into_iter().chain(reads).collect::<Vec<_>>();
    finds(&["receipt too fresh"], with(strong(5)));
    finds(&["receipt too fresh", "monotonic reads"], with(strong(4)));
}

#[test]
fn an_absent_key_is_not_an_unknown_one() {
    let hidden = Row { key: "x".into(), revision: None, log_time: None, value: Content::Hidden };
    let wrote = || did(1, (1, 2), put("x", 1), Response::default());
    finds(&[], vec![wrote(), did(2, (3, 4), get("x"), rows(vec![hidden.clone()]))]);
    let absent = Row { value: Content::Absent, ..hidden };
    finds(&["not linearizable"], vec![wrote(), did(2, (3, 4), get("x"), rows(vec![absent]))]);
}
