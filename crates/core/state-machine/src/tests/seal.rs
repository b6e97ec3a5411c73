//! Sealing a shard, and the rows that its children inherit.

use std::assert_matches;

use proptest::prelude::*;
use quorate_proto::raft::v1::{Command, SealShard, command::Action};
use quorate_storage::RowKind;
use quorate_testkit::tier::sample;

use super::build::*;
use super::sessions::{add_in, done, rejection};
use crate::{Rejection, RowTransaction, Seal, SessionLimitExceeded, SessionLimits, inherited_rows};

fn shard_after(commands: impl IntoIterator<Item = Command>) -> Shard {
    let mut shard = Shard::new(SMALL);
    commands.into_iter().for_each(|command| drop(shard.apply(&command)));
    shard
}

fn child_of(parents: &[&Shard]) -> Shard {
    let mut child = Shard::new(parents[0].machine.sessions().unwrap().limits());
    let of = |parent: &&Shard| parent.rows.of_kind(RowKind::Session).map(Result::unwrap).collect();
    let rows: Vec<_> = parents.iter().map(of).collect();
    inherited_rows(&rows)
        .unwrap()
        .iter()
        .for_each(|(key, row)| child.rows.put(key, row.to_vec()).unwrap());
    child.machine = child.reloaded();
    child
}

#[test]
fn no_entry_after_a_seal_changes_a_row() {
    let seal = Command { feature_level: 3, ..command(Action::Seal(SealShard {})) };
    let mut shard = shard_after([add_in(1, 0), seal.clone()]);
    let row = shard.rows.get(&Seal::key()).unwrap().unwrap();
    let forever = [
        &[1][..],
        &[1, 0, 0, 0, 0, 0, 0, 0],
        &[2, 0, 0, 0, 0, 0, 0, 0],
        &[0, 0, 0x40, 0x42, 0x0f, 0, 0, 0],
    ];
    assert_eq!(row, forever.concat());
    let rows = shard.rows.clone();
    shard.now_ms += 2 * SMALL.ttl_ms;
    for command in
        [write(vec![put("a", "b")]), add_in(1, 1), within(cancel(), session(0), 2, 2), seal]
    {
        assert_matches!(rejection(shard.apply(&command)), Rejection::WrongShard { .. });
    }
    assert_eq!(shard.rows, rows);
}

#[test]
fn halves_that_are_merged_again_remember_each_write_once() {
    let parent = shard_after([add_in(1, 0), add_in(2, 0)]);
    let (lower, mut upper) = (child_of(&[&parent]), child_of(&[&parent]));
    upper.apply(&add_in(2, 2));
    upper.apply(&add_in(3, 2));
    let mut merged = child_of(&[&lower, &upper]);
    assert_matches!(rejection(merged.apply(&add_in(1, 0))), Rejection::SequencePast { .. });
    assert!([2, 3].iter().all(|sequence| done(merged.apply(&add_in(*sequence, 0))).replayed));
}

#[test]
fn a_session_with_two_writes_of_one_sequence_ends_in_a_merge() {
    let other = within(write(vec![put("other", "x")]), session(0), 1, 0);
    let mut merged = child_of(&[&shard_after([add_in(1, 0)]), &shard_after([other.clone()])]);
    for command in [add_in(1, 0), other, within(cancel(), session(0), 1, 0), add_in(2, 0)] {
        assert_matches!(rejection(merged.apply(&command)), Rejection::SessionEnded { .. });
    }
}

#[test]
fn a_merge_keeps_more_unanswered_writes_than_one_shard_takes() {
    let mut parents = [(); 2].map(|()| Shard::new(SessionLimits::LEVEL_1));
    (1..=1_030)
        .for_each(|sequence| drop(parents[sequence as usize % 2].apply(&add_in(sequence, 0))));
    let mut merged = child_of(&parents.each_ref());
    assert!(
        [1, 2, 1_030].iter().all(|sequence| done(merged.apply(&add_in(*sequence, 0))).replayed)
    );
    let full = Rejection::SessionsFull(SessionLimitExceeded::Session { sequences: 1_024 });
    assert_eq!(rejection(merged.apply(&add_in(1_031, 7))), full);
    assert!(!done(merged.apply(&add_in(1_031, 8))).replayed);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sample(48, 256)))]

    /// `apply` compares the machine with its rows after each command.
    #[test]
    fn the_child_of_any_parents_equals_its_rows(logs in [log(30), log(30), log(30)]) {
        let [first, second, later] = logs.map(|log| log.into_iter().filter_map(|it| it.command));
        let (first, second) = (shard_after(first), shard_after(second));
        prop_assert_eq!(&child_of(&[&first]).machine, &first.machine);
        let mut merged = child_of(&[&first, &second]);
        later.for_each(|command| drop(merged.apply(&command)));
    }
}
