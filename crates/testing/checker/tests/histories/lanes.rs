//! Appends to a round-robin keyspace.

use quorate_checker::{Event, Level, Request, Row, Scan};

use crate::anomalies::{at, did, finds, rows};

fn key(lane: u32, revision: u64) -> String {
    format!("{lane:04}-{revision:016x}")
}

fn appended(time: (u64, u64), value: i64, lane: u32, revision: u64) -> Vec<Event> {
    let answer = rows(vec![Row::at(key(lane, revision), revision)]);
    did(value as u64, time, Request::append(value), answer)
}

/// A scan after all appends. Each row is a value, a lane and a revision.
fn scan(level: Level, seen: &[(i64, u32, u64)]) -> Vec<Event> {
    let seen = seen.iter().map(|&(value, lane, at)| Row::value(key(lane, at), at, value));
    did(0, (8, 9), Request::from(Scan::default()).at(level), rows(seen.collect()))
}

const STRONG: Level = Level::Linearizable;

#[test]
fn an_acknowledged_append_is_present_once_under_its_key() {
    let then = |seen| vec![appended((1, 2), 7, 0, 5), scan(STRONG, seen)];
    finds(&[], then(&[(7, 0, 5)]));
    finds(&["lost element"], then(&[]));
    let twice = ["applied twice", "value from nowhere", "not linearizable"];
    finds(&twice, then(&[(7, 0, 5), (7, 1, 6)]));
    let misnamed = rows(vec![Row::at(key(0, 5), 6)]);
    finds(&["wrong key"], vec![did(1, (1, 2), Request::append(7), misnamed)]);
}

#[test]
fn a_failed_append_is_absent_and_an_indeterminate_one_is_optional() {
    let then = |end: &Event, seen| {
        let invoke = Event::Invoke { at: 1, process: 1, request: Request::append(7) };
        vec![vec![invoke, end.clone()], scan(STRONG, seen)]
    };
    let fail = Event::Fail { at: 2, process: 1, reason: "NO_LEADER".into() };
    finds(&[], then(&fail, &[]));
    finds(&["G1a", "not linearizable"], then(&fail, &[(7, 0, 5)]));
    let info = Event::Info { at: 2, process: 1, reason: "DEADLINE".into(), write: None };
    finds(&[], then(&info, &[]));
    finds(&[], then(&info, &[(7, 0, 5)]));
    let twice = ["applied twice", "value from nowhere", "not linearizable"];
    finds(&twice, then(&info, &[(7, 0, 5), (7, 0, 6)]));
}

#[test]
fn only_the_keys_of_one_lane_follow_real_time() {
    let first = || appended((1, 3), 7, 1, 5);
    finds(&["lane out of order"], vec![first(), appended((4, 5), 8, 1, 4)]);
    finds(&[], vec![first(), appended((2, 5), 8, 1, 4)]);
    finds(&[], vec![first(), appended((4, 5), 8, 0, 4)]);
}

#[test]
fn even_a_stale_scan_sees_a_prefix_of_each_lane() {
    let then =
        |seen| vec![appended((1, 2), 7, 0, 5), appended((1, 2), 8, 0, 6), scan(Level::Stale, seen)];
    finds(&[], then(&[(7, 0, 5)]));
    finds(&["gap in lane"], then(&[(8, 0, 6)]));
}

/// Appends to one lane, whose consumer reads each ten new keys. Its scans omit the key `skipped`.
pub fn stream(length: u64, skipped: Option<u64>) -> Vec<Vec<Event>> {
    let mut events = Vec::new();
    for revision in 1..=length {
        let (time, value) = (4 * revision, revision as i64);
        let answer = at(STRONG, revision, vec![Row::at(key(0, revision), revision)]);
        events.push(did(1, (time, time + 1), Request::append(value), answer));
        if revision % 10 == 0 {
            let new = (revision - 9..=revision).filter(|it| Some(*it) != skipped);
            let seen = new.map(|it| Row::value(key(0, it), it, it as i64)).collect();
            let scan = Scan { after: Some(key(0, revision - 10)), ..Scan::default() };
            events.push(did(0, (time + 2, time + 3), scan, at(STRONG, revision, seen)));
        }
    }
    events
}

/// The checker skips keys in blocks of 256.
#[test]
fn a_skipped_key_is_found_anywhere_in_a_long_lane() {
    finds(&[], stream(600, None));
    for skipped in [1, 251, 256, 257, 259, 513, 599] {
        finds(&["gap in lane", "lost element", "not a snapshot"], stream(600, Some(skipped)));
    }
    finds(&["lost element", "not a snapshot"], stream(600, Some(600)));
}
