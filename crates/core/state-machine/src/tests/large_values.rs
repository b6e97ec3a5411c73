//! Value rows, and the memory of a write, which does not grow with the stored values that it names.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::raft::v1::{Command, CommandOperation, Tick};
use quorate_storage::{RowKey, RowKind, StorageError, size_with_value};

use super::build::{
    SMALL, Shard, and_previous, check, delete, entry, get, put, set_ttl, value, write,
};
use super::build_history::{at_version_6, record, separate, trim};
use super::build_txn::{clears, program, reads, scans, txn, with_ttl};
use crate::rows::RowTransaction;
use crate::{AppliedEntry, CommandResponse, LogTime, MemoryRows, command, find_inline};

/// Returns a copy from each read, as a disk does, and tracks how many are in use at once.
struct Copying {
    rows: MemoryRows,
    copies: Vec<Bytes>,
    peak: usize,
    values_read: usize,
}

impl RowTransaction for Copying {
    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        let copy = self.rows.get(key)?.map(|row| Bytes::copy_from_slice(&row));
        self.values_read += usize::from(key.kind() == RowKind::Value);
        self.copies.retain(|it| !it.is_unique());
        self.copies.extend(copy.clone());
        self.peak = self.peak.max(self.copies.len());
        Ok(copy)
    }

    fn scan(
        &mut self,
        kind: RowKind,
        keyspace: u32,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(&RowKey, Bytes) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        self.rows.scan(kind, keyspace, start, end, reverse, visit)
    }

    fn put(&mut self, key: &RowKey, row: Vec<u8>) -> Result<(), StorageError> {
        self.rows.put(key, row)
    }

    fn insert_new(&mut self, key: &RowKey, row: &[u8]) -> Result<(), StorageError> {
        self.rows.insert_new(key, row)
    }

    fn delete(&mut self, key: &RowKey) -> Result<(), StorageError> {
        self.rows.delete(key)
    }

    fn delete_known(&mut self, key: &RowKey, row: Bytes) {
        self.rows.delete_known(key, row);
    }

    fn delete_value(&mut self, key: &RowKey, len: usize, hash: u128) {
        self.rows.delete_value(key, len, hash);
    }
}

/// Returns the most values in memory during a batch of `operation` on 12 values of 1 MiB.
fn peak_of(operation: fn(&str) -> CommandOperation) -> usize {
    let (mut shard, keys) = (Shard::new(SMALL), ('a'..='l').map(String::from));
    for key in keys.clone() {
        shard.apply(&write(vec![put(&key, vec![7u8; 1 << 20])]));
    }
    copying(&shard, &write(keys.map(|key| operation(&key)).collect())).peak
}

/// Applies a command to a copy of the shard.
fn copying(shard: &Shard, command: &Command) -> Copying {
    let mut rows = Copying { rows: shard.rows.clone(), copies: vec![], peak: 0, values_read: 0 };
    let command = Command { shard: 5, shard_epoch: 2, ..command.clone() };
    let entry = entry(shard.index + 1, shard.now_ms + 1, &command);
    let applied = shard.machine.clone().apply_entry(&entry, &mut rows).unwrap();
    let AppliedEntry::Command(response) = applied else { panic!("{applied:?}") };
    assert!(!matches!(response, CommandResponse::Rejected(_)), "{response:?}");
    rows
}

fn large(key: &str, byte: u8) -> Command {
    at_version_6(write(vec![put(key, vec![byte; 4_096])]))
}

#[test]
fn a_batch_holds_one_value_beside_the_three_of_its_response() {
    assert_eq!(peak_of(get), 4);
    assert_eq!(peak_of(|key| and_previous(put(key, "new"))), 4);
    assert_eq!(peak_of(delete), 1);
    assert_eq!(peak_of(|key| check(key, value("other"))), 1);
}

#[test]
fn only_a_large_value_at_level_6_gets_a_row() {
    for (bytes, version, values) in [(512, 6, 0), (513, 5, 0), (513, 6, 1)] {
        let (mut shard, mut command) = (Shard::new(SMALL), write(vec![put("k", vec![7; bytes])]));
        command::upgrade_to(&mut command, version);
        assert_eq!(command.feature_level, if values == 1 { 6 } else { 1 });
        shard.accepts(command);
        assert_eq!(shard.count(RowKind::Value), values);
        assert_eq!(shard.stored("k").unwrap().value, vec![7; bytes]);
    }
}

#[test]
fn a_value_is_read_only_to_return_or_compare_it() {
    for recording in [false, true] {
        let mut shard = Shard::new(SMALL);
        shard.accepts(record(recording, 1));
        [large("a", 1), large("b", 2), large("b", 3)].into_iter().for_each(|it| shard.accepts(it));
        let read = |command| copying(&shard, &command).values_read;
        assert_eq!(read(large("a", 4)), 0);
        assert_eq!(read(write(vec![delete("a"), delete("b")])), 0);
        assert_eq!(read(txn(&program([clears("", "")]))), 0);
        assert_eq!(read(trim(shard.now(), 0)), 0);
        assert_eq!(read(write(vec![get("a"), and_previous(delete("b"))])), 2);
        assert_eq!(read(write(vec![check("a", value("other"))])), 1);
        assert_eq!(read(txn(&program([reads("a"), scans("", "")]))), 3);
    }
}

#[test]
fn a_replaced_value_is_stored_once_and_counts_as_history_until_it_is_trimmed() {
    let mut shard = Shard::new(SMALL);
    shard.accepts(record(true, 1));
    (1..=3).for_each(|byte| shard.accepts(large("k", byte)));
    let kib = |shard: &Shard, kind| {
        let rows = shard.rows.of_kind(kind).map(Result::unwrap);
        rows.map(|(key, row)| size_with_value(&key, &row)).sum::<usize>() / 1_024
    };
    let kinds = [RowKind::User, RowKind::Change, RowKind::Value];
    assert_eq!(kinds.map(|kind| kib(&shard, kind)), [4, 8, 12]);
    shard.accepts(trim(LogTime(0), 4_096));
    assert_eq!(kinds.map(|kind| kib(&shard, kind)), [4, 4, 8]);
    shard.accepts(trim(shard.now(), 0));
    assert_eq!(kinds.map(|kind| kib(&shard, kind)), [4, 0, 4]);
}

#[test]
fn an_expire_shares_the_value_row_until_the_value_is_replaced() {
    for recording in [false, true] {
        let mut shard = Shard::new(SMALL);
        shard.accepts(record(recording, 1));
        shard.accepts(large("k", 1));
        let expire = with_ttl(set_ttl("k"), 1_000, 500);
        assert_eq!(copying(&shard, &expire).values_read, 0);
        shard.accepts(expire);
        assert_eq!(shard.count(RowKind::Value), 1);
        shard.accepts(trim(shard.now(), 0));
        let stored = shard.stored("k").unwrap();
        assert_eq!((stored.value, stored.expiry), (Bytes::from(vec![1; 4_096]), Some(1_500)));

        shard.accepts(with_ttl(set_ttl("k"), 0, 0));
        shard.accepts(write(vec![delete("k")]));
        shard.accepts(trim(shard.now(), 0));
        assert_eq!(shard.count(RowKind::Value), 0);
    }
}

#[test]
fn old_values_are_found_in_pages_and_moved_without_changing_their_keys() {
    let mut shard = Shard::new(SMALL);
    shard.accepts(record(true, 1));
    for (key, bytes) in [("a", 1 << 20), ("b", 512), ("c", 1 << 20), ("d", 513)] {
        shard.accepts(write(vec![put(key, vec![7; bytes])]));
    }
    let (before, changes) = (shard.records(), shard.count(RowKind::Change));
    let page = find_inline(&shard.rows, 0, b"").unwrap();
    assert_eq!((page.keys, page.next), (vec!["a".into(), "c".into()], Some("d".into())));
    shard.accepts(separate(&["a", "b", "c", "absent"]));
    shard.accepts(separate(&["a"]));
    assert_eq!((shard.records(), shard.count(RowKind::Change)), (before, changes));
    assert_eq!(shard.count(RowKind::Value), 2);

    let page = find_inline(&shard.rows, 0, b"").unwrap();
    assert_eq!((page.keys, page.next), (vec!["d".into()], None));
    shard.accepts(command::tick(Tick { is_separated: true, ..Tick::default() }, 0));
    assert!(find_inline(&shard.rows, 0, b"").unwrap().keys.is_empty());
}

/// Replicas compare these bytes: a change here is a new format.
#[test]
fn the_bytes_of_value_rows_and_of_a_change_that_owns_one_are_fixed() {
    let mut shard = Shard::new(SMALL);
    shard.accepts(record(true, 1));
    shard.accepts(large("k", 7));
    shard.accepts(write(vec![delete("k")]));
    let (key, value) = shard.rows.of_kind(RowKind::Value).next().unwrap().unwrap();
    assert_eq!(hex::encode(key.as_bytes()), concat!("0e", "00000000", "0000000000000002", "6b"));
    assert_eq!(value, vec![7; 4_096]);
    let (_, deletion) = shard.rows.of_kind(RowKind::Change).last().unwrap().unwrap();
    // The length of the owned value; format, cause and revision.
    assert_eq!(hex::encode(&deletion[..8]), concat!("8000100000", "010103"));
}
