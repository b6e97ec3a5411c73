//! Deleted rows are removed once they cost readers more than their removal, and no sooner.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use bytes::Bytes;
use quorate_storage::{Database, RowKey, RowKind, ScanRange, ShardStore};

use crate::model::*;

/// They fill more than two partitions.
const ROWS: u32 = 20_000;
/// Too few for their partition to be rewritten as garbage.
const DELETED: Range<u32> = 1_000..3_000;

/// A shard with numbered rows of one kind.
struct Shard {
    store: ShardStore,
    kind: RowKind,
    database: Database,
    _dir: tempfile::TempDir,
}

#[derive(Clone, Copy, Debug)]
enum Read {
    Forward,
    Reverse,
    Count,
    InTransaction,
}

impl Shard {
    fn new(kind: RowKind) -> Shard {
        let dir = tempfile::tempdir().unwrap();
        let database = open_with_partitions(dir.path(), 1 << 20);
        let store = create(&database, 1, &Arc::default());
        let mut shard = Shard { store, kind, database, _dir: dir };
        shard.put(0..ROWS);
        checkpoint(&mut shard.store);
        shard
    }

    fn key(&self, number: u32) -> RowKey {
        RowKey::new(self.kind, 0, &number.to_be_bytes())
    }

    fn range(&self, Range { start, end }: Range<u32>) -> ScanRange {
        let bound = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
        ScanRange { kind: self.kind, keyspace: 0, start: bound(start), end: Some(bound(end)) }
    }

    fn write(&mut self, numbers: impl Iterator<Item = u32>, record: Option<&[u8]>) {
        let keys: Vec<_> = numbers.map(|number| self.key(number)).collect();
        let index = self.store.applied().index.0 + 1;
        let mut entry = self.store.begin(log_id(index), stamp(index));
        for key in &keys {
            match record {
                Some(record) => entry.put(key, record).unwrap(),
                None => entry.delete(key).unwrap(),
            }
        }
        entry.commit();
    }

    fn put(&mut self, numbers: impl Iterator<Item = u32>) {
        self.write(numbers, Some(&[1; 100]));
    }

    fn delete(&mut self, numbers: impl Iterator<Item = u32>) {
        self.write(numbers, None);
    }

    /// Reads a range that must have `live` rows, and returns the rows that were skipped.
    fn skips(&mut self, read: Read, numbers: Range<u32>, live: usize) -> u64 {
        let (before, range) = (self.database.skipped_rows(), self.range(numbers));
        let pin = self.store.reader().pin().unwrap();
        let scan = |reverse| pin.scan(&range, reverse).filter(Result::is_ok).count();
        let found = match read {
            Read::Forward => scan(false),
            Read::Reverse => scan(true),
            Read::Count => pin.count(&range).unwrap() as usize,
            Read::InTransaction => {
                let (index, mut rows) = (self.store.applied().index.0 + 1, 0);
                let entry = self.store.begin(log_id(index), stamp(index));
                let visit = |_: RowKey, _: Bytes| {
                    rows += 1;
                    ControlFlow::Continue(())
                };
                entry.scan(&range, false, visit).unwrap();
                rows
            }
        };
        assert_eq!(found, live, "{read:?}");
        self.database.skipped_rows() - before
    }

    /// Repeats a read, and compacts when that is due. The skips must end after few checkpoints.
    fn assert_skips_end(&mut self, read: Read, numbers: &Range<u32>, live: usize) {
        assert!(self.skips(read, numbers.clone(), live) > 1_000, "{read:?}");
        assert!(!compact(&mut self.store), "{read:?}: one read does not justify a checkpoint");
        let (mut reads, mut checkpoints) = (0, 0);
        // A count reads only the ends of its range, where a few tombstones may remain.
        let tolerated = if matches!(read, Read::Count) { 128 } else { 0 };
        while self.skips(read, numbers.clone(), live) > tolerated {
            reads += 1;
            checkpoints += u32::from(compact(&mut self.store));
            assert!(reads < 100 && checkpoints <= 2, "{read:?}: {reads}, {checkpoints}");
        }
        collect_garbage(&self.store);
        assert!(tolerated > 0 || self.store.reader().garbage_bytes() == 0, "{read:?}");
        assert!(!compact(&mut self.store), "{read:?}");
    }

    /// Returns the number of leaves that all checkpoints have written.
    fn written_leaves(&self) -> u64 {
        self.store.header().manifest.unwrap()
    }

    /// Opens the last checkpoint, and compares its rows.
    fn assert_stored(&mut self, numbers: impl Iterator<Item = u32>) {
        self.store = open(&self.database, &Arc::default());
        let state: State = numbers.map(|it| (self.key(it), vec![1; 100].into())).collect();
        assert_state(&self.store, self.store.applied().index.0, &state);
    }
}

#[test]
#[ignore = "full tier"]
fn every_kind_of_read_gets_the_tombstones_of_the_delta_or_a_table_removed() {
    let reads = [
        (Read::Forward, RowKind::Expiry),
        (Read::Reverse, RowKind::User),
        (Read::Count, RowKind::User),
        (Read::InTransaction, RowKind::Change),
    ];
    for (read, kind) in reads {
        for is_in_table in [false, true] {
            let mut shard = Shard::new(kind);
            shard.delete(DELETED);
            if is_in_table {
                checkpoint(&mut shard.store);
            }
            shard.assert_skips_end(read, &(DELETED.start - 1..DELETED.end + 1), 2);
            shard.assert_stored((0..ROWS).filter(|number| !DELETED.contains(number)));
        }
    }
}

#[test]
fn tombstones_that_hide_no_stored_row_cause_no_rewrite() {
    let mut shard = Shard::new(RowKind::User);
    let (queue, written) = (ROWS..ROWS + 2_000, shard.written_leaves());
    shard.put(queue.clone());
    // Without a pin, the rows would leave the delta without tombstones.
    let pin = shard.store.reader().pin().unwrap();
    shard.delete(queue.clone());
    drop(pin);
    shard.assert_skips_end(Read::Forward, &queue, 0);
    assert_eq!(shard.written_leaves(), written);
}

#[test]
fn tombstones_among_live_rows_or_outside_the_range_cost_nothing() {
    let mut shard = Shard::new(RowKind::User);
    shard.delete((0..1_000).step_by(2).chain(DELETED.start + 500..DELETED.end));
    for _ in 0..2 {
        assert_eq!(shard.skips(Read::Forward, 0..1_200, 700), 0);
        assert_eq!(shard.skips(Read::Reverse, DELETED.end..4_000, 1_000), 0);
        assert!(!compact(&mut shard.store));
        checkpoint(&mut shard.store);
    }
}

#[test]
#[ignore = "full tier"]
fn a_queue_that_is_consumed_steadily_has_a_cheap_head_and_causes_little_copying() {
    let mut shard = Shard::new(RowKind::User);
    let (all, mut checkpoints) = (shard.written_leaves(), 0);
    for job in 0..2_000 {
        let skips = shard.skips(Read::Forward, 0..job + 1, 1);
        assert!(skips < 1_500, "{skips} skips before job {job}");
        shard.delete(job..job + 1);
        checkpoints += u32::from(compact(&mut shard.store));
    }
    assert!((3..=10).contains(&checkpoints), "{checkpoints} checkpoints");
    // Only the first rewrite copies a whole partition.
    let written = shard.written_leaves() - all;
    assert!(written < all * 3 / 2, "{written} leaves were written for a shard of {all}");
    checkpoint(&mut shard.store);
    shard.assert_stored(2_000..ROWS);
}

#[test]
#[ignore = "full tier"]
fn the_deletion_of_a_third_of_the_keys_needs_no_reader() {
    let mut shard = Shard::new(RowKind::User);
    shard.delete(0..6_000);
    assert!(!shard.store.reader().is_slowed_by_deletions());
    shard.delete(6_000..7_000);
    let pin = shard.store.reader().pin().unwrap();
    assert!(shard.store.reader().is_slowed_by_deletions() && compact(&mut shard.store));
    assert_eq!(shard.skips(Read::Forward, 0..7_001, 1), 0);

    // A reader of the earlier state still skips the rows, which must not cause another checkpoint.
    for _ in 0..20 {
        assert_eq!(pin.scan(&shard.range(0..7_001), false).count(), 1);
    }
    assert!(!compact(&mut shard.store));
    drop(pin);
    shard.assert_stored(7_000..ROWS);
}
