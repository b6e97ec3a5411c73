//! Copies data directories.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::wait::until;

/// Copies a directory recursively.
///
/// # Panics
/// On an I/O error.
pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory").flatten() {
        let target = to.join(entry.file_name());
        if entry.file_type().expect("a type").is_dir() {
            copy(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).expect("a copy");
        }
    }
}

/// Takes a consistent copy of a running node's directory, by retrying until it equals the original.
///
/// # Panics
/// On timeout.
pub fn copy_consistent(from: &Path, to: &Path, timeout: Duration) {
    until("the directory is unchanged while it is copied", timeout, || {
        if to.exists() {
            fs::remove_dir_all(to).expect("the last attempt can be removed");
        }
        copy(from, to);
        let (mut original, mut copied) = (BTreeMap::new(), BTreeMap::new());
        read(from, from, &mut original);
        read(to, to, &mut copied);
        (original == copied).then_some(())
    });
}

/// The content of every file, by its path below `root`.
fn read(root: &Path, directory: &Path, files: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in fs::read_dir(directory).expect("a directory").flatten() {
        let path = entry.path();
        if entry.file_type().expect("a type").is_dir() {
            read(root, &path, files);
        } else if let Ok(bytes) = fs::read(&path) {
            let below = path.strip_prefix(root).expect("it is below the root");
            files.insert(below.to_owned(), bytes);
        }
    }
}
