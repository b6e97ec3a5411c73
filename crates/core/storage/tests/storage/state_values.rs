//! Value rows: they are written once, release their memory in steps, return their space, and follow
//! their keys through splits and merges.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_raft::{Membership, NodeId, Replica, ReplicaId};
use quorate_storage::{Database, DatabaseOptions, DeltaBudget, ShardStore, ValueBackend, row_hash};

use crate::layout::{assert_no_garbage, leaves};
use crate::model::*;
use crate::state_tables::start_copy;
use crate::value_files::options;

/// Nine values are enough for a partition of their own.
pub const PARTITION_BYTES: u64 = 64 << 10;
pub const VALUE_BYTES: usize = 1_000;
/// The content of all values. It is rare enough elsewhere to count them in the tree.
pub const FILL: u8 = 0xab;

/// A shard without a row cache, and its model.
pub struct Shard {
    pub store: ShardStore,
    pub model: Model,
    pub budget: Arc<DeltaBudget>,
    pub database: Database,
    pub dir: tempfile::TempDir,
}

impl Shard {
    pub fn new(delta_bytes: u64) -> Shard {
        Shard::with_options(delta_bytes, &options())
    }

    fn in_sled(delta_bytes: u64) -> Shard {
        let in_sled = DatabaseOptions { values: ValueBackend::Sled, ..options() };
        Shard::with_options(delta_bytes, &in_sled)
    }

    pub fn with_options(delta_bytes: u64, options: &DatabaseOptions) -> Shard {
        let dir = tempfile::tempdir().unwrap();
        let database = open_with(dir.path(), options);
        let budget = Arc::new(DeltaBudget::with_cache(delta_bytes, 0));
        let store = create(&database, 1, &budget);
        Shard { store, model: Model::default(), budget, database, dir }
    }

    pub fn put(&mut self, keys: impl IntoIterator<Item = u8>) {
        self.replace(keys, true);
    }

    pub fn delete(&mut self, keys: impl IntoIterator<Item = u8>) {
        self.replace(keys, false);
    }

    /// Applies one entry. A record ends with the index in the key of its value row.
    fn replace(&mut self, keys: impl IntoIterator<Item = u8>, is_put: bool) {
        let (index, mut writes) = (self.model.applied() + 1, Vec::new());
        for key in keys.into_iter().map(|key| [key]) {
            if let Some(old) = self.model.newest().get(&user(key)) {
                let written = u64::from_be_bytes(*old.last_chunk().unwrap());
                writes.push(Write::Delete(value_row(written, key)));
            }
            if is_put {
                let record = [&owner(VALUE_BYTES as u32)[..], &index.to_be_bytes()].concat();
                writes.push(Write::Put(user(key), record.into()));
                writes.push(Write::Put(value_row(index, key), vec![FILL; VALUE_BYTES].into()));
            } else {
                writes.push(Write::Delete(user(key)));
            }
        }
        apply_to_store(&mut self.store, index, &writes);
        self.model.apply(writes);
    }

    /// Like [`Shard::delete`], but never reads the values, as the state machine does.
    pub fn delete_unread(&mut self, keys: impl IntoIterator<Item = u8>) {
        let (index, mut writes) = (self.model.applied() + 1, Vec::new());
        let mut transaction = self.store.begin(applied_id(index), stamp(index));
        for key in keys.into_iter().map(|key| [key]) {
            let written = *self.model.newest()[&user(key)].last_chunk().unwrap();
            let value = value_row(u64::from_be_bytes(written), key);
            transaction.delete_value(&value, VALUE_BYTES, row_hash(&value, &[FILL; VALUE_BYTES]));
            transaction.delete(&user(key)).unwrap();
            writes.extend([Write::Delete(value), Write::Delete(user(key))]);
        }
        transaction.commit();
        self.model.apply(writes);
    }

    fn assert_rows(&self) {
        assert_state(&self.store, self.model.applied(), self.model.newest());
        self.store.reader().scrub(|_| {}).unwrap();
    }

    /// Does all background work. Returns the leaves that hold values, and the number of values
    /// in sled.
    pub fn settle(&mut self) -> (BTreeSet<u64>, usize) {
        checkpoint(&mut self.store);
        while compact(&mut self.store) {}
        collect_garbage(&self.store);
        self.assert_rows();
        assert_no_garbage(&self.database, &self.store, self.model.newest());
        let (mut holders, mut values) = (BTreeSet::new(), 0);
        for (leaf, bytes) in leaves(&self.database, &self.store) {
            let held = bytes.iter().filter(|byte| **byte == FILL).count() / VALUE_BYTES;
            holders.extend((held > 0).then_some(leaf));
            values += held;
        }
        (holders, values)
    }
}

#[test]
fn values_are_written_once_and_copied_only_to_free_more_than_that() {
    let mut shard = Shard::in_sled(1 << 30);
    let mut written = BTreeSet::new();
    for first in (0..240).step_by(20) {
        shard.put(first..first + 20);
        let (holders, values) = shard.settle();
        assert!(holders.is_superset(&written), "a value was moved");
        assert_eq!(values, usize::from(first) + 20);
        written = holders;
    }
    assert_eq!(shard.store.header().format(), 5);

    shard.delete((0..240).filter(|key| *key < 100 || key % 4 == 0));
    let (holders, values) = shard.settle();
    assert!(holders.is_subset(&written), "a value was moved");
    assert_eq!(values, 140, "only the partitions without a live value are dropped");

    shard.delete((100..240).filter(|key| key % 4 != 3));
    assert_eq!(shard.settle().1, 35);
    shard.delete(0..240);
    assert_eq!(shard.settle().1, 0);
    assert_eq!((shard.store.reader().occupied(), shard.store.header().format()), (Some(0), 4));
}

#[test]
fn each_frozen_layer_is_a_checkpoint_that_releases_its_memory() {
    // Two values fill a layer.
    let mut shard = Shard::new(16 << 10);
    let changed = Membership::of_voters([Replica::new(ReplicaId(1), NodeId(1))]);
    shard.put([0, 1]);
    let mut entry = shard.store.begin(log_id(2), stamp(2));
    entry.set_membership(changed.clone());
    entry.commit();
    shard.model.apply(Vec::new());
    shard.put([1, 2]);
    shard.put([0, 1]);
    shard.delete([0]);

    for (through, members) in [(1, &membership()), (3, &changed), (4, &changed), (5, &changed)] {
        let used = shard.budget.used();
        assert_eq!(shard.store.active_bytes(), used, "all of it waits for a checkpoint");
        let job = shard.store.freeze().unwrap();
        assert_eq!(job.applied(), log_id(through));
        assert!(shard.store.freeze().is_none(), "one checkpoint at a time");
        let finished = job.run().unwrap();
        shard.assert_rows();
        assert_eq!(shard.store.finish(finished), log_id(through));
        shard.assert_rows();
        assert!(shard.budget.used() < used, "checkpoint {through} released nothing");
        let header = shard.store.header();
        assert_eq!(header.membership, *members);
        assert_eq!(header.applied_state.digest, digest(shard.model.at(through)));
    }
    assert_eq!((shard.budget.used(), checkpoint(&mut shard.store)), (0, None));
}

#[test]
fn a_split_that_overwrites_outpace_ends_and_counts_values_when_it_copies_them() {
    split_and_merge(Shard::in_sled(64 << 10));
}

#[test]
fn values_in_files_follow_their_keys_through_a_split_and_a_merge() {
    split_and_merge(Shard::new(64 << 10));
}

fn split_and_merge(mut shard: Shard) {
    shard.put(96..160);
    checkpoint(&mut shard.store);
    let halves: [(_, &[u8], &[u8]); 2] = [(8, b"", b"\x80"), (9, b"\x80", b"")];
    let mut split = start_copy(&shard.database, &[&shard.store], &halves);
    let mut copy_rows = |count: u32| {
        let mut more = 1..count;
        (split.copy(|_| more.next().is_some()).unwrap(), split.bytes())
    };
    assert_eq!(copy_rows(64), (false, 64 * (1 + 13)), "the keys and their records");
    let mut rounds = 0;
    while !copy_rows(8).0 {
        assert!(rounds < 16, "the copy does not catch up");
        let first = 96 + rounds % 4 * 16;
        shard.put(first..first + 16);
        rounds += 1;
    }
    assert_eq!(split.bytes(), shard.store.applied_state().counts.total_bytes());
    shard.delete([100, 150]);

    let index = shard.model.applied();
    let at = (log_id(index), stamp(index));
    let check = |store: &ShardStore, state: &State| {
        assert_state(store, index, state);
        assert_no_garbage(&shard.database, store, state);
        store.reader().scrub(|_| {}).unwrap();
    };
    let halves = split.finish(at, &[], &shard.budget).unwrap();
    let rows = shard.model.newest().clone().into_iter();
    let (low, high): (State, State) = rows.partition(|(key, _)| key.key().last() < Some(&0x80));
    check(&halves[0], &low);
    check(&halves[1], &high);
    // The value rows of the two parents interleave.
    let merge = start_copy(&shard.database, &[&halves[0], &halves[1]], &[(10, b"", b"")]);
    check(&merge.finish(at, &[], &shard.budget).unwrap()[0], shard.model.newest());
}
