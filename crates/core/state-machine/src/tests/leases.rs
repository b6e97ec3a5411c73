//! Leases and fences.

use quorate_proto::raft::v1::{Command, Fence, LeaseChange, RefusalCause, Resolution, Resolve};
use quorate_proto::v1::compare::{Subject, Target};
use quorate_proto::v1::{Compare, Program, Reason};
use quorate_storage::RowKind;

use super::build::{SMALL, Shard, add, cancel, put, session, within, write};
use super::build_history::{
    HIGH, LOW, TTL_MS, at_version, attach, detach, expire_lease, grant, leased, renew, revoke,
};
use super::build_txn::{
    abort, bytes, clears, id, increments, prepare, program, reads, sets, span, txn, with_ttl,
};
use crate::leases::{self, LeaseHints, LeaseResult};
use crate::program::{CommitStamp, Guards, collect_rows, evaluate, read_locked};
use crate::{Rejection, TxnResponse, command};

const DONE: LeaseResult = LeaseResult::Done { ttl_ms: TTL_MS };

/// The home of [`LOW`], which is due at 1,001 and holds the key `lock` with the fence 2.
fn home() -> Shard {
    let mut shard = Shard::owning(span("", "m"), SMALL);
    assert_eq!(shard.leases(grant(LOW, 1)).granted, [DONE]);
    assert!(shard.answers(attach("lock", LOW)).outcome.applied);
    shard
}

fn guarded(program: Program, guards: Guards, sequence: u64) -> Command {
    command::guarded_txn(0, program, guards, within(cancel(), session(0), sequence, 0).session)
}

fn fenced(lock: &str, fence: u64, sequence: u64) -> Command {
    let guards = Guards { fence: Some(Fence { lock: bytes(lock), fence }), ..Guards::default() };
    guarded(program([increments("a", None)]), guards, sequence)
}

fn refusal(response: TxnResponse) -> Option<RefusalCause> {
    response.outcome.refusal.map(|refusal| refusal.cause())
}

#[test]
fn an_old_leader_expires_no_renewed_lease() {
    let mut shard = home();
    assert_eq!(shard.leases(renew(LOW, "ann", 5_000)).renewed, [DONE], "past its deadline");
    assert_eq!(shard.leases(renew(LOW, "ann", 10)).renewed, [DONE], "by a slower clock");
    assert_eq!(shard.leases(expire_lease(LOW, 5_999)), Default::default());
    let ended = shard.leases(expire_lease(LOW, 6_000));
    assert_eq!((ended.expired, ended.deleted_keys, shard.rows.all().count()), (1, 1, 0));
    assert_eq!(shard.leases(renew(LOW, "ann", 5_000)).renewed, [LeaseResult::Ended]);
}

#[test]
fn a_lease_changes_only_at_its_home_and_for_its_owner() {
    let mut shard = home();
    let rows = shard.rows.clone();
    assert_eq!(shard.leases(renew(LOW, "bob", 9)).renewed, [LeaseResult::Denied]);
    assert_eq!(shard.leases(revoke(LOW, "bob")).revoked, [LeaseResult::Denied]);
    assert_eq!(shard.leases(grant(LOW, 9)).granted, [LeaseResult::Denied]);
    shard.accepts(detach(LOW));
    for command in [grant(HIGH, 1), renew(HIGH, "", 1), revoke(HIGH, ""), expire_lease(HIGH, 1)] {
        assert_eq!(shard.rejects(command).reason(), Reason::WrongShard);
    }
    for command in [grant(0, 1), grant(2, 0), renew(LOW, "", 0)] {
        assert_eq!(shard.rejects(command).reason(), Reason::BadRequest);
    }
    assert_eq!(shard.rows, rows);
    assert_eq!(shard.leases(revoke(LOW, "")).revoked, [DONE]);
}

#[test]
fn a_lease_is_ending_while_an_intent_holds_its_key() {
    let mut shard = home();
    shard.accepts(prepare(1, [reads("lock")]));
    let revoked = shard.leases(revoke(LOW, "ann"));
    assert_eq!((revoked.unfinished, revoked.locked), (vec![LOW], vec![bytes("lock")]));
    let hints = shard.machine.take_lease_hints();
    assert_eq!(Vec::from_iter(hints.deadlines), [(0, LOW), (1_001, LOW)]);
    assert!(!leases::get(&shard.rows, 0, LOW).unwrap().unwrap().is_alive());
    assert_eq!(shard.leases(grant(LOW, 1)).granted, [LeaseResult::Denied]);
    assert_eq!(refusal(shard.answers(attach("a", LOW))), Some(RefusalCause::NoLease));
    shard.accepts(abort(1));
    assert_eq!((shard.leases(detach(LOW)).deleted_keys, shard.rows.all().count()), (1, 0));
}

#[test]
fn keys_beyond_the_limits_of_an_entry_follow_in_the_next() {
    for (batches, keys, value) in [(2, 4_096, String::new()), (32, 1, "v".repeat(1 << 20))] {
        let mut shard = home();
        for batch in 0..batches {
            let steps = (0..keys).map(|key| leased(sets(&format!("{batch}/{key}"), &value), LOW));
            shard.accepts(command::txn(0, program(steps), None));
        }
        shard.accepts(attach("a", HIGH));
        assert_eq!(leases::attached_leases(&shard.rows, 0, 0, 9).unwrap(), [LOW, HIGH]);
        let revoked = shard.leases(revoke(LOW, ""));
        assert_eq!((revoked.deleted_keys, revoked.unfinished), (batches * keys, vec![LOW]));
        assert_eq!((shard.leases(detach(LOW)).deleted_keys, shard.count(RowKind::Lease)), (1, 0));
    }
}

#[test]
fn a_put_replaces_the_lease_and_an_increment_keeps_it() {
    for (command, lease) in [
        (write(vec![add("lock", 1)]), LOW),
        (txn(&program([increments("lock", None)])), LOW),
        (txn(&program([leased(increments("lock", None), HIGH)])), HIGH),
        (with_ttl(add("lock", 1), 1_000, 1), 0),
        (write(vec![put("lock", "v")]), 0),
    ] {
        let mut shard = home();
        shard.accepts(command);
        let (subject, target) = (Some(Subject::Key(bytes("lock"))), Some(Target::LeaseId(lease)));
        let compares = vec![Compare { subject, target, ..Default::default() }];
        let compared = shard.answers(txn(&Program { compares, ..Default::default() }));
        assert!(compared.outcome.result.unwrap().succeeded);
        assert_eq!(shard.leases(revoke(LOW, "")).deleted_keys, usize::from(lease == LOW));
    }
}

#[test]
fn a_transaction_across_shards_carries_leases_even_if_they_end_meanwhile() {
    let (mut shard, ended) = (home(), LOW + 1);
    let steps = [increments("lock", None), leased(sets("a", "1"), ended)];
    shard.accepts(prepare(1, steps.clone()));
    let program = program(steps);
    let Ok(rows) = read_locked(&program.lock_set(), &mut shard.records());
    let Ok(done) = evaluate(&program, &mut collect_rows(rows.unwrap()), CommitStamp::default());
    let commit = Resolution { id: id(1), commit_time: shard.now().next().0, writes: done.writes };
    shard.accepts(command::resolve(Resolve { resolutions: vec![commit] }));
    assert_eq!(shard.stored("lock").unwrap().lease, Some(LOW));
    assert_eq!(Vec::from_iter(shard.machine.take_lease_hints().attached), [ended]);
    assert_eq!(shard.leases(detach(ended)).deleted_keys, 1);
}

#[test]
fn a_retry_gets_its_first_response_after_the_lease_has_ended() {
    let mut shard = home();
    let mut put = |ended_leases, sequence| {
        let guards = Guards { fence: None, ended_leases };
        refusal(shard.answers(guarded(program([leased(sets("a", "1"), HIGH)]), guards, sequence)))
    };
    assert_eq!([put(vec![], 1), put(vec![HIGH], 1)], [None, None]);
    assert_eq!(put(vec![HIGH], 2), Some(RefusalCause::NoLease));
}

#[test]
fn a_fence_admits_only_the_holder_and_its_verdict_is_remembered() {
    let (mut shard, refused) = (home(), Some(RefusalCause::Fenced));
    assert_eq!(refusal(shard.answers(fenced("lock", 2, 1))), None);
    shard.accepts(revoke(LOW, ""));
    let next = shard.index + 2;
    assert_eq!(refusal(shard.answers(fenced("lock", next, 2))), refused, "the lock is free");
    assert_eq!(shard.answers(attach("lock", HIGH)).index, next);
    for (fence, sequence, expected) in [(2, 1, None), (next, 2, refused), (2, 3, refused)] {
        assert_eq!(refusal(shard.answers(fenced("lock", fence, sequence))), expected);
    }
    assert_eq!(shard.rejects(fenced("lock", next, 3)).reason(), Reason::SequenceReused);
    assert_eq!(shard.stored("a").unwrap().value, "1");
}

#[test]
fn a_fence_needs_its_lock_in_the_shard_and_without_an_exclusive_intent() {
    let mut shard = home();
    assert_eq!(shard.rejects(fenced("x", 2, 1)).reason(), Reason::WrongShard);
    shard.accepts(prepare(1, [sets("lock", "v")]));
    let conflict = shard.watermark().command_conflict(&fenced("lock", 2, 1)).unwrap();
    assert_eq!(shard.rejects(fenced("lock", 2, 1)), Rejection::KeyLocked(conflict));
}

#[test]
fn from_level_6_every_new_holder_has_a_new_fence() {
    let (delete, put) = (|| clears("lock", "locl"), |lease| leased(sets("lock", "1"), lease));
    for (steps, is_new_holder, is_new_key) in [
        (vec![delete(), put(HIGH)], true, true),
        (vec![delete(), put(LOW), put(LOW)], true, true),
        (vec![delete(), increments("lock", None)], true, true),
        (vec![put(HIGH)], true, false),
        (vec![put(0), leased(increments("lock", None), HIGH)], true, false),
        (vec![put(LOW)], false, false),
        (vec![put(0)], false, false),
    ] {
        for (level, is_across_shards) in [(5, false), (5, true), (6, false), (6, true)] {
            let (mut shard, program) = (home(), program(steps.clone()));
            let locked = |shard: &Shard| {
                let Ok(rows) = read_locked(&program.lock_set(), &mut shard.records());
                collect_rows(rows.unwrap())
            };
            let mut command = txn(&program);
            if is_across_shards {
                shard.accepts(prepare(1, steps.clone()));
                let stamp = CommitStamp { level, ..CommitStamp::default() };
                let Ok(done) = evaluate(&program, &mut locked(&shard), stamp);
                let (commit_time, writes) = (shard.now().next().0, done.writes);
                let resolutions = vec![Resolution { id: id(1), commit_time, writes }];
                command = command::resolve(Resolve { resolutions });
            }
            shard.accepts(at_version(level, command));
            let expected = [is_new_holder, is_new_key]
                .map(|is_new| if is_new && level == 6 { shard.index } else { 2 });
            shard.accepts(write(vec![add("lock", 1)]));
            let lock = &locked(&shard)[&bytes("lock")];
            assert_eq!([lock.fence(), lock.create_revision], expected, "{level}: {steps:?}");
            assert_eq!(shard.answers(fenced("lock", 2, 1)).outcome.applied, expected[0] == 2);
            assert!(shard.answers(fenced("lock", expected[0], 2)).outcome.applied);
        }
    }
}

#[test]
fn a_lease_ends_before_its_deadline_only_if_it_was_not_renewed() {
    let mut shard = home();
    let unrenewed = |deadline_ms| {
        let change = LeaseChange { unrenewed: [(LOW, deadline_ms)].into(), ..Default::default() };
        at_version(6, command::lease(change, 0))
    };
    // A fast clock sets the deadline, and a correct one renews it at each level.
    for (version, clock_ms) in [(6, 3_600_000), (5, 10), (6, 10)] {
        shard.accepts(at_version(version, renew(LOW, "", clock_ms)));
    }
    assert_eq!(shard.leases(unrenewed(3_601_000)), Default::default());
    let ended = shard.leases(unrenewed(3_601_001));
    assert_eq!((ended.expired, ended.deleted_keys, shard.rows.all().count()), (1, 1, 0));
}

#[test]
fn a_lease_is_extended_twice_between_renewals() {
    let mut shard = home();
    let extend = |clock_ms| {
        command::lease(LeaseChange { extend: vec![LOW], ..Default::default() }, clock_ms)
    };
    // The first extension would not raise the deadline, so it does not count.
    for clock_ms in [1, 5_000, 9_000] {
        shard.accepts(extend(clock_ms));
    }
    assert_eq!(shard.leases(expire_lease(LOW, 9_999)), Default::default());
    assert_eq!(shard.leases(renew(LOW, "ann", 10_000)).renewed, [DONE]);
    for clock_ms in [15_000, 19_000, 25_000] {
        shard.accepts(extend(clock_ms));
    }
    assert_eq!(shard.leases(expire_lease(LOW, 19_999)), Default::default());
    assert_eq!(shard.leases(expire_lease(LOW, 20_000)).expired, 1);
    shard.accepts(extend(30_000));
    assert_eq!(shard.rows.all().count(), 0);
}

#[test]
fn a_lease_has_a_deadline_row_only_below_version_7() {
    let mut shard = home();
    for (version, clock_ms, rows) in [(6, 10, 2), (7, 20, 1), (7, 30, 1), (6, 40, 2), (7, 50, 1)] {
        assert_eq!(shard.leases(at_version(version, renew(LOW, "ann", clock_ms))).renewed, [DONE]);
        assert_eq!(shard.count(RowKind::Lease), rows, "at {clock_ms}");
        let keys = shard.rows.of_kind(RowKind::Lease).map(|row| row.unwrap().0);
        assert_eq!(keys.filter(leases::is_lease_row).count(), 1);
        assert_eq!(shard.leases(expire_lease(LOW, clock_ms + TTL_MS - 1)), Default::default());
    }
    let ended = shard.leases(at_version(7, expire_lease(LOW, 50 + TTL_MS)));
    assert_eq!((ended.expired, ended.deleted_keys, shard.rows.all().count()), (1, 1, 0));
}

#[test]
fn hints_that_nobody_takes_stay_bounded() {
    for many in [
        LeaseHints { attached: (0..5_000).collect(), ..LeaseHints::default() },
        LeaseHints { deadlines: (0..5_000).map(|id| (1, id)).collect(), ..LeaseHints::default() },
    ] {
        let mut hints = LeaseHints::default();
        assert!(hints.merge(many));
        assert_eq!(hints, LeaseHints { rescan: true, ..LeaseHints::default() });
    }
}
