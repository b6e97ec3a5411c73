//! Reads sled's file around sectors that return errors.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::Errno;

use crate::database::call::is_disk_error;
use crate::database::open::waiting;
use crate::error::{Result, StorageError};

const SECTOR_BYTES: u64 = 4 << 10;
/// The attempts to read a sector before it counts as unreadable.
const ATTEMPTS: usize = 3;
/// With more unreadable sectors the disk is failing as a whole, and may come back with all data.
const UNREADABLE_SECTORS_MAX: usize = 1_024;

/// The file `db`, locked and open for reading.
pub(super) struct SledFile {
    file: File,
    path: PathBuf,
    len: u64,
    unreadable: RefCell<BTreeSet<u64>>,
    unreadable_max: usize,
}

impl SledFile {
    /// Opens the file in `dir`, if there is one, and takes the same lock as sled.
    pub(super) fn lock(dir: &Path, wait: Duration) -> Result<Option<Self>> {
        let path = dir.join("db");
        // Some file systems grant an exclusive lock only to a writer.
        let file = match File::options().read(true).write(true).open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            file => file.map_err(|error| StorageError::io("open", &path, error))?,
        };
        waiting(wait, || {
            file.try_lock().map_err(|error| match error {
                TryLockError::WouldBlock => StorageError::InUse { path: dir.to_owned() },
                TryLockError::Error(error) => StorageError::io("lock", &path, error),
            })
        })?;
        let len = file.metadata().map_err(|error| StorageError::io("inspect", &path, error))?.len();
        let (unreadable, unreadable_max) = (RefCell::default(), UNREADABLE_SECTORS_MAX);
        Ok(Some(Self { file, path, len, unreadable, unreadable_max }))
    }

    /// Lifts the limit on unreadable sectors.
    pub(super) fn tolerate_any_errors(&mut self) {
        self.unreadable_max = usize::MAX;
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn size(&self) -> u64 {
        self.len
    }

    /// Returns up to `len` bytes, and whether all were readable. The others are zeros.
    pub(super) fn read(&self, offset: u64, len: usize) -> Result<(Vec<u8>, bool)> {
        let mut bytes = vec![0; self.len.saturating_sub(offset).min(len as u64) as usize];
        if self.attempt(&mut bytes, offset)? {
            return Ok((bytes, true));
        }
        let (mut at, mut is_readable) = (0, true);
        while at < bytes.len() {
            let offset = offset + at as u64;
            let end = bytes.len().min(at + (SECTOR_BYTES - offset % SECTOR_BYTES) as usize);
            is_readable &= self.read_sector(&mut bytes[at..end], offset)?;
            at = end;
        }
        Ok((bytes, is_readable))
    }

    fn read_sector(&self, bytes: &mut [u8], offset: u64) -> Result<bool> {
        let (mut unreadable, sector) = (self.unreadable.borrow_mut(), offset / SECTOR_BYTES);
        if !unreadable.contains(&sector) {
            for _ in 0..ATTEMPTS {
                if self.attempt(bytes, offset)? {
                    return Ok(true);
                }
            }
            unreadable.insert(sector);
        }
        if unreadable.len() > self.unreadable_max {
            return Err(StorageError::io("read", &self.path, io::Error::from(Errno::IO)));
        }
        bytes.fill(0);
        Ok(false)
    }

    fn attempt(&self, bytes: &mut [u8], offset: u64) -> Result<bool> {
        match self.file.read_exact_at(bytes, offset) {
            Ok(()) => Ok(true),
            Err(error) if is_disk_error(&error) => Ok(false),
            Err(error) => Err(StorageError::io("read", &self.path, error)),
        }
    }
}

impl Drop for SledFile {
    /// Closing is not enough while a child that another thread is starting shares the handle.
    fn drop(&mut self) {
        self.file.unlock().ok();
    }
}
