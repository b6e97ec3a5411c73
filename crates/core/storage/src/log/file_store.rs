//! The log's file backend: append-only segment files named `log/<first sequence>.log`.
//!
//! A file begins with a header of 32 bytes:
//!
//! | bytes | field |
//! |---|---|
//! | 8 | `QRTELOG` and the format version of the file |
//! | 8 | first sequence, little-endian |
//! | 8 | salt: random, so that no user data can look like a record (see below) |
//! | 4 | CRC32C of the above |
//! | 4 | zero |
//!
//! Records follow, each after a 16-byte envelope: length (4), sequence (8), and a CRC32C over salt,
//! length and sequence (4). The header is durable before the first record is written, so an invalid
//! header in a non-empty file is corruption, unless the file is no longer needed.
//!
//! After an invalid envelope, recovery searches byte by byte for the next one, because a later
//! record distinguishes corruption from a torn tail. The salt keeps user data from passing as an
//! envelope.
//!
//! Files are preallocated with zeros. A write that does not extend the file changes no file system
//! metadata, which makes `fdatasync` several times cheaper. Trailing zeros mark the end of the
//! records. The zeros double the bytes written, so they are left out while records are long.
//!
//! Space is freed by removing whole files. Files with other names are ignored.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_util::pinned::Shown;

use super::store::{BrokenFile, LogStore, ScannedRecord};
use crate::codec;
use crate::crash;
use crate::database::{Database, WHOLE_FILE, write_again};
use crate::error::{Result, StorageError};
use crate::io_fault::IoFault;

/// The log's subdirectory in the data directory.
pub(super) const DIRECTORY: &str = "log";

const MAGIC: [u8; 7] = *b"QRTELOG";
pub(super) const FORMAT: u8 = 1;
const FILE_HEADER_BYTES: usize = 32;
const ENVELOPE_BYTES: usize = 16;

/// The maximum bytes preallocated at a time.
const PREALLOCATE_BYTES: u64 = 1 << 20;
/// The average length of recent records from which preallocation stops. Their syncs are few, and
/// the zeros would cost more than they save.
const PREALLOCATE_BELOW_BYTES: usize = 32 << 10;
/// Records of this size are never followed by zeros, and are written separately from their
/// envelope, to avoid a copy.
const LONG_RECORD_BYTES: usize = 256 << 10;
/// The free space is read after a sync once this many bytes were written, or this much time has
/// passed, since the last reading.
const SPACE_CHECK_BYTES: usize = 64 << 10;
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Spaces out the readings of the free space, which delay the acknowledgement of a record.
#[derive(Default)]
struct SpaceChecks {
    unchecked_bytes: usize,
    last: Option<Instant>,
}

impl SpaceChecks {
    /// Counts a record, and returns whether to read the free space.
    fn is_due_after(&mut self, bytes: usize, now: Instant) -> bool {
        self.unchecked_bytes += bytes;
        let is_due = self.unchecked_bytes >= SPACE_CHECK_BYTES
            || self.last.is_none_or(|last| now - last >= SPACE_CHECK_INTERVAL);
        if is_due {
            *self = Self { unchecked_bytes: 0, last: Some(now) };
        }
        is_due
    }
}

/// One file of the log.
struct Segment {
    path: PathBuf,
    file: File,
    salt: u64,
    /// The offset of the next record.
    end: u64,
    /// Length of the file; zeros from `end` on.
    len: u64,
}

/// A record's segment (by first sequence), envelope offset and length.
#[derive(Clone, Copy)]
struct RecordLocation {
    segment: u64,
    offset: u64,
    len: usize,
}

pub(super) struct FileStore {
    /// Poisoned on failure, so that the data directory fails as a whole.
    database: Database,
    dir: PathBuf,
    /// Kept open, so that syncing the directory needs no descriptor.
    dir_handle: File,
    /// By first sequence. Records are written to the last.
    segments: BTreeMap<u64, Segment>,
    /// The files that are not among the segments, by first sequence. `None` if the caller has
    /// handled them, and a scan fails at a file that it cannot read.
    broken: Option<BTreeMap<u64, StorageError>>,
    locations: BTreeMap<u64, RecordLocation>,
    buffer: Vec<u8>,
    /// A moving average of the lengths of the records.
    average_len: usize,
    space_checks: SpaceChecks,
    /// The size at which a file is rotated.
    file_bytes: u64,
}

impl FileStore {
    /// Opens the store for writing. Its records are durable once it has been synced.
    pub fn open(database: &Database, data_dir: &Path, file_bytes: u64) -> Result<Self> {
        let mut store = Self::open_to_read(database, data_dir, file_bytes)?;
        // A file is synced before the next one is created, so only the last can be uncertain.
        if let Some((&first, last)) = store.segments.last_key_value() {
            match write_again(database.sync_monitor(), &last.path, &last.file, [WHOLE_FILE]) {
                Err(error @ StorageError::Io { action: "read", .. }) => store.skip(first, error)?,
                written => written?,
            }
        }
        Ok(store)
    }

    /// Opens the readable files, and leaves the others to [`LogStore::broken_files`].
    pub fn open_to_read(database: &Database, data_dir: &Path, file_bytes: u64) -> Result<Self> {
        let dir = data_dir.join(DIRECTORY);
        if !dir.try_exists().map_err(|e| StorageError::io("inspect", &dir, e))? {
            let mut builder = fs::DirBuilder::new();
            builder.mode(0o700).create(&dir).map_err(|e| StorageError::io("create", &dir, e))?;
            database.sync_monitor().path(data_dir)?;
        }
        let mut store = Self {
            database: database.clone(),
            dir_handle: File::open(&dir).map_err(|e| StorageError::io("open", &dir, e))?,
            dir,
            segments: BTreeMap::new(),
            broken: Some(BTreeMap::new()),
            locations: BTreeMap::new(),
            buffer: Vec::new(),
            average_len: 0,
            space_checks: SpaceChecks::default(),
            file_bytes,
        };
        let files = store.list()?;
        for &first in &files {
            if let Err(error) = store.open_segment(first, Some(&first) == files.last()) {
                store.skip(first, error)?;
            }
        }
        Ok(store)
    }

    /// Opens the readable files. `broken` is called with the error of each unreadable one, and
    /// aborts by returning an error.
    pub fn open_with(
        database: &Database,
        data_dir: &Path,
        file_bytes: u64,
        broken: &mut dyn FnMut(StorageError) -> Result<()>,
    ) -> Result<Self> {
        let mut store = Self::open_to_read(database, data_dir, file_bytes)?;
        store.broken.take().unwrap_or_default().into_values().try_for_each(broken)?;
        Ok(store)
    }

    /// Returns the first sequences of the files, in order.
    fn list(&self) -> Result<Vec<u64>> {
        let mut files = Vec::new();
        let entries =
            fs::read_dir(&self.dir).map_err(|e| StorageError::io("list", &self.dir, e))?;
        for entry in entries {
            let path = entry.map_err(|e| StorageError::io("list", &self.dir, e))?.path();
            let first = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok());
            match first.filter(|first| self.path_of(*first) == path) {
                Some(first) => files.push(first),
                None => tracing::warn!(file = %path.shown(), "log: ignoring a foreign file"),
            }
        }
        files.sort_unstable();
        Ok(files)
    }

    fn path_of(&self, first: u64) -> PathBuf {
        self.dir.join(format!("{first:020}.log"))
    }

    fn open_segment(&mut self, first: u64, is_last: bool) -> Result<()> {
        let path = self.path_of(first);
        let file = File::options().read(true).write(true).open(&path);
        let file = file.map_err(|e| StorageError::io("open", &path, e))?;
        let len = file.metadata().map_err(|e| StorageError::io("inspect", &path, e))?.len();
        match read_file_header(&file, first, &path)? {
            Some(salt) => {
                let end = FILE_HEADER_BYTES as u64;
                self.segments.insert(first, Segment { path, file, salt, end, len });
                Ok(())
            }
            // The process died while it created the file; the file was still empty.
            None if is_last && len <= FILE_HEADER_BYTES as u64 => {
                fs::remove_file(&path).map_err(|e| StorageError::io("remove", &path, e))?;
                self.sync_dir()
            }
            None => Err(StorageError::damaged(format!("the header of {} is broken", path.shown()))),
        }
    }

    /// Counts a file as broken, unless `error` is not the file's fault.
    fn skip(&mut self, first: u64, error: StorageError) -> Result<()> {
        let is_broken = error.is_damage() || IoFault::of(&error) == Some(IoFault::Device);
        match &mut self.broken {
            Some(broken) if is_broken => {
                self.segments.remove(&first);
                broken.insert(first, error);
                Ok(())
            }
            _ => Err(error),
        }
    }

    fn create_segment(&mut self, first: u64) -> Result<()> {
        let path = self.path_of(first);
        let salt = RandomState::new().build_hasher().finish();
        let mut header = [0; FILE_HEADER_BYTES];
        header[..7].copy_from_slice(&MAGIC);
        header[7] = FORMAT;
        header[8..16].copy_from_slice(&first.to_le_bytes());
        header[16..24].copy_from_slice(&salt.to_le_bytes());
        let crc = crc32c::crc32c(&header[..24]);
        header[24..28].copy_from_slice(&crc.to_le_bytes());
        crash::point("file.create");
        let file = match File::options().read(true).write(true).create_new(true).open(&path) {
            Ok(file) => file,
            // If the file existed all the same, its name would claim the records that follow.
            Err(error)
                if IoFault::of(&error).is_some() && matches!(path.try_exists(), Ok(false)) =>
            {
                let error = StorageError::io("create", &path, error);
                if self.segments.is_empty() {
                    return Err(error);
                }
                tracing::warn!(%error, "log: continuing in the last file");
                return Ok(());
            }
            Err(error) => return Err(self.failed("create", &path, error)),
        };
        crash::point("file.header");
        write_at(&file, &header, 0)
            .and_then(|()| self.database.sync_monitor().all(&path, &file))
            .map_err(|e| self.failed("create", &path, e))?;
        self.sync_dir()?;
        let end = FILE_HEADER_BYTES as u64;
        self.segments.insert(first, Segment { path, file, salt, end, len: end });
        Ok(())
    }

    fn sync_dir(&self) -> Result<()> {
        crash::point("file.sync_dir");
        let synced = self.database.sync_monitor().all(&self.dir, &self.dir_handle);
        synced.map_err(|e| self.failed("sync", &self.dir, e))
    }

    fn failed(&self, action: &'static str, path: &Path, error: std::io::Error) -> StorageError {
        self.database.fail(StorageError::io(action, path, error))
    }

    fn sync_failed(&self, path: &Path, error: &std::io::Error) -> StorageError {
        self.database.fail(StorageError::SyncFailed {
            stage: "fdatasync",
            path: path.to_owned(),
            message: error.to_string(),
        })
    }
}

/// Writes at `offset`. Debug builds simulate torn writes with a crash point halfway through.
fn write_at(file: &File, bytes: &[u8], offset: u64) -> std::io::Result<()> {
    if cfg!(debug_assertions) {
        let (head, tail) = bytes.split_at(bytes.len() / 2);
        crash::point("file.write");
        file.write_all_at(head, offset)?;
        crash::point("file.half");
        file.write_all_at(tail, offset + head.len() as u64)?;
        crash::point("file.written");
        return Ok(());
    }
    file.write_all_at(bytes, offset)
}

/// Returns the salt in a file's header, or `None` if the header is broken.
fn read_file_header(file: &File, first: u64, path: &Path) -> Result<Option<u64>> {
    let mut header = [0; FILE_HEADER_BYTES];
    match file.read_exact_at(&mut header, 0) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read.map_err(|error| StorageError::io("read", path, error))?,
    }
    let crc = crc32c::crc32c(&header[..24]).to_le_bytes();
    if header[24..28] != crc || header[28..] != [0; 4] || header[..7] != MAGIC {
        return Ok(None);
    }
    if header[7] > FORMAT {
        let what = path.shown();
        return Err(StorageError::NewerFormat { what, found: header[7], known: FORMAT });
    }
    let whole = header[7] == FORMAT && header[8..16] == first.to_le_bytes();
    Ok(whole.then(|| u64::from_le_bytes(std::array::from_fn(|i| header[16 + i]))))
}

fn envelope(salt: u64, len: usize, sequence: u64) -> [u8; ENVELOPE_BYTES] {
    let mut bytes = [0; ENVELOPE_BYTES];
    bytes[..4].copy_from_slice(&(len as u32).to_le_bytes());
    bytes[4..12].copy_from_slice(&sequence.to_le_bytes());
    let crc = crc32c::crc32c_append(crc32c::crc32c(&salt.to_le_bytes()), &bytes[..12]);
    bytes[12..].copy_from_slice(&crc.to_le_bytes());
    bytes
}

/// Returns the sequence and length from the envelope at the beginning of `bytes`, or `None` if it
/// is not one.
fn open_envelope(bytes: &[u8], salt: u64) -> Option<(u64, usize)> {
    let head = bytes.first_chunk::<ENVELOPE_BYTES>()?;
    let len = u32::from_le_bytes(std::array::from_fn(|i| head[i])) as usize;
    let sequence = u64::from_le_bytes(std::array::from_fn(|i| head[4 + i]));
    (envelope(salt, len, sequence) == *head).then_some((sequence, len))
}

/// Calls `visit(offset, sequence, found)` for each record of a file. An invalid envelope counts as
/// a corrupt record with the next expected sequence.
fn scan_file(
    bytes: &[u8],
    salt: u64,
    first: u64,
    visit: &mut dyn FnMut(u64, u64, ScannedRecord<'_>) -> Result<()>,
) -> Result<()> {
    let mut offset = FILE_HEADER_BYTES;
    let mut expected = first;
    while bytes.get(offset..).is_some_and(|rest| !crate::codec::is_zero(rest)) {
        let Some((sequence, len)) = open_envelope(&bytes[offset..], salt) else {
            visit(offset as u64, expected, Err("has an invalid envelope"))?;
            let next =
                (offset + 1..bytes.len()).find(|at| open_envelope(&bytes[*at..], salt).is_some());
            match next {
                Some(next) => offset = next,
                None => return Ok(()),
            }
            continue;
        };
        let start = offset + ENVELOPE_BYTES;
        let found = match bytes.get(start..start + len) {
            None => Err("is truncated"),
            Some(record) => codec::open_frame(record).map(|_| record).map_err(|e| e.as_str()),
        };
        visit(offset as u64, sequence, found)?;
        expected = sequence + 1;
        offset = start + len;
    }
    Ok(())
}

impl LogStore for FileStore {
    fn scan(&mut self, visit: &mut dyn FnMut(u64, ScannedRecord<'_>) -> Result<()>) -> Result<()> {
        for first in Vec::from_iter(self.segments.keys().copied()) {
            let Some(segment) = self.segments.get_mut(&first) else { continue };
            let bytes = match fs::read(&segment.path) {
                Ok(bytes) => bytes,
                Err(error) => {
                    let error = StorageError::io("read", &segment.path, error);
                    self.skip(first, error)?;
                    continue;
                }
            };
            let locations = &mut self.locations;
            let end = &mut segment.end;
            scan_file(&bytes, segment.salt, first, &mut |offset, sequence, found| {
                if let Ok(record) = found {
                    let len = record.len();
                    *end = offset + (ENVELOPE_BYTES + len) as u64;
                    locations.insert(sequence, RecordLocation { segment: first, offset, len });
                }
                visit(sequence, found)
            })?;
        }
        Ok(())
    }

    fn read(&mut self, sequence: u64) -> Result<Vec<u8>> {
        let missing = || StorageError::damaged(format!("record {sequence} of the log is missing"));
        let location = self.locations.get(&sequence).ok_or_else(missing)?;
        let segment = self.segments.get(&location.segment).ok_or_else(missing)?;
        let mut record = vec![0; location.len];
        segment
            .file
            .read_exact_at(&mut record, location.offset + ENVELOPE_BYTES as u64)
            .map_err(|e| StorageError::io("read", &segment.path, e))?;
        Ok(record)
    }

    fn remove_from(&mut self, sequence: u64) -> Result<()> {
        self.locations.split_off(&sequence);
        let end = match self.locations.last_key_value() {
            Some((_, location)) => location.offset + (ENVELOPE_BYTES + location.len) as u64,
            None => FILE_HEADER_BYTES as u64,
        };
        let keep = self.locations.last_key_value().map(|(_, location)| location.segment);
        let keep = keep.or_else(|| self.segments.first_key_value().map(|(first, _)| *first));
        let Some(keep) = keep else { return Ok(()) };
        for segment in self.segments.split_off(&(keep + 1)).into_values().rev() {
            crash::point("file.remove_tail");
            fs::remove_file(&segment.path).map_err(|e| self.failed("remove", &segment.path, e))?;
        }
        self.sync_dir()?;
        let Some(segment) = self.segments.get_mut(&keep) else { return Ok(()) };
        (segment.end, segment.len) = (end, end);
        crash::point("file.truncate");
        let sync = |()| self.database.sync_monitor().all(&segment.path, &segment.file);
        let cut = segment.file.set_len(end).and_then(sync);
        let path = segment.path.clone();
        cut.map_err(|e| self.failed("truncate", &path, e))
    }

    fn sync(&mut self) -> Result<()> {
        for segment in self.segments.values() {
            crash::point("file.sync");
            self.database
                .sync_monitor()
                .all(&segment.path, &segment.file)
                .map_err(|e| self.sync_failed(&segment.path, &e))?;
        }
        self.sync_dir()
    }

    fn add(&mut self, sequence: u64, record: &[u8]) -> Result<()> {
        self.database.check_poisoned()?;
        if self.segments.last_key_value().is_none_or(|(_, last)| last.end >= self.file_bytes) {
            self.start_file(sequence)?;
        }
        let Some((first, segment)) = self.segments.last_key_value() else {
            return Err(StorageError::Invalid { what: "the log has no file".to_owned() });
        };
        let envelope = envelope(segment.salt, record.len(), sequence);
        let location = RecordLocation { segment: *first, offset: segment.end, len: record.len() };
        let end = segment.end + (ENVELOPE_BYTES + record.len()) as u64;
        let mut len = segment.len.max(end);
        self.average_len = (self.average_len * 15 + record.len()) / 16;
        let written = if record.len() >= LONG_RECORD_BYTES {
            write_at(&segment.file, &envelope, segment.end)
                .and_then(|()| write_at(&segment.file, record, end - record.len() as u64))
        } else {
            self.buffer.clear();
            self.buffer.extend_from_slice(&envelope);
            self.buffer.extend_from_slice(record);
            if end > segment.len && self.average_len < PREALLOCATE_BELOW_BYTES {
                len = end.max(self.file_bytes.min(end + PREALLOCATE_BYTES));
                self.buffer.resize((len - segment.end) as usize, 0);
            }
            write_at(&segment.file, &self.buffer, segment.end)
        };
        written.map_err(|e| self.failed("write to", &segment.path, e))?;
        self.locations.insert(sequence, location);
        if let Some(mut last) = self.segments.last_entry() {
            let segment = last.get_mut();
            (segment.end, segment.len) = (end, len);
        }
        Ok(())
    }

    fn write(&mut self, sequence: u64, record: &[u8]) -> Result<()> {
        self.add(sequence, record)?;
        if let Some((_, segment)) = self.segments.last_key_value() {
            let synced = self.database.sync_monitor().data(&segment.path, &segment.file);
            synced.map_err(|e| self.sync_failed(&segment.path, &e))?;
        }
        crash::point("file.synced");
        if self.space_checks.is_due_after(record.len(), Instant::now()) {
            self.database.refresh_space_or_warn();
        }
        Ok(())
    }

    fn remove_below(&mut self, sequence: u64) -> Result<bool> {
        while self.locations.first_key_value().is_some_and(|(first, _)| *first < sequence) {
            self.locations.pop_first();
        }
        // A file can be removed if the next one begins at or below the first record to keep.
        while let Some(second) = self.segments.keys().nth(1)
            && *second <= sequence
            && let Some((_, segment)) = self.segments.pop_first()
        {
            crash::point("file.remove");
            fs::remove_file(&segment.path).map_err(|e| self.failed("remove", &segment.path, e))?;
        }
        Ok(true)
    }

    fn start_file(&mut self, sequence: u64) -> Result<()> {
        self.database.check_poisoned()?;
        if self.segments.contains_key(&sequence) { Ok(()) } else { self.create_segment(sequence) }
    }

    fn broken_files(&self) -> Vec<BrokenFile> {
        let broken = || self.broken.iter().flatten();
        let all = || self.segments.keys().chain(broken().map(|(first, _)| first)).copied();
        let describe = |(&first, error): (&u64, &StorageError)| {
            let next = all().filter(|other| *other > first).min();
            BrokenFile { first, next, error: error.clone() }
        };
        broken().map(describe).collect()
    }

    fn remove_broken_files(&mut self) -> Result<()> {
        for (first, error) in self.broken.take().unwrap_or_default() {
            tracing::warn!(%error, "log: removing a damaged file that is not needed");
            let path = self.path_of(first);
            fs::remove_file(&path).map_err(|e| StorageError::io("remove", &path, e))?;
        }
        Ok(())
    }

    fn file_of(&self, sequence: u64) -> Option<&Path> {
        let (_, segment) = self.segments.range(..=sequence).next_back()?;
        Some(&segment.path)
    }

    fn stored_bytes(&self) -> u64 {
        self.segments.values().map(|segment| segment.len).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::DatabaseOptions;
    use crate::golden::{assert_golden, bytes};

    #[test]
    fn zeros_are_written_ahead_of_short_records_only() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let mut store = FileStore::open(&database, dir.path(), 16 << 20).unwrap();
        let mut end = FILE_HEADER_BYTES;
        for (sequence, (bytes, zeros)) in
            (1..).zip([(LONG_RECORD_BYTES, 0), (9, PREALLOCATE_BYTES)])
        {
            let record = vec![7; bytes];
            store.write(sequence, &record).unwrap();
            end += ENVELOPE_BYTES + bytes;
            let file = fs::metadata(store.file_of(sequence).unwrap()).unwrap();
            assert_eq!((file.len(), store.stored_bytes()), (end as u64 + zeros, file.len()));
            assert_eq!(store.read(sequence).unwrap(), record);
        }
    }

    #[test]
    fn short_records_in_quick_succession_share_a_reading_of_the_free_space() {
        let (mut checks, start) = (SpaceChecks::default(), Instant::now());
        let due = [(1, 0), (40 << 10, 1), (40 << 10, 2), (1, 21), (1, 22)]
            .map(|(bytes, ms)| checks.is_due_after(bytes, start + Duration::from_millis(ms)));
        assert_eq!(due, [true, false, true, false, true]);
    }

    #[test]
    fn zeros_stop_while_records_are_long_on_average() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let mut store = FileStore::open(&database, dir.path(), 16 << 20).unwrap();
        let mut sequences = 1..;
        let mut zeros_after = |bytes: usize| {
            store.add(sequences.next().unwrap(), &vec![7; bytes]).unwrap();
            store.segments.values().map(|segment| segment.len - segment.end).sum::<u64>()
        };
        // Batches of 4 KiB values, with a short record now and then.
        let long = [100 << 10, 60 << 10, 100].repeat(20).into_iter().map(&mut zeros_after);
        assert_eq!(long.skip(30).max(), Some(0));
        assert!((0..30).any(|_| zeros_after(100) > 0));
    }

    /// Pins the on-disk format: a change here is a new format version.
    #[test]
    fn golden_bytes() {
        // Magic and format, first sequence, salt, CRC32C, zeros; an envelope: length, sequence,
        // CRC32C.
        let header = bytes("515254454c4f47 01 2c01000000000000 0807060504030201 8b017c33 00000000");
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("golden.log");
        fs::write(&path, &header).unwrap();
        let file = File::open(&path).unwrap();
        assert_eq!(read_file_header(&file, 300, &path).unwrap(), Some(0x0102_0304_0506_0708));
        let enveloped = envelope(0x0102_0304_0506_0708, 5, 300);
        assert_golden(&enveloped, "05000000 2c01000000000000 be459720");
        assert_eq!(open_envelope(&enveloped, 0x0102_0304_0506_0708), Some((300, 5)));
        assert_eq!(open_envelope(&enveloped, 0x0102_0304_0506_0709), None);

        // The salt is random, so verify it and the checksum by reading them back.
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let mut store = FileStore::open(&database, dir.path(), 1 << 20).unwrap();
        store.write(300, b"bytes").unwrap();
        let path = dir.path().join("log/00000000000000000300.log");
        let written = fs::read(&path).unwrap();
        assert_eq!(written[..16], header[..16]);
        let file = File::open(&path).unwrap();
        let salt = read_file_header(&file, 300, &path).unwrap().unwrap();
        assert_eq!(written[FILE_HEADER_BYTES..][..ENVELOPE_BYTES], envelope(salt, 5, 300));
        assert_eq!(&written[FILE_HEADER_BYTES + ENVELOPE_BYTES..][..5], b"bytes");
    }
}
