//! Immutable files beside the database, for data that is too large for sled to handle well.
//!
//! A file belongs to one leaf of one tree, and is removed with that leaf or tree. It counts only
//! once a checkpoint references the leaf, so the others are removed when the shard is opened. A
//! removal therefore needs no sync.
//!
//! No fault of one file poisons the database: a file that cannot be read is damaged, and one that
//! cannot be written is abandoned before anything refers to it.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use quorate_util::pinned::Shown;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;

use super::{Database, Tree};
use crate::crash;
use crate::error::{Result, StorageError};

/// The directory of the files, inside that of the database.
pub const VALUES_DIRECTORY: &str = "values";
/// The limit on files that are open for reading. Each read opens its own, which costs less than a
/// lookup in sled.
pub const VALUE_READS_MAX: usize = 48;
/// A file is written and synced in steps of this size, so that no sync delays the log for long.
const SYNC_BYTES: usize = 2 << 20;
/// The pauses before a read that failed with `EIO` is repeated.
const READ_PAUSES: [Duration; 2] = [Duration::ZERO, Duration::from_millis(20)];
/// How long values are stored in sled after a file could not be written.
const WRITE_PAUSE: Duration = Duration::from_secs(60);

/// The length of each file, by the name of its tree and its leaf.
type Lengths = BTreeMap<Vec<u8>, BTreeMap<u64, u64>>;

/// The files of a database.
pub(super) struct Files {
    /// Files are opened relative to this handle, so a mount or a rename cannot redirect a write.
    dir: File,
    path: PathBuf,
    lengths: Mutex<Lengths>,
    reads: Mutex<usize>,
    read_ended: Condvar,
    write_failed: Mutex<Option<Instant>>,
}

/// Returns the name of a file, such as `s12-3.4096` for leaf 4096 of the tree `s12/3`.
fn file_name(tree: &[u8], leaf: u64) -> String {
    format!("{}.{leaf}", String::from_utf8_lossy(tree).replace('/', "-"))
}

fn parse_name(name: &str) -> Option<(Vec<u8>, u64)> {
    let (tree, leaf) = name.rsplit_once('.')?;
    let (tree, leaf) = (tree.replace('-', "/").into_bytes(), leaf.parse().ok()?);
    (file_name(&tree, leaf) == name).then_some((tree, leaf))
}

impl Files {
    /// Lists the files of the database in `parent`. The caller must sync `parent`.
    pub(super) fn open(parent: &Path) -> Result<Files> {
        let path = parent.join(VALUES_DIRECTORY);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
        created.map_err(|error| StorageError::io("create", &path, error))?;
        let list = || {
            let mut lengths = Lengths::new();
            for entry in fs::read_dir(&path)? {
                let entry = entry?;
                if let Some((tree, leaf)) = entry.file_name().to_str().and_then(parse_name) {
                    let length = entry.metadata().map_or(0, |metadata| metadata.len());
                    lengths.entry(tree).or_default().insert(leaf, length);
                }
            }
            io::Result::Ok((File::open(&path)?, Mutex::new(lengths)))
        };
        let (dir, lengths) = list().map_err(|error| StorageError::io("list", &path, error))?;
        let (reads, read_ended, write_failed) = Default::default();
        Ok(Files { dir, path, lengths, reads, read_ended, write_failed })
    }

    /// Returns the size of all files.
    pub(super) fn bytes(&self) -> u64 {
        self.lengths.lock().values().flat_map(BTreeMap::values).sum()
    }

    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let mode = Mode::RUSR | Mode::WUSR;
        Ok(rustix::fs::openat(&self.dir, name, flags | OFlags::CLOEXEC, mode)?.into())
    }

    fn read(&self, name: &str, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut reads = self.reads.lock();
        self.read_ended.wait_while(&mut reads, |reads| *reads >= VALUE_READS_MAX);
        *reads += 1;
        drop(reads);
        let mut attempt = || self.open_file(name, OFlags::RDONLY)?.read_exact_at(buffer, offset);
        let mut read = attempt();
        for pause in READ_PAUSES {
            if read.as_ref().is_err_and(|error| Errno::from_io_error(error) == Some(Errno::IO)) {
                std::thread::sleep(pause);
                read = attempt();
            }
        }
        *self.reads.lock() -= 1;
        self.read_ended.notify_one();
        read
    }

    /// Records that a new file is abandoned, and returns the error for its writer.
    fn abandon(&self, action: &'static str, path: &Path, error: io::Error) -> StorageError {
        *self.write_failed.lock() = Some(Instant::now());
        let error = transient(action, path, error);
        tracing::warn!(%error, "values: stored in sled for a minute");
        error
    }
}

fn transient(action: &'static str, path: &Path, error: io::Error) -> StorageError {
    StorageError::Transient { action, path: path.to_owned(), source: Arc::new(error) }
}

/// Returns whether an error is a shortage of the process or the machine, whatever the file.
fn is_shortage(error: &io::Error) -> bool {
    let errno = Errno::from_io_error(error);
    matches!(errno, Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM | Errno::AGAIN | Errno::INTR))
}

impl Database {
    /// Returns the names of the trees that have files. After a crash, such a tree may not exist.
    pub(crate) fn trees_with_files(&self) -> Vec<Vec<u8>> {
        self.0.files.lengths.lock().keys().cloned().collect()
    }

    /// Returns the number of value files.
    #[must_use]
    pub fn value_files(&self) -> usize {
        self.0.files.lengths.lock().values().map(BTreeMap::len).sum()
    }

    /// Returns whether to write new files, which is not so just after one has failed.
    pub(crate) fn can_write_files(&self) -> bool {
        self.0.files.write_failed.lock().is_none_or(|failed| failed.elapsed() >= WRITE_PAUSE)
    }

    /// Makes the names of all finished files durable.
    pub(crate) fn sync_file_names(&self) -> Result<()> {
        let Files { dir, path, .. } = &self.0.files;
        crash::point("files.sync_names");
        self.0.syncs.all(path, dir).map_err(|error| {
            let (path, message) = (path.clone(), error.to_string());
            self.fail(StorageError::SyncFailed { stage: "fsync", path, message })
        })
    }
}

impl Tree {
    fn files(&self) -> &Files {
        &self.database().0.files
    }

    fn file_path(&self, leaf: u64) -> PathBuf {
        self.files().path.join(file_name(&self.name(), leaf))
    }

    /// Creates a corruption error that names the file of a leaf.
    pub(crate) fn damaged_file(&self, leaf: u64, what: &str) -> StorageError {
        // Relative to the data directory, because `kvnode inspect` reads a copy.
        let name = file_name(&self.name(), leaf);
        StorageError::damaged(format!("the value file sled/{VALUES_DIRECTORY}/{name} {what}"))
    }

    /// Fails unless the file of a leaf had this length when it was last written or listed.
    pub(crate) fn check_file(&self, leaf: u64, expected: u64) -> Result<()> {
        let lengths = self.files().lengths.lock();
        match lengths.get(&self.name()[..]).and_then(|files| files.get(&leaf)) {
            None => Err(self.damaged_file(leaf, "is missing")),
            Some(found) if *found < expected => {
                Err(self.damaged_file(leaf, &format!("has {found} of its {expected} bytes")))
            }
            Some(_) => Ok(()),
        }
    }

    /// Fills `buffer` from the file of a leaf.
    pub(crate) fn read_file(&self, leaf: u64, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let read = self.files().read(&file_name(&self.name(), leaf), offset, buffer);
        read.map_err(|error| match error.kind() {
            ErrorKind::NotFound => self.damaged_file(leaf, "is missing"),
            ErrorKind::UnexpectedEof => self.damaged_file(leaf, "is truncated"),
            _ if is_shortage(&error) => transient("read", &self.file_path(leaf), error),
            _ => self.damaged_file(leaf, &format!("cannot be read: {error}")),
        })
    }

    /// Creates the file of a leaf that does not exist yet. Fails with
    /// [`StorageError::Transient`] unless the database is poisoned.
    pub(crate) fn create_file(&self, leaf: u64) -> Result<FileWriter> {
        self.database().check_poisoned()?;
        crash::point("files.create");
        let (name, path) = (file_name(&self.name(), leaf), self.file_path(leaf));
        let created = self.files().open_file(&name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL);
        let file = created.map_err(|error| self.files().abandon("create", &path, error))?;
        let writer =
            FileWriter { tree: self.clone(), leaf, path, file, buffer: Vec::new(), written: 0 };
        writer.record_length();
        Ok(writer)
    }

    /// Returns the leaves in a range that have files.
    pub(crate) fn files_in(&self, leaves: Range<u64>) -> Vec<u64> {
        let lengths = self.files().lengths.lock();
        let files = lengths.get(&self.name()[..]).map(|files| files.range(leaves));
        files.into_iter().flatten().map(|(leaf, _)| *leaf).collect()
    }

    /// Returns the size of the tree's files.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.files().lengths.lock().get(&self.name()[..]).map_or(0, |files| files.values().sum())
    }

    /// Removes the file of a leaf. If that fails, the next start tries again.
    pub(crate) fn remove_file(&self, leaf: u64) -> Result<()> {
        let (database, files, tree) = (self.database(), self.files(), self.name());
        database.check_poisoned()?;
        crash::point("files.remove");
        match rustix::fs::unlinkat(&files.dir, file_name(&tree, leaf), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(error) => {
                let path = self.file_path(leaf);
                tracing::warn!(path = %path.shown(), %error, "values: a file was not removed");
            }
        }
        let mut lengths = files.lengths.lock();
        if let Some(of_tree) = lengths.get_mut(&tree[..]) {
            of_tree.remove(&leaf);
            if of_tree.is_empty() {
                lengths.remove(&tree[..]);
            }
        }
        drop(lengths);
        database.refresh_space_or_warn();
        Ok(())
    }

    /// Removes files while `continues` returns true. Returns whether none is left.
    pub(crate) fn clear_files(&self, continues: impl Fn() -> bool) -> Result<bool> {
        for leaf in self.files_in(0..u64::MAX) {
            self.remove_file(leaf)?;
            if !continues() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Writes a new file from start to end. It must be dropped after an error.
#[derive(Debug)]
pub(crate) struct FileWriter {
    tree: Tree,
    leaf: u64,
    path: PathBuf,
    file: File,
    buffer: Vec<u8>,
    written: u64,
}

impl FileWriter {
    /// Returns the offset of the next byte.
    pub(crate) fn position(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= SYNC_BYTES { self.sync() } else { Ok(()) }
    }

    /// Makes the content readable and durable. The name is durable only after
    /// [`Database::sync_file_names`].
    pub(crate) fn sync(&mut self) -> Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let (database, path) = (self.tree.database(), &self.path);
        let (syncs, files) = (database.sync_monitor(), self.tree.files());
        database.check_poisoned()?;
        crash::point("files.write");
        let written = syncs.watched("write", path, || (&self.file).write_all(&self.buffer));
        written.map_err(|error| files.abandon("write to", path, error))?;
        crash::point("files.sync");
        syncs.data(path, &self.file).map_err(|error| files.abandon("sync", path, error))?;
        database.refresh_space_or_warn();
        self.written = self.position();
        self.buffer.clear();
        self.record_length();
        Ok(())
    }

    fn record_length(&self) {
        let mut lengths = self.tree.files().lengths.lock();
        lengths.entry(self.tree.name().to_vec()).or_default().insert(self.leaf, self.written);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Another name would hide every value.
    #[test]
    fn the_name_of_a_file_is_fixed() {
        assert_eq!(file_name(b"s12/3", 4096), "s12-3.4096");
        assert_eq!(parse_name("s12-3.4096"), Some((b"s12/3".to_vec(), 4096)));
        for other in ["s12-3", "s12-3.04096", "s12-3.4096.bak", "s12-3.+1"] {
            assert_eq!(parse_name(other), None, "{other}");
        }
    }
}
