//! Transactions across shards, which report commit times instead of revisions and receipts.

use quorate_checker::{
    Action, Event, Header, History, Options, Request, Response, Row, Scan, Step, TxnKind, Value,
    Verdict, check,
};

use crate::anomalies::{did, finds, finds_in, get, history_with, rows};

/// All at once, so that time says nothing about their order.
const SAME: (u64, u64) = (1, 9);

const LATER: (u64, u64) = (11, 12);

fn txn(steps: Vec<Step>) -> Request {
    Request::from(steps).in_transaction(TxnKind::OneShot)
}

fn with_range(prefix: &str, steps: Vec<Step>) -> Request {
    Request { scan: Some(Scan { prefix: prefix.into(), ..Scan::default() }), ..txn(steps) }
}

fn append(key: &str, value: i64) -> Step {
    Step::new(key, Action::Append(value))
}

fn add(key: &str, amount: i64) -> Step {
    Step::new(key, Action::Add(amount))
}

fn row(key: &str, value: impl Into<Value>) -> Row {
    Row { revision: None, ..Row::value(key, 0, value) }
}

fn lists(seen: &[(&str, &[i64])]) -> Response {
    let row = |(key, list): &(&str, &[i64])| match list {
        [] => Row::absent(*key),
        list => row(key, list.to_vec()),
    };
    rows(seen.iter().map(row).collect())
}

/// Each row is a key, its balance and its commit time.
fn balances(seen: &[(&str, i64, u64)]) -> Response {
    rows(seen.iter().map(|&(key, balance, time)| row(key, balance).written_at(time)).collect())
}

fn both(value: i64) -> Request {
    txn(vec![append("x", value), append("y", value)])
}

fn read(time: (u64, u64), x: &[i64], y: &[i64]) -> Vec<Event> {
    did(9, time, txn(vec![get("x"), get("y")]), lists(&[("x", x), ("y", y)]))
}

fn failed(request: Request) -> Vec<Event> {
    let fail = Event::Fail { at: 2, process: 7, reason: "CONTENDED".into() };
    vec![Event::Invoke { at: 1, process: 7, request }, fail]
}

fn unknown(request: Request) -> Vec<Event> {
    let write = Some("00a1/1".into());
    let info = Event::Info { at: 2, process: 7, reason: "DEADLINE".into(), write };
    vec![Event::Invoke { at: 1, process: 7, request }, info]
}

fn history(events: Vec<Vec<Event>>) -> History {
    history_with(Header::new("transactions"), events)
}

#[test]
fn shards_order_transactions_alike() {
    let then = |y| {
        let write = |value: i64| did(value as u64, SAME, both(value), lists(&[]));
        vec![write(1), write(2), read(LATER, &[1, 2], y)]
    };
    finds(&[], then(&[1, 2]));
    finds(&["G0"], then(&[2, 1]));
}

#[test]
fn two_transactions_cannot_both_see_or_both_miss_each_other() {
    let then = |x: &[i64], y: &[i64]| {
        vec![
            did(1, SAME, txn(vec![append("x", 1), get("y")]), lists(&[("x", &[1]), ("y", y)])),
            did(2, SAME, txn(vec![append("y", 2), get("x")]), lists(&[("y", &[2]), ("x", x)])),
        ]
    };
    finds(&[], then(&[1], &[]));
    finds(&["G1c"], then(&[1], &[2]));
    finds(&["G2"], then(&[], &[]));
}

#[test]
fn a_range_read_depends_on_the_keys_that_it_did_not_find() {
    let then = |prefix, replayed| {
        let insert = |process, key| {
            let answer = Response { replayed, ..lists(&[(key, &[1])]) };
            did(process, SAME, with_range(prefix, vec![append(key, 1)]), answer)
        };
        vec![insert(1, "a1"), insert(2, "a2")]
    };
    finds(&["G2"], then("a", false));
    finds(&[], then("a1", false));
    // A cached response omits the rows of the range.
    finds(&[], then("a", true));
}

#[test]
fn a_get_that_ignores_an_intent_is_explained() {
    let events = vec![
        did(1, SAME, both(1), lists(&[("x", &[1]), ("y", &[1])])),
        did(2, (2, 3), get("x"), lists(&[("x", &[1])])),
        did(3, (4, 5), get("y"), lists(&[("y", &[])])),
    ];
    let report = finds_in(&["G-single-realtime"], &history(events));
    let expected = "3 operations must each precede the next:
  T1 = process 3, from 0.000 to 0.000 ms: get y → ok: y = absent
  T2 = process 1, from 0.000 to 0.000 ms: append 1 to x, append 1 to y (one-shot transaction) → \
ok: x = [1], y = [1]
  T3 = process 2, from 0.000 to 0.000 ms: get x → ok: x = [1]
  T1 < T2, because T1 did not see T2's write of y (rw).
  T2 < T3, because T3 saw T2's write of x (wr).
  T3 < T1, because T3 ended before T1 began (real time).";
    assert_eq!(report.findings[0].what, expected);
}

#[test]
fn a_failed_transaction_is_invisible_and_an_indeterminate_one_is_atomic() {
    finds(&[], vec![failed(both(1)), read(LATER, &[], &[])]);
    finds(&["G1a", "not linearizable"], vec![failed(both(1)), read(LATER, &[1], &[1])]);
    finds(&[], vec![unknown(both(1)), read(LATER, &[], &[])]);
    finds(&[], vec![unknown(both(1)), read(LATER, &[1], &[1])]);
    finds(&["G-single"], vec![unknown(both(1)), read(LATER, &[1], &[])]);
}

#[test]
fn an_intermediate_list_is_never_read() {
    let twice = txn(vec![append("x", 1), append("x", 2)]);
    let then = |x| vec![did(1, SAME, twice.clone(), lists(&[("x", &[1, 2])])), read(SAME, x, &[])];
    finds(&[], then(&[1, 2]));
    finds(&["G1b", "G-single"], then(&[1]));
}

#[test]
fn an_acknowledged_append_is_present_once() {
    let then = |y| vec![did(1, SAME, both(1), lists(&[])), read(LATER, &[1], y)];
    finds(&[], then(&[1]));
    finds(&["lost append", "G-single", "not linearizable"], then(&[]));
    finds(&["applied twice", "not linearizable"], then(&[1, 1]));
}

fn transfer() -> Request {
    txn(vec![add("a", -5), add("b", 5)])
}

fn audit(time: (u64, u64), seen: &[(&str, i64, u64)]) -> Vec<Event> {
    did(9, time, with_range("", Vec::new()), balances(seen))
}

#[test]
fn half_of_a_transfer_is_a_wrong_total() {
    let whole = [("a", -5, 70), ("b", 5, 70)];
    finds(&[], vec![unknown(transfer()), audit(LATER, &whole)]);
    finds(&["wrong total"], vec![unknown(transfer()), audit(LATER, &whole[..1])]);
    let done = did(1, SAME, transfer(), balances(&whole));
    finds(&["wrong total", "G-single"], vec![done, audit(SAME, &whole[..1])]);
}

#[test]
fn a_concurrent_deposit_hides_no_wrong_total() {
    let deposit = || did(1, SAME, add("c", 1_000), balances(&[("c", 1_000, 60)]));
    let then = |seen| vec![unknown(transfer()), deposit(), audit(SAME, seen)];
    finds(&[], then(&[]));
    finds(&[], then(&[("c", 1_000, 60)]));
    finds(&["wrong total"], then(&[("b", 5, 70)]));
}

#[test]
fn a_failed_transfer_moves_nothing() {
    let moved = audit(LATER, &[("a", -5, 70), ("b", 5, 70)]);
    finds(&["lost increment", "repeated increment"], vec![failed(transfer()), moved]);
}

#[test]
fn commit_times_reveal_a_lost_update() {
    let moved = |process, sum: i64, time| {
        did(process, SAME, transfer(), balances(&[("a", -sum, time), ("b", sum, time)]))
    };
    let report = finds_in(&[], &history(vec![moved(1, 5, 70), moved(2, 10, 80)]));
    assert_eq!(report.verdict, Verdict::Valid);
    finds(&["lost increment", "repeated increment"], vec![moved(1, 5, 70), moved(2, 5, 80)]);
}

#[test]
fn the_log_of_one_shard_does_not_resolve_a_transaction() {
    let mut history = history(vec![unknown(both(1)), read(LATER, &[], &[])]);
    let entry = r#"{"shard":1,"index":5,"session":"00a1","sequence":1,"outcome":"applied"}"#;
    assert_eq!(history.resolve(entry.as_bytes()).unwrap(), 0);
}

/// Returns overlapping transactions that append to two lists and read their range.
fn long_history(operations: u64) -> Vec<Vec<Event>> {
    let transaction = |number: u64| {
        let prefix = format!("l{:06}-", number / 8);
        let list: Vec<i64> = (0..=number as i64 % 8).collect();
        let keys = ["x", "y"].map(|key| format!("{prefix}{key}"));
        let steps = keys.iter().map(|key| append(key, number as i64 % 8)).collect();
        let seen = keys.iter().map(|key| row(key, list.clone()).written_at(number + 1));
        let time = (20 + number, 25 + number);
        did(10 + number % 8, time, with_range(&prefix, steps), rows(seen.collect()))
    };
    (0..operations).map(transaction).collect()
}

#[test]
#[ignore = "full tier"]
fn one_cycle_is_found_among_three_hundred_thousand_transactions() {
    let mut events = long_history(300_000);
    let begun = std::time::Instant::now();
    assert_eq!(check(&history(events.clone()), &Options::default()).verdict, Verdict::Valid);
    // This read overlaps everything, and sees the last transaction but not the first.
    let seen = lists(&[("l000000-x", &[]), ("l037499-x", &[0])]);
    events.push(did(1, (0, 400_000), txn(vec![get("l000000-x"), get("l037499-x")]), seen));
    let report = finds_in(&["G-single-realtime"], &history(events));
    assert_eq!(report.findings[0].operations.len(), 3);
    assert!(begun.elapsed() < crate::speed::BOUND, "{:?}", begun.elapsed());
}
