//! Tables: their format, the bounds that merges keep, conversion, damage, and splits.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use quorate_raft::{GroupId, ReplicaId};
use quorate_storage::{
    Database, DeltaBudget, Destination, Lookup, ReshardCopy, RowKey, RowKind, ScanRange, ShardInit,
    ShardSpan, ShardStore, VALUE_FILES_LEVEL,
};

use crate::layout::{assert_no_garbage, leaves};
use crate::model::*;

const PARTITION_BYTES: u64 = 16 << 10;

/// A shard without a row cache, and the state that it should have.
struct Shard {
    store: ShardStore,
    state: State,
    database: Database,
    _dir: tempfile::TempDir,
}

fn budget() -> Arc<DeltaBudget> {
    Arc::new(DeltaBudget::with_cache(1 << 30, 0))
}

/// Not in the order of the numbers, so that every checkpoint writes to all partitions.
fn key(number: u32) -> RowKey {
    user(number.reverse_bits().to_be_bytes())
}

impl Shard {
    fn with_versions() -> Shard {
        Shard::in_database(|dir| open_with_versions(dir, PARTITION_BYTES))
    }

    fn with_partitions(bytes: u64) -> Shard {
        Shard::in_database(|dir| open_with_partitions(dir, bytes))
    }

    fn in_database(open: impl FnOnce(&Path) -> Database) -> Shard {
        let dir = tempfile::tempdir().unwrap();
        let database = open(dir.path());
        Shard { store: create(&database, 1, &budget()), state: State::new(), database, _dir: dir }
    }

    fn new() -> Shard {
        Shard::with_partitions(PARTITION_BYTES)
    }

    /// Applies one entry that puts or deletes rows.
    fn apply(&mut self, rows: impl IntoIterator<Item = (RowKey, Option<Bytes>)>) {
        let index = self.store.applied().index.0 + 1;
        let mut entry = self.store.begin(log_id(index), stamp(index));
        for (key, record) in rows {
            match record {
                Some(record) => {
                    entry.put(&key, &record[..]).unwrap();
                    self.state.insert(key, record);
                }
                None => {
                    entry.delete(&key).unwrap();
                    self.state.remove(&key);
                }
            }
        }
        entry.commit();
    }

    /// Writes a checkpoint in which the rows have 100 times this byte, or are deleted.
    fn write(&mut self, numbers: Range<u32>, byte: Option<u8>) {
        self.apply(numbers.map(|number| (key(number), byte.map(|byte| vec![byte; 100].into()))));
        checkpoint(&mut self.store);
    }

    /// Compares the rows, and returns the number of tables in each partition.
    fn check(&self) -> Vec<usize> {
        assert_state(&self.store, self.store.applied().index.0, &self.state);
        collect_garbage(&self.store);
        assert_no_garbage(&self.database, &self.store, &self.state)
    }

    fn stored_bytes(&self) -> usize {
        leaves(&self.database, &self.store).values().map(Vec::len).sum()
    }
}

/// Pins the on-disk format: a change here is a new format version.
#[test]
fn golden_bytes() {
    let mut shard = Shard::new();
    shard.apply([(user("a"), Some(vec![7; 8_193].into())), (user("b"), Some("rec".into()))]);
    checkpoint(&mut shard.store);
    shard.apply([(user("b"), None)]);
    checkpoint(&mut shard.store);
    let mut leaves = leaves(&shard.database, &shard.store);
    leaves.get_mut(&0).unwrap().truncate(19);
    // Each begins with format, CRC32C, length and its leaf.
    let expected = [
        // A record that is stored apart.
        "01 54ca482e 09200000 0000000000000000 0707",
        // Rows: lengths of key and record, key, and the record or its leaf.
        "01 4f13f226 2b000000 0100000000000000 \
         0600 01200000 010000000061 0000000000000000 0600 03000000 010000000062 726563",
        // The index: bytes, blocks with their start and leaf, last key, filter.
        "01 54461ac4 24000000 0200000000000000 fb1c20 01 06010000000061 01 06010000000062 \
         08 10a000c000401800",
        // The manifest: no boundary, and a partition with its live bytes and one table.
        "01 3f8ab1f8 10000000 0300000000000000 00 01 fb1c20 01 0002",
        // A tombstone.
        "01 f0360d5d 14000000 0400000000000000 0600 ffffffff 010000000062",
        "01 d745fa6e 22000000 0500000000000000 0c 01 06010000000062 04 06010000000062 \
         08 1000008000401000",
        "01 45102667 12000000 0600000000000000 00 01 fb0d20 02 0405 0002",
    ];
    let found: Vec<_> = leaves.values().map(hex::encode).collect();
    assert_eq!(found, expected.map(|leaf| leaf.replace(' ', "")));
    assert_eq!(shard.store.header().manifest, Some(6));
}

#[test]
fn overwrites_and_deletes_keep_the_tables_few_and_their_garbage_small() {
    let mut shard = Shard::new();
    (0..20).for_each(|step| shard.write(step * 100..(step + 1) * 100, Some(0)));
    let live = 2_000 * 115;
    assert!(shard.check().len() >= live / (2 * PARTITION_BYTES as usize));
    let absent = (1..=1_000).map(|number| shard.store.reader().try_get(&key(u32::MAX - number)));
    let reads = absent.filter(|lookup| *lookup == Lookup::Tree).count();
    assert!(reads < 50, "{reads} of 1,000 absent rows need a read");

    for step in 0..60 {
        shard.write(step % 40 * 50..(step % 40 + 1) * 50, Some(1 + step as u8));
        collect_garbage(&shard.store);
        let tables = assert_no_garbage(&shard.database, &shard.store, &shard.state);
        assert!(tables.iter().all(|tables| *tables <= 10), "step {step}: {tables:?}");
        assert!(shard.stored_bytes() < 2 * live, "step {step}: {}", shard.stored_bytes());
    }
    shard.check();

    shard.write(20..2_000, None);
    while compact(&mut shard.store) {}
    assert_eq!(shard.check(), [1], "the partitions are merged");
    assert!(shard.stored_bytes() < live / 50, "{}", shard.stored_bytes());
    shard.write(0..20, None);
    assert_eq!(shard.check(), [0; 0]);
    assert_eq!(shard.store.reader().occupied(), Some(0));
}

fn user_range(start: &[u8], end: Option<&[u8]>) -> ScanRange {
    let (start, end) = (Bytes::copy_from_slice(start), end.map(Bytes::copy_from_slice));
    ScanRange { kind: RowKind::User, keyspace: 0, start, end }
}

#[test]
fn counts_of_large_ranges_follow_writes_checkpoints_and_pins() {
    let mut shard = Shard::with_partitions(256 << 10);
    shard.write(0..8_192, Some(0));
    assert!(shard.check().len() > 2);
    for step in 0..12 {
        // Some of these create a row again, or delete an absent one.
        let change = |n: u32| (key(n), (n % 3 != step % 3).then(|| vec![1; 100].into()));
        shard.apply((7_500 + step * 100..8_300 + step * 100).map(change));
        let (pin, pinned) = (shard.store.reader().pin().unwrap(), shard.state.clone());
        shard.apply((step * 50..step * 50 + 99).map(change));
        if step % 3 > 0 {
            checkpoint(&mut shard.store);
        }
        // The lowest numbers are the starts of the first partition's sections.
        for (start, end) in (0..40).map(|n| (key(n), key(n * n + step))) {
            let count = |end| pin.count(&user_range(start.key(), end)).unwrap() as usize;
            let rest = pinned.range(&start..);
            assert_eq!(count(None), rest.clone().count(), "step {step}");
            assert_eq!(count(Some(end.key())), rest.take_while(|it| *it.0 < end).count());
        }
    }
}

#[test]
fn a_repeated_count_reads_only_the_ends_of_its_range_also_after_a_checkpoint() {
    let mut shard = Shard::with_partitions(1 << 20);
    shard.write(0..4_000, Some(0));
    let (reader, all) = (shard.store.reader(), user_range(b"", None));
    assert_eq!(reader.pin().unwrap().count(&all).unwrap(), 4_000);
    shard.write(0..100, None);

    let middle_leaf = [&[0xff][..], &20_u64.to_be_bytes(), &[0]].concat();
    shard.database.tree(b"s7/1").unwrap().remove(&middle_leaf).unwrap();
    let pin = reader.pin().unwrap();
    assert!(pin.scan(&all, false).any(|row| row.is_err()));
    assert_eq!(pin.count(&all).unwrap(), 3_900);
}

#[test]
fn tables_wait_for_their_readers_and_a_restart_finds_the_rest() {
    let mut shard = Shard::new();
    shard.write(0..100, Some(1));
    let (pin, pinned) = (shard.store.reader().pin().unwrap(), shard.state.clone());
    let alone = shard.stored_bytes();
    shard.write(0..100, Some(2));
    collect_garbage(&shard.store);
    assert!(shard.stored_bytes() > alone * 3 / 2);
    assert_eq!(rows_of(&pin, false), Vec::from_iter(pinned));
    drop(pin);
    // The list of garbage is only in memory.
    shard.store = open(&shard.database, &budget());
    assert_eq!(shard.store.reader().occupied(), None);
    shard.check();
    assert_eq!(shard.stored_bytes(), alone);
}

#[test]
fn versions_are_converted_in_bounded_steps_and_only_once_tables_are_enabled() {
    let mut shard = Shard::with_versions();
    shard.write(0..1_000, Some(1));
    assert!(!compact(&mut shard.store));
    assert_eq!((shard.check().len(), shard.store.header().format()), (0, 1));

    shard.database.raise_cluster_version(VALUE_FILES_LEVEL);
    let (pin, pinned) = (shard.store.reader().pin().unwrap(), shard.state.clone());
    assert!(compact(&mut shard.store));
    collect_garbage(&shard.store);
    assert_eq!(rows_of(&pin, true), Vec::from_iter(pinned), "its versions are still there");
    drop(pin);
    let mut steps = 1;
    while shard.store.reader().needs_compaction() {
        // These rows are on both sides of the boundary, and in the range that is converted next.
        let record = |number: u32| number.is_multiple_of(2).then(|| vec![steps as u8; 100].into());
        shard.apply((steps * 20..steps * 20 + 30).map(|number| (key(number), record(number))));
        assert!(compact(&mut shard.store));
        if steps == 5 {
            shard.store = open(&shard.database, &budget());
        }
        shard.check();
        steps += 1;
    }
    assert!((15..40).contains(&steps), "{steps} steps");
    assert_eq!((versions_in(&shard.database, 1).len(), shard.store.header().format()), (0, 4));
}

#[test]
fn a_damaged_missing_or_misplaced_leaf_is_detected() {
    let mut shard = Shard::new();
    shard.write(0..50, Some(1));
    shard.apply([(key(0), Some(vec![2; 40_000].into())), (key(1), None)]);
    shard.apply([(value_row(3, "key"), Some(vec![3; 600].into()))]);
    checkpoint(&mut shard.store);
    shard.check();
    let tree = shard.database.tree(b"s7/1").unwrap();
    let read_all = || {
        let store = ShardStore::open_all(&shard.database, &budget())?.remove(&GROUP).unwrap()?;
        for (key, record) in &shard.state {
            assert_eq!(store.reader().get(key)?.as_ref(), Some(record));
        }
        store.reader().scrub(|_| {})
    };
    let leaves = leaves(&shard.database, &shard.store);
    assert!(leaves.len() > 6, "{:?}", leaves.keys());
    for (leaf, value) in &leaves {
        let key = [&[0xff][..], &leaf.to_be_bytes(), &[0]].concat();
        let mut flipped = value.clone();
        flipped[value.len() / 2] ^= 1;
        let others = leaves.values().filter(|other| *other != value).map(Some);
        for damaged in others.chain([Some(&flipped), Some(&Vec::new()), None]) {
            damaged.map_or_else(|| tree.remove(&key), |it| tree.overwrite(&key, it)).unwrap();
            let error = read_all().unwrap_err();
            assert!(error.is_damage() && !error.is_fatal(), "leaf {leaf}: {error}");
        }
        tree.overwrite(&key, value).unwrap();
    }
    read_all().unwrap();
}

/// Copies the parents to children with these ids and key ranges.
pub fn start_copy(
    database: &Database,
    parents: &[&ShardStore],
    children: &[(u64, &[u8], &[u8])],
) -> ReshardCopy {
    let children = children.iter().map(|&(id, start, end)| ShardInit {
        group: GroupId(id),
        replica: ReplicaId(id),
        membership: membership(),
        span: ShardSpan::ALL.within(0, start.to_vec().into(), end.to_vec().into()),
        shard_epoch: 1,
    });
    let parents = parents.iter().map(|parent| parent.reader()).collect();
    let copy = ReshardCopy::start(database, parents, children.collect(), |key| {
        Destination::OwnerOf(&key.key()[if key.kind() == RowKind::Value { 8 } else { 0 }..])
    });
    copy.unwrap()
}

#[test]
fn a_split_under_writes_and_a_merge_fill_tables_and_leave_no_garbage() {
    let mut shard = Shard::with_versions();
    shard.write(0..1_000, Some(1));
    shard.database.raise_cluster_version(VALUE_FILES_LEVEL);
    let halves: [(_, &[u8], &[u8]); 2] = [(8, b"", b"\x80"), (9, b"\x80", b"")];
    let mut split = start_copy(&shard.database, &[&shard.store], &halves);
    for step in 0..8 {
        let mut rows = 0..200;
        split.copy(|_| rows.next().is_some()).unwrap();
        shard.write(step * 100..step * 100 + 300, Some(2 + step as u8));
        shard.write(step * 50..step * 50 + 20, None);
    }
    let index = shard.store.applied().index.0;
    let at = (log_id(index), stamp(index));
    let check = |store: &ShardStore, state: &State| {
        assert_state(store, index, state);
        assert!(!assert_no_garbage(&shard.database, store, state).is_empty());
    };
    let halves = split.finish(at, &[], &budget()).unwrap();
    let mut low = shard.state.clone();
    let high = low.split_off(&user([0x80]));
    check(&halves[0], &low);
    check(&halves[1], &high);
    // In this order, the second parent's rows precede those that were already copied.
    let mut merge = start_copy(&shard.database, &[&halves[1], &halves[0]], &[(10, b"", b"")]);
    assert!(merge.copy(|_| true).unwrap());
    check(&merge.finish(at, &[], &budget()).unwrap()[0], &shard.state);
}
