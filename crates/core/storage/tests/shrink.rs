//! Shrinking the database file. A separate test binary, so that other tests cannot starve sled's
//! threads.

#![allow(clippy::unwrap_used, reason = "a test program")]

use std::fs;
use std::time::{Duration, Instant};

use quorate_storage::{Database, DatabaseOptions, SLED_VALUE_BYTES_MAX};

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
