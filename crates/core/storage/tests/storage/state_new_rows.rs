//! New rows cause no tree reads, no garbage collection and no cache eviction.

use std::ops::Range;
use std::sync::Arc;

use crate::model::*;
use bytes::Bytes;
use quorate_storage::{DeltaBudget, Lookup, RowKey, ShardStore};

/// Not in the order of the numbers, so that new rows fall between all old ones.
fn key(number: u32) -> RowKey {
    user(number.reverse_bits().to_be_bytes())
}

fn record(number: u32) -> Bytes {
    Bytes::from(number.to_string())
}

/// Writes rows in one entry, and a checkpoint.
fn load(store: &mut ShardStore, numbers: Range<u32>) {
    let index = store.applied().index.0 + 1;
    let mut transaction = store.begin(log_id(index), stamp(index));
    for number in numbers {
        transaction.put(&key(number), record(number)).unwrap();
    }
    transaction.commit();
    checkpoint(store).unwrap();
}

/// For how many of a thousand rows that do not exist the tree would be read.
fn needless_reads(store: &ShardStore) -> usize {
    let reader = store.reader();
    (1..=1_000).filter(|n| reader.try_get(&key(u32::MAX - n)) == Lookup::Tree).count()
}

fn assert_has(store: &ShardStore, numbers: Range<u32>) {
    for number in numbers {
        assert_eq!(store.reader().get(&key(number)).unwrap(), Some(record(number)));
    }
}

#[test]
fn the_filter_grows_with_the_tree_and_hides_no_row() {
    for open in [open_database, open_old_database] {
        let dir = tempfile::tempdir().unwrap();
        let (database, budget) = (open(dir.path()), DeltaBudget::with_cache(1 << 30, 0));
        let mut store = create(&database, 1, &Arc::new(budget));
        for step in 0..60 {
            load(&mut store, step * 100..(step + 1) * 100);
        }
        // The first filter of row versions, of 51 words, would be wrong for all.
        let reads = needless_reads(&store);
        assert!(reads < 300, "{reads}");
        assert_has(&store, 0..6_000);
    }
}

/// Tables store their filters, but that of row versions is only in memory.
#[test]
fn after_a_start_several_checkpoints_fill_a_filter_once_it_is_missed() {
    let dir = tempfile::tempdir().unwrap();
    let database = open_old_database(dir.path());
    let budget = Arc::new(DeltaBudget::with_cache(1 << 30, 0));
    load(&mut create(&database, 1, &budget), 0..4_000);
    let mut store = open(&database, &budget);
    let (mut rows, mut checkpoints) = (4_000, 0);
    while needless_reads(&store) == 1_000 {
        assert!(checkpoints < 20, "there is no filter");
        load(&mut store, rows..rows + 50);
        (rows, checkpoints) = (rows + 50, checkpoints + 1);
    }
    // Five until the lookups have cost enough, and each then reads one of five pages of keys.
    assert_eq!(checkpoints, 10);
    assert!(needless_reads(&store) < 20);
    assert_has(&store, 0..rows);
}

#[test]
fn new_rows_take_a_quarter_of_the_cache() {
    const CACHE: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let database = open_database(dir.path());
    let budget = Arc::new(DeltaBudget::with_cache(1 << 30, CACHE));
    let mut store = create(&database, 1, &budget);
    // Short steps, because the rows that a write has not found are cached too.
    for step in 0..50 {
        load(&mut store, step * 100..(step + 1) * 100);
    }
    let used = budget.cache_used();
    assert!((CACHE / 5..CACHE / 3).contains(&used), "{used} bytes");
    assert_has(&store, 0..5_000);
}

#[test]
fn new_row_versions_leave_nothing_to_clean() {
    let dir = tempfile::tempdir().unwrap();
    let database = open_old_database(dir.path());
    let mut store = create(&database, 1, &Arc::default());
    for step in 0..50 {
        load(&mut store, step * 100..(step + 1) * 100);
        assert!(store.gc_job().is_none());
    }
    load(&mut store, 0..1);
    assert!(store.gc_job().is_some(), "a version was superseded");
}
