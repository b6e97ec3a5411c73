//! Keys with a TTL, their expiry rows, and Ticks.

use std::time::Duration;

use quorate_proto::raft::v1::{Command, CommandOperation};
use quorate_proto::v1::batch_operation::Action;
use quorate_proto::v1::txn_operation::Kind;
use quorate_proto::v1::{BatchOperation, ExpireAction, IncrementAction, PutAction};
use quorate_proto::version::{AUTH_LEVEL, EXPIRE_LEVEL, TXN_LEVEL};
use quorate_storage::RowKind;

use super::build::{
    LANE, SMALL, Shard, add, append, delete, get, keeping_ttl, lane_span, put, session, set_ttl,
    within, write,
};
use super::build_history::{LOW, grant, record};
use super::build_txn::{
    abort, expire, increments, prepare, program, reads, scans, sets, span, txn, with_ttl,
};
use crate::{CommandResponse, Rejection, command};

const KEPT: CommandResponse = CommandResponse::Ticked { expired: 0 };
const EXPIRED: CommandResponse = CommandResponse::Ticked { expired: 1 };

/// A shard whose key `k` is due at 1,500.
fn shard() -> Shard {
    let mut shard = Shard::new(SMALL);
    shard.accepts(with_ttl(put("k", "1"), 1_000, 500));
    shard
}

#[test]
fn an_expired_value_is_whole_in_the_change_history() {
    let (mut shard, value) = (Shard::new(SMALL), "v".repeat(100));
    shard.accepts(with_ttl(put("k", value.clone()), 1_000, 500));
    shard.accepts(record(true, 1));
    assert_eq!(shard.run(expire("k", 1_500)), EXPIRED);
    let (_, change) = shard.rows.of_kind(RowKind::Change).last().unwrap().unwrap();
    assert!(change.windows(value.len()).any(|bytes| bytes == value.as_bytes()));
}

#[test]
fn a_put_replaces_the_deadline_and_an_increment_keeps_it() {
    for (command, deadline) in [
        (write(vec![put("k", "2")]), None),
        (write(vec![delete("k")]), None),
        (write(vec![add("k", 1)]), Some(1_500)),
        (with_ttl(put("k", "2"), 1_000, 500), Some(1_500)),
        (with_ttl(add("k", 1), 2_000, 600), Some(2_600)),
        (with_ttl(put("k", "2"), u64::MAX, 600), Some(u64::MAX)),
        (txn(&program([sets("k", "2")])), None),
        (Command { clock_ms: 7, ..txn(&program([increments("k", Some(3_000))])) }, Some(3_007)),
    ] {
        let mut shard = shard();
        shard.accepts(command);
        assert_eq!(shard.stored("k").and_then(|record| record.expiry), deadline);
        assert_eq!(shard.deadlines(), Vec::from_iter(deadline.map(|at| (at, "k".into()))));
    }
}

/// Returns an operation on `k` as a write and as a transaction, both with the clock 600.
fn in_both_forms(name: &str, ttl_ms: u64, keep_ttl: bool) -> [Command; 2] {
    let (operation, action) = match name {
        "put" => (put("k", "2"), Action::Put(PutAction { value: "2".into() })),
        "increment" => (add("k", 1), Action::Increment(IncrementAction { delta: 1 })),
        _ => (set_ttl("k"), Action::Expire(ExpireAction {})),
    };
    let ttl = Duration::from_millis(ttl_ms).try_into().ok().filter(|_| ttl_ms != 0);
    let step = BatchOperation {
        key: "k".into(),
        action: Some(action),
        ttl,
        keep_ttl,
        ..Default::default()
    };
    let write = command::write(vec![CommandOperation { ttl_ms, keep_ttl, ..operation }], None);
    [write, command::txn(0, program([Kind::Key(step)]), None)]
        .map(|it| Command { clock_ms: 600, ..it })
}

#[test]
fn writes_and_transactions_set_keep_and_remove_a_deadline_alike() {
    let (none, leased) = (Some((None, None)), Some((None, Some(LOW))));
    let [old, new] = [1_500, 2_600].map(|deadline| Some((Some(deadline), None)));
    // The deadline and lease of a key that was absent, permanent, expiring or leased.
    let before = [None, none, old, leased];
    for (name, ttl_ms, keep_ttl, after) in [
        ("put", 0, true, [none, none, old, leased]),
        ("put", 2_000, true, [new, new, old, leased]),
        ("increment", 2_000, true, [new, new, old, leased]),
        ("expire", 2_000, false, [None, new, new, new]),
        ("expire", 2_000, true, [None, new, old, leased]),
        ("expire", 0, false, [None, none, none, leased]),
        ("expire", 0, true, before),
    ] {
        for (at, expected) in after.into_iter().enumerate() {
            for command in in_both_forms(name, ttl_ms, keep_ttl) {
                let mut shard = Shard::new(SMALL);
                match at {
                    0 => {}
                    1 => shard.accepts(write(vec![put("k", "1")])),
                    2 => shard.accepts(with_ttl(put("k", "1"), 1_000, 500)),
                    _ => {
                        shard.accepts(grant(LOW, 1));
                        shard.accepts(txn(&program([super::build_history::leased(
                            sets("k", "1"),
                            LOW,
                        )])));
                    }
                }
                let case = format!("{command:?} on {:?}", before[at]);
                assert_eq!(command.feature_level, EXPIRE_LEVEL, "{case}");
                shard.accepts(command);
                let stored = shard.stored("k");
                assert_eq!(stored.as_ref().map(|it| (it.expiry, it.lease)), expected, "{case}");
                let deadline = expected.and_then(|it| it.0);
                assert_eq!(shard.deadlines(), Vec::from_iter(deadline.map(|at| (at, "k".into()))));
                if let Some(stored) = stored.filter(|_| name == "expire") {
                    assert_eq!(stored.value, "1", "{case}");
                    assert_eq!(stored.revision == shard.index, expected != before[at], "{case}");
                }
            }
        }
    }
}

/// A replica of that level would apply the command without the new field.
#[test]
fn keep_ttl_below_its_level_stops_the_replica() {
    let command = with_ttl(keeping_ttl(put("k", "2")), 0, 0);
    assert!(shard().try_apply(&command).is_ok());
    assert!(shard().try_apply(&Command { feature_level: EXPIRE_LEVEL - 1, ..command }).is_err());
}

#[test]
fn log_time_a_year_ahead_expires_no_key() {
    let mut shard = shard();
    shard.now_ms += 365 * 86_400_000;
    assert_eq!(shard.run(expire("k", 1_499)), KEPT);
    let CommandResponse::Completed(read) = shard.run(write(vec![get("k")])) else { panic!() };
    assert_eq!(read.results[0].expires_at_ms, 1_500);
    assert_eq!(shard.run(expire("k", 1_500)), EXPIRED);
    assert_eq!(shard.rows.all().count(), 0);
}

#[test]
fn an_outdated_tick_spares_a_rewritten_key() {
    for rewrite in [write(vec![put("k", "2")]), with_ttl(put("k", "2"), 1_000, 1_400)] {
        let mut shard = shard();
        shard.accepts(rewrite);
        assert_eq!(shard.run(expire("k", 1_500)), KEPT);
    }
}

#[test]
fn a_key_under_any_intent_expires_only_after_it() {
    for step in [reads("k"), sets("k", "2"), scans("a", "z")] {
        let mut shard = shard();
        shard.accepts(prepare(1, [step]));
        assert!(shard.watermark().is_locked(b"k"));
        assert_eq!(shard.run(expire("k", 9_000)), KEPT);
        shard.accepts(abort(1));
        assert_eq!(shard.run(expire("k", 9_000)), EXPIRED);
    }
}

#[test]
fn a_retry_does_not_extend_the_deadline() {
    let mut shard = Shard::new(SMALL);
    let request = |ttl, clock| within(with_ttl(put("k", "1"), ttl, clock), session(0), 1, 0);
    shard.accepts(request(1_000, 500));
    shard.accepts(request(1_000, 900));
    assert_eq!(shard.deadlines(), [(1_500, "k".into())]);
    assert_eq!(shard.rejects(request(2_000, 500)), Rejection::SequenceReused { sequence: 1 });
}

#[test]
fn an_appended_key_expires() {
    let mut shard = Shard::owning(lane_span(), SMALL);
    shard.accepts(with_ttl(append("v"), 1_000, 500));
    assert_eq!(shard.deadlines(), [(1_500, LANE.key(1))]);
    assert_eq!(shard.run(expire(str::from_utf8(&LANE.key(1)).unwrap(), 1_500)), EXPIRED);
    assert_eq!(shard.rows.all().count(), 0);
}

#[test]
fn the_hint_is_the_earliest_new_deadline() {
    let mut shard = shard();
    shard.accepts(with_ttl(put("early", "1"), 1_000, 100));
    shard.accepts(with_ttl(put("late", "1"), 1_000, 900));
    assert_eq!(shard.machine.take_earliest_deadline(), Some(1_100));
    shard.accepts(write(vec![add("k", 1), put("plain", "1")]));
    assert_eq!(shard.machine.take_earliest_deadline(), None);
}

#[test]
fn expiry_rows_follow_their_keys_through_split_and_merge() {
    let mut parent = shard();
    parent.accepts(with_ttl(put("x", "1"), 1_000, 100));
    let left = Shard::child(6, span("", "m"), &[&parent]);
    let right = Shard::child(7, span("m", ""), &[&parent]);
    assert_eq!(left.deadlines(), [(1_500, "k".into())]);
    assert_eq!(right.deadlines(), [(1_100, "x".into())]);
    assert_eq!(Shard::child(8, span("", ""), &[&left, &right]).rows, parent.rows);
}

#[test]
fn a_ttl_needs_its_level_a_clock_and_a_value() {
    let built = |ttl_ms| command::write(vec![CommandOperation { ttl_ms, ..put("k", "1") }], None);
    assert_eq!((built(0).feature_level, built(1_000).feature_level), (1, TXN_LEVEL));
    let in_program = txn(&program([increments("k", Some(1_000))]));
    assert_eq!([&built(0), &built(1), &in_program].map(command::needs_clock), [false, true, true]);
    for (command, cause) in [
        (built(1_000), "no clock"),
        (in_program, "no clock"),
        (Command { feature_level: AUTH_LEVEL, clock_ms: 1, ..built(1_000) }, "format level"),
        (with_ttl(delete("k"), 1_000, 1), "stores no value"),
    ] {
        let rejection = shard().rejects(command);
        assert!(rejection.to_string().contains(cause), "{rejection}");
    }
}
