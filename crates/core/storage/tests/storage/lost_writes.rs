//! Durable writes that are missing from a corrupt file are reported.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use quorate_storage::testing::rot::{flip, skip_writes};
use quorate_storage::{DataLoss, Database};
use tempfile::tempdir;

use crate::model::open_database;
use crate::sled_log::message_with;

fn put(database: &Database, value: &[u8]) {
    database.tree(b"tree").unwrap().insert(b"key", value).unwrap();
    database.sync().unwrap();
}

fn assert_reported_until_cleared(dir: &Path, loss: DataLoss, value: Option<&[u8]>) {
    drop(open_database(dir));
    let database = open_database(dir);
    assert_eq!(database.tree(b"tree").unwrap().get(b"key").unwrap().as_deref(), value);
    assert_eq!(database.loss(), Some(loss));
    database.clear_loss().unwrap();
    drop(database);
    assert_eq!(open_database(dir).loss(), None);
}

#[test]
fn a_lost_tail_is_reported() {
    let dir = tempdir().unwrap();
    put(&open_database(dir.path()), b"Old value");
    put(&open_database(dir.path()), b"New value");
    let end = message_with(dir.path(), b"New value").start;
    File::options().write(true).open(dir.path().join("db")).unwrap().set_len(end as u64).unwrap();
    assert_reported_until_cleared(dir.path(), DataLoss::Tail, Some(b"Old value"));
}

#[test]
fn a_damaged_write_in_the_tail_is_reported_and_no_older_value_replaces_it() {
    let dir = tempdir().unwrap();
    put(&open_database(dir.path()), b"Old value");
    put(&open_database(dir.path()), b"New value");
    flip(dir.path(), b"New value");
    assert_reported_until_cleared(dir.path(), DataLoss::Tail, None);
}

#[test]
fn a_gap_is_reported_and_the_writes_after_it_are_kept() {
    let dir = tempdir().unwrap();
    put(&open_database(dir.path()), b"Old value");
    skip_writes(dir.path(), |database| put(database, b"New value"));
    assert_reported_until_cleared(dir.path(), DataLoss::Gap, Some(b"New value"));
}

#[test]
fn a_bad_segment_header_is_no_loss() {
    let dir = tempdir().unwrap();
    put(&open_database(dir.path()), b"Old value");
    let file = File::options().write(true).open(dir.path().join("db")).unwrap();
    file.write_all_at(b"x", 5).unwrap();
    let database = open_database(dir.path());
    assert_eq!(&database.tree(b"tree").unwrap().get(b"key").unwrap().unwrap()[..], b"Old value");
    assert_eq!(database.loss(), None);
}

#[test]
fn reused_segments_a_torn_write_and_a_bad_mark_are_no_loss() {
    let dir = tempdir().unwrap();
    for _ in 0..2 {
        let tree = open_database(dir.path()).tree(b"tree").unwrap();
        // Lengths of every encoding, over several segments.
        for write in 0..6_000 {
            tree.insert(&[write as u8 % 64], &vec![1; write]).unwrap();
        }
        tree.database().sync().unwrap();
    }
    open_database(dir.path()).tree(b"new").unwrap().insert(b"", b"Never synced").unwrap();
    flip(dir.path(), b"Never synced");
    assert_eq!(open_database(dir.path()).loss(), None);
    let mut bytes = fs::read(dir.path().join("WATERMARK")).unwrap();
    bytes[10] ^= 1;
    fs::write(dir.path().join("WATERMARK"), bytes).unwrap();
    assert_eq!(open_database(dir.path()).loss(), None);
}
