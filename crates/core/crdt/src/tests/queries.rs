//! Paging, thresholds and the CALM table.

use bytes::Bytes;
use quorate_proto::v1::{
    Coordination, Copies, CopiesRule, CrdtType, ListKeysRequest, ReadRequest, Reason, Threshold,
    UpdateRequest, crdt_change::Action, threshold::Predicate,
};

use super::site::{KEY, Site, add, change, increment, remove, sites};
use crate::calm::{Operation, classify};
use crate::limits::VALUE_BYTES_MAX;

#[test]
fn pages_of_members_merge_rows_and_journal() {
    let [mut a] = sites(CrdtType::Set);
    a.try_update(KEY, ["b", "c", "e", "g"].map(add).into()).unwrap();
    a.settle();
    a.try_update(KEY, vec![add("a"), remove("c"), add("d"), add("e"), remove("g")]).unwrap();
    for (after, members, more) in [("", ["a", "b"], true), ("b", ["d", "e"], false)] {
        let request =
            ReadRequest { key: KEY, after_member: after.into(), limit: 2, ..Default::default() };
        let value = a.view().read(&request).unwrap();
        assert!(value.entries.iter().map(|it| &it.member).eq(members) && value.more == more);
    }
}

#[test]
fn a_page_ends_at_a_mebibyte() {
    let [mut a] = sites(CrdtType::Map);
    let put = |field: u8| change(&field.to_string(), Action::Put(vec![0; VALUE_BYTES_MAX].into()));
    (0..40).for_each(|field| drop(a.update(put(field))));
    a.try_update("next".into(), vec![put(0)]).unwrap();
    let value = a.read(KEY);
    assert_eq!((value.entries.len(), value.more), (32, true));
    let listed = a.view().list(&ListKeysRequest { entries: 99, ..Default::default() });
    assert_eq!(listed, Ok((vec![value], "next".into())));
}

#[test]
fn a_listing_skips_members_and_includes_sealed_keys() {
    let [mut a] = sites(CrdtType::Set);
    a.seal();
    for (key, members) in [("a", 100), ("a\0", 3), ("b", 1), ("z", 1)] {
        a.fill(&key.into(), members);
    }
    a.try_update("b".into(), vec![remove("")]).unwrap();
    let mut list = |start: &'static str, end: &'static str| {
        let (start, end) = (start.into(), end.into());
        let request = ListKeysRequest { start, end, limit: 2, ..Default::default() };
        let (values, next) = a.view().list(&request).unwrap();
        values.into_iter().map(|it| it.key).chain([next]).collect::<Vec<Bytes>>()
    };
    assert_eq!(list("", ""), ["a", "a\0", "k"]);
    assert_eq!(list("k", ""), ["k", "z", ""]);
    assert_eq!(list("a\0", "k"), ["a\0", ""]);
    assert_eq!(list("z", "a"), [""]);
}

#[test]
fn a_threshold_must_be_monotone_unless_the_key_is_sealed() {
    use Predicate::{HasMember, IncrementsAtLeast, MembersAtLeast, ValueAtLeast};
    for (crdt_type, change, predicate, is_monotone) in [
        (CrdtType::GrowCounter, increment(2), ValueAtLeast(2), true),
        (CrdtType::Counter, increment(2), IncrementsAtLeast(2), true),
        (CrdtType::Counter, increment(2), ValueAtLeast(2), false),
        (CrdtType::Bounded, increment(2), ValueAtLeast(2), false),
        (CrdtType::GrowSet, add("x"), HasMember("x".into()), true),
        (CrdtType::GrowSet, add("x"), MembersAtLeast(1), true),
        (CrdtType::Set, add("x"), HasMember("x".into()), false),
    ] {
        let threshold = Threshold { predicate: Some(predicate) };
        let query = |site: &mut Site| {
            let verdict = site.view().threshold(&KEY, &threshold).unwrap();
            verdict.map(|it| (it.reached, it.is_final)).map_err(|it| it.reason())
        };
        let [mut above, below] = sites(crdt_type);
        above.update(change);
        for (mut site, reached) in [(above, true), (below, false)] {
            let unsealed = is_monotone.then_some((reached, reached)).ok_or(Reason::WrongKind);
            assert_eq!(query(&mut site), unsealed, "{crdt_type:?}");
            site.seal();
            assert_eq!(query(&mut site), Ok((reached, true)), "{crdt_type:?}");
        }
    }
}

#[test]
fn coordination_follows_monotonicity_and_the_request() {
    use Coordination::{AllWriters, Escrow, Majority, None as Local, Requested};
    let update = |amount, rule: CopiesRule| {
        let copies = Some(Copies { count: 0, rule: rule.into() });
        Operation::update(&UpdateRequest {
            changes: vec![increment(amount)],
            copies,
            ..Default::default()
        })
    };
    let subtract = update(-1, CopiesRule::Unspecified);
    assert_eq!(classify(CrdtType::Counter, subtract, false).coordination, Local);
    for (operation, expected) in [
        (subtract, [Escrow, Local]),
        (update(1, CopiesRule::Unspecified), [Local, Local]),
        (update(1, CopiesRule::All), [Requested, Local]),
        (update(1, CopiesRule::Settled), [Majority, Local]),
        (Operation::read(None, false), [Local, Local]),
        (Operation::read(Some(&Copies { count: 2, rule: 0 }), false), [Requested, Local]),
        (Operation::read(None, true), [AllWriters, Local]),
        (Operation::Seal, [AllWriters, Majority]),
        (Operation::Erase, [Majority, Majority]),
    ] {
        let needs = |sealed| classify(CrdtType::Bounded, operation, sealed).coordination;
        assert_eq!([false, true].map(needs), expected, "{operation:?}");
    }
}
