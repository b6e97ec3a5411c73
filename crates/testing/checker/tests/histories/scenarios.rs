//! Realistic scenarios: valid histories that look wrong, and invalid ones that look right.

use quorate_checker::{
    Action, Event, Expect, Fault, FaultState, Level, Request, Response, Row, Scan, Step,
};

use crate::anomalies::{at, did, finds, get, put, rows};

const STRONG: Level = Level::Linearizable;

/// A request whose outcome is never known.
fn lost(process: u64, time: (u64, u64), step: Step) -> Vec<Event> {
    let (reason, write) = ("OUTCOME_UNKNOWN".into(), None);
    let invoke = Event::Invoke { at: time.0, process, request: step.into() };
    vec![invoke, Event::Info { at: time.1, process, reason, write }]
}

/// A request that was certainly not applied.
fn denied(process: u64, time: (u64, u64), step: Step) -> Vec<Event> {
    let invoke = Event::Invoke { at: time.0, process, request: step.into() };
    vec![invoke, Event::Fail { at: time.1, process, reason: "NO_LEADER".into() }]
}

/// The nodes are killed, and start again.
fn kill(at: u64, restarts: &[u64]) -> Vec<Event> {
    let (kind, target, restarts) = ("kill".into(), "all".into(), restarts.to_vec());
    vec![Event::Fault(Fault { at, kind, target, state: FaultState::Installed, restarts })]
}

fn delete(key: &str) -> Step {
    Step::new(key, Action::Delete)
}

fn add(by: i64) -> Step {
    Step::new("c", Action::Add(by))
}

fn wrote(process: u64, time: (u64, u64), step: Step, index: u64) -> Vec<Event> {
    let row = Row::at(&step.key, index);
    did(process, time, step, at(STRONG, index, vec![row]))
}

fn read(process: u64, time: (u64, u64), index: u64, row: Row) -> Vec<Event> {
    did(process, time, get(&row.key), at(STRONG, index, vec![row]))
}

#[test]
fn what_is_lost_may_happen_late() {
    let x = || Row::value("x", 7, 1);
    finds(
        &[],
        vec![
            lost(1, (1, 2), put("x", 1)),
            read(2, (3, 4), 6, Row::absent("x")),
            read(2, (5, 6), 7, x()),
            lost(3, (7, 8), delete("x")),
            read(2, (9, 10), 8, x()),
            read(2, (11, 12), 9, Row::absent("x")),
            wrote(2, (13, 14), put("x", 2).on(Expect::Absent), 10),
        ],
    );
}

#[test]
fn a_write_that_is_asked_again_is_answered_as_it_was() {
    let replayed = |answer| Response { replayed: true, ..answer };
    let first = replayed(at(STRONG, 9, vec![Row::at("x", 5)]));
    let refused = replayed(at(STRONG, 10, vec![Row::value("x", 5, 1)]).refused());
    finds(
        &[],
        vec![
            did(1, (1, 20), put("x", 1), first),
            did(2, (1, 21), put("x", 3).on(Expect::Absent), refused),
            wrote(3, (3, 4), put("x", 2), 7),
            read(3, (5, 6), 8, Row::value("x", 7, 2)),
            read(1, (22, 23), 10, Row::value("x", 7, 2)),
        ],
    );
}

#[test]
fn a_write_that_was_barred_is_never_there() {
    let barred = || denied(1, (1, 20), put("x", 1));
    finds(&[], vec![barred(), read(2, (3, 4), 5, Row::absent("x"))]);
    let found = ["G1a", "not linearizable"];
    finds(&found, vec![barred(), read(2, (3, 4), 5, Row::value("x", 5, 1))]);
}

#[test]
fn a_cluster_that_starts_again_has_what_it_had() {
    let stale = |time, index| {
        let request = Request::from(get("x")).at(Level::Stale);
        did(3, time, request, at(Level::Stale, index, vec![Row::absent("x")]))
    };
    let before = || vec![wrote(1, (1, 2), put("x", 1), 5), wrote(1, (3, 4), put("x", 2), 6)];
    let after = |event| before().into_iter().chain([kill(5, &[1, 2, 3]), event]).collect();
    finds(&[], after(stale((6, 7), 3)));
    finds(&[], after(read(2, (6, 7), 8, Row::value("x", 6, 2))));
    finds(
        &["stale read", "not a snapshot", "not linearizable"],
        after(read(2, (6, 7), 8, Row::value("x", 5, 1))),
    );
    finds(
        &["stale read", "not a snapshot", "not linearizable"],
        after(read(2, (6, 7), 8, Row::absent("x"))),
    );
    // An answer about another key, which has not changed, is as stale.
    finds(&["receipt too fresh"], after(read(2, (6, 7), 5, Row::absent("y"))));
}

#[test]
fn a_scan_goes_on_while_keys_come_and_go() {
    let page = |time, after: Option<&str>, index, rows, more| {
        let request = Scan { prefix: "s/".into(), after: after.map(Into::into), ..Scan::default() };
        did(9, time, request, Response { more, ..at(STRONG, index, rows) })
    };
    let events = |second| {
        vec![
            wrote(1, (1, 2), put("s/a", 1), 1),
            wrote(1, (3, 4), put("s/b", 1), 2),
            wrote(1, (5, 6), put("s/c", 1), 3),
            page((7, 8), None, 3, vec![Row::value("s/a", 1, 1)], true),
            wrote(1, (9, 10), delete("s/b"), 4),
            wrote(1, (11, 12), put("s/a", 2), 5),
            wrote(4, (11, 30), put("s/d", 1), 8),
            lost(2, (11, 12), put("s/e", 1)),
            page((13, 20), Some("s/a"), 6, second, false),
            wrote(3, (14, 15), put("s/b", 2), 7),
        ]
    };
    let c = || Row::value("s/c", 3, 1);
    finds(&[], events(vec![c()]));
    finds(&[], events(vec![c(), Row::value("s/e", 6, 1)]));
    finds(&["not a snapshot"], events(vec![Row::value("s/b", 7, 2), c()]));
    finds(&["not a snapshot", "lost element"], events(vec![]));
}

#[test]
fn what_ends_and_begins_in_one_nanosecond_overlaps() {
    let old = |key: &str| read(2, (5, 6), 4, Row::absent(key));
    finds(&[], vec![wrote(1, (1, 5), put("x", 1), 5), old("x")]);
    finds(&[], vec![wrote(1, (1, 5), add(1), 5), old("c")]);
    let scan = Scan { prefix: String::new(), ..Scan::default() };
    finds(&[], vec![wrote(1, (1, 5), put("x", 1), 5), did(2, (5, 6), scan, at(STRONG, 4, vec![]))]);
    let both =
        did(2, (5, 6), vec![get("x"), get("y")], rows(vec![Row::absent("x"), Row::absent("y")]));
    finds(&[], vec![wrote(1, (1, 5), put("x", 1), 5), both]);
    // A process does one thing after the other, also then.
    let found = ["read your writes"];
    let own = Request::from(get("x")).at(Level::Session);
    let own = did(1, (5, 5), own, rows(vec![Row::absent("x")]));
    finds(&found, vec![wrote(1, (5, 5), put("x", 1), 5), own]);
}

#[test]
fn a_write_that_one_replica_applied_twice_is_found() {
    let sum = |revision, value| Row::value("c", revision, value);
    let added = |time, index, sum| did(1, time, add(1), at(STRONG, index, vec![sum]));
    let adds = || vec![added((1, 2), 5, sum(5, 1)), added((3, 4), 6, sum(6, 2))];
    let seen = |row| adds().into_iter().chain([read(2, (5, 6), 7, row)]).collect();
    finds(&[], seen(sum(6, 2)));
    finds(&["repeated increment", "wrong value", "not linearizable"], seen(sum(6, 3)));
    let found = ["repeated increment", "not linearizable"];
    finds(&found, seen(sum(7, 3)));
    let puts = vec![wrote(1, (1, 2), put("x", 1), 5), wrote(1, (3, 4), put("x", 2), 6)];
    let again = read(2, (5, 6), 7, Row::value("x", 7, 1));
    finds(&["applied twice", "not linearizable"], puts.into_iter().chain([again]).collect());
}

#[test]
fn what_was_said_not_to_be_applied_and_left_a_trace_is_found() {
    let found = ["stale read", "not a snapshot", "not linearizable"];
    let removed = denied(1, (3, 4), delete("x"));
    let gone = read(2, (5, 6), 7, Row::absent("x"));
    finds(&found, vec![wrote(1, (1, 2), put("x", 1), 5), removed, gone]);
    let found = ["repeated increment", "not linearizable"];
    let counted = read(2, (5, 6), 7, Row::value("c", 5, 1));
    finds(&found, vec![denied(1, (1, 2), add(1)), counted]);
    // A removal that begins later excuses nothing.
    let found = ["stale read", "not a snapshot", "not linearizable"];
    let gone = read(2, (5, 6), 7, Row::absent("x"));
    finds(&found, vec![wrote(1, (1, 2), put("x", 1), 5), gone, lost(1, (7, 8), delete("x"))]);
}
