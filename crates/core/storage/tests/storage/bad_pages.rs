//! A page that fails its checksum after the database has opened affects only the tree that owns it.

use std::assert_matches;
use std::sync::Arc;

use quorate_raft::{GroupId, ReplicaId};
use quorate_storage::testing::rot::flip_unnoticed;
use quorate_storage::{
    Database, DeltaBudget, Destination, OrphanTree, ReshardCopy, ShardInit, ShardSpan, ShardStore,
    StorageError, UNSYNCED_BYTES_MAX,
};
use tempfile::{TempDir, tempdir};

use crate::model::*;

const TEXT: &[u8] = b"The value that rots";
const ROWS: u32 = 400;
const TREE: &[u8] = b"s7/1";

fn budget() -> Arc<DeltaBudget> {
    Arc::new(DeltaBudget::with_cache(1 << 20, 0))
}

/// Returns a database in which the pages with [`TEXT`] are unreadable.
fn rotten(write: impl FnOnce(&Database)) -> (TempDir, Database) {
    let dir = tempdir().unwrap();
    write(&open_database(dir.path()));
    flip_unnoticed(dir.path(), TEXT);
    let database = open_database(dir.path());
    assert_eq!(database.loss(), None);
    (dir, database)
}

/// Writes a checkpoint that has [`TEXT`] in row `bad`.
fn write_shard(database: &Database, bad: u32) -> ShardStore {
    let mut store = create(database, 1, &budget());
    let mut entry = store.begin(log_id(1), stamp(1));
    for row in 0..ROWS {
        // Long enough for the rows to fill many leaves.
        let record = if row == bad { TEXT.to_vec() } else { vec![b's'; 2_000] };
        entry.put(&user(format!("{row:04}")), record).unwrap();
    }
    entry.commit();
    checkpoint(&mut store).unwrap();
    store
}

fn install_snapshot(store: &mut ShardStore) {
    let dir = tempdir().unwrap();
    let mut source = write_shard(&open_database(dir.path()), ROWS).pin_snapshot().unwrap();
    let mut installer = store.begin_install(source.meta()).unwrap();
    while let Some(chunk) = source.next_chunk().unwrap() {
        installer.write(&chunk).unwrap();
    }
    store.adopt(installer.finish().unwrap());
}

#[track_caller]
fn assert_damaged<T>(result: Result<T, StorageError>) {
    let error = result.err();
    assert_matches!(error, Some(StorageError::Damaged { .. } | StorageError::Unreadable { .. }));
}

#[test]
fn removal_deletes_the_rows_around_a_bad_page() {
    // sled cannot drop a tree at all if its first leaf is unreadable.
    for bad in [0, ROWS / 3, ROWS - 1] {
        let mut keys = Vec::new();
        let (dir, database) = rotten(|database| {
            write_shard(database, bad);
            keys.extend(database.tree(TREE).unwrap().range::<&[u8]>(..).map(|row| row.unwrap().0));
        });
        OrphanTree::detach(&database, GROUP).unwrap();
        let (tree, mut cursor, mut left) = (database.tree(TREE).unwrap(), Vec::new(), keys.len());
        while let Some(remains) = OrphanTree::all(&database).unwrap().pop() {
            left = keys.iter().filter(|key| !matches!(tree.get(key), Ok(None))).count();
            remains.delete(&database, &mut cursor, || false).unwrap();
        }
        assert!(keys.len() >= 200, "only {} keys were stored", keys.len());
        assert!(left < 100, "row {bad}: {left} rows were left before the last step");

        write_shard(&database, ROWS).reader().scrub(|_| {}).unwrap();
        drop((tree, database));
        open(&open_database(dir.path()), &budget()).reader().scrub(|_| {}).unwrap();
    }
}

#[test]
fn scrub_snapshot_and_split_report_a_bad_page_and_cleaning_discards_it() {
    let (_dir, database) = rotten(|database| drop(write_shard(database, ROWS / 2)));
    let mut store = open(&database, &budget());
    assert_damaged(store.reader().scrub(|_| {}));
    let mut source = store.pin_snapshot().unwrap();
    let mut chunks = std::iter::from_fn(|| source.next_chunk().transpose());
    assert_damaged(chunks.try_for_each(|chunk| chunk.map(drop)));
    drop(source);
    let child = ShardInit {
        group: GroupId(8),
        replica: ReplicaId(1),
        membership: membership(),
        span: ShardSpan::ALL,
        shard_epoch: 4,
    };
    let split = ReshardCopy::start(&database, vec![store.reader()], vec![child], |key| {
        Destination::OwnerOf(key.key())
    });
    assert_damaged(split.unwrap().copy(|_| true));

    install_snapshot(&mut store);
    store.gc_job().unwrap().run().unwrap();
    assert!(!database.tree_names().contains(&TREE.to_vec()));
    store.reader().scrub(|_| {}).unwrap();
}

#[test]
fn unreadable_leaves_among_garbage_cost_nothing() {
    const BLOCKS: u32 = 40;
    for bad in [2, 3, BLOCKS / 2, BLOCKS / 2 + 1, BLOCKS - 1] {
        let (dir, database) = rotten(|database| {
            let mut store = create(database, 1, &budget());
            for index in 1..=2 {
                let mut entry = store.begin(log_id(index), stamp(index));
                for row in 0..BLOCKS {
                    // Each record is a block. The second entry makes the long ones garbage.
                    let mut record = if (index, row) == (1, bad) { TEXT.to_vec() } else { vec![] };
                    record.resize(if index == 1 { 9_000 } else { 1 }, b'.');
                    entry.put(&user(format!("{row:04}")), &record[..]).unwrap();
                }
                entry.commit();
                checkpoint(&mut store).unwrap();
            }
            while compact(&mut store) {}
        });
        let tree = database.tree(TREE).unwrap();
        let keys: Vec<_> = (0..u64::from(BLOCKS))
            .flat_map(|leaf| {
                (0..8).map(move |slot| [&[0xff][..], &leaf.to_be_bytes(), &[slot]].concat())
            })
            .collect();
        let left = || keys.iter().filter(|key| !matches!(tree.get(key), Ok(None))).count();
        assert_eq!(left(), keys.len());
        collect_garbage(&open(&database, &budget()));
        assert!(left() < 40, "block {bad}: {} keys are left", left());
        drop((tree, database));
        open(&open_database(dir.path()), &budget()).reader().scrub(|_| {}).unwrap();
    }
}

#[test]
fn a_damaged_leftover_of_an_install_is_neither_fatal_nor_reused() {
    let (_dir, database) = rotten(|database| {
        create(database, 1, &budget());
        database.tree(b"s7/2").unwrap().insert(b"row", TEXT).unwrap();
        database.sync().unwrap();
    });
    let mut store = open(&database, &budget());
    install_snapshot(&mut store);
    store.reader().scrub(|_| {}).unwrap();
}

#[test]
fn relocating_a_bad_page_does_not_fail_writes_to_other_trees() {
    let (_dir, database) = rotten(|database| {
        write_shard(database, ROWS / 2);
        // Dead bytes, so that sled will want to empty this segment.
        let tree = database.tree(b"other").unwrap();
        (0..900).for_each(|write| tree.insert(b"", &[write as u8; 6_000]).unwrap());
        database.sync().unwrap();
    });
    let tree = database.tree(b"other").unwrap();
    // Several segments, because sled looks for segments to empty only when it completes one.
    (0..3_000u32).for_each(|row| tree.insert(&row.to_be_bytes(), &[1; 4_000]).unwrap());
    assert_eq!(tree.range::<&[u8]>(..).map(Result::unwrap).count(), 3_001);
}

#[test]
fn compaction_survives_a_bad_page_in_its_own_tree() {
    let (_dir, database) = rotten(|database| {
        database.tree(b"collect").unwrap().insert(b"", TEXT).unwrap();
        database.sync().unwrap();
    });
    database.tree(b"other").unwrap().insert(b"key", b"value").unwrap();
    assert_eq!(database.compact(1).unwrap(), 1);
    database.shrink().unwrap();
}

#[test]
fn failed_writes_do_not_block_later_ones() {
    let (_dir, database) = rotten(|database| drop(write_shard(database, 0)));
    let tree = database.tree(TREE).unwrap();
    for _ in 0..UNSYNCED_BYTES_MAX / 2_000 {
        assert_damaged(tree.insert(b"", &[0; 4_000]));
        assert_damaged(tree.remove(&[0; 4_000]));
    }
}
