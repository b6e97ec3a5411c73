//! Exports, imports, and updates of imported content.

use bytes::Bytes;
use prost::Message;
use quorate_proto::limits::IMPORT_ROWS_MAX;
use quorate_proto::v1::crdt_change::Action;
use quorate_proto::v1::{CrdtRow, CrdtType, CrdtValue, Failure, ListKeysRequest, Reason};
use rand::prelude::*;

use super::site::{KEY, Site, add, change, erase, increment, put, remove, sites, with};
use crate::limits::VALUE_BYTES_MAX;
use crate::{Applied, Command, Refusal, check_import, clear_page};

fn export(site: &mut Site) -> Vec<CrdtRow> {
    let mut rows = Vec::new();
    let collect = |row| {
        rows.push(row);
        true
    };
    site.view().export(collect).unwrap();
    rows
}

fn import(site: &mut Site, rows: &[CrdtRow]) -> Result<(), Failure> {
    site.index += 1;
    site.ledger.import(site.schema.crdt_type, rows, site.index, site.index, &mut site.rows).unwrap()
}

fn restored(source: &mut Site) -> Site {
    let [mut site] = sites(source.schema.crdt_type);
    site.index = source.index;
    site.restart();
    import(&mut site, &export(source)).unwrap();
    site
}

/// Returns what clients see, except for contexts.
fn content(site: &mut Site) -> Vec<CrdtValue> {
    let request = ListKeysRequest { entries: 1_000, ..ListKeysRequest::default() };
    let (mut values, _) = site.view().list(&request).unwrap();
    values.iter_mut().flat_map(|it| &mut it.entries).for_each(|entry| entry.context.clear());
    values
}

/// Returns a site with a sealed key, and settled and unsettled updates of two writers.
fn random_site(crdt_type: CrdtType, rng: &mut StdRng) -> Site {
    let [mut a, mut b] = sites(crdt_type);
    for step in 0..600 {
        let value = Bytes::from(*["", "1", "2"].choose(rng).unwrap());
        let amount = Action::Increment(rng.random());
        let actions = [amount, Action::Add(true), Action::Put(value), Action::Remove(true)];
        let member = ["", "x", "y"].choose(rng).unwrap();
        let change = change(member, actions.choose(rng).unwrap().clone());
        let key = Bytes::from(*["k", "k\0", "\0", "a", "b", "c", "d", "e"].choose(rng).unwrap());
        let site = if rng.random() { &mut a } else { &mut b };
        site.now_ms = rng.random_range(0..3);
        // The changes that do not suit the type are refused.
        let _ = site.try_update(key, vec![change]);
        if step == 500 {
            a.seal();
        }
    }
    a.pull(&b);
    a
}

#[test]
fn every_type_imports_in_any_order_and_with_repetitions() {
    let types: Vec<_> = (1..).map_while(|number| CrdtType::try_from(number).ok()).collect();
    for (seed, &crdt_type) in (0..40).zip(types.iter().cycle()) {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut source = random_site(crdt_type, &mut rng);
        let exported = export(&mut source);
        assert!(exported.len() > 1, "seed {seed}");
        let mut rows = [&exported[..], &exported[..]].concat();
        rows.shuffle(&mut rng);
        let [mut target] = sites(crdt_type);
        rows.chunks(3).for_each(|rows| import(&mut target, rows).unwrap());
        assert_eq!(content(&mut target), content(&mut source), "seed {seed}");
        assert_eq!(export(&mut target), exported, "seed {seed}");
        assert!(target.read(KEY).sealed);
    }
}

#[test]
fn only_new_contexts_remove_imported_content() {
    let [mut source] = sites(CrdtType::Set);
    source.update(add("x"));
    let mut first = restored(&mut source);
    let mut second = restored(&mut first);
    for old in [source.context(), first.context()] {
        second.update(with(&old, remove("x")));
        assert_eq!(second.members(), ["x"]);
    }
    let context = second.context();
    second.update(with(&context, remove("x")));
    second.settle();
    assert!(second.rows.is_empty());
}

#[test]
fn a_later_put_wins_over_an_imported_time_in_the_future() {
    let [mut source] = sites(CrdtType::Lww);
    source.now_ms = 1_000;
    source.update(put("old"));
    let mut target = restored(&mut source);
    target.update(with(&source.context(), put("new")));
    assert_eq!(target.values(), ["new"]);
    assert_eq!(export(&mut target)[0].time, (1_000 << 16) + 1);
}

#[test]
fn imported_rights_are_claimed_once() {
    let [mut source] = sites(CrdtType::Bounded);
    source.update(increment(10));
    source.update(increment(-3));
    let mut target = restored(&mut source);
    assert_eq!(target.refusal(increment(-1)), Reason::NoRights);
    let claim = Command::Claim { key: KEY, to: 1, lost: false };
    assert_eq!(target.apply(&claim), Ok(Applied::Claimed { amount: 7 }));
    assert_eq!(target.apply(&claim), Ok(Applied::Claimed { amount: 0 }));
    let refusal = target.try_update(KEY, vec![increment(-8)]);
    assert_eq!(refusal, Err(Refusal::NeedsRights { missing: 1 }));
    target.update(increment(-7));
}

#[test]
fn the_largest_register_has_small_rows_and_cannot_outgrow_its_cell() {
    let [mut source, others @ ..] = sites::<32>(CrdtType::Register);
    for mut other in others {
        other.update(put(vec![1; VALUE_BYTES_MAX]));
        other.update(put(vec![1; VALUE_BYTES_MAX]));
        source.pull(&other);
    }
    let mut rows = export(&mut source);
    assert!(rows.iter().all(|row| row.encoded_len() < 35 << 10));
    let mut target = restored(&mut source);
    rows.iter_mut().for_each(|row| row.sibling += 100);
    assert_eq!(import(&mut target, &rows).unwrap_err().reason(), Reason::TooLarge);
    assert_eq!(target.values().len(), 62);
}

#[test]
fn an_invalid_row_is_named_and_nothing_is_imported() {
    use CrdtType::{Counter, GrowCounter, Lww, Register, Set};
    let row = || CrdtRow { key: KEY, ..CrdtRow::default() };
    let bytes = |count| Bytes::from(vec![1; count]);
    for (crdt_type, field, invalid) in [
        (Counter, "key", CrdtRow::default()),
        (Counter, "key", CrdtRow { key: bytes(1_025), ..row() }),
        (Counter, "increments", CrdtRow { increments: bytes(17), ..row() }),
        (Counter, "member", CrdtRow { member: bytes(1), ..row() }),
        (GrowCounter, "decrements", CrdtRow { decrements: bytes(1), ..row() }),
        (Set, "member", row()),
        (Set, "member", CrdtRow { member: bytes(1), sealed: true, ..row() }),
        (Lww, "sibling", CrdtRow { sibling: 1, ..row() }),
        (Lww, "value", CrdtRow { value: bytes(VALUE_BYTES_MAX + 1), ..row() }),
        (Register, "time", CrdtRow { time: 1, ..row() }),
    ] {
        let [mut site] = sites(crdt_type);
        let failure = import(&mut site, &[CrdtRow { sealed: true, ..row() }, invalid]).unwrap_err();
        assert_eq!(failure.field, format!("crdt_rows[1].{field}"));
        assert!(site.rows.is_empty());
    }
}

#[test]
fn a_large_key_is_cleared_in_pages_and_not_exported_while_it_is_erased() {
    let [mut source] = sites(CrdtType::GrowSet);
    let row = |at: usize| CrdtRow { key: KEY, member: at.to_string().into(), ..CrdtRow::default() };
    import(&mut source, &Vec::from_iter((0..=IMPORT_ROWS_MAX).map(row))).unwrap();
    let mut target = restored(&mut source);
    assert_eq!([clear_page(&mut target.rows), clear_page(&mut target.rows)], [Ok(true), Ok(false)]);
    assert!(target.rows.is_empty());

    assert_eq!(source.apply(&erase(false)), Ok(Applied::Erased { more: true }));
    assert_eq!(export(&mut source), []);
}

fn sum(number: u128) -> Bytes {
    number.to_be_bytes().to_vec().into()
}

#[test]
fn extreme_numbers_are_refused_in_requests_but_replay_from_the_log() {
    use CrdtType::{Bounded, Counter, Lww, Register};
    let row = || CrdtRow { key: KEY, ..CrdtRow::default() };
    for less in [0u8, 1] {
        let sum = sum((1 << 126) - u128::from(less));
        for (crdt_type, field, row) in [
            (Bounded, "increments", CrdtRow { increments: sum.clone(), ..row() }),
            (Counter, "decrements", CrdtRow { decrements: sum.clone(), ..row() }),
            (Lww, "time", CrdtRow { time: (1 << 63) - u64::from(less), ..row() }),
            (Register, "sibling", CrdtRow { sibling: 2_048 - u32::from(less), ..row() }),
        ] {
            let ([mut site], rows) = (sites(crdt_type), [row]);
            let refused = check_import(crdt_type, &rows).err().map(|it| it.field);
            assert_eq!(refused, (less == 0).then(|| format!("crdt_rows[0].{field}")));
            import(&mut site, &rows).unwrap();
            assert_eq!(export(&mut site).len(), 1);
        }
    }
}

#[test]
fn one_context_replaces_the_most_siblings_that_a_request_imports() {
    let [mut site] = sites(CrdtType::Register);
    // The nonce, at its greatest encoded size.
    site.index = 1 << 63;
    let rows = (0..).map(|sibling| CrdtRow { key: KEY, sibling, ..CrdtRow::default() });
    let is_valid =
        |row: &CrdtRow| check_import(CrdtType::Register, std::slice::from_ref(row)).is_ok();
    import(&mut site, &Vec::from_iter(rows.take(10_000).filter(is_valid))).unwrap();
    let context = site.context();
    site.update(with(&context, put("one")));
    site.settle();
    assert_eq!(site.values(), ["one"]);
}

#[test]
fn the_rights_of_an_extreme_stored_counter_saturate() {
    let [mut site] = sites(CrdtType::Bounded);
    let row = CrdtRow { key: KEY, increments: sum(u128::MAX), ..CrdtRow::default() };
    import(&mut site, &[row]).unwrap();
    site.update(increment(5));
    assert_eq!(site.view().cell(&KEY, &[]).unwrap().rights_of([0, 1]), i128::MAX);
    site.settle();
    site.apply(&Command::Claim { key: KEY, to: 1, lost: false }).unwrap();
    site.update(increment(-1));
}
