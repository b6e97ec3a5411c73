//! Writers, retirement, seals, erasure and claims.

use quorate_proto::v1::{CrdtType, Reason};

use super::site::{KEY, Site, add, close, erase, increment, open, remove, sites};
use crate::apply::ERASE_PAGE_ROWS;
use crate::limits::{ORIGINS_KEPT, PENDING_KEYS_MAX, VALUE_BYTES_MAX, WRITERS_MAX};
use crate::{Applied, Command, Delta, Dot, Effect, Frontier, Ledger, Rejected};

fn retire(site: &mut Site, after: Vec<Dot>) -> Result<Applied, Rejected> {
    site.apply(&Command::Retire { floors: site.ledger.retirable(ORIGINS_KEPT), after })
}

#[test]
fn an_update_settles_only_after_its_causal_past() {
    let [mut a, mut b] = sites(CrdtType::Set);
    let (first, second) = (a.update(add("x")), a.update(add("y")));
    b.pull(&a);
    let settle = Command::Settle(vec![b.update(remove("")), second, first]);
    for deferred in [2, 1, 0] {
        assert_eq!(a.apply(&settle), Ok(Applied::Settled { settled: 1, deferred }));
    }
    assert!(a.rows.is_empty());
}

#[test]
fn metadata_stays_bounded_over_ten_thousand_restarts_and_removes() {
    let [mut a] = sites(CrdtType::Set);
    let first = a.update(add("x"));
    for _ in 0..10_000 {
        a.restart();
        a.update(add("x"));
        a.update(remove("x"));
        a.settle();
        retire(&mut a, Vec::new()).unwrap();
        assert!(a.ledger.frontier.dots().count() <= 2 * ORIGINS_KEPT);
    }
    assert!(a.ledger.encode().len() < 256);
    assert!(a.ledger.frontier.contains(first.dot));
    a.apply(&Command::Settle(vec![first])).unwrap();
    assert!(a.rows.is_empty());
}

#[test]
fn retirement_waits_for_updates_that_a_restored_writer_has_forgotten() {
    let [mut a, mut b] = sites(CrdtType::Counter);
    let mut restored = a.clone();
    let forgotten = a.update(increment(100));
    b.receive(&forgotten);
    for _ in 0..9 {
        restored.restart();
        restored.update(increment(1));
    }
    restored.settle();
    assert_eq!(retire(&mut restored, vec![forgotten.dot]), Err(Rejected::Unsettled));
    restored.pull(&b);
    restored.settle();
    retire(&mut restored, vec![forgotten.dot]).unwrap();
    assert_eq!(restored.cell().value(), 109);
    let mut merged = Frontier::from_iter([forgotten.dot]);
    merged.merge(&restored.ledger.frontier);
    assert!(merged.is_retired(forgotten.dot.origin) && merged == restored.ledger.frontier);
}

#[test]
fn the_newest_origin_of_an_open_writer_is_never_retired() {
    let [mut a] = sites(CrdtType::Counter);
    a.update(increment(1));
    a.settle();
    for floor in [2, u64::MAX] {
        a.apply(&Command::Retire { floors: [(1, floor)].into(), after: Vec::new() }).unwrap();
        assert!(!a.ledger.frontier.is_retired(a.last.origin));
    }
}

#[test]
fn a_closed_writer_stays_closed_and_costs_only_its_id() {
    let [mut a, mut b] = sites(CrdtType::Counter);
    a.receive(&b.update(increment(5)));
    a.update(increment(1));
    a.apply(&close(2, true)).unwrap();
    assert_eq!(a.apply(&open(2)), Err(Rejected::WriterClosed));
    assert_eq!(a.settle(), Applied::Settled { settled: 2, deferred: 0 });
    retire(&mut a, Vec::new()).unwrap();
    assert_eq!(a.apply(&open(2)), Err(Rejected::WriterClosed));
    assert_eq!(a.ledger.frontier.dots().count(), 1);

    let before = a.ledger.encode().len();
    for writer in 3..103 {
        a.apply(&open(writer)).unwrap();
        a.apply(&close(writer, false)).unwrap();
    }
    retire(&mut a, Vec::new()).unwrap();
    assert_eq!(a.ledger.encode().len(), before + 100);
    assert!(a.ledger.retirable(ORIGINS_KEPT).is_empty());
    assert_eq!(Ledger::decode(a.ledger.encode().into()), Ok(a.ledger));
}

#[test]
fn writers_frozen_keys_and_rows_are_limited() {
    let [mut a, ..] = sites::<WRITERS_MAX>(CrdtType::Register);
    assert_eq!(a.apply(&open(99)), Err(Rejected::TooManyWriters));
    assert_eq!(a.apply(&open(1)), Ok(Applied::Done));
    for key in 0..PENDING_KEYS_MAX {
        a.apply(&Command::Freeze { key: key.to_string().into() }).unwrap();
    }
    assert_eq!(a.apply(&Command::Freeze { key: KEY }), Err(Rejected::TooManyKeys));
    let effect = Effect::Write { time: 0, value: vec![0; VALUE_BYTES_MAX].into() };
    for _ in 0..128 {
        a.issue(KEY, vec![Delta { member: "".into(), removed: vec![], effect: effect.clone() }]);
    }
    assert_eq!(a.settle(), Applied::Settled { settled: 111, deferred: 17 });
}

#[test]
fn a_seal_includes_reported_updates_and_ignores_later_ones() {
    let [mut a, mut lost] = sites(CrdtType::Counter);
    let after = vec![a.update(increment(1)).dot];
    for _ in 0..2 {
        assert_eq!(a.apply(&Command::Freeze { key: KEY }), Ok(Applied::Frozen { index: 3 }));
    }
    assert_eq!(a.refusal(increment(1)), Reason::Sealed);
    let seal = Command::SealKey { key: KEY, freeze_index: 3, after };
    assert_eq!(a.apply(&seal), Err(Rejected::Unsettled));
    a.settle();
    assert_eq!([a.apply(&seal), a.apply(&seal)], [Ok(Applied::Sealed); 2]);
    a.receive(&lost.update(increment(10)));
    assert_eq!((a.cell().value(), a.refusal(increment(1))), (1, Reason::Sealed));
    assert_eq!(a.settle(), Applied::Settled { settled: 1, deferred: 0 });
    assert_eq!((a.cell().value(), a.read(KEY).sealed), (1, true));

    a.apply(&erase(true)).unwrap();
    assert!(a.rows.is_empty());
    a.update(increment(1));
    a.apply(&Command::Freeze { key: KEY }).unwrap();
    assert_eq!(a.apply(&seal), Err(Rejected::NotFrozen));
    assert_eq!(a.apply(&erase(true)), Err(Rejected::NotSealed));
}

#[test]
fn an_erase_hides_the_key_at_once_and_spares_later_updates() {
    let [mut a] = sites(CrdtType::Set);
    a.fill(&"k\0".into(), 1);
    a.fill(&KEY, ERASE_PAGE_ROWS + 2);
    assert_eq!(a.refusal(remove("")), Reason::TooLarge);
    assert_eq!(a.apply(&erase(false)), Ok(Applied::Erased { more: true }));
    assert_eq!(a.view().list(&Default::default()).unwrap().0.len(), 1);
    assert_eq!(a.apply(&Command::Freeze { key: KEY }), Err(Rejected::Erasing));
    a.update(add("new"));
    assert_eq!(a.settle(), Applied::Settled { settled: 0, deferred: 1 });
    for _ in 0..3 {
        assert_eq!(a.members(), ["new"]);
        assert_eq!(a.apply(&Command::ErasePage { key: KEY }), Ok(Applied::Erased { more: false }));
        a.settle();
    }
    assert_eq!(a.rows.len(), 2);
}

#[test]
fn the_rights_of_a_lost_writer_are_claimed_only_on_request() {
    let [mut a, mut moved, mut lost, mut running] = sites(CrdtType::Bounded);
    for (site, amount) in [(&mut moved, 1), (&mut lost, 10), (&mut running, 100)] {
        a.receive(&site.update(increment(amount)));
    }
    a.settle();
    a.apply(&close(2, false)).unwrap();
    a.apply(&close(3, true)).unwrap();
    let claim = |to, lost| Command::Claim { key: KEY, to, lost };
    assert_eq!(a.apply(&claim(2, true)), Err(Rejected::WriterClosed));
    for (lost, amount) in [(false, 1), (true, 10), (true, 0)] {
        assert_eq!(a.apply(&claim(1, lost)), Ok(Applied::Claimed { amount }));
    }
    a.update(increment(-11));
    a.receive(&lost.update(increment(-10)));
    a.settle();
    assert_eq!((a.ledger.overspent, a.cell().rights(3)), (1, -10));
}
