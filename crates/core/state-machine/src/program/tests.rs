use std::collections::BTreeMap;
use std::time::Duration;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use quorate_proto::limits::{CROSS_SHARD_READ_BYTES_MAX, TXN_ROWS_MAX, TXN_VISITED_BYTES_MAX};
use quorate_proto::program::PENDING_TIME;
use quorate_proto::span::ShardSpan;
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::compare::{Subject, Target};
use quorate_proto::v1::condition::Expect;
use quorate_proto::v1::txn_operation::Kind;
use quorate_proto::v1::{
    Compare, Condition, DeleteAction, GetAction, IncrementAction, PutAction, Relation, TxnOperation,
};

use super::*;

type Rows = BTreeMap<Bytes, Record>;

const STAMP: CommitStamp = CommitStamp { revision: 9, log_time: 90, clock_ms: 5_000, level: 5 };

fn record(value: impl Into<Bytes>) -> Record {
    Record {
        create_revision: 1,
        revision: 2,
        log_time: 3,
        expiry: Some(4),
        lease: None,
        overwrites: 0,
        takeover: None,
        value: value.into(),
    }
}

fn stored() -> Rows {
    [("a", "10"), ("c", "9"), ("e", "text")].map(|(key, value)| (key.into(), record(value))).into()
}

fn operation(key: impl Into<Bytes>, action: Action) -> BatchOperation {
    BatchOperation { key: key.into(), action: Some(action), ..Default::default() }
}

fn put(key: impl Into<Bytes>) -> BatchOperation {
    operation(key, Action::Put(PutAction { value: "7".into() }))
}

fn increment(key: impl Into<Bytes>, delta: i64) -> BatchOperation {
    operation(key, Action::Increment(IncrementAction { delta }))
}

fn get(key: impl Into<Bytes>) -> BatchOperation {
    operation(key, Action::Get(GetAction {}))
}

fn range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> TxnRange {
    TxnRange { start: start.into(), end: end.into() }
}

fn then(kinds: impl IntoIterator<Item = Kind>) -> Program {
    let then = kinds.into_iter().map(|kind| TxnOperation { kind: Some(kind) }).collect();
    Program { then, ..Default::default() }
}

fn compare(subject: Subject, relation: Relation, target: Target) -> Compare {
    Compare { subject: Some(subject), relation: relation.into(), target: Some(target) }
}

fn run(program: &Program, mut rows: Rows) -> Evaluation {
    let Ok(evaluation) = evaluate(program, &mut rows, STAMP);
    evaluation
}

fn write(key: &'static str, value: Option<&'static str>, expires_at_ms: u64) -> TxnWrite {
    TxnWrite { key: key.into(), value: value.map(Bytes::from), expires_at_ms, ..Default::default() }
}

#[test]
fn compares_follow_their_documentation() {
    let key = |key: &'static str| Subject::Key(key.into());
    for (subject, relation, target, expected) in [
        (key("a"), Relation::Less, Target::Value("9".into()), true),
        (key("a"), Relation::Less, Target::Number(9), false),
        (key("a"), Relation::GreaterOrEqual, Target::Number(10), true),
        (key("a"), Relation::Greater, Target::Revision(2), false),
        (key("a"), Relation::LessOrEqual, Target::CreateRevision(1), true),
        (key("a"), Relation::Unspecified, Target::LogTime(3), true),
        (key("b"), Relation::NotEqual, Target::Value("x".into()), false),
        (key("b"), Relation::Equal, Target::Number(0), true),
        (key("b"), Relation::Equal, Target::Count(0), true),
        (key("e"), Relation::NotEqual, Target::Number(1), false),
        (Subject::Range(range("a", "e")), Relation::Equal, Target::Count(2), true),
        (Subject::Range(range("", "")), Relation::Equal, Target::Count(2), false),
        (Subject::Range(range("a", "e")), Relation::Equal, Target::Number(9), false),
        (Subject::Range(range("x", "")), Relation::Equal, Target::Number(9), true),
    ] {
        let program = Program { compares: vec![compare(subject, relation, target)], ..then([]) };
        let succeeded = run(&program, stored()).outcome.result.unwrap().succeeded;
        assert_eq!(succeeded, expected, "{program:?}");
    }
}

#[test]
fn nested_compares_see_the_old_state_and_operations_the_new() {
    let was_10 = compare(Subject::Key("a".into()), Relation::Equal, Target::Number(10));
    let nested = Program { compares: vec![was_10], ..then([Kind::Key(increment("a", 1))]) };
    let program = then([Kind::Key(put("a")), Kind::Nested(nested)]);
    assert_eq!(run(&program, stored()).writes, [write("a", Some("8"), 0)]);
}

#[test]
fn only_the_net_effect_is_written() {
    let clear = Kind::DeleteRange(range("a", "d"));
    let program = then([Kind::Key(put("b")), clear, Kind::Key(put("c"))]);
    assert_eq!(run(&program, stored()).writes, [write("a", None, 0), write("c", Some("7"), 0)]);
}

#[test]
fn a_put_replaces_the_deadline_and_an_increment_keeps_it() {
    let ttl = Duration::from_secs(2).try_into().ok();
    let operations = [increment("a", 1), BatchOperation { ttl, ..increment("c", 1) }, put("e")];
    assert_eq!(
        run(&then(operations.map(Kind::Key)), stored()).writes,
        [write("a", Some("11"), 4), write("c", Some("10"), 7_000), write("e", Some("7"), 0)]
    );
}

#[test]
fn a_failed_condition_or_increment_writes_nothing() {
    let condition = Some(Condition { expect: Some(Expect::Absent(true)) });
    for (last, cause) in [
        (BatchOperation { condition, ..put("a") }, None),
        (increment("e", 1), Some(RefusalCause::NotANumber)),
        (increment("a", i64::MAX), Some(RefusalCause::Overflow)),
    ] {
        let Evaluation { outcome, writes } = run(&then([put("b"), last].map(Kind::Key)), stored());
        assert_eq!((outcome.applied, writes), (false, vec![]));
        assert_eq!(outcome.refusal.map(|refusal| refusal.cause()), cause);
    }
}

#[test]
fn refusals_name_their_limit() {
    let rows = |count: usize, bytes: usize| -> Rows {
        let record = record(vec![0; bytes]);
        (0..count).map(|at| (at.to_string().into(), record.clone())).collect()
    };
    let scans = |times, count_only| {
        then(vec![Kind::Scan(TxnScan { count_only, ..Default::default() }); times])
    };
    assert!(run(&scans(256, true), rows(256, 0)).outcome.applied);
    let scan = scans(1, false);
    let Ok(locked) = read_locked(&scan.lock_set(), &mut rows(3, 1 << 20));
    for (refusal, limit) in [
        (run(&scans(257, true), rows(256, 0)).outcome.refusal, TXN_ROWS_MAX),
        (run(&scans(1, true), rows(32, 1 << 20)).outcome.refusal, TXN_VISITED_BYTES_MAX),
        (run(&scan, rows(3, 1 << 20)).outcome.refusal, TXN_RESULT_BYTES_MAX),
        (locked.err(), CROSS_SHARD_READ_BYTES_MAX),
    ] {
        assert!(refusal.unwrap().failure().message.contains(&limit.to_string()), "{limit}");
    }
}

#[test]
fn the_anchor_is_the_first_written_key_or_key_or_range() {
    let steps = [Kind::DeleteRange(range("r", "")), Kind::Key(get("g")), Kind::Key(put("p"))];
    let anchors = [0, 1, 2, 3].map(|count| then(steps[..count].to_vec()).anchor());
    assert_eq!(anchors, ["\0", "r", "g", "p"]);
}

fn any_rows() -> impl Strategy<Value = Rows> {
    btree_map("[a-l]".prop_map(Bytes::from), "[1-3]".prop_map(record), 0..20)
}

fn any_range() -> impl Strategy<Value = TxnRange> {
    ("[a-f]?", "[e-l]?").prop_map(|(start, end)| range(start, end))
}

fn any_program() -> impl Strategy<Value = Program> {
    let on_key = ("[a-l]", 0..5, any::<bool>()).prop_map(|(key, action, return_previous)| {
        let operation = match action {
            0 => put(key),
            1 => increment(key, 1),
            2 => get(key),
            _ => operation(key, Action::Delete(DeleteAction {})),
        };
        Kind::Key(BatchOperation { return_previous, ..operation })
    });
    let scan = (any_range(), any::<[bool; 3]>(), 0..3u64).prop_map(
        |(range, [reverse, keys_only, count_only], limit)| {
            Kind::Scan(TxnScan { range: Some(range), reverse, keys_only, count_only, limit })
        },
    );
    let kind = prop_oneof![6 => on_key, 3 => scan, 1 => any_range().prop_map(Kind::DeleteRange)];
    let kind = kind.boxed();
    let subject = prop_oneof![
        "[a-l]".prop_map(|key| Subject::Key(key.into())),
        any_range().prop_map(Subject::Range)
    ];
    let target = prop_oneof![Just(Target::Number(3)), Just(Target::Count(4))];
    let compares = (subject, target).prop_map(|(it, target)| compare(it, Relation::Less, target));
    (vec(compares, 0..2), vec(kind.clone(), 0..7), vec(kind, 0..2))
        .prop_map(|(compares, yes, no)| Program { compares, otherwise: then(no).then, ..then(yes) })
}

proptest! {
    #[test]
    fn a_coordinator_gets_the_result_of_one_shard(rows in any_rows(), program in any_program()) {
        let mut collected = Vec::new();
        for (first, last) in [(0, u64::MAX / 4), (u64::MAX / 4 + 1, u64::MAX)] {
            let span = ShardSpan::from_hashes(first, last);
            let mut shard = rows.clone();
            shard.retain(|key, _| span.contains(key));
            let Ok(locked) = read_locked(&program.lock_set().within(&span), &mut shard);
            collected.extend(locked.unwrap());
        }
        let pending = CommitStamp { log_time: PENDING_TIME, ..STAMP };
        let Ok(mut across) = evaluate(&program, &mut collect_rows(collected), pending);
        across.outcome.result.as_mut().unwrap().set_commit_time(STAMP.log_time);
        prop_assert_eq!(across, run(&program, rows));
    }

    #[test]
    fn a_scan_sees_earlier_writes(rows in any_rows(), program in any_program(), reverse: bool) {
        let scan = Kind::Scan(TxnScan { reverse, ..Default::default() });
        let evaluation = run(&then([Kind::Nested(program), scan]), rows.clone());
        let mut after: BTreeMap<_, _> =
            rows.into_iter().map(|(key, record)| (key, Some(record.value))).collect();
        after.extend(evaluation.writes.into_iter().map(|write| (write.key, write.value)));
        let mut expected: Vec<_> =
            after.into_iter().filter_map(|(key, value)| Some((key, value?))).collect();
        if reverse {
            expected.reverse();
        }
        let last = evaluation.outcome.result.unwrap().results.pop().unwrap().kind;
        let Some(txn_result::Kind::Scan(scan)) = last else { panic!("{last:?}") };
        let seen: Vec<_> = scan.rows.into_iter().map(|row| (row.key, row.value)).collect();
        prop_assert_eq!(seen, expected);
    }
}
