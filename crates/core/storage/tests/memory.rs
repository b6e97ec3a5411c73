//! Memory usage. A separate test binary, because it measures the whole process.

#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used, reason = "a test program")]

use quorate_storage::{Database, DatabaseOptions, SLED_VALUE_BYTES_MAX};

const MIB: u64 = 1 << 20;

/// The memory that the process has now, in bytes.
fn resident() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
}

/// One after the other, because each would count the memory of the other.
#[test]
fn the_database_keeps_little_beyond_its_cache() {
    after_a_load_of_several_threads_what_they_have_replaced_is_given_back();
    a_tree_that_is_read_through_does_not_stay_in_memory();
}

fn a_tree_that_is_read_through_does_not_stay_in_memory() {
    let dir = tempfile::tempdir().unwrap();
    let options = DatabaseOptions { cache_bytes: 8 * MIB, ..DatabaseOptions::default() };
    let tree = Database::open(dir.path(), options).unwrap().tree(b"t").unwrap();
    (0..40_000_u32).for_each(|key| tree.insert(&key.to_be_bytes(), &[7; 4_000]).unwrap());
    let before = resident();
    let most = tree.range::<&[u8]>(..).step_by(1_000).map(|_| resident()).max().unwrap();
    assert!(most <= before + 48 * MIB, "it took {} MiB", (most - before) / MIB);
}

fn after_a_load_of_several_threads_what_they_have_replaced_is_given_back() {
    let dir = tempfile::tempdir().unwrap();
    let cache_bytes = 8 * MIB;
    let options = DatabaseOptions { cache_bytes, ..DatabaseOptions::default() };
    let database = Database::open(dir.path(), options).unwrap();
    let before = resident();
    let gate = std::sync::Barrier::new(9);
    std::thread::scope(|scope| {
        for thread in 0..8u8 {
            let (database, gate) = (&database, &gate);
            scope.spawn(move || {
                let tree = database.tree(&[b't', thread]).unwrap();
                let mut value = vec![thread; SLED_VALUE_BYTES_MAX];
                for key in 0..(24 << 20) / SLED_VALUE_BYTES_MAX as u64 {
                    value[..8].copy_from_slice(&key.to_be_bytes());
                    tree.insert(&(key % 256).to_be_bytes(), &value).unwrap();
                }
                database.sync().unwrap();
                gate.wait();
                gate.wait();
            });
        }
        gate.wait();
        for _ in 0..16 {
            database.reclaim_memory();
        }
        let grown = resident() - before;
        gate.wait();
        // The cache, and a few segments of 8 MiB that are being filled or are waited for.
        assert!(grown <= cache_bytes + 32 * MIB, "{} MiB are kept", grown / MIB);
    });
}
