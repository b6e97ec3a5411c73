//! Replaces a damaged log with the entries that are certainly valid, for an offline recovery.
//!
//! A record that cannot be read may have replaced entries. Those before and after it are therefore
//! joined only if they have the same term, so that one leader wrote both, or if the replica is the
//! only voter, whose entries are never replaced.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use quorate_raft::{Entry, HardState, LogId};
use quorate_util::pinned::Shown;

use super::file_store::{DIRECTORY, FileStore};
use super::live_bytes::LiveBytesIndex;
use super::record::{self, DecodedSection};
use super::store::LogStore;
use super::tree_store::TreeStore;
use super::{
    LogBackend, LogTuning, RecordLog, RecoveredGroup, ReplicaKey, Section, SectionKind,
    log_backend, migrate_log, read_log, recovery,
};
use crate::database::Database;
use crate::error::{Result, StorageError};
use crate::state::{DeltaBudget, ShardStore};

const MARK: &str = "MARK";
/// The directory in which the new log is written.
const STAGING: &str = "log.new";
/// The bytes of entries after which a record of the new log ends.
const RECORD_BYTES: usize = 4 << 20;

/// What is left of a damaged log.
#[derive(Debug)]
pub struct SalvagedLog {
    /// The first damage that was found.
    pub damage: StorageError,
    /// Each replica's entries that join its checkpoint, and its newest readable hard state.
    pub groups: BTreeMap<ReplicaKey, RecoveredGroup>,
    backend: LogBackend,
    last_sequence: u64,
}

impl SalvagedLog {
    /// Reads the log in `dir`, a copy of a data directory that had one. Returns `None` if the log
    /// and `MARK` are intact.
    ///
    /// # Errors
    /// A newer format, or a failed read that is not damage.
    pub fn read(database: &Database, dir: &Path) -> Result<Option<Self>> {
        let Some((backend, damage)) = find_damage(database, dir)? else { return Ok(None) };
        let mut replicas: BTreeMap<ReplicaKey, Remains> = BTreeMap::new();
        let (mut last_sequence, mut era) = (0, 0);
        let scanned = open_store(backend, database, dir)?.scan(&mut |sequence, found| {
            let Ok(bytes) = found else { return Ok(()) };
            let decoded = recovery::open_record(bytes, sequence).and_then(|frame| {
                let is_in_place = record::decode_header(frame, sequence)?.sequence == sequence;
                is_in_place.then(|| record::decode_sections(frame, sequence)).transpose()
            });
            let Some(sections) = decoded.or_else(|error| skip_damage(error).map(|()| None))? else {
                return Ok(());
            };
            era += u64::from(sequence != last_sequence + 1);
            last_sequence = sequence;
            for section in sections {
                replicas.entry(section.key()).or_default().apply(section, era);
            }
            Ok(())
        });
        scanned.or_else(skip_damage)?;
        let budget = Arc::new(DeltaBudget::with_cache(1 << 20, 1 << 20));
        let groups = replicas.into_iter().map(|((group, replica), remains)| {
            let store = ShardStore::without_rows(database, group, budget.clone()).ok();
            let header = store.as_ref().map(ShardStore::header).filter(|it| it.replica == replica);
            let is_alone =
                header.is_some_and(|it| it.membership.voters().map(|it| it.id).eq([replica]));
            ((group, replica), remains.joining(header.map(|it| it.applied()), is_alone))
        });
        Ok(Some(Self { damage, groups: groups.collect(), backend, last_sequence }))
    }

    /// Writes a new log in `dir`, and moves the damaged one to `aside/`. Its sequences begin at
    /// `sequence` or later, which must exceed all that peers may remember of this node.
    ///
    /// The new log arrives as one file beside the old ones, which it supersedes. An interruption
    /// therefore leaves all entries readable.
    ///
    /// # Errors
    /// Disk I/O fails.
    pub fn replace(&self, database: &Database, dir: &Path, sequence: u64) -> Result<()> {
        let sequence = sequence.max(self.last_sequence + 1);
        let (staging, files) = (dir.join(STAGING), dir.join(DIRECTORY));
        let aside = dir.join("aside").join(format!("log-{sequence}"));
        if staging.exists() {
            fs::remove_dir_all(&staging).map_err(|e| StorageError::io("remove", &staging, e))?;
        }
        for path in [&staging, &files, &aside.join(DIRECTORY)] {
            fs::create_dir_all(path).map_err(|error| StorageError::io("create", path, error))?;
        }
        self.write(database, &staging, sequence)?;
        let sync = |path: &Path| database.sync_monitor().path(path);
        if self.backend == LogBackend::Sled {
            let mut copy = FileStore::open(database, &aside, LogTuning::default().file_bytes)?;
            TreeStore::open(database)?
                .scan(&mut |at, found| found.map_or(Ok(()), |bytes| copy.add(at, bytes)))
                .or_else(skip_damage)?;
            copy.sync()?;
        }
        let old = names_in(&files)?;
        move_files(&names_in(&staging.join(DIRECTORY))?, &staging.join(DIRECTORY), &files)?;
        sync(&files)?;
        // It may be missing or unreadable, and is only evidence.
        fs::copy(dir.join(MARK), aside.join(MARK)).ok();
        move_files(&[MARK.into()], &staging, dir)?;
        sync(dir)?;
        move_files(&old, &files, &aside.join(DIRECTORY))?;
        sync(&aside.join(DIRECTORY))?;
        sync(&files)?;
        fs::remove_dir_all(&staging).map_err(|e| StorageError::io("remove", &staging, e))?;
        if self.backend == LogBackend::Sled {
            migrate_log(database, dir, LogBackend::Sled)?;
        }
        Ok(())
    }

    /// Writes the entries as a log of one file.
    fn write(&self, database: &Database, dir: &Path, sequence: u64) -> Result<()> {
        let tuning = LogTuning { file_bytes: u64::MAX, ..LogTuning::default() };
        let (mut log, _) = RecordLog::open_tuned(LogBackend::File, tuning, database, dir)?;
        log.liveness = LiveBytesIndex::new(sequence);
        // Even a log without sections needs a record that names its head.
        log.builder.clear();
        log.write_record()?;
        for (&(group, replica), RecoveredGroup { hard_state, entries, .. }) in &self.groups {
            let mut append = |kind| log.append(&[Section { group, replica, kind }]);
            append(SectionKind::HardState(*hard_state))?;
            let (mut batch, mut bytes) = (Vec::new(), 0);
            for entry in entries {
                bytes += size_of::<Entry>() + entry.payload.len();
                batch.push(entry.clone());
                if bytes >= RECORD_BYTES {
                    append(SectionKind::Append(std::mem::take(&mut batch)))?;
                    bytes = 0;
                }
            }
            append(SectionKind::Append(batch))?;
        }
        // `close` would begin a second file.
        log.log_mark.set(log.liveness.next() - 1)
    }
}

fn skip_damage(error: StorageError) -> Result<()> {
    if error.is_damage() { Ok(()) } else { Err(error) }
}

/// Returns the backend of a log that is damaged, and its first damage.
fn find_damage(database: &Database, dir: &Path) -> Result<Option<(LogBackend, StorageError)>> {
    let damage = match log_backend(dir) {
        Ok(Some(backend)) => {
            let problems = read_log(backend, database, dir)?.problems;
            problems.iter().try_for_each(|problem| skip_damage(problem.error.clone()))?;
            return Ok(problems.into_iter().next().map(|problem| (backend, problem.error)));
        }
        Ok(None) => StorageError::damaged(format!("{} is missing", dir.join(MARK).shown())),
        Err(error) if error.is_damage() => error,
        Err(error) => return Err(error),
    };
    let has_files = names_in(&dir.join(DIRECTORY)).is_ok_and(|names| !names.is_empty());
    let has_tree = database.tree(super::tree_store::TREE)?.range::<&[u8]>(..).next().is_some();
    Ok(Some((if has_tree && !has_files { LogBackend::Sled } else { LogBackend::File }, damage)))
}

fn open_store(backend: LogBackend, database: &Database, dir: &Path) -> Result<Box<dyn LogStore>> {
    let file_bytes = LogTuning::default().file_bytes;
    Ok(match backend {
        LogBackend::Sled => Box::new(TreeStore::open(database)?),
        LogBackend::File => {
            Box::new(FileStore::open_with(database, dir, file_bytes, &mut skip_damage)?)
        }
    })
}

fn names_in(dir: &Path) -> Result<Vec<std::ffi::OsString>> {
    fs::read_dir(dir)
        .and_then(|entries| entries.map(|entry| entry.map(|it| it.file_name())).collect())
        .map_err(|error| StorageError::io("list", dir, error))
}

fn move_files(names: &[std::ffi::OsString], from: &Path, to: &Path) -> Result<()> {
    names.iter().try_for_each(|name| {
        let path = from.join(name);
        fs::rename(&path, to.join(name)).map_err(|error| StorageError::io("move", &path, error))
    })
}

/// What the readable records hold of one replica.
#[derive(Default)]
struct Remains {
    hard_state: HardState,
    /// Each entry with its *era*: the number of interruptions before its record.
    entries: BTreeMap<u64, (Entry, u64)>,
}

impl Remains {
    fn apply(&mut self, DecodedSection { section, moved, .. }: DecodedSection, era: u64) {
        match section.kind {
            SectionKind::HardState(state) => self.hard_state = state,
            SectionKind::Reset(to) => self.entries.retain(|index, _| moved && *index > to.index.0),
            SectionKind::Append(entries) => {
                if let (false, Some(first)) = (moved, entries.first()) {
                    self.entries.split_off(&first.index.0);
                }
                self.entries.extend(entries.into_iter().map(|it| (it.index.0, (it, era))));
            }
        }
    }

    /// Keeps the run of entries that joins the checkpoint at `applied`, or without one the last.
    fn joining(self, applied: Option<LogId>, is_alone: bool) -> RecoveredGroup {
        let all = Vec::from_iter(self.entries.into_values());
        let mut runs = all.chunk_by(|(a, era_a), (b, era_b)| {
            a.index.next() == b.index && (era_a == era_b || a.term == b.term || is_alone)
        });
        let run = runs.rfind(|run| {
            applied.is_none_or(|at| match run.iter().find(|(it, _)| it.index >= at.index) {
                Some((entry, _)) if entry.index == at.index => entry.term == at.term,
                Some((entry, _)) => entry.index == at.index.next() && entry.term >= at.term,
                None => false,
            })
        });
        let entries = run.unwrap_or_default().iter().map(|(entry, _)| entry.clone()).collect();
        RecoveredGroup { hard_state: self.hard_state, reset: None, entries }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use quorate_raft::{EntryKind, Index, Term};

    use super::*;

    /// Takes the index, term and era of each entry, and returns the indexes that are kept.
    fn kept(entries: &[(u64, u64, u64)], applied: Option<(u64, u64)>, is_alone: bool) -> Vec<u64> {
        let entries = entries.iter().map(|&(index, term, era)| {
            let (kind, payload) = (EntryKind::Noop, Bytes::new());
            let entry = Entry { index: Index(index), term: Term(term), kind, stamp: 0, payload };
            (index, (entry, era))
        });
        let remains = Remains { entries: entries.collect(), ..Remains::default() };
        let applied = applied.map(|(index, term)| LogId::new(Term(term), Index(index)));
        remains.joining(applied, is_alone).entries.iter().map(|it| it.index.0).collect()
    }

    #[test]
    fn entries_are_joined_across_damage_only_if_none_can_have_been_replaced() {
        let log = [(1, 1, 0), (2, 1, 0), (3, 1, 1), (4, 2, 2), (6, 2, 3), (7, 3, 3)];
        assert_eq!(kept(&log, Some((1, 1)), false), [1, 2, 3]);
        assert_eq!(kept(&log, Some((1, 1)), true), [1, 2, 3, 4]);
        assert_eq!(kept(&log, Some((3, 1)), false), [4], "the checkpoint vouches for entry 3");
        assert_eq!(kept(&log, Some((5, 2)), false), [6, 7], "the lost entry is not needed");
        assert_eq!(kept(&log, None, false), [6, 7]);
        assert!(kept(&log, Some((2, 2)), false).is_empty(), "the checkpoint has another entry");
        assert!(kept(&log, Some((9, 3)), false).is_empty());
    }
}
