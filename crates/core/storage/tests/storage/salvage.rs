//! Damage in sled's own files costs only the pages that it hits.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use quorate_storage::testing::rot::flip_unnoticed;
use quorate_storage::{
    DataLoss, Database, DatabaseOptions, DeltaBudget, SEGMENT_BYTES, Space, StorageError,
};
use quorate_testkit::tier::sample;
use tempfile::{TempDir, tempdir};

use crate::layout::leaves;
use crate::model::{self, open_database, open_with};
use crate::sled_log::{Message, change, find, message_with, messages};
use crate::support::copy_dir;

const SHARD: &[u8] = b"s1/1";
const NODE: &[u8] = b"node";
const SCRATCH: &[u8] = b"collect";
const SECTOR: usize = 4 << 10;
/// The most keys in a leaf page.
const PAGE_KEYS: usize = 17;

type TreeAndKey = (Vec<u8>, Vec<u8>);
type Rows = BTreeMap<TreeAndKey, Vec<u8>>;

/// A data directory, and what was written to its database.
struct Subject {
    home: TempDir,
    rows: Rows,
    /// Every value that a key has had.
    history: BTreeMap<TreeAndKey, Vec<Vec<u8>>>,
}

impl Subject {
    fn new() -> Self {
        Self { home: tempdir().unwrap(), rows: Rows::new(), history: BTreeMap::new() }
    }

    /// Appends `count` rows to a shard, and changes some recent ones and those of another tree.
    fn with_rows(count: u32) -> Self {
        let mut subject = Self::new();
        let database = open_database(&subject.dir());
        for row in 0..count {
            subject.put(&database, SHARD, row, Some(value(row, 0)));
            if row % 7 == 6 {
                subject.put(&database, SHARD, row - 3, (row % 2 == 0).then(|| value(row - 3, 1)));
            }
            if row % 10 == 0 {
                subject.put(&database, NODE, row % 30, Some(value(row, 2)));
            }
            if row % 100 == 0 {
                database.sync().unwrap();
            }
        }
        subject.put(&database, b"s2/1", 0, Some(value(0, 3)));
        database.sync().unwrap();
        subject
    }

    fn dir(&self) -> PathBuf {
        self.home.path().join("sled")
    }

    fn put(&mut self, database: &Database, name: &[u8], number: u32, value: Option<Vec<u8>>) {
        let (tree, key) = (database.tree(name).unwrap(), format!("key {number:06}").into_bytes());
        let place = (name.to_vec(), key);
        if let Some(value) = value {
            tree.insert(&place.1, &value).unwrap();
            self.history.entry(place.clone()).or_default().push(value.clone());
            self.rows.insert(place, value);
        } else {
            tree.remove(&place.1).unwrap();
            self.rows.remove(&place);
        }
    }

    /// Returns a copy of the data directory, and the directory of its database.
    fn copy(&self) -> (TempDir, PathBuf) {
        let home = tempdir().unwrap();
        copy_dir(self.home.path(), home.path());
        let dir = home.path().join("sled");
        (home, dir)
    }

    /// Returns the tree of each row that is missing or outdated. No other difference may exist.
    fn lost(&self, found: &Rows) -> Vec<Vec<u8>> {
        for (place, value) in found {
            let is_known = self.history.get(place).is_some_and(|values| values.contains(value));
            assert!(is_known, "a wrong value for {}", place.1.escape_ascii());
        }
        let places: BTreeSet<_> = self.rows.keys().chain(found.keys()).collect();
        let lost = places.into_iter().filter(|place| self.rows.get(*place) != found.get(*place));
        lost.map(|(tree, _)| tree.clone()).collect()
    }

    #[track_caller]
    fn assert_whole(&self, database: &Database, loss: Option<DataLoss>) {
        assert_eq!((self.lost(&rows(database)).len(), database.loss()), (0, loss));
    }
}

fn text(row: u32, version: u32) -> Vec<u8> {
    format!("<row {row} version {version}>").into_bytes()
}

/// Returns a checksummed frame for an even row, and plain bytes for an odd one.
fn value(row: u32, version: u32) -> Vec<u8> {
    let mut body = text(row, version);
    body.resize(300 + (row as usize * 131) % 1_200, b'.');
    if row % 2 == 1 {
        return body;
    }
    let len = (body.len() as u32).to_le_bytes();
    let checksum = crc32c::crc32c(&[&[1][..], &len, &body].concat()).to_le_bytes();
    [&[1][..], &checksum, &len, &body].concat()
}

fn rows(database: &Database) -> Rows {
    let mut rows = Rows::new();
    for name in database.tree_names().into_iter().filter(|name| name != SCRATCH) {
        for (key, value) in database.tree(&name).unwrap().range::<&[u8]>(..).map(Result::unwrap) {
            rows.insert((name.clone(), key.to_vec()), value.to_vec());
        }
    }
    rows
}

fn rebuild(dir: &Path) -> Database {
    open_with(dir, &DatabaseOptions { rebuild: true, ..DatabaseOptions::default() })
}

fn on_full_disk() -> DatabaseOptions {
    let space = |_: &Path| Ok(Space { total: 1 << 30, free: 0 });
    DatabaseOptions { space: Arc::new(space), ..DatabaseOptions::default() }
}

fn snapshot(dir: &Path) -> PathBuf {
    let mut paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.file_name().unwrap().to_string_lossy().starts_with("snap.")).unwrap()
}

fn flip(dir: &Path, at: usize) {
    change(dir, at..at + 1, |byte| byte[0] ^= 1 << (at % 8));
}

fn zero(dir: &Path, part: Range<usize>) {
    change(dir, part, |bytes| bytes.fill(0));
}

#[test]
#[ignore = "full tier"]
fn the_salvage_of_an_undamaged_database_equals_the_view_of_sled() {
    let (mut subject, mut random) = (Subject::new(), 1_u64);
    for round in 0..4 {
        let database = open_database(&subject.dir());
        let dropped = format!("s9/{round}").into_bytes();
        for _ in 0..6_000 {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let (name, row) =
                ([SHARD, SHARD, NODE, &dropped[..]][(random >> 62) as usize], random >> 30);
            let row = row as u32 % 5_000;
            subject.put(&database, name, row, Some(value(row, round)));
        }
        // Whole ranges, so that leaves are merged and their pages reused.
        for row in round * 1_000..round * 1_000 + 1_500 {
            subject.put(&database, SHARD, row, None);
        }
        database.drop_tree(&dropped).unwrap();
        subject.rows.retain(|(name, _), _| *name != dropped);
        database.compact(1_000).unwrap();
        database.sync().unwrap();
    }
    let segments: BTreeSet<_> = messages(&subject.dir()).iter().map(|it| it.segment).collect();
    assert!(segments.last() >= Some(&segments.len()), "none was reused: {segments:?}");
    for has_snapshot in [true, false] {
        let (home, dir) = subject.copy();
        if !has_snapshot {
            fs::remove_file(snapshot(&dir)).unwrap();
        }
        let original = fs::read(dir.join("db")).unwrap();
        subject.assert_whole(&rebuild(&dir), None);
        assert!(fs::read(home.path().join("aside/sled-1/db")).unwrap() == original);
        let database = open_database(&dir);
        subject.assert_whole(&database, None);
        assert_eq!(database.tree_names(), [SCRATCH, NODE, SHARD]);
    }
    subject.assert_whole(&open_database(&subject.dir()), None);
    assert!(!subject.home.path().join("aside").exists());
}

#[test]
fn a_rebuild_writes_each_leaf_of_a_table_once() {
    let (dir, budget) = (tempdir().unwrap(), Arc::new(DeltaBudget::with_cache(1 << 30, 0)));
    let database = open_with(dir.path(), &DatabaseOptions::default());
    let mut store = model::create(&database, 1, &budget);
    for index in 1..=8 {
        let mut entry = store.begin(model::log_id(index), model::stamp(index));
        for row in 0..20 {
            let key = model::user([row + 10 * index as u8]);
            entry.put(&key, &vec![index as u8; 60_000][..]).unwrap();
        }
        entry.commit();
        model::checkpoint(&mut store);
        model::collect_garbage(&store);
    }
    let before = leaves(&database, &store);
    drop((store, database));
    let database = rebuild(dir.path());
    let store = model::open(&database, &budget);
    store.reader().scrub(|_| {}).unwrap();
    assert!(leaves(&database, &store) == before);
    let written = messages(dir.path()).iter().map(|it| it.body.len()).sum::<usize>();
    let live = before.values().map(Vec::len).sum::<usize>();
    assert!(written < live + live / 5, "{written} for {live}");
}

/// Damages copies at `count` offsets, and returns the losses that were reported.
fn sweep(subject: &Subject, count: usize, is_sector: bool) -> Vec<Option<DataLoss>> {
    let end = messages(&subject.dir()).iter().map(|it| it.body.end).max().unwrap();
    let offsets = (0..count).map(|step| step * (end - 1) / (count - 1));
    let trial = |at: usize| {
        let (_home, dir) = subject.copy();
        if is_sector {
            let (start, filler) = (at / SECTOR * SECTOR, [0, 0xa5][at % 2]);
            change(&dir, start..start + SECTOR, |bytes| bytes.fill(filler));
        } else {
            flip(&dir, at);
        }
        let database = open_database(&dir);
        let (found, loss) = (rows(&database), database.loss());
        let lost = subject.lost(&found);
        let bound = if is_sector { 3 * PAGE_KEYS } else { PAGE_KEYS };
        assert!(lost.len() <= bound, "offset {at}: {} rows are lost", lost.len());
        assert!(lost.is_empty() || loss.is_some(), "offset {at}: the loss is not reported");
        let is_shared = lost.iter().any(|tree| tree == NODE);
        assert!(!is_shared || loss != Some(DataLoss::Rows), "offset {at}: {loss:?}");
        let is_current = found.iter().all(|(place, value)| subject.rows.get(place) == Some(value));
        assert!(is_sector || is_current, "offset {at}: an outdated value");
        loss
    };
    offsets.map(trial).collect()
}

#[test]
fn a_damaged_byte_costs_at_most_one_page() {
    let losses = sweep(&Subject::with_rows(300), sample(12, 60), false);
    assert!(losses.contains(&None) && losses.contains(&Some(DataLoss::Rows)), "{losses:?}");
}

#[test]
fn a_damaged_sector_costs_a_few_pages() {
    let losses = sweep(&Subject::with_rows(300), sample(12, 60), true);
    assert!(losses.contains(&Some(DataLoss::Tail)), "{losses:?}");
}

#[test]
#[ignore = "full tier"]
fn damage_in_completed_segments_costs_as_little() {
    let subject = Subject::with_rows(6_000);
    assert!(messages(&subject.dir()).last().unwrap().segment >= 2);
    sweep(&subject, 5, false);
    sweep(&subject, 5, true);
}

#[test]
fn no_sector_holds_the_only_list_of_trees_or_the_only_way_to_a_leaf() {
    let mut subject = Subject::new();
    let database = open_database(&subject.dir());
    for version in 0..3 {
        for (row, name) in [(2, NODE), (4, SHARD), (6, &b"shards"[..])] {
            subject.put(&database, name, row, Some(value(row, version)));
        }
        database.sync().unwrap();
    }
    drop(database);
    let newest = message_with(&subject.dir(), &text(2, 2)).start;
    assert!(newest > 2 * SECTOR);
    for is_restarted in [false, true] {
        if is_restarted {
            drop(open_database(&subject.dir()));
        }
        for start in (0..newest - SECTOR).step_by(SECTOR) {
            let (_home, dir) = subject.copy();
            zero(&dir, start..start + SECTOR);
            let lost = subject.lost(&rows(&open_database(&dir)));
            assert!(lost.is_empty(), "sector at {start}, restarted: {is_restarted}: {lost:?}");
        }
    }
}

#[test]
fn the_loss_depends_on_the_tree_of_the_damaged_message() {
    let subject = Subject::with_rows(100);
    for (text, loss) in [(text(98, 0), DataLoss::Rows), (text(90, 2), DataLoss::Tail)] {
        let message = message_with(&subject.dir(), &text);
        let (_home, dir) = subject.copy();
        zero(&dir, message.body.end - 100..message.body.end);
        let database = open_database(&dir);
        assert!((1..=PAGE_KEYS).contains(&subject.lost(&rows(&database)).len()));
        assert_eq!(database.loss(), Some(loss), "{message:?}");
    }
}

#[test]
fn a_frame_with_one_damaged_byte_is_restored_but_still_verified() {
    let subject = Subject::with_rows(10);
    flip(&subject.dir(), message_with(&subject.dir(), &text(0, 3)).body.end - 100);
    subject.assert_whole(&open_database(&subject.dir()), Some(DataLoss::Rows));
}

#[test]
fn a_damaged_byte_in_a_header_or_a_superseded_message_costs_nothing() {
    let subject = Subject::with_rows(100);
    let message = message_with(&subject.dir(), &text(90, 2));
    let superseded = find(&subject.dir(), &text(1, 0));
    for at in (message.start..message.body.start).chain([5, superseded]) {
        let (home, dir) = subject.copy();
        flip(&dir, at);
        subject.assert_whole(&open_database(&dir), None);
        assert!(home.path().join("aside/sled-1/db").exists());
    }
}

#[test]
fn a_damaged_snapshot_or_conf_costs_nothing_and_needs_no_room() {
    let mut subject = Subject::with_rows(300);
    let database = open_database(&subject.dir());
    subject.put(&database, SHARD, 7, Some(value(7, 9)));
    database.sync().unwrap();
    drop(database);
    for path in [snapshot(&subject.dir()), subject.dir().join("conf")] {
        let (name, intact) = (path.file_name().unwrap(), fs::read(&path).unwrap());
        let flipped = [0, intact.len() / 2, intact.len() - 1].map(|at| {
            let mut bytes = intact.clone();
            bytes[at] ^= 4;
            bytes
        });
        for bytes in flipped.into_iter().chain([intact[..10].to_vec(), vec![0; intact.len()]]) {
            let (home, dir) = subject.copy();
            fs::write(dir.join(name), &bytes).unwrap();
            subject.assert_whole(&open_with(&dir, &on_full_disk()), None);
            assert_eq!(fs::read(home.path().join("aside/sled-1").join(name)).unwrap(), bytes);
        }
    }
}

#[test]
fn damage_before_the_last_start_is_judged_by_the_snapshot() {
    let subject = Subject::with_rows(300);
    drop(open_database(&subject.dir()));
    // Only messages that later ones supersede are here, which the file alone cannot prove.
    let message = messages(&subject.dir()).into_iter().find(|it| it.is_link).unwrap();
    zero(&subject.dir(), message.start..message.body.end);
    subject.assert_whole(&open_database(&subject.dir()), None);
}

#[test]
fn the_log_ends_at_a_tear_after_the_last_sync() {
    let mut subject = Subject::with_rows(50);
    let database = open_database(&subject.dir());
    subject.put(&database, NODE, 0, Some(value(0, 4)));
    database.sync().unwrap();
    let tree = database.tree(SHARD).unwrap();
    tree.insert(b"torn", b"Never synced").unwrap();
    tree.insert(b"written", b"Only after the tear").unwrap();
    drop((tree, database));
    flip(&subject.dir(), find(&subject.dir(), b"Never synced"));
    let (_home, dir) = subject.copy();
    subject.assert_whole(&rebuild(&dir), None);
    subject.assert_whole(&open_with(&subject.dir(), &on_full_disk()), None);
    assert!(!subject.home.path().join("aside").exists());
}

#[test]
fn a_half_reused_segment_needs_no_rebuild() {
    let mut subject = Subject::new();
    let database = open_database(&subject.dir());
    let unused = (0..30).find_map(|round| {
        for write in 0..2_000 {
            subject.put(&database, SHARD, write % 12, Some(value(write, round)));
        }
        database.sync().unwrap();
        let all = messages(&subject.dir());
        let bases: BTreeMap<_, _> =
            all.iter().filter(|it| !it.is_link).map(|it| (it.page, it.segment)).collect();
        let first = all.iter().find(|it| Some(&it.segment) < bases.values().min())?;
        (first.segment + 2 <= all.last()?.segment).then_some(first.start)
    });
    drop(database);
    let (dir, start) = (subject.dir(), unused.expect("a free segment") + SEGMENT_BYTES / 2);
    let newer = messages(&dir).into_iter().rev().nth(5_000).unwrap().start;
    let newer = fs::read(dir.join("db")).unwrap()[newer..newer + 4 * SECTOR].to_vec();
    change(&dir, start..start + newer.len(), |bytes| bytes.copy_from_slice(&newer));
    subject.assert_whole(&open_with(&dir, &on_full_disk()), Some(DataLoss::Gap));
    assert!(!subject.home.path().join("aside").exists());
}

#[test]
fn without_room_the_error_names_the_space_and_nothing_changes() {
    let subject = Subject::with_rows(100);
    let dir = subject.dir();
    flip(&dir, find(&dir, &text(1, 0)));
    let files = || -> BTreeMap<_, _> {
        let paths = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (path.clone(), fs::read(path).ok())).collect()
    };
    let before = files();
    let error = loop {
        match Database::open(&dir, on_full_disk()).unwrap_err() {
            StorageError::InUse { .. } => {}
            error => break error.to_string(),
        }
    };
    assert!(files() == before && !subject.home.path().join("aside").exists());
    let needed = error.split_once("needs about ").and_then(|(_, rest)| rest.split(' ').next());
    let free = needed.expect(&error).parse().unwrap();
    let space = Arc::new(move |_: &Path| Ok(Space { total: 1 << 30, free }));
    subject.assert_whole(&open_with(&dir, &DatabaseOptions { space, ..on_full_disk() }), None);
}

#[test]
#[ignore = "full tier"]
fn a_rebuild_that_is_interrupted_at_any_sync_is_repeated() {
    let subject = Subject::with_rows(30);
    drop(open_database(&subject.dir()));
    flip(&subject.dir(), message_with(&subject.dir(), &text(0, 3)).body.end - 100);
    let original = fs::read(subject.dir().join("db")).unwrap();
    for failing in 0.. {
        let ((home, dir), syncs) = (subject.copy(), AtomicUsize::new(0));
        let before_sync = Arc::new(move |_: &Path| {
            let fails = syncs.fetch_add(1, Ordering::Relaxed) >= failing;
            if fails { Err(std::io::Error::other("interrupted")) } else { Ok(()) }
        });
        let options = DatabaseOptions { before_sync, ..DatabaseOptions::default() };
        let is_complete = Database::open(&dir, options).is_ok();
        subject.assert_whole(&open_database(&dir), Some(DataLoss::Rows));
        let mut places = fs::read_dir(home.path().join("aside")).unwrap().map(Result::unwrap);
        assert!(places.any(|it| fs::read(it.path().join("db")).is_ok_and(|it| it == original)));
        assert!(!dir.join("rebuilt").exists());
        if is_complete {
            assert!(failing > 10, "{failing}");
            break;
        }
    }
}

#[test]
fn a_forced_rebuild_finds_the_leaves_below_an_unreadable_index_page() {
    let mut subject = Subject::new();
    let (dir, database) = (subject.dir(), open_database(&subject.dir()));
    // Enough leaves for two levels of index pages.
    for row in 0..3_000 {
        subject.put(&database, SHARD, row, Some(text(row, 0)));
    }
    database.tree(SCRATCH).unwrap().insert(b"", b"Scratch").unwrap();
    database.sync().unwrap();
    drop(database);
    flip_unnoticed(&dir, b"Scratch");
    let all = messages(&dir);
    // The root of a tree with a single leaf has no keys.
    let is_of_shard = |it: &&Message| it.is_index && it.body.len() > 16;
    let pages: BTreeSet<_> = all.iter().filter(is_of_shard).map(|it| it.page).collect();
    assert_eq!(pages.len(), 3);
    for page in pages {
        let (_home, dir) = subject.copy();
        zero(&dir, all.iter().rfind(|it| it.page == page).unwrap().body.clone());
        let tree = open_database(&dir).tree(SHARD).unwrap();
        assert!(tree.range::<&[u8]>(..).any(|row| row.is_err()), "page {page}");
        drop(tree);
        let database = rebuild(&dir);
        let mut found = rows(&database);
        found.retain(|(name, _), _| name == SHARD);
        assert_eq!((subject.lost(&found).len(), database.loss()), (0, None), "page {page}");
    }
}
