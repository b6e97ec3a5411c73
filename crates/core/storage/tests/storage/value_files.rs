//! Value files: which tables get one, moves between sled and files, damage, and removal.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_storage::{
    Database, DatabaseOptions, OrphanTree, ShardStore, Space, StorageError, VALUE_FILES_LEVEL,
    ValueBackend,
};

use crate::layout::files;
use crate::model::*;
use crate::state_values::{PARTITION_BYTES, Shard, VALUE_BYTES};

const MIB: u64 = 1 << 20;

pub fn options() -> DatabaseOptions {
    DatabaseOptions { partition_bytes: PARTITION_BYTES, ..DatabaseOptions::default() }
}

pub fn with_files(keys: std::ops::Range<u8>) -> Shard {
    let mut shard = Shard::new(1 << 30);
    shard.put(keys);
    shard.settle();
    shard
}

pub fn paths(shard: &Shard) -> Vec<PathBuf> {
    files(&shard.database, &shard.store).into_values().collect()
}

pub fn reopen(shard: Shard, options: &DatabaseOptions) -> Result<Shard, StorageError> {
    let Shard { store, database, model, budget, dir } = shard;
    drop((store, database));
    let database = open_with(dir.path(), options);
    let store = ShardStore::open_all(&database, &budget)?.remove(&GROUP).unwrap()?;
    Ok(Shard { store, database, model, budget, dir })
}

fn bytes_on_disk(database: &Database) -> u64 {
    let entries = fs::read_dir(database.dir().join("values")).unwrap();
    entries.map(|entry| entry.unwrap().metadata().unwrap().len()).sum()
}

#[test]
fn only_large_tables_are_files_and_their_space_returns() {
    let mut shard = with_files(0..1);
    assert_eq!((shard.settle().1, paths(&shard).len()), (1, 0));
    shard.put(1..200);
    assert_eq!(shard.settle().1, 0);
    let (stored, live) = (bytes_on_disk(&shard.database), 200 * VALUE_BYTES as u64);
    assert!((live..live + live / 20).contains(&stored), "{stored} bytes for {live}");
    assert_eq!(shard.database.value_file_bytes(), stored);
    assert!(shard.store.reader().occupied().unwrap() < live / 20, "files are not in sled");

    let mut shard = reopen(shard, &options()).unwrap();
    shard.delete((0..200).filter(|key| key % 4 == 0));
    shard.settle();
    // Each deletion leaves a value row, a user row and two tombstones.
    let garbage = 50 * ((20 + VALUE_BYTES as u64) + 25 + (20 + 12));
    assert_eq!(shard.store.reader().garbage_bytes(), garbage);
    shard.delete(0..200);
    shard.settle();
    assert_eq!((bytes_on_disk(&shard.database), shard.database.value_file_bytes()), (0, 0));
}

#[test]
fn values_move_to_files_above_the_disk_reserve_and_back_to_sled() {
    let before_files = DatabaseOptions { cluster_version: VALUE_FILES_LEVEL - 1, ..options() };
    let mut shard = Shard::with_options(1 << 30, &before_files);
    shard.put(0..200);
    assert_eq!(shard.settle().1, 200, "files are not enabled");
    let free = Arc::new(AtomicU64::new(300 * MIB));
    let probe = free.clone();
    let space = move |_: &Path| Ok(Space { total: 1024 * MIB, free: probe.load(Ordering::SeqCst) });
    let mut shard =
        reopen(shard, &DatabaseOptions { space: Arc::new(space), ..options() }).unwrap();
    assert_eq!(shard.settle().1, 200, "the reserve is near");
    free.store(400 * MIB, Ordering::SeqCst);
    shard.database.refresh_space().unwrap();
    assert!(compact(&mut shard.store) && shard.store.reader().needs_compaction(), "in steps");
    assert_eq!(shard.settle().1, 0);

    let in_sled = DatabaseOptions { values: ValueBackend::Sled, ..options() };
    let mut shard = reopen(shard, &in_sled).unwrap();
    shard.put(200..250);
    assert_eq!((shard.settle().1, shard.database.value_files()), (250, 0));
}

#[test]
fn a_file_stays_while_a_reader_needs_it() {
    let mut shard = with_files(0..20);
    let (pin, before) = (shard.store.reader().pin().unwrap(), paths(&shard));
    let rows = Vec::from_iter(shard.model.newest().clone());
    shard.delete(0..20);
    checkpoint(&mut shard.store);
    collect_garbage(&shard.store);
    assert_eq!((paths(&shard), rows_of(&pin, false)), (before, rows));
    drop(pin);
    collect_garbage(&shard.store);
    assert_eq!(paths(&shard).len(), 0);
}

#[test]
fn damage_is_named_and_never_read_as_an_absent_row() {
    let other = with_files(0..20);
    let open = |path: &Path| File::options().write(true).open(path).unwrap();
    type Damage<'a> = &'a dyn Fn(&Path) -> std::io::Result<()>;
    let damages: [(Damage, &str); 5] = [
        (&|path| fs::remove_file(path), "is missing"),
        (&|path| open(path).set_len(5_000), "is truncated"),
        (&|path| open(path).write_all_at(b"rot", 5_000), "fails its checksum"),
        (&|path| open(path).write_all_at(&[0xff; 4], 5), "has an invalid length"),
        (&|path| fs::copy(&paths(&other)[0], path).map(drop), "in the wrong place"),
    ];
    for (number, (damage, text)) in damages.into_iter().enumerate() {
        let shard = with_files(0..20);
        let path = &paths(&shard)[0];
        damage(path).unwrap();
        let names_it = |error: StorageError| {
            let name = format!("sled/values/{} ", path.file_name().unwrap().display());
            assert!(error.is_damage() && error.to_string().contains(&name), "{error}");
            error.to_string()
        };
        let reader = shard.store.reader();
        let reads = shard.model.newest().iter().filter_map(|(key, record)| {
            reader.get(key).map(|found| assert_eq!(found.as_ref(), Some(record))).err()
        });
        let errors: Vec<String> = reads.map(names_it).collect();
        assert!(errors.iter().any(|error| error.contains(text)), "{text}: {errors:?}");
        names_it(reader.scrub(|_| {}).unwrap_err());
        drop(reader);
        let known = reopen(shard, &options()).unwrap().store.reader().damage();
        assert_eq!(known.is_some(), number < 2, "{text}");
    }
}

#[test]
fn files_that_nothing_names_are_removed_at_the_start_and_with_their_replica() {
    let shard = with_files(0..20);
    let used = paths(&shard);
    let stray = |name| shard.database.dir().join("values").join(name);
    let strays = ["s7-1.999999", "s7-2.0", "s8-1.0", "notes.1"].map(stray);
    strays.iter().for_each(|path| fs::write(path, "left").unwrap());
    let shard = reopen(shard, &options()).unwrap();
    assert_eq!(strays.each_ref().map(|path| path.exists()), [false, false, false, true]);
    assert_eq!(paths(&shard), used);

    let Shard { store, database, dir: _dir, .. } = shard;
    drop(store);
    OrphanTree::detach(&database, GROUP).unwrap();
    let mut cursor = Vec::new();
    while let [orphan] = OrphanTree::all(&database).unwrap()[..] {
        orphan.delete(&database, &mut cursor, || false).unwrap();
    }
    assert!(!used.iter().any(|path| path.exists()));
}
