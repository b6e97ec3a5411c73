//! The write-ahead log, which holds the persistent Raft state of all groups on a node.
//!
//! [`RecordLog::append`] writes the changes of any number of groups as one record, so they share
//! one sync.
//!
//! A record carries its sequence, the checksum of the record before it, the last sequence known
//! durable when it was written, the *head* (the first sequence that is still needed) and sections:
//!
//! | kind | meaning when records are read in sequence |
//! |---|---|
//! | HARD_STATE | the group's term, vote and commit index; the newest counts |
//! | APPEND | entries from index f on; drops what the group held at ≥ f |
//! | RESET | drops every entry of the group: the log begins after (index, term) |
//! | APPEND_MOVED | entries rewritten from a record to be removed; drops nothing |
//! | RESET_MOVED | a reset rewritten; drops what the group held at or below it |
//!
//! **Compaction** frees space only at the head. [`RecordLog::maintain`] rewrites the live sections
//! of the oldest records at the tail. Once those are durable, the head advances in memory and is
//! stored in the next record, or in an empty one if the log is idle. Once that record is durable,
//! the records below the head are removed. Every removed record therefore has a durable
//! replacement, and recovery knows which records may be missing.
//!
//! **Recovery** requires every record from the head to the last durable one, optionally followed by
//! the record that was being written at the crash. A missing or invalid record is corruption if any
//! surviving record, or `MARK`, shows that it was durable. Otherwise it is a torn tail, which is
//! durably removed before the next write.
//!
//! **A clean shutdown** repeats the live sections in a *closing record*, in a file of its own, and
//! names it in `MARK`. The head stays, because purged entries help a lagging follower or replace a
//! lost checkpoint. Recovery then needs only one of the two: the older records or the closing one.

mod backlog;
mod closing;
mod file_store;
mod inspect;
mod live_bytes;
mod migrate;
mod read_retries;
mod record;
mod recovery;
mod salvage;
mod store;
mod tree_store;

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use quorate_raft::{Entry, GroupId, HardState, Index, LogId, ReplicaId};
use quorate_util::pinned::Shown;

pub use self::backlog::Backlog;
pub use self::inspect::{LogContents, LogProblem, log_backend, read_log, salvage_log};
pub use self::migrate::{Migrated, migrate_log};
pub use self::salvage::SalvagedLog;

use self::file_store::FileStore;
use self::live_bytes::{LiveBytesIndex, SectionId};
use self::read_retries::ReadRetries;
use self::record::{RecordBuilder, RecordHeader, SectionChange};
use self::recovery::{RecoveredLog, open_record, recover};
use self::store::LogStore;
use self::tree_store::TreeStore;
use crate::database::Database;
use crate::error::{Result, StorageError};
use crate::log_mark::{LogMark, Marked};

/// The formats of the log's files and records.
pub(crate) const FORMATS: [(&str, u8); 2] =
    [("log_file", file_store::FORMAT), ("log_record", record::FORMAT)];

/// Where the log is stored. Both backends use the same record format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum LogBackend {
    /// A tree of the database.
    Sled,
    /// Append-only files in the `log` directory.
    File,
}

impl LogBackend {
    /// Returns the name used by `--log-store`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Sled => "sled",
            Self::File => "file",
        }
    }

    /// Returns the other backend.
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::Sled => Self::File,
            Self::File => Self::Sled,
        }
    }

    /// Opens this backend in the data directory `dir`.
    fn open(self, tuning: LogTuning, database: &Database, dir: &Path) -> Result<Box<dyn LogStore>> {
        Ok(match self {
            Self::Sled => Box::new(TreeStore::open(database)?),
            Self::File => Box::new(FileStore::open(database, dir, tuning.file_bytes)?),
        })
    }

    /// Returns the number in `MARK`; its meaning never changes.
    fn number(self) -> u8 {
        match self {
            Self::Sled => 1,
            Self::File => 2,
        }
    }

    fn name_of(number: u8) -> &'static str {
        match number {
            1 => Self::Sled.name(),
            2 => Self::File.name(),
            _ => "of a newer version",
        }
    }
}

/// A change of one replica's persistent Raft state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Section {
    /// The group.
    pub group: GroupId,
    /// Its replica on this node.
    pub replica: ReplicaId,
    /// The change.
    pub kind: SectionKind,
}

/// The change of a [`Section`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SectionKind {
    /// Replaces term, vote and commit index.
    HardState(HardState),
    /// Appends entries with consecutive indexes and drops what the log held from the first of them
    /// on. An empty list changes nothing.
    Append(Vec<Entry>),
    /// Empties the log: the next entry follows this one, which a snapshot covers.
    Reset(LogId),
}

/// One replica's state as recovered from the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RecoveredGroup {
    /// The newest hard state; the default if none was ever written.
    pub hard_state: HardState,
    /// The last reset, unless the log has since been purged through it.
    pub reset: Option<LogId>,
    /// Consecutive entries. May include purged entries, because purges are not persisted, but never
    /// those dropped by a later append or reset.
    pub entries: Vec<Entry>,
}

/// The key of one replica's part of the log.
pub type ReplicaKey = (GroupId, ReplicaId);

/// The size limit of a record that combines live sections from several older records.
const MOVED_RECORD_BYTES: u64 = 4 << 20;

/// Compaction thresholds. Tests lower them to compact more often.
#[derive(Debug, Clone, Copy)]
pub struct LogTuning {
    /// The log size in bytes below which nothing is rewritten, and the least space that is worth an
    /// empty record to free.
    pub move_from_bytes: u64,
    /// The approximate bytes that one [`RecordLog::maintain`] rewrites, unless more were appended
    /// since the last call.
    pub move_bytes: u64,
    /// The size in bytes at which a log file is rotated.
    pub file_bytes: u64,
}

impl Default for LogTuning {
    fn default() -> Self {
        Self { move_from_bytes: 4 << 20, move_bytes: 256 << 10, file_bytes: 16 << 20 }
    }
}

/// The log of a node. One thread owns it.
pub struct RecordLog {
    database: Database,
    dir: PathBuf,
    tuning: LogTuning,
    in_database: bool,
    store: Box<dyn LogStore>,
    log_mark: LogMark,
    liveness: LiveBytesIndex,
    builder: RecordBuilder,
    /// Checksum of the last record.
    last_crc: u32,
    /// The head that the last durable record carries: records below it may be removed.
    durable_head: u64,
    /// Bytes of all records from that head on.
    durable_bytes: u64,
    /// All records below this sequence have been removed.
    removed_below: u64,
    /// Bytes of the records appended since the last maintenance.
    appended: u64,
    read_retries: ReadRetries,
}

impl fmt::Debug for RecordLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordLog")
            .field("head", &self.liveness.head())
            .field("next", &self.liveness.next())
            .field("bytes", &self.liveness.bytes())
            .field("live_bytes", &self.liveness.live_bytes())
            .finish_non_exhaustive()
    }
}

impl RecordLog {
    /// Opens the log of the data directory `dir`, and returns each replica's part of it. All of it
    /// is durable when this returns.
    ///
    /// After a restart the caller purges each replica through its checkpoint before it appends.
    ///
    /// # Errors
    /// [`StorageError::Damaged`] naming the sequence, [`StorageError::WrongBackend`], and failures
    /// of the disk.
    pub fn open(
        backend: LogBackend,
        database: &Database,
        dir: &Path,
    ) -> Result<(Self, BTreeMap<ReplicaKey, RecoveredGroup>)> {
        let (mut log, groups) = Self::open_tuned(backend, LogTuning::default(), database, dir)?;
        if log.last_sequence() == 0 {
            // An append that cannot create a file must have one to continue.
            log.store.start_file(1)?;
        }
        Ok((log, groups))
    }

    /// As [`RecordLog::open`], with explicit thresholds.
    ///
    /// # Errors
    /// As [`RecordLog::open`].
    pub fn open_tuned(
        backend: LogBackend,
        tuning: LogTuning,
        database: &Database,
        dir: &Path,
    ) -> Result<(Self, BTreeMap<ReplicaKey, RecoveredGroup>)> {
        let mut store = backend.open(tuning, database, dir)?;
        let log_mark = LogMark::open(dir, database.sync_monitor().clone())?;
        if let Some(recorded) = log_mark.as_ref().map(LogMark::backend)
            && recorded != backend.number()
        {
            return Err(StorageError::WrongBackend {
                path: dir.to_owned(),
                recorded: LogBackend::name_of(recorded),
                asked: backend.name(),
            });
        }
        let marked = log_mark.as_ref().map_or_else(Marked::default, |it| it.marked(database));
        let RecoveredLog { mut liveness, groups, last_crc, found } = recover(&mut *store, marked)?;
        let mut log_mark = match log_mark {
            Some(log_mark) => log_mark.into_durable(dir)?,
            // The mark is created before the first record is written.
            None if found => {
                let what = format!("{} holds a log but no file MARK", dir.shown());
                return Err(StorageError::damaged(what));
            }
            None => LogMark::create(dir, backend.number(), database.sync_monitor().clone())?,
        };
        log_mark.set_recovered(liveness.next() - 1).map_err(|error| database.fail(error))?;
        let (durable_head, durable_bytes) = (liveness.head(), liveness.bytes());
        liveness.advance_head();
        let log = Self {
            database: database.clone(),
            dir: dir.to_owned(),
            tuning,
            in_database: backend == LogBackend::Sled,
            store,
            log_mark,
            liveness,
            builder: RecordBuilder::default(),
            last_crc,
            durable_head,
            durable_bytes,
            removed_below: 0,
            appended: 0,
            read_retries: ReadRetries::default(),
        };
        Ok((log, groups))
    }

    /// Durably appends one record. Writes nothing if the sections are all empty.
    ///
    /// # Errors
    /// [`StorageError::Invalid`] if entries are not consecutive or leave a gap, and
    /// [`StorageError::TooLarge`] above 64 MiB; nothing is written in either case. Any other error
    /// poisons the database.
    pub fn append(&mut self, sections: &[Section]) -> Result<()> {
        self.check(sections)?;
        self.builder.clear();
        for section in sections {
            let change = SectionChange::of(&section.kind);
            if !change.is_empty() {
                self.builder.push((section.group, section.replica), &change)?;
            }
        }
        if self.builder.sections().is_empty() {
            return Ok(());
        }
        self.appended += self.write_record()?;
        let changes = sections.iter().map(|s| ((s.group, s.replica), SectionChange::of(&s.kind)));
        let changes = changes.filter(|(_, change)| !change.is_empty());
        for ((key, change), (_, bytes)) in changes.zip(self.builder.sections()) {
            self.liveness.add_section(key, &change, *bytes);
        }
        let last = self.liveness.next() - 1;
        self.log_mark.refresh(last).map_err(|error| self.database.fail(error))
    }

    /// Marks the entries up to `through` as dead. They may reappear after a restart.
    pub fn purge(&mut self, group: GroupId, replica: ReplicaId, through: Index) {
        self.liveness.purge((group, replica), through);
    }

    /// Marks all of a replica's sections as dead. They may reappear after a restart.
    pub fn forget(&mut self, group: GroupId, replica: ReplicaId) {
        self.liveness.forget((group, replica));
    }

    /// Runs one step of compaction, proportional to the bytes appended since the last call, and
    /// refreshes `MARK`. Cheap if there is nothing to do. Call it after appends, at least once a
    /// second while idle, and again immediately while [`RecordLog::is_behind`].
    ///
    /// # Errors
    /// As [`RecordLog::append`], or a record has been unreadable for a minute.
    pub fn maintain(&mut self) -> Result<()> {
        if self.removed_below < self.durable_head {
            let upto = self.durable_head;
            if self.store.remove_below(upto)? {
                self.removed_below = upto;
            }
        }
        if self.appended == 0 {
            // Do not wait for an append: on a full disk, writes are rejected until this is freed.
            if self.durable_bytes - self.liveness.bytes() > self.tuning.move_from_bytes {
                self.builder.clear();
                self.write_record()?;
            }
            // Only while idle, or a stream of large records would reallocate for each one.
            self.builder.release_buffer();
        }
        self.liveness.advance_head();
        // Rewrite only while at least half of the log is dead, which bounds write amplification.
        // Rewriting as much as was appended keeps the dead part from growing.
        let mut owed = self.tuning.move_bytes.max(std::mem::take(&mut self.appended));
        while owed > 0
            && self.liveness.bytes() > self.tuning.move_from_bytes
            && self.liveness.live_bytes() <= self.liveness.bytes() / 2
            && self.read_retries.is_due(Instant::now())
        {
            let moved = self.move_head(owed.min(MOVED_RECORD_BYTES))?;
            owed = if moved == 0 { 0 } else { owed.saturating_sub(moved) };
        }
        let last = self.liveness.next() - 1;
        self.log_mark.refresh(last).map_err(|error| self.database.fail(error))
    }

    /// Returns the bytes of all records from the head on.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.liveness.bytes()
    }

    /// Returns whether dead records remain that could be removed now.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        self.removed_below < self.durable_head
    }

    /// Returns the bytes that the log takes in its backend: all records, including dead ones that
    /// are not yet removed. In the database these are keys and values, without the overhead of the
    /// database's file ([`Database::disk_bytes`]).
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.store.stored_bytes()
    }

    /// Returns the bytes of [`RecordLog::stored_bytes`] that are in the database: all, or none with
    /// the file backend.
    #[must_use]
    pub fn database_bytes(&self) -> u64 {
        if self.in_database { self.store.stored_bytes() } else { 0 }
    }

    /// Returns the data directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns the database, which log failures also poison.
    #[must_use]
    pub fn database(&self) -> &Database {
        &self.database
    }

    /// Returns the bytes of all live sections: the least that [`RecordLog::bytes`] can become.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn live_bytes(&self) -> u64 {
        self.liveness.live_bytes()
    }

    /// Returns the bytes of one replica's live sections.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn group_bytes(&self, group: GroupId, replica: ReplicaId) -> u64 {
        self.liveness.replica_bytes((group, replica))
    }

    /// Returns the live entries of a replica, as runs of indexes: one run, unless something is
    /// wrong.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn live_runs(&self, key: ReplicaKey) -> Vec<(Index, Index)> {
        self.liveness.live_runs(key)
    }

    /// Returns the sequence of the last record; 0 if there is none.
    #[must_use]
    pub fn last_sequence(&self) -> u64 {
        self.liveness.next() - 1
    }

    /// Returns the sequence of the first record that is still needed.
    #[cfg(debug_assertions)]
    #[must_use]
    pub fn head(&self) -> u64 {
        self.liveness.head()
    }

    fn check(&self, sections: &[Section]) -> Result<()> {
        // The next index of each replica that an earlier section of this record has changed.
        let mut next: BTreeMap<ReplicaKey, Index> = BTreeMap::new();
        for Section { group, replica, kind } in sections {
            let key = (*group, *replica);
            match kind {
                SectionKind::HardState(_) => {}
                SectionKind::Reset(to) => {
                    next.insert(key, to.index.next());
                }
                SectionKind::Append(entries) => {
                    let Some(first) = entries.first() else { continue };
                    let expected =
                        next.get(&key).copied().or_else(|| self.liveness.next_index(key));
                    if expected.is_some_and(|expected| first.index > expected) {
                        let what = format!("{group} {replica}: {first} leaves a gap in the log");
                        return Err(StorageError::Invalid { what });
                    }
                    let indexes = (first.index.0..).zip(entries);
                    if let Some((_, entry)) = indexes.clone().find(|(i, e)| e.index.0 != *i) {
                        let what = format!("{group} {replica}: {} is out of order", entry.id());
                        return Err(StorageError::Invalid { what });
                    }
                    next.insert(key, Index(first.index.0 + entries.len() as u64));
                }
            }
        }
        Ok(())
    }

    /// Writes the builder's content as the next record and returns its length. The caller must add
    /// its sections to the index.
    fn write_record(&mut self) -> Result<u64> {
        self.write_record_with(self.liveness.head())
    }

    fn write_record_with(&mut self, head: u64) -> Result<u64> {
        let sequence = self.liveness.next();
        let header = RecordHeader {
            sequence,
            previous: self.last_crc,
            // Each append waits for its sync, and recovery ends with one.
            durable_upto: sequence - 1,
            head,
        };
        let (record, crc) = self.builder.finish(header)?;
        let bytes = record.len() as u64;
        self.store.write(sequence, record)?;
        self.last_crc = crc;
        self.durable_head = header.head;
        self.liveness.add_record(bytes);
        self.durable_bytes = self.liveness.bytes();
        Ok(bytes)
    }

    /// Rewrites about `at_least` bytes of the oldest live sections as one durable record, advances
    /// the head, and returns the record's length. The next record persists the new head.
    fn move_head(&mut self, at_least: u64) -> Result<u64> {
        let mut moved = Vec::new();
        let collected = self.collect_oldest(at_least, &mut moved);
        let Some(sequence) = self.read_retries.check(collected, Instant::now())? else {
            return Ok(0);
        };
        if moved.is_empty() {
            return Ok(0);
        }
        let written = self.write_record()?;
        for ((key, kind), (_, bytes)) in moved.iter().zip(self.builder.sections()) {
            self.liveness.add_section(*key, &SectionChange::of(kind).moved(), *bytes);
        }
        self.liveness.advance_head();
        assert!(self.liveness.head() >= sequence, "record {} stays live", self.liveness.head());
        Ok(written)
    }

    /// Fills the builder and `moved` with about `at_least` bytes of the oldest live sections, and
    /// returns the first record that was left out.
    fn collect_oldest(
        &mut self,
        at_least: u64,
        moved: &mut Vec<(ReplicaKey, SectionKind)>,
    ) -> Result<u64> {
        self.builder.clear();
        let end = self.liveness.next();
        let mut sequence = self.liveness.head();
        while sequence < end && self.builder.body_bytes() < at_least {
            let live = self.liveness.live_in(sequence);
            // Move a large record on its own, to stay within the decode limit.
            if !moved.is_empty() && self.builder.body_bytes() + live > MOVED_RECORD_BYTES {
                break;
            }
            if live > 0 {
                self.collect_live(sequence, moved)?;
            }
            sequence += 1;
        }
        Ok(sequence)
    }

    /// Adds the live sections of record `sequence` to the builder and to `moved`.
    fn collect_live(
        &mut self,
        sequence: u64,
        moved: &mut Vec<(ReplicaKey, SectionKind)>,
    ) -> Result<()> {
        let bytes = self.store.read(sequence)?;
        let frame = open_record(&bytes, sequence)?;
        for (number, decoded) in (0..).zip(record::decode_sections(frame, sequence)?) {
            let section = SectionId { sequence, number };
            let key = decoded.key();
            let parts: Vec<SectionKind> = match decoded.section.kind {
                SectionKind::Append(entries) => {
                    let live = self.liveness.live_entries(key, section, &entries);
                    live.into_iter().map(SectionKind::Append).collect()
                }
                kind @ SectionKind::HardState(_) if self.liveness.is_hard_state(key, section) => {
                    vec![kind]
                }
                kind @ SectionKind::Reset(_) if self.liveness.is_reset(key, section) => vec![kind],
                SectionKind::HardState(_) | SectionKind::Reset(_) => Vec::new(),
            };
            for kind in parts {
                self.builder.push(key, &SectionChange::of(&kind).moved())?;
                moved.push((key, kind));
            }
        }
        Ok(())
    }
}
