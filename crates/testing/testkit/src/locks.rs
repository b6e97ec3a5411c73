//! Lock files, which coordinate threads and processes alike and end with their process.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

/// Returns the directory for one kind of lock. It is per user, since only its owner can write.
pub(crate) fn directory(kind: &str) -> PathBuf {
    std::env::temp_dir().join(format!("quorate-{kind}-{}", rustix::process::geteuid().as_raw()))
}

/// Opens a lock file without locking it.
pub(crate) fn open(directory: &Path, name: &str) -> io::Result<File> {
    fs::create_dir_all(directory)?;
    File::options().create(true).truncate(false).write(true).open(directory.join(name))
}

/// Locks a numbered file, or returns `None` if it is locked already.
pub(crate) fn try_lock(directory: &Path, number: usize) -> io::Result<Option<File>> {
    let file = open(directory, &number.to_string())?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
