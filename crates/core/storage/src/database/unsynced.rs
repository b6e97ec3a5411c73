//! [Writes again](super::page_cache) the part of sled's files that may not have reached the disk.
//!
//! A clean stop saves the next open that work. It notes the modification time of `db` in the file
//! `SYNCED`, so a later write by any release invalidates the note.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::open::{LOCK_WAIT, SEGMENT_BYTES};
use super::page_cache::{WHOLE_FILE, write_again};
use super::segments::{SEGMENT_HEADER_BYTES, segment_header};
use super::{Database, SyncMonitor};
use crate::error::{Result, StorageError};

const NOTE: &str = "SYNCED";

/// Makes all that sled will read in `dir` durable. Its snapshots are renamed only after a sync.
pub(super) fn make_durable(dir: &Path, syncs: &SyncMonitor) -> Result<()> {
    let path = dir.join("db");
    let Some(file) = open_existing(&path)? else { return Ok(()) };
    let stamp = stamp(&file).map_err(|error| StorageError::io("inspect", &path, error))?;
    if fs::read_to_string(dir.join(NOTE)).is_ok_and(|noted| noted == stamp) {
        return Ok(());
    }
    lock(&file, dir)?;
    let written = uncertain_segments(&file)
        .map_err(|error| StorageError::io("read", &path, error))
        .and_then(|segments| write_again(syncs, &path, &file, segments));
    // A child that another thread has forked would otherwise keep the lock until `exec`.
    let _ = flock(&file, FlockOperation::Unlock);
    written?;
    let path = dir.join("conf");
    open_existing(&path)?.map_or(Ok(()), |file| write_again(syncs, &path, &file, [WHOLE_FILE]))
}

fn open_existing(path: &Path) -> Result<Option<File>> {
    match File::options().read(true).write(true).open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(StorageError::io("open", path, error)),
    }
}

fn stamp(file: &File) -> io::Result<String> {
    let stat = file.metadata()?;
    Ok(format!("{}.{:09} {}\n", stat.mtime(), stat.mtime_nsec(), stat.len()))
}

/// Takes sled's own lock, so that no write of a database that is still open is undone.
fn lock(file: &File, dir: &Path) -> Result<()> {
    let since = Instant::now();
    loop {
        match flock(file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(()),
            Err(Errno::WOULDBLOCK) if since.elapsed() < LOCK_WAIT => {
                std::thread::sleep(Duration::from_millis(10));
            }
            Err(Errno::WOULDBLOCK) => return Err(StorageError::InUse { path: dir.to_owned() }),
            Err(errno) => return Err(StorageError::io("lock", &dir.join("db"), errno)),
        }
    }
}

/// Returns the segments that sled may have written since its last successful sync: the incomplete
/// ones, those without a header, and the last complete one, since sled counts a segment as complete
/// before it is synced.
fn uncertain_segments(file: &File) -> io::Result<Vec<Range<u64>>> {
    let mut segments = Vec::new();
    for offset in (0..file.metadata()?.len()).step_by(SEGMENT_BYTES) {
        let mut header = [0; SEGMENT_HEADER_BYTES];
        let len = file.read_at(&mut header, offset)?;
        segments.push((offset, segment_header(&header[..len])));
    }
    let headers = segments.iter().filter_map(|(_, header)| *header);
    let first_incomplete = headers.map(|(_, incomplete)| incomplete).max().unwrap_or(0);
    segments.retain(|(_, header)| header.is_none_or(|(number, _)| number + 1 >= first_incomplete));
    Ok(segments.into_iter().map(|(offset, _)| offset..offset + SEGMENT_BYTES as u64).collect())
}

impl Database {
    /// Syncs the database, and notes that the next open has nothing to write again.
    ///
    /// # Errors
    /// As [`Database::sync`].
    pub fn note_clean_stop(&self) -> Result<()> {
        self.sync()?;
        let stamp = stamp(&self.0.file);
        // Another thread may have written before the time was read.
        self.sync()?;
        // Without the note, the next open only takes longer.
        let _ = stamp.and_then(|stamp| fs::write(self.dir().join(NOTE), stamp));
        Ok(())
    }
}
