//! Determinism: the same log gives the same rows and responses, however it is batched and wherever
//! the replica restarts.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use proptest::prelude::*;
use quorate_storage::{RowKey, RowKind, StorageError};
use quorate_testkit::tier::sample;

use super::build::{OWNERSHIP, SMALL, START_MS, Step, log};
use super::build_txn::txn_log;
use crate::{AppliedEntry, CommandResponse, MemoryRows, RowTransaction, StateMachine};

/// Rows whose changes reach the base only when a batch of entries is done.
#[derive(Clone)]
struct Batched {
    base: MemoryRows,
    pending: BTreeMap<RowKey, Option<Bytes>>,
}

impl Batched {
    fn commit(&mut self) {
        for (key, row) in std::mem::take(&mut self.pending) {
            match row {
                Some(row) => self.base.put(&key, row.into()).unwrap(),
                None => self.base.delete(&key).unwrap(),
            }
        }
    }
}

impl RowTransaction for Batched {
    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        match self.pending.get(key) {
            Some(row) => Ok(row.clone()),
            None => self.base.get(key),
        }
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
        let mut merged = self.clone();
        merged.commit();
        merged.base.scan(kind, keyspace, start, end, reverse, visit)
    }

    fn put(&mut self, key: &RowKey, row: Vec<u8>) -> Result<(), StorageError> {
        self.pending.insert(key.clone(), Some(row.into()));
        Ok(())
    }

    fn insert_new(&mut self, key: &RowKey, row: &[u8]) -> Result<(), StorageError> {
        assert_eq!(self.get(key)?, None, "{key:?} exists already");
        self.put(key, row.to_vec())
    }

    fn delete_known(&mut self, key: &RowKey, _: Bytes) {
        self.delete(key).unwrap();
    }

    fn delete_value(&mut self, key: &RowKey, _: usize, _: u128) {
        self.delete(key).unwrap();
    }

    fn delete(&mut self, key: &RowKey) -> Result<(), StorageError> {
        self.pending.insert(key.clone(), None);
        Ok(())
    }
}

fn load(rows: &MemoryRows) -> StateMachine {
    StateMachine::load_shard(OWNERSHIP, SMALL, rows.all()).unwrap()
}

/// Applies the log in batches of these lengths, cyclically; after a batch with `true` the replica
/// restarts from its rows.
fn replay(steps: &[Step], batches: &[(usize, bool)]) -> (MemoryRows, Vec<Option<CommandResponse>>) {
    let mut rows = Batched { base: MemoryRows::default(), pending: BTreeMap::new() };
    let mut machine = load(&rows.base);
    let mut answers = Vec::new();
    let mut now_ms = START_MS;
    let mut batches = batches.iter().cycle();
    let (mut left, mut restart) = *batches.next().unwrap();
    for (at, step) in steps.iter().enumerate() {
        now_ms += step.after_ms;
        let entry = step.entry(at as u64 + 1, now_ms);
        answers.push(match machine.apply_entry(&entry, &mut rows).unwrap() {
            AppliedEntry::Command(response) => Some(response),
            AppliedEntry::Noop | AppliedEntry::Membership(_) => None,
        });
        left -= 1;
        if left == 0 {
            rows.commit();
            if restart {
                machine = load(&rows.base);
            }
            (left, restart) = *batches.next().unwrap();
        }
    }
    rows.commit();
    (rows.base, answers)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: sample(40, 200), ..ProptestConfig::default() })]

    #[test]
    fn batches_and_restarts_change_nothing(
        steps in prop_oneof![log(150), txn_log(150)],
        batches in prop::collection::vec((1..20usize, any::<bool>()), 1..8),
    ) {
        let (rows, answers) = replay(&steps, &[(1, false)]);
        let (other_rows, other_answers) = replay(&steps, &batches);
        prop_assert_eq!(answers, other_answers);
        prop_assert_eq!(rows, other_rows);
    }
}
