//! Best-effort reading of a possibly corrupt log, for inspection tools.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use quorate_util::pinned::Shown;

use super::file_store::FileStore;
use super::recovery::{self, Readable};
use super::store::LogStore;
use super::tree_store::TreeStore;
use super::{LogBackend, LogTuning, RecoveredGroup, ReplicaKey, Section, record};
use crate::database::Database;
use crate::error::{Result, StorageError};
use crate::log_mark::LogMark;

/// A problem found in a log.
#[derive(Debug, Clone)]
pub struct LogProblem {
    /// The file, if it is known; `None` also for the tree of the database.
    pub file: Option<PathBuf>,
    /// The first record concerned, if it is known.
    pub record: Option<u64>,
    /// The error.
    pub error: StorageError,
}

/// The readable content of a log, obtained without [recovering](super::RecordLog::open) it.
#[derive(Debug)]
pub struct LogContents {
    /// The first record that was read.
    pub first: u64,
    /// The last record that was read; below `first` if there is none. Records after damage are not
    /// read.
    pub last: u64,
    /// Bytes of all records in the backend, dead ones included.
    pub bytes: u64,
    /// Whether the log ends in a torn record, which is normal after a crash.
    pub has_tail: bool,
    /// Each replica's state according to the records that were read.
    pub groups: BTreeMap<ReplicaKey, RecoveredGroup>,
    /// The problems found; empty for a healthy log.
    pub problems: Vec<LogProblem>,
}

/// Returns the backend of the log of a data directory, or `None` if it has no log yet.
///
/// # Errors
/// `MARK`, which names the backend, cannot be read or names one that this version does not know.
pub fn log_backend(dir: &Path) -> Result<Option<LogBackend>> {
    let Some(log_mark) = open_mark(dir)? else { return Ok(None) };
    let known = [LogBackend::Sled, LogBackend::File];
    let named = known.into_iter().find(|backend| backend.number() == log_mark.backend());
    named.map(Some).ok_or_else(|| {
        let (path, number) = (dir.join("MARK"), log_mark.backend());
        let what = format!("{} names the unknown backend {number} of the log", path.shown());
        StorageError::damaged(what)
    })
}

/// Reads the log in `dir`, a copy of a data directory, without appending to it. If `MARK` is
/// missing, the loss of the last records cannot be detected.
///
/// # Errors
/// The backend as a whole cannot be opened.
pub fn read_log(backend: LogBackend, database: &Database, dir: &Path) -> Result<LogContents> {
    let mut store: Box<dyn LogStore> = match backend {
        LogBackend::Sled => Box::new(TreeStore::open(database)?),
        LogBackend::File => {
            Box::new(FileStore::open_to_read(database, dir, LogTuning::default().file_bytes)?)
        }
    };
    // `log_backend` reports an unreadable `MARK`.
    let marked = open_mark(dir).ok().flatten().map(|log_mark| log_mark.marked(database));
    let Readable { first, last, has_tail, groups, problems: found } =
        recovery::read(&mut *store, marked.unwrap_or_default());
    let problems = Vec::from_iter(found.into_iter().map(|(record, error)| {
        let file = record.and_then(|record| store.file_of(record)).map(Path::to_owned);
        LogProblem { file, record, error }
    }));
    let bytes = store.stored_bytes();
    Ok(LogContents { first, last, bytes, has_tail, groups, problems })
}

/// Visits the sections of every intact record of a file log, also those after damage. This is
/// meaningful only for a log whose entries are never replaced.
///
/// # Errors
/// A file has a newer format or cannot be read.
pub fn salvage_log(database: &Database, dir: &Path, mut visit: impl FnMut(Section)) -> Result<()> {
    let mut skip_damage = |error: StorageError| if error.is_damage() { Ok(()) } else { Err(error) };
    let file_bytes = LogTuning::default().file_bytes;
    let mut store = FileStore::open_with(database, dir, file_bytes, &mut skip_damage)?;
    store.scan(&mut |sequence, found| {
        let Ok(bytes) = found else { return Ok(()) };
        record::decode_sections(recovery::open_record(bytes, sequence)?, sequence)
            .map(|sections| sections.into_iter().for_each(|decoded| visit(decoded.section)))
            .or_else(skip_damage)
    })
}

fn open_mark(dir: &Path) -> Result<Option<LogMark>> {
    LogMark::open(dir, std::sync::Arc::default())
}
