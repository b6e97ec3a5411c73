//! Bit rot at a chosen place in a database's file.

use std::fs::{self, File};
use std::io::BufRead;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::codec;
use crate::database::{Database, DatabaseOptions, SEGMENT_BYTES, SLED_VALUE_BYTES_MAX, Tree};

/// sled relocates an old page whenever it rewrites one, which it does at the tenth write. Filler
/// stays below that, so that existing pages stay in place.
const WRITES_PER_PAGE: usize = 8;

/// Creates enough trees for [`fill`] to write this many segments.
fn filler_trees(database: &Database, segments: usize) -> Vec<Tree> {
    let count = segments * SEGMENT_BYTES / SLED_VALUE_BYTES_MAX / WRITES_PER_PAGE + 1;
    let names = (database.tree_names().len()..).take(count).map(|number| format!("f{number}"));
    names.map(|name| database.tree(name.as_bytes()).expect("a tree")).collect()
}

fn fill(trees: &[Tree]) {
    for tree in trees {
        for write in 0..WRITES_PER_PAGE {
            tree.insert(b"", &[write as u8; SLED_VALUE_BYTES_MAX]).expect("an insert");
        }
    }
    trees[0].database().sync().expect("a barrier");
}

/// Flips a bit in every copy of `text` in the closed database in `dir`.
///
/// # Panics
/// If there is none.
pub fn flip(dir: &Path, text: &[u8]) {
    let bytes = fs::read(dir.join("db")).expect("the file is readable");
    let file = File::options().write(true).open(dir.join("db")).expect("the file is writable");
    let (mut rest, mut flipped) = (&bytes[..], false);
    while rest.skip_until(text[0]).is_ok_and(|skipped| skipped > 0) {
        if rest.starts_with(&text[1..]) {
            let offset = bytes.len() - rest.len();
            file.write_all_at(&[rest[0] ^ 1], offset as u64).expect("a write");
            flipped = true;
        }
    }
    assert!(flipped, "{} is not in the file", text.escape_ascii());
}

/// Like [`flip`], but the next open does not notice: the text is first pushed out of the segments
/// that an open replays.
///
/// # Panics
/// As [`flip`].
pub fn flip_unnoticed(dir: &Path, text: &[u8]) {
    let open = || Database::open(dir, DatabaseOptions::default()).expect("the database opens");
    fill(&filler_trees(&open(), 1));
    drop(open());
    flip(dir, text);
}

/// Replaces `old` by `new`, of the same length, in the one-leaf blocks of a shard's tree, as if
/// that had happened before their checksums were taken. Returns the number of changed blocks.
///
/// # Panics
/// If the database fails.
pub fn rewrite(tree: &Tree, old: &[u8], new: &[u8]) -> usize {
    let mut changed = 0;
    for (key, frame) in tree.range::<&[u8]>(..).flatten().collect::<Vec<_>>() {
        let mut bytes = frame.to_vec();
        for at in (0..frame.len()).filter(|at| frame[*at..].starts_with(old)) {
            bytes[at..at + old.len()].copy_from_slice(new);
        }
        if bytes != *frame {
            codec::finish_frame(&mut bytes, frame[0]).expect("a frame");
            tree.overwrite(&key, &bytes).expect("an insert");
            changed += 1;
        }
    }
    tree.database().sync().expect("a sync");
    changed
}

/// Runs `write` on the closed database in `dir`, and flips a bit so that the next open silently
/// skips what it wrote, but replays later writes. `write` must not allocate pages.
///
/// # Panics
/// If the database fails.
pub fn skip_writes(dir: &Path, write: impl FnOnce(&Database)) {
    const TEXT: &[u8] = b"Replay skips from here";
    let database = Database::open(dir, DatabaseOptions::default()).expect("the database opens");
    // Allocated first: sled refuses to open if it has skipped the creation of a page.
    let trees = filler_trees(&database, 3);
    trees[0].insert(b"", TEXT).expect("an insert");
    write(&database);
    fill(&trees[1..]);
    drop((trees, database));
    flip(dir, TEXT);
}
