//! Shrinking the database file. A separate test binary, so that other tests cannot starve sled's
//! threads.

#![allow(clippy::unwrap_used, reason = "a test program")]

use std::fs;
use std::time::{Duration, Instant};

use quorate_raft::{GroupId, Index, LogId, Membership, ReplicaId, Term};
use quorate_storage::{
    Database, DatabaseOptions, RowKey, RowKind, SLED_VALUE_BYTES_MAX, ShardInit, ShardSpan,
    ShardStore, TABLES_LEVEL, VALUE_FILES_LEVEL,
};

#[test]
fn the_file_becomes_short_after_its_values_have_moved_out() {
    let dir = tempfile::tempdir().unwrap();
    let options = DatabaseOptions { cluster_version: TABLES_LEVEL, ..DatabaseOptions::default() };
    let database = Database::open(dir.path(), options).unwrap();
    let init = ShardInit {
        group: GroupId(1),
        replica: ReplicaId(1),
        membership: Membership::default(),
        span: ShardSpan::ALL,
        shard_epoch: 1,
    };
    let mut store = ShardStore::create(&database, init, Default::default()).unwrap();
    for index in 1..=20_u64 {
        let mut entry = store.begin(LogId::new(Term(1), Index(index)), index);
        for key in 0..125 {
            let key = RowKey::new(RowKind::Value, 0, &(index << 8 | key).to_be_bytes());
            entry.put(&key, vec![7; 64_000]).unwrap();
        }
        entry.commit();
        let finished = store.freeze().unwrap().run().unwrap();
        store.finish(finished);
    }
    database.raise_cluster_version(VALUE_FILES_LEVEL);
    while let Some(job) = store.freeze_to_compact() {
        store.finish(job.run().unwrap());
        store.gc_job().unwrap().run().unwrap();
    }
    let step = |_| {
        while database.compact(512).unwrap() == 512 {}
        database.shrink().unwrap() >> 20
    };
    let lengths: Vec<u64> = (0..8).map(step).collect();
    assert!(lengths[0] > 150 && lengths[7] < 64, "{lengths:?} MiB");
    store.reader().scrub(|_| {}).unwrap();
}

#[test]
fn a_mostly_free_file_becomes_short() {
    let dir = tempfile::tempdir().unwrap();
    // The database keeps up to a dozen segments in use for its own moves, so there are far more.
    const VALUES: u32 = 16_000;
    let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
    let tree = database.tree(b"t").unwrap();
    for i in 0..VALUES {
        tree.insert(&i.to_be_bytes(), &[i as u8; SLED_VALUE_BYTES_MAX]).unwrap();
    }
    let kept = |i: &u32| i.is_multiple_of(16);
    for i in (0..VALUES).filter(|i| !kept(i)) {
        tree.remove(&i.to_be_bytes()).unwrap();
    }
    while database.compact(512).unwrap() == 512 {}
    database.sync().unwrap();
    let before = fs::metadata(dir.path().join("db")).unwrap().len();
    // A thread of the database cuts the file off, at its own time.
    let (mut lengths, begun) = (vec![before], Instant::now());
    while lengths.last() >= Some(&(before / 3 * 2)) && begun.elapsed() < Duration::from_secs(60) {
        lengths.push(database.shrink().unwrap());
        lengths.dedup();
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(lengths.last() < Some(&(before / 3 * 2)), "{lengths:?}");
    let now = fs::metadata(dir.path().join("db")).unwrap().len();
    assert_eq!(lengths.last(), Some(&now));
    for i in (0..VALUES).filter(kept) {
        assert_eq!(
            tree.get(&i.to_be_bytes()).unwrap().unwrap()[..],
            [i as u8; SLED_VALUE_BYTES_MAX]
        );
    }
}
