//! Kills the process at every write and every sync of a fixed workload, and opens the directory.
//!
//! The test starts itself once for each crash point. The child runs the workload over one shard
//! (creation, checkpoints, cleaning, an install, an abandoned install) and dies of SIGKILL at that
//! point; before that it records in a file what was reported to it as durable. The parent opens the
//! directory and compares it with the model: the state is exactly the one at the header's index,
//! nothing acknowledged is missing, and later entries, applied again, have the same outcomes as
//! before. A second test enables tables after two checkpoints, so that the later ones convert, and
//! write their values to files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};

use crate::layout::{assert_no_garbage, files, leaves};
use crate::model::*;
use crate::support::{STRIDE, at_each_point};
use bytes::Bytes;
use quorate_raft::SnapshotMeta;
use quorate_storage::{
    Database, DeltaBudget, RowKey, RowKind, ShardStore, VALUE_FILES_LEVEL, crash,
};

/// The variable that gives a child its directory and its crash point.
const CHILD: &str = "QUORATE_STATE_CRASH_CHILD";
/// The index at which the snapshot is installed.
const INSTALLED: u64 = 14;
/// The index of the last entry.
const LAST: u64 = 20;

/// So small that a checkpoint converts one row.
const PARTITION_BYTES: u64 = 256;

/// So small that each value row freezes a layer, and a checkpoint takes several steps.
const DELTA_BYTES: u64 = 8 << 10;

/// The layout that the workload ends with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    Versions,
    Tables,
}

impl Layout {
    fn test(self) -> &'static str {
        match self {
            Layout::Versions => "state_crash::a_kill_at_any_write_leaves_one_of_the_states",
            Layout::Tables => "state_crash::a_kill_at_any_write_of_tables_leaves_one_of_the_states",
        }
    }

    fn enable(self, database: &Database) {
        if self == Layout::Tables {
            database.raise_cluster_version(VALUE_FILES_LEVEL);
        }
    }
}

/// Entries with puts, deletes and comparisons over few rows, one of them long, and with values.
fn workload() -> Model {
    let mut model = Model::default();
    let session = RowKey::new(RowKind::Session, 0, b"client");
    for index in 1..=LAST {
        let key = |n: u64| user(format!("row {}", n % 5));
        let record = |n: u64| Bytes::from(format!("record {n} of entry {index}"));
        let seen = model.newest().get(&key(index)).cloned();
        let mut writes = vec![
            Write::Put(key(index + 1), record(1)),
            // Every other comparison is one that fails.
            Write::CompareAndSet(key(index), seen.filter(|_| index % 2 == 0), record(2)),
            Write::Put(session.clone(), record(3)),
        ];
        if index % 3 == 0 {
            writes.push(Write::Delete(key(index + 2)));
        }
        if index % 4 == 0 {
            let long = Bytes::from(vec![index as u8; 13_000]);
            writes.push(Write::Put(user("long"), long));
        }
        if index == 10 {
            writes.push(Write::Delete(user("long")));
        }
        let value = |index: u64| value_row(index, "apart");
        match index {
            5 | 12 | 16 => writes.extend([
                Write::Put(user("apart"), owner(2_000).into()),
                Write::Put(value(index), vec![index as u8; 2_000].into()),
            ]),
            8 => writes.extend([Write::Delete(user("apart")), Write::Delete(value(5))]),
            18 => writes.push(Write::Delete(value(12))),
            _ => {}
        }
        model.apply(writes);
    }
    model
}

/// A snapshot of the state at [`INSTALLED`], as another replica makes it.
fn snapshot(dir: &Path, model: &Model) -> (SnapshotMeta, Vec<Bytes>) {
    let database = open_database(dir);
    let mut donor = create(&database, 2, &Arc::new(DeltaBudget::default()));
    replay(&mut donor, model, INSTALLED);
    checkpoint(&mut donor).unwrap();
    let mut source = donor.pin_snapshot().unwrap();
    let chunks = std::iter::from_fn(|| source.next_chunk().unwrap()).collect();
    (source.meta(), chunks)
}

/// Runs in the child. `note` is called with the index that is durable from then on.
fn run(
    layout: Layout,
    database: &Database,
    model: &Model,
    meta: &SnapshotMeta,
    chunks: &[Bytes],
    note: impl Fn(u64),
) {
    let budget = Arc::new(DeltaBudget::with_cache(DELTA_BYTES, 1 << 20));
    let mut store = create(database, 1, &budget);
    note(0);
    for through in [3, 6, 8, 9] {
        replay(&mut store, model, through);
        checkpoint(&mut store).unwrap();
        note(through);
        if through == 6 {
            layout.enable(database);
        }
    }
    assert_eq!(compact(&mut store), layout == Layout::Tables);
    store.gc_job().unwrap().run().unwrap();
    // Abandoned half way.
    let mut installer = store.begin_install(meta.clone()).unwrap();
    installer.write(&chunks[0]).unwrap();
    installer.write(&chunks[1]).unwrap();
    drop(installer);
    // A checkpoint that is written, and finished only after the install.
    replay(&mut store, model, 11);
    let job = store.freeze().unwrap();
    // And a frozen layer whose checkpoint never begins.
    replay(&mut store, model, 12);
    let mut installer = store.begin_install(meta.clone()).unwrap();
    let (first, rest) = chunks.split_at(2);
    first.iter().for_each(|chunk| installer.write(chunk).unwrap());
    let finished = job.run().unwrap();
    note(11);
    rest.iter().for_each(|chunk| installer.write(chunk).unwrap());
    let installed = installer.finish().unwrap();
    note(INSTALLED);
    store.adopt(installed);
    assert_eq!(store.finish(finished).index.0, INSTALLED);
    for through in [17, 19] {
        replay(&mut store, model, through);
        checkpoint(&mut store).unwrap();
        note(through);
    }
    store.gc_job().unwrap().run().unwrap();
    assert_state(&store, 19, model.at(19));
    assert_eq!(database.value_files() > 0, layout == Layout::Tables);
}

/// Runs in the child: prepares, arms the crash point and runs the workload.
fn child(layout: Layout, dir: &Path, fatal: u64) {
    let model = workload();
    let (meta, chunks) = snapshot(&dir.join("donor"), &model);
    assert!(chunks.len() >= 3, "{} chunks", chunks.len());
    let database = open_with_versions(&dir.join("shard"), PARTITION_BYTES);
    let notes = File::create(dir.join("notes")).unwrap();
    let note = |index: u64| writeln!(&notes, "{index}").unwrap();
    crash::arm(fatal);
    run(layout, &database, &model, &meta, &chunks, note);
    let passed = crash::passed();
    crash::arm(0);
    fs::write(dir.join("passed"), passed.to_string()).unwrap();
}

/// Starts this test again as a child; true if the child was killed at its crash point.
fn start(layout: Layout, dir: &Path, fatal: u64) -> bool {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", layout.test(), "--include-ignored", "--nocapture"])
        .env(CHILD, format!("{fatal}:{}", dir.display()))
        .output()
        .unwrap();
    let killed = output.status.signal() == Some(9);
    assert!(killed || output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    killed
}

/// The last index reported to the child as durable; `None` before the creation.
fn noted(dir: &Path) -> Option<u64> {
    let notes = fs::read_to_string(dir.join("notes")).unwrap();
    notes.lines().last().map(|line| line.parse().unwrap())
}

/// Opens a child's directory and compares it with the model.
fn inspect(layout: Layout, dir: &Path, model: &Model) -> Option<u64> {
    let noted = noted(dir);
    let database = open_with_versions(&dir.join("shard"), PARTITION_BYTES);
    let budget = Arc::new(DeltaBudget::default());
    let mut shards = ShardStore::open_all(&database, &budget).unwrap();
    let Some(shard) = shards.remove(&GROUP) else {
        assert_eq!(noted, None, "a shard is lost");
        assert_eq!(database.tree_names(), [b"shards"], "a tree without a header is left");
        return None;
    };
    let mut store = shard.unwrap();
    let header = store.header().clone();
    let applied = header.applied().index.0;
    assert!(noted.is_none_or(|noted| applied >= noted), "{applied} after {noted:?}");
    assert_state(&store, applied, model.at(applied));
    store.reader().scrub(|_| {}).unwrap();
    let installed = applied >= INSTALLED;
    assert_eq!(header.log_valid_from.0, if installed { INSTALLED + 1 } else { 1 });
    assert_eq!(database.value_files(), files(&database, &store).len(), "another tree has files");
    // No other tree of the shard, and no version above the header.
    assert_eq!(database.tree_names().len(), 2, "{:?}", database.tree_names());
    let versions = versions_in(&database, header.generation);
    assert!(versions.iter().all(|(_, number)| *number <= header.number), "{versions:?}");
    let last_leaf = leaves(&database, &store).into_keys().next_back();
    assert_eq!(last_leaf, header.manifest, "no leaf is above the header");
    layout.enable(&database);
    // Entries applied again find the same rows as before; so do those after another opening.
    let half = applied + (LAST - applied) / 2;
    replay(&mut store, model, half);
    checkpoint(&mut store);
    assert_state(&store, half, model.at(half));
    drop(store);
    drop(database);
    let database = open_with_versions(&dir.join("shard"), PARTITION_BYTES);
    let mut store = open(&database, &budget);
    assert_state(&store, half, model.at(half));
    replay(&mut store, model, LAST);
    checkpoint(&mut store);
    if let Some(job) = store.gc_job() {
        job.run().unwrap();
    }
    assert_state(&store, LAST, model.at(LAST));
    assert_no_garbage(&database, &store, model.newest());
    database.check_blobs().unwrap();
    Some(applied)
}

#[test]
#[ignore = "full tier"]
fn a_kill_at_any_write_leaves_one_of_the_states() {
    kill_at_each_point(Layout::Versions);
}

#[test]
fn a_kill_at_any_write_of_tables_leaves_one_of_the_states() {
    kill_at_each_point(Layout::Tables);
}

fn kill_at_each_point(layout: Layout) {
    if let Ok(child_of) = std::env::var(CHILD) {
        let (fatal, dir) = child_of.split_once(':').unwrap();
        return child(layout, Path::new(dir), fatal.parse().unwrap());
    }
    let model = workload();
    let whole = tempfile::tempdir().unwrap();
    assert!(!start(layout, whole.path(), 0));
    let passed = fs::read_to_string(whole.path().join("passed")).unwrap();
    let points: u64 = passed.parse().unwrap();
    assert_eq!(inspect(layout, whole.path(), &model), Some(19));
    let seen = Mutex::new(BTreeSet::new());
    at_each_point(points, 4, |point| {
        let dir = tempfile::tempdir().unwrap();
        assert!(start(layout, dir.path(), point), "passed point {point} of {points}");
        let left = inspect(layout, dir.path(), &model);
        seen.lock().unwrap().insert(left);
    });
    // A kill at every point leaves every possible state.
    let expected = [None, Some(0), Some(3), Some(5), Some(6), Some(8), Some(9), Some(11)];
    let expected = expected.into_iter().chain([INSTALLED, 16, 17, 19].map(Some)).collect();
    let seen = seen.into_inner().unwrap();
    assert!(seen.is_subset(&expected) && (STRIDE > 1 || seen == expected), "{seen:?}");
}
