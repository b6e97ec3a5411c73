//! Damage in bytes of the log that are no longer needed costs nothing.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_raft::Index;
use quorate_storage::testing::{Groups, append, entries, entry, hard_state, key};
use quorate_storage::{
    Database, DatabaseOptions, LogBackend, LogTuning, RecordLog, StorageError, read_log,
};
use quorate_testkit::tier::sample;

use crate::support::copy_dir;

const TUNING: LogTuning = LogTuning { move_from_bytes: 4 << 20, move_bytes: 1, file_bytes: 600 };
const LAST: u64 = 8;
const PURGED: u64 = 6;

/// A file log, whose copies are opened with the same database.
struct Subject {
    dir: tempfile::TempDir,
    database: Database,
}

impl Subject {
    /// Writes one record for each of the entries up to [`LAST`], and purges most of them.
    fn new() -> (Self, RecordLog) {
        let dir = tempfile::tempdir().unwrap();
        let database =
            Database::open(&dir.path().join("sled"), DatabaseOptions::default()).unwrap();
        let subject = Self { dir, database };
        fs::create_dir(subject.data()).unwrap();
        let (mut log, _) = subject.open(&subject.data()).unwrap();
        for index in 1..=LAST {
            log.append(&[append(1, entries(1, index, index)), hard_state(1, 1, index)]).unwrap();
        }
        log.purge(key(1).0, key(1).1, Index(PURGED));
        log.maintain().unwrap();
        (subject, log)
    }

    fn closed() -> Self {
        let (subject, log) = Self::new();
        log.close().unwrap();
        subject
    }

    fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn open(&self, dir: &Path) -> Result<(RecordLog, Groups), StorageError> {
        RecordLog::open_tuned(LogBackend::File, TUNING, &self.database, dir)
    }

    /// Returns the paths of the log's files in the data directory, oldest first.
    fn files(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.data().join("log")).unwrap();
        let mut files: Vec<_> =
            entries.map(|entry| Path::new("log").join(entry.unwrap().file_name())).collect();
        files.sort();
        files
    }

    /// Damages a copy, and checks that nothing live is lost, in inspection or in two opens.
    fn survives(&self, what: &str, damage: impl FnOnce(&Path)) {
        let copy = tempfile::tempdir().unwrap();
        copy_dir(&self.data(), copy.path());
        damage(copy.path());
        let read = read_log(LogBackend::File, &self.database, copy.path()).unwrap();
        assert!(read.problems.is_empty(), "{what}: {:?}", read.problems);
        for last in [LAST, LAST + 1] {
            let opened = self.open(copy.path());
            let (mut log, groups) = opened.unwrap_or_else(|error| panic!("{what}: {error}"));
            let group = &groups[&key(1)];
            assert!(group.entries.ends_with(&entries(1, PURGED + 1, last)), "{what}");
            assert_eq!(group.hard_state.commit, Index(LAST), "{what}");
            assert!(log.last_sequence() >= last, "{what}: peers would see a rollback");
            log.append(&[append(1, entries(1, last + 1, last + 1))]).unwrap();
        }
    }
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

#[test]
fn after_a_clean_stop_no_single_byte_or_file_is_needed() {
    let subject = Subject::closed();
    let files = subject.files();
    assert!(files.len() >= 3, "{files:?}");
    for file in &files {
        let len = fs::read(subject.data().join(file)).unwrap().len();
        for at in (0..len).step_by(sample(163, 23)) {
            subject.survives(&format!("{file:?} at {at}"), |dir| flip(&dir.join(file), at));
        }
        subject.survives("removed", |dir| fs::remove_file(dir.join(file)).unwrap());
        subject.survives("emptied", |dir| fs::write(dir.join(file), []).unwrap());
        subject.survives("zeroed", |dir| fs::write(dir.join(file), vec![0; len]).unwrap());
    }
    subject.survives("MARK", |dir| fs::write(dir.join("MARK"), [0x55; 8192]).unwrap());
}

#[test]
fn purged_entries_outlast_a_clean_stop_while_they_are_intact() {
    let subject = Subject::closed();
    let (_, groups) = subject.open(&subject.data()).unwrap();
    assert_eq!(groups[&key(1)].entries, entries(1, 1, LAST));
}

#[test]
fn damage_to_both_copies_is_reported() {
    for at in [3, 60] {
        let subject = Subject::closed();
        let files = subject.files();
        for file in [&files[0], &files[files.len() - 1]] {
            flip(&subject.data().join(file), at);
        }
        assert!(subject.open(&subject.data()).unwrap_err().is_damage(), "byte {at}");
    }
}

#[test]
fn purged_entries_are_needed_if_the_database_has_lost_writes() {
    let subject = Subject::closed();
    flip(&subject.data().join(&subject.files()[0]), 60);
    fs::write(subject.database.dir().join("LOST_TAIL"), []).unwrap();
    assert!(subject.open(&subject.data()).unwrap_err().is_damage());
}

#[test]
fn the_file_of_the_closing_record_is_needed_once_the_log_has_run_again() {
    let subject = Subject::closed();
    let (mut log, _) = subject.open(&subject.data()).unwrap();
    log.append(&[hard_state(1, 2, LAST)]).unwrap();
    drop(log);
    flip(&subject.data().join(subject.files().pop().unwrap()), 3);
    let error = subject.open(&subject.data()).unwrap_err().to_string();
    assert!(error.contains("the header of"), "{error}");
}

#[test]
fn many_live_entries_are_not_copied_and_stay_needed() {
    let (subject, mut log) = Subject::new();
    log.append(&[append(2, vec![entry(1, 1, 5 << 20)])]).unwrap();
    log.close().unwrap();
    let mut files = subject.files();
    assert!(fs::read(subject.data().join(files.pop().unwrap())).unwrap().len() < 100);
    subject.survives("a purged entry", |dir| flip(&dir.join(&files[0]), 60));
    flip(&subject.data().join(files.pop().unwrap()), 1 << 20);
    assert!(subject.open(&subject.data()).unwrap_err().is_damage());
}

#[test]
fn after_a_crash_only_the_files_from_the_head_on_are_needed() {
    let (subject, mut log) = Subject::new();
    // This record stores the head, and the files below it are not removed yet.
    log.append(&[hard_state(1, 1, LAST)]).unwrap();
    drop(log);
    let files = subject.files();
    for at in [3, 40, 60] {
        subject.survives("below the head", |dir| flip(&dir.join(&files[0]), at));
    }
    subject.survives("after the end of each file", |dir| {
        for file in &files {
            let bytes = [fs::read(dir.join(file)).unwrap(), vec![0, 0, 1, 0]].concat();
            fs::write(dir.join(file), bytes).unwrap();
        }
    });
    subject.survives("foreign files", |dir| {
        fs::create_dir(dir.join("log/lost+found")).unwrap();
        for name in ["notes.txt", "99.log", ".nfs0001"] {
            fs::write(dir.join("log").join(name), [7; 100]).unwrap();
        }
    });
    flip(&subject.data().join(&files[1]), 3);
    assert!(subject.open(&subject.data()).unwrap_err().is_damage());
}
