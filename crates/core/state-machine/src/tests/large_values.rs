//! The memory of a write does not grow with the stored values that it names.

use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::raft::v1::CommandOperation;
use quorate_storage::{RowKey, RowKind, StorageError};

use super::build::{SMALL, Shard, and_previous, check, delete, entry, get, put, value, write};
use crate::rows::RowTransaction;
use crate::{AppliedEntry, CommandResponse, MemoryRows};

/// Returns a copy from each read, as a disk does, and tracks how many are in use at once.
struct Copying {
    rows: MemoryRows,
    copies: Vec<Bytes>,
    peak: usize,
}

impl RowTransaction for Copying {
    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        let copy = self.rows.get(key)?.map(|row| Bytes::copy_from_slice(&row));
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
}

/// Returns the most values in memory during a batch of `operation` on 12 values of 1 MiB.
fn peak_of(operation: fn(&str) -> CommandOperation) -> usize {
    let (mut shard, keys) = (Shard::new(SMALL), ('a'..='l').map(String::from));
    for key in keys.clone() {
        shard.apply(&write(vec![put(&key, vec![7u8; 1 << 20])]));
    }
    let batch = write(keys.map(|key| operation(&key)).collect());
    let mut rows = Copying { rows: shard.rows, copies: Vec::new(), peak: 0 };
    let applied =
        shard.machine.apply_entry(&entry(shard.index + 1, shard.now_ms, &batch), &mut rows);
    assert!(matches!(applied, Ok(AppliedEntry::Command(CommandResponse::Completed(_)))));
    rows.peak
}

#[test]
fn a_batch_holds_one_value_beside_the_three_of_its_response() {
    assert_eq!(peak_of(get), 4);
    assert_eq!(peak_of(|key| and_previous(put(key, "new"))), 4);
    assert_eq!(peak_of(delete), 1);
    assert_eq!(peak_of(|key| check(key, value("other"))), 1);
}
