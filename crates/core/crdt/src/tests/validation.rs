//! Invalid requests, tokens, commands and rows.

use bytes::Bytes;
use proptest::prelude::*;
use prost::Message;
use quorate_proto::raft::v1::CrdtCommand;
use quorate_proto::v1::{CrdtChange, CrdtType, Reason, crdt_change::Action};

use super::site::{KEY, add, change, close, erase, increment, open, put, remove, sites, with};
use crate::cell_key::{self, Part};
use crate::{Cell, Command, Ledger, Origin, Refusal, Seen};

/// Returns every nonempty truncation of `bytes`, and every change of one bit.
fn corruptions(bytes: &[u8]) -> impl Iterator<Item = Bytes> {
    let flips = (0..bytes.len() * 8).map(|bit| {
        let mut flipped = bytes.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        flipped.into()
    });
    flips.chain((1..bytes.len()).map(|end| Bytes::copy_from_slice(&bytes[..end])))
}

#[test]
fn each_type_accepts_only_its_own_actions() {
    let field = change("f", Action::Put("v".into()));
    let changes = [increment(1), increment(-1), add("x"), put("v"), field, remove("x"), remove("")];
    // Accepted (+), WRONG_KIND (-) or BAD_REQUEST (?).
    for (crdt_type, expected) in [
        (CrdtType::Unspecified, "-------"),
        (CrdtType::Counter, "++-----"),
        (CrdtType::Bounded, "++-----"),
        (CrdtType::GrowCounter, "+------"),
        (CrdtType::Set, "--+--++"),
        (CrdtType::GrowSet, "--+----"),
        (CrdtType::Register, "---+--+"),
        (CrdtType::Lww, "---+--+"),
        (CrdtType::Map, "---?+++"),
    ] {
        let [mut a] = sites(crdt_type);
        for (change, expected) in changes.iter().cloned().zip(expected.chars()) {
            match expected {
                '+' => drop(a.update(change)),
                '-' => assert_eq!(a.refusal(change), Reason::WrongKind, "{crdt_type:?}"),
                _ => assert_eq!(a.refusal(change), Reason::BadRequest, "{crdt_type:?}"),
            }
        }
    }
}

#[test]
fn an_invalid_update_names_its_field_and_limit() {
    let [mut a] = sites(CrdtType::Map);
    let puts = |count: usize, bytes| {
        (0..count).map(|it| change(&it.to_string(), Action::Put(vec![0; bytes].into()))).collect()
    };
    for (key_bytes, changes, expected) in [
        (0, puts(1, 0), ("key", 0)),
        (1_025, puts(1, 0), ("key", 1_024)),
        (1, puts(0, 0), ("changes", 0)),
        (1, puts(257, 0), ("changes", 256)),
        (1, puts(1, 32_769), ("put", 32_768)),
        (1, puts(32, 32_768), ("changes", 1 << 20)),
        (1, vec![remove(&"m".repeat(1_025))], ("member", 1_024)),
        (1, vec![remove("a"), remove("b"), remove("a")], ("changes", 0)),
        (1, vec![remove("a"), remove("")], ("changes", 0)),
        (1, vec![change("a", Action::Remove(false))], ("changes", 0)),
        (1, vec![CrdtChange::default()], ("changes", 0)),
    ] {
        let Err(Refusal::Failed(failure)) = a.try_update(vec![0; key_bytes].into(), changes) else {
            panic!("expected {expected:?}");
        };
        assert_eq!((&failure.field[..], failure.limit), expected);
    }
    a.try_update(vec![0; 1_024].into(), puts(256, 1)).unwrap();
}

#[test]
fn a_context_is_bound_to_its_keyspace_key_and_member() {
    let [mut a] = sites(CrdtType::Set);
    a.update(add("x"));
    a.try_update("other".into(), vec![add("x")]).unwrap();
    let (context, of_other_key) = (a.context(), a.read("other".into()).entries.remove(0).context);
    for bad in corruptions(&context).chain([of_other_key, Seen::default().encode(7, 1, 0)]) {
        assert_eq!(a.refusal(with(&bad, remove("x"))), Reason::BadContext);
    }
    assert_eq!(a.refusal(with(&context, remove("y"))), Reason::BadContext);
    a.update(with(&context, remove("x")));
    a.schema.keyspace += 1;
    assert_eq!(a.refusal(with(&context, remove("x"))), Reason::BadContext);
}

#[test]
fn seen_values_of_one_shard_are_joined() {
    let seen = |sequence, ordered_index| Seen {
        dots: vec![Origin::default().dot(sequence)],
        ordered_index,
    };
    let values =
        [seen(2, 1).encode(7, 5, 0), seen(1, 3).encode(7, 5, 0), seen(9, 9).encode(7, 6, 0)];
    assert_eq!(Seen::decode(&values, 7, 5, |_| Ok(())), Ok(seen(2, 3)));
    assert_eq!(Seen::decode(&values, 8, 5, |_| Ok(())).unwrap_err().reason(), Reason::BadContext);
    assert_eq!(Seen::decode(&vec![values[0].clone(); 65], 7, 5, |_| Ok(())).unwrap_err().limit, 64);
    assert!(corruptions(&values[0]).all(|bad| Seen::decode(&[bad], 7, 5, |_| Ok(())).is_err()));
}

#[test]
fn corrupt_commands_and_rows_cause_no_panic() {
    let [mut a, mut b] = sites(CrdtType::Bounded);
    b.schema.crdt_type = CrdtType::Lww;
    b.now_ms = u64::MAX;
    for command in [
        Command::Settle(vec![a.update(increment(i64::MAX)), b.update(put("v")), b.update(put(""))]),
        open(u64::MAX),
        close(1, true),
        Command::Retire { floors: [(1, u64::MAX), (2, 1)].into(), after: vec![b.last] },
        Command::Claim { key: KEY, to: 2, lost: true },
        Command::Freeze { key: KEY },
        Command::SealKey { key: KEY, freeze_index: 8, after: vec![a.last] },
        erase(true),
    ] {
        let bytes = command.to_proto().encode_to_vec();
        let messages = corruptions(&bytes).flat_map(CrdtCommand::decode);
        for corrupt in messages.flat_map(Command::from_proto) {
            let mut copy = a.clone();
            if copy.apply(&corrupt).is_err() {
                assert_eq!((&copy.ledger, &copy.rows), (&a.ledger, &a.rows));
            }
            copy.view().list(&Default::default()).unwrap();
            assert_eq!(Ledger::decode(copy.ledger.encode().into()), Ok(copy.ledger));
        }
        a.apply(&command).unwrap();
        for row in a.rows.values() {
            let cells = corruptions(row).map(|it| Cell::from_row(Some(it)).map(|it| it.counter()));
            assert!(cells.filter(Result::is_err).count() > 0);
        }
    }
}

fn tricky_bytes() -> impl Strategy<Value = Vec<u8>> {
    prop::collection::vec(prop::sample::select(vec![0, 1, 2, 0xff]), 0..4)
}

proptest! {
    #[test]
    fn row_keys_sort_by_key_and_member(
        a in (tricky_bytes(), tricky_bytes()),
        b in (tricky_bytes(), tricky_bytes()),
    ) {
        let row_key = cell_key::encode(&a.0, &a.1);
        prop_assert_eq!(row_key.cmp(&cell_key::encode(&b.0, &b.1)), a.cmp(&b));
        prop_assert_eq!((cell_key::seal(&b.0)..cell_key::end(&b.0)).contains(&row_key), a.0 == b.0);
        prop_assert_eq!(cell_key::decode(&row_key), Some((a.0, Part::Cell(&a.1))));
    }
}
