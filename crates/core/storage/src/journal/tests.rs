use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_raft::{GroupId, ReplicaId};

use super::*;
use crate::{Database, DatabaseOptions, NodeRecords, ReplicaKey, StorageError};

const A: ReplicaKey = (GroupId(1), ReplicaId(11));
const B: ReplicaKey = (GroupId(2), ReplicaId(12));
const FIRST_FILE: &str = "journal/log/00000000000000000001.log";

struct Node {
    database: Database,
    dir: tempfile::TempDir,
}

impl Node {
    fn new(options: DatabaseOptions) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { database: Database::open(&dir.path().join("sled"), options).unwrap(), dir }
    }

    /// Creates both journals, and writes each record with a sync of its own.
    fn with(records: &[(ReplicaKey, &'static str)]) -> Self {
        let node = Self::new(DatabaseOptions::default());
        node.write(records);
        node
    }

    /// Leaves one copy of each record, as a crash does once the mark is current.
    fn write(&self, records: &[(ReplicaKey, &'static str)]) {
        self.write_and_close(records);
        let files = fs::read_dir(self.path("journal/log")).unwrap().map(|it| it.unwrap().path());
        let last = files.max().unwrap();
        if !records.is_empty() {
            fs::remove_file(last).unwrap();
        }
    }

    fn write_and_close(&self, records: &[(ReplicaKey, &'static str)]) {
        let journal = self.start();
        records.iter().for_each(|(key, record)| assert!(append(&journal, *key, *record)));
        journal.close();
    }

    fn open(&self) -> (Journal, RecoveredJournals) {
        let records = Arc::new(NodeRecords::open(&self.database).unwrap());
        Journal::open(&self.database, records, self.dir.path()).unwrap()
    }

    fn start(&self) -> Journal {
        let (journal, _) = self.open();
        [A, B].into_iter().for_each(|key| journal.create(key, || ()));
        journal
    }

    /// Recovers the journals, and checks that inspection has predicted the result.
    fn recovered(&self) -> Vec<RecoveredJournal> {
        let (inspected, _) = read_journals(&self.database, self.dir.path()).unwrap();
        let (journal, recovered) = self.open();
        journal.close();
        assert_eq!(inspected, recovered);
        recovered.into_values().collect()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Edits the first file, given the offset of `record` in it.
    fn edit(&self, record: &str, edit: impl FnOnce(&mut Vec<u8>, usize)) {
        let mut bytes = fs::read(self.path(FIRST_FILE)).unwrap();
        let offset = bytes.windows(record.len()).position(|it| it == record.as_bytes()).unwrap();
        edit(&mut bytes, offset);
        fs::write(self.path(FIRST_FILE), bytes).unwrap();
    }
}

/// Returns whether the record was acknowledged.
fn append(journal: &Journal, key: ReplicaKey, record: impl Into<Bytes>) -> bool {
    let (done, durable) = mpsc::sync_channel(1);
    journal.append(key, vec![record.into()], move || done.send(()).unwrap());
    durable.recv().is_ok()
}

fn sound(records: &[&'static str]) -> RecoveredJournal {
    let records = records.iter().copied().map(Bytes::from).collect();
    RecoveredJournal { records, is_damaged: false }
}

fn damaged(records: &[&'static str]) -> RecoveredJournal {
    RecoveredJournal { is_damaged: true, ..sound(records) }
}

fn wait(what: &str, holds: impl Fn() -> bool) {
    let started = Instant::now();
    while !holds() {
        assert!(started.elapsed() < Duration::from_secs(120), "{what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns options that call `hook` before each sync of a journal file.
fn on_sync(hook: impl Fn() -> std::io::Result<()> + Send + Sync + 'static) -> DatabaseOptions {
    let hook = move |path: &Path| if path.ends_with(FIRST_FILE) { hook() } else { Ok(()) };
    DatabaseOptions { before_sync: Arc::new(hook), ..DatabaseOptions::default() }
}

#[test]
fn nothing_is_created_before_the_first_journal() {
    let node = Node::new(DatabaseOptions::default());
    let (journal, _) = node.open();
    assert!(!append(&journal, A, "first"));
    journal.delete(A, || ());
    journal.close();
    assert!(!node.path(DIRECTORY).exists());
    assert_eq!(NodeRecords::open(&node.database).unwrap().get("journals").unwrap(), None);
}

#[test]
fn collection_continues_across_restarts() {
    let node = Node::with(&[(A, "first"), (A, "second"), (A, "third")]);
    for (count, left) in [(1, &["second", "third"][..]), (1, &["third"]), (9, &[])] {
        let journal = node.start();
        journal.collect(A, count);
        journal.close();
        assert_eq!(node.recovered(), [sound(left), sound(&[])]);
    }
    node.write(&[(A, "fourth")]);
    assert_eq!(node.recovered(), [sound(&["fourth"]), sound(&[])]);
}

#[test]
fn a_deleted_journal_never_comes_back() {
    let node = Node::with(&[(A, "first"), (B, "second")]);
    let journal = node.start();
    journal.delete(B, || ());
    journal.close();
    assert_eq!(node.recovered(), [sound(&["first"])]);
    node.start().close();
    assert_eq!(node.recovered(), [sound(&["first"]), sound(&[])]);
}

#[test]
fn a_torn_tail_is_not_damage() {
    let node = Node::with(&[(A, "first")]);
    let mark = fs::read(node.path("journal/MARK")).unwrap();
    node.write(&[(A, "second")]);
    fs::write(node.path("journal/MARK"), mark).unwrap();
    node.edit("second", Vec::truncate);
    assert_eq!(node.recovered(), [sound(&["first"]), sound(&[])]);
}

#[test]
fn a_lost_journal_tail_is_damage() {
    let node = Node::with(&[(A, "first"), (A, "second")]);
    // Only the mark can tell this from a shorter log.
    node.edit("first", |bytes, offset| bytes.truncate(offset + "first".len()));
    assert_eq!(node.recovered(), [damaged(&["first"]), damaged(&[])]);
    assert!(node.path("aside").join(FIRST_FILE).exists());

    let journal = node.start();
    journal.delete(B, || ());
    journal.close();
    node.write(&[(B, "third")]);
    assert_eq!(node.recovered(), [damaged(&["first"]), sound(&["third"])]);
}

#[test]
fn after_a_clean_stop_one_damaged_record_costs_nothing() {
    let node = Node::new(DatabaseOptions::default());
    node.write_and_close(&[(A, "first"), (A, "second"), (B, "third")]);
    node.edit("second", |bytes, offset| bytes[offset] ^= 1);
    assert_eq!(node.recovered(), [sound(&["first", "second"]), sound(&["third"])]);
}

#[test]
fn the_mark_catches_up_without_further_writes() {
    let node = Node::with(&[]);
    let mark = || fs::read(node.path("journal/MARK")).unwrap();
    let (journal, before) = (node.start(), mark());
    assert!(append(&journal, A, "first"));
    wait("the mark is written", || mark() != before);
    journal.close();
}

#[test]
fn a_deleted_file_or_directory_is_damage() {
    for (name, left) in [
        ("journal/MARK", &["first"][..]),
        (FIRST_FILE, &[]),
        ("journal/log", &[]),
        (DIRECTORY, &[]),
    ] {
        let node = Node::with(&[(A, "first")]);
        fs::rename(node.path(name), node.path("deleted")).unwrap();
        assert_eq!(node.recovered(), [damaged(left), damaged(&[])], "{name}");
    }
}

#[test]
fn each_journal_is_read_up_to_its_own_first_gap() {
    let node = Node::with(&[(A, "first"), (A, "second"), (A, "third"), (B, "fourth")]);
    node.edit("second", |bytes, offset| bytes[offset] ^= 1);
    let expected = [damaged(&["first"]), damaged(&["fourth"])];
    assert_eq!(node.recovered(), expected);
    // A crash between the two renames, and one before them.
    fs::rename(node.path(DIRECTORY), node.path(REPLACEMENT)).unwrap();
    assert_eq!(node.recovered(), expected);
    fs::rename(node.path(DIRECTORY), node.path(REPLACEMENT)).unwrap();
    fs::rename(node.path("aside/journal"), node.path(DIRECTORY)).unwrap();
    assert_eq!(node.recovered(), expected);
}

#[test]
fn space_is_reclaimed_while_one_journal_never_collects() {
    let node = Node::with(&[(A, "first")]);
    let (journal, record) = (node.start(), Bytes::from(vec![7; 1 << 20]));
    for _ in 0..24 {
        assert!(append(&journal, B, record.clone()));
        journal.collect(B, 1);
    }
    wait("the first file is removed", || !node.path(FIRST_FILE).exists());
    journal.close();
    assert_eq!(node.recovered(), [sound(&["first"]), sound(&[])]);
}

#[test]
fn queued_appends_share_one_sync_and_complete_in_order() {
    static SYNCS: AtomicUsize = AtomicUsize::new(0);
    let node = Node::new(on_sync(|| {
        SYNCS.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }));
    let (journal, (done, completed)) = (node.start(), mpsc::sync_channel(100));
    let handle = journal.clone();
    journal.append(A, vec!["first".into()], move || {
        SYNCS.store(0, Ordering::SeqCst);
        for (number, key) in (0..100).zip([A, B].into_iter().cycle()) {
            let done = done.clone();
            let report = move || done.send((number, SYNCS.load(Ordering::SeqCst))).unwrap();
            handle.append(key, vec!["more".into()], report);
        }
    });
    assert!(completed.iter().eq((0..100).map(|number| (number, 1))));
    journal.close();
}

#[test]
fn a_failed_sync_is_fatal_and_acknowledges_nothing() {
    static FAILS: AtomicBool = AtomicBool::new(false);
    let options = on_sync(|| match FAILS.swap(false, Ordering::SeqCst) {
        true => Err(std::io::Error::other("the disk failed")),
        false => Ok(()),
    });
    let (fatal, failure) = mpsc::sync_channel(1);
    let on_fatal = Arc::new(move |error: &StorageError| fatal.send(error.clone()).unwrap());
    let node = Node::new(DatabaseOptions { on_fatal, ..options });
    let journal = node.start();
    assert!(append(&journal, A, "first"));
    FAILS.store(true, Ordering::SeqCst);
    assert!(!append(&journal, A, "second") && !append(&journal, A, "third"));
    assert!(failure.try_recv().unwrap().is_sync_failure());
}
