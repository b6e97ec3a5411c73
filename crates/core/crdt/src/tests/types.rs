//! Known pitfalls of each type.

use bytes::Bytes;
use quorate_proto::v1::{CrdtType, Reason};

use super::site::{KEY, add, erase, increment, put, remove, sites, with};
use crate::limits::{SIBLINGS_MAX, VALUE_BYTES_MAX};
use crate::{Applied, Command, Effect, Refusal};

#[test]
fn a_member_removed_on_both_sides_stays_removed() {
    let [mut a, mut b, mut c] = sites(CrdtType::Set);
    a.update(add("x"));
    c.pull(&a);
    b.update(add("x"));
    a.update(remove("x"));
    a.pull(&b);
    b.update(remove("x"));
    b.pull(&c);
    // Each side now has only the add that the other has removed.
    assert_eq!([a.members(), b.members()], [["x"], ["x"]]);
    a.pull(&b);
    b.pull(&a);
    a.settle();
    assert!(a.rows.is_empty() && b.members().is_empty());
}

#[test]
fn a_remove_survives_a_merge_with_an_older_state() {
    let [mut a] = sites(CrdtType::Set);
    a.update(add("x"));
    let older = a.clone();
    a.update(remove("x"));
    a.settle();
    a.pull(&older);
    let applied = a.apply(&Command::Settle(older.journal.0));
    assert_eq!(applied, Ok(Applied::Settled { settled: 0, deferred: 0 }));
    assert!(a.members().is_empty());
}

#[test]
fn a_key_written_again_survives_its_old_delete() {
    let [mut a, mut b] = sites(CrdtType::Register);
    a.update(put("old"));
    let context = a.context();
    b.pull(&a);
    b.update(remove(""));
    a.update(remove(""));
    a.settle();
    assert!(a.rows.is_empty());
    a.restart();
    a.update(put("new"));
    a.pull(&b);
    a.update(with(&context, remove("")));
    a.settle();
    assert_eq!(a.values(), ["new"]);
}

#[test]
fn two_alternating_clients_make_two_siblings_at_most() {
    for reads in [false, true] {
        let [mut a] = sites(CrdtType::Register);
        let mut contexts = [Bytes::new(), Bytes::new()];
        for turn in 0..40 {
            let update = a.update(with(&contexts[turn % 2], put(turn.to_string())));
            contexts[turn % 2] = if reads { a.context() } else { a.schema.context_of(&update) };
            assert!(a.values().len() <= 2);
        }
        assert_eq!(a.values(), ["38", "39"]);
    }
}

#[test]
fn a_later_write_wins_whatever_the_clocks() {
    let [mut fast, mut slow] = sites(CrdtType::Lww);
    fast.now_ms = 1 << 45;
    fast.update(put("first"));
    let stale = fast.context();
    slow.pull(&fast);
    slow.update(put("second"));
    fast.pull(&slow);
    assert_eq!(fast.values(), ["second"]);
    fast.update(put("third"));
    slow.pull(&fast);
    slow.update(with(&stale, put("fourth")));
    assert_eq!(slow.values(), ["fourth"]);
}

#[test]
fn a_hidden_lww_loser_outlives_the_winners_delete() {
    let [mut a, mut b] = sites(CrdtType::Lww);
    a.now_ms = 2;
    a.update(put("winner"));
    let loser = b.update(put("loser"));
    b.pull(&a);
    b.settle();
    assert_eq!(b.values(), ["winner"]);
    a.update(remove(""));
    b.pull(&a);
    a.receive(&loser);
    assert_eq!([a.values(), b.values()], [["loser"], ["loser"]]);
}

#[test]
fn concurrent_increments_do_not_wrap() {
    for (amount, sum) in [(i64::MAX, "27670116110564327421"), (i64::MIN, "-27670116110564327424")] {
        let [mut a, others @ ..] = sites::<4>(CrdtType::Counter);
        for mut other in others {
            a.receive(&other.update(increment(amount)));
        }
        a.settle();
        let counter = a.read(KEY).counter.unwrap();
        assert_eq!((counter.value, &counter.decimal[..]), (None, sum));
    }
}

#[test]
fn an_erased_counter_keeps_only_unsettled_increments() {
    let [mut a, mut b] = sites(CrdtType::Counter);
    a.receive(&b.update(increment(100)));
    a.settle();
    b.update(increment(1));
    a.apply(&erase(false)).unwrap();
    assert_eq!(a.read(KEY).counter, None);
    a.apply(&Command::Settle(b.journal.0)).unwrap();
    assert_eq!(a.cell().value(), 1);
}

#[test]
fn sibling_limits_refuse_growth_but_no_merge_or_reduction() {
    for (count, value) in [(SIBLINGS_MAX, vec![]), (2, vec![0; VALUE_BYTES_MAX])] {
        let [mut a, mut b] = sites(CrdtType::Register);
        for _ in 0..count {
            a.update(put(value.clone()));
            b.update(put(value.clone()));
        }
        assert_eq!(a.refusal(put("x")), Reason::TooManySiblings);
        let own = a.context();
        a.pull(&b);
        a.settle();
        assert_eq!(a.values().len(), 2 * count);
        a.update(with(&own, put("x")));
        assert_eq!(a.values().len(), count + 1);
    }
}

#[test]
fn a_writer_spends_and_gives_only_its_own_rights() {
    let [mut a, mut b] = sites(CrdtType::Bounded);
    b.receive(&a.update(increment(10)));
    assert_eq!(b.refusal(increment(i64::MIN)), Reason::NoRights);
    assert_eq!(b.view().prepare_transfer(&KEY, 2, 1, 1), Ok(None));
    let mut offer = |wanted| a.view().prepare_transfer(&KEY, 1, 2, wanted).unwrap().unwrap();
    for (wanted, amount) in [(1, 5), (7, 7), (u64::MAX, 10)] {
        assert_eq!(offer(wanted).effect, Effect::Transfer { to: 2, amount });
    }
    let transfer = offer(7);
    b.receive(&a.issue(KEY, vec![transfer]));
    b.update(increment(-7));
    assert_eq!(a.try_update(KEY, vec![increment(-4)]), Err(Refusal::NeedsRights { missing: 1 }));
}
