//! The rules of an offline salvage, against the rows that apply produces.

use std::collections::BTreeMap;

use proptest::prelude::*;
use quorate_proto::raft::v1::Command;
use quorate_proto::span::KeyRange;
use quorate_storage::{RowKey, RowKind, row_hash};

use super::build::{SMALL, START_MS, Shard, add, delete, entry, keeping_ttl, put, write};
use super::build_txn::{clears, program, sets, txn};
use super::random_history::random_command;
use crate::history::{HistoryError, HistoryState, RevisionBounds, RevisionCounter};
use crate::salvage::{WriteSet, history_key, implied_rows, is_implied, restarted_history};
use crate::{LogTime, MemoryRows, RowView};

/// Asserts that the implied rows are exactly those that the others imply.
fn assert_implied(rows: &MemoryRows) {
    let hash = |key: &RowKey, row: &[u8]| (!row.is_empty()).then(|| row_hash(key, row));
    let stored = rows.all().flatten().filter(|(key, _)| is_implied(key));
    let stored = stored.map(|(key, row)| (key.clone(), hash(&key, &row[..])));
    let implied = rows.all().flatten().flat_map(|(key, row)| implied_rows(&key, &row));
    assert_eq!(BTreeMap::from_iter(stored), BTreeMap::from_iter(implied));
}

/// Drops the key `lost` and the change history, as a salvage does.
fn salvage(shard: &mut Shard, lost: &str) {
    let is_kept = |key: &RowKey| match key.kind() {
        RowKind::User => key.key() != lost.as_bytes(),
        RowKind::Change | RowKind::Deletion | RowKind::Recording => false,
        _ => !is_implied(key),
    };
    let mut rows = Vec::from_iter(shard.rows.all().flatten().filter(|(key, _)| is_kept(key)));
    for (key, _) in Vec::from_iter(rows.iter().flat_map(|(key, row)| implied_rows(key, row))) {
        rows.push((key.clone(), shard.rows.row(&key).unwrap().unwrap()));
    }
    let (history, now) =
        (shard.rows.row(&history_key()).unwrap(), LogTime::from_millis(shard.now_ms));
    rows.push((history_key(), restarted_history(history, now, shard.index).unwrap()));
    shard.rows = rows.into_iter().collect();
    shard.machine = shard.reloaded();
}

proptest! {
    #[test]
    fn a_shard_runs_on_after_it_has_lost_a_key_and_its_history(
        commands in prop::collection::vec(random_command(), 1..80),
        lost in prop::sample::select(&["a", "c", "n", "z"][..]),
    ) {
        let mut shard = Shard::new(SMALL);
        for (position, command) in commands.iter().enumerate() {
            if position == commands.len() / 2 {
                salvage(&mut shard, lost);
                let before = LogTime::from_millis(shard.now_ms - 1);
                let covered = HistoryState::check_covers(&shard.rows, before);
                let is_refused = matches!(
                    covered,
                    Err(HistoryError::Compacted { .. } | HistoryError::NotRecording)
                );
                prop_assert!(is_refused);
            }
            shard.now_ms += 10;
            shard.apply(command);
            assert_implied(&shard.rows);
        }
    }
}

#[test]
fn a_restarted_history_compacts_every_earlier_revision() {
    let before = HistoryState {
        recording: true,
        oldest: Some(LogTime(3)),
        revisions: Some(RevisionBounds::default()),
        counter: Some(RevisionCounter { last: 5, ..RevisionCounter::default() }),
        ..HistoryState::default()
    };
    let row = restarted_history(Some(before.encode().into()), LogTime(70), 9).unwrap();
    let after = HistoryState::decode(Some(row)).unwrap();
    assert_eq!((after.recording, after.oldest, after.compacted), (true, None, LogTime(70)));
    assert_eq!((after.revision_at(0), after.revisions.unwrap().compacted), (9, 9));
}

#[test]
fn only_unconditional_puts_and_deletions_are_blind() {
    let of = |command: Command| WriteSet::of(&entry(1, START_MS, &command));
    assert!(of(write(vec![put("a", "1"), delete("b")])).is_blind);
    assert!(!of(write(vec![keeping_ttl(put("a", "1"))])).is_blind);
    let sum = of(write(vec![add("n", 1), put("a", "1")]));
    let keys = vec![KeyRange::of_key(b"n"), KeyRange::of_key(b"a")];
    assert_eq!((sum.is_blind, sum.keys), (false, Some(keys)));
    let keys = vec![KeyRange::of_key(b"a"), KeyRange { start: "x".into(), end: "".into() }];
    assert_eq!(of(txn(&program([clears("x", ""), sets("a", "1")]))).keys, Some(keys));
}
