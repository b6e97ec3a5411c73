//! Stores journals in a [`RecordLog`]. Each is a group whose entries are its records, and whose
//! commit index is the last collected record.

use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use bytes::Bytes;
use quorate_raft::{Entry, EntryKind, GroupId, HardState, Index, ReplicaId, Term};

use crate::journal::catalog::Catalog;
use crate::{
    Database, LogBackend, RecordLog, Result, Section, SectionKind, StorageError, salvage_log,
};

/// The group id alone identifies a journal.
const REPLICA: ReplicaId = ReplicaId(0);
/// The soft size limit of one write, which keeps a backlog from looking like a hung disk.
const WRITE_BYTES: u64 = 4 << 20;

/// The uncollected records by journal id.
pub(crate) type Records = BTreeMap<u64, Vec<Bytes>>;

#[derive(Default)]
struct Cursor {
    collected: u64,
    last: u64,
}

pub(crate) struct JournalLog {
    log: RecordLog,
    cursors: BTreeMap<u64, Cursor>,
    last_id: u64,
    /// The appends and collections for the next write.
    appended: BTreeMap<u64, Vec<Entry>>,
    appended_bytes: u64,
    collected: BTreeMap<u64, Index>,
}

impl JournalLog {
    /// Opens or creates the log in `dir`, and returns the records of the journals in `catalog`.
    pub fn open(database: &Database, dir: &Path, catalog: &Catalog) -> Result<(Self, Records)> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(|error| StorageError::io("create", dir, error))?;
        database.sync_monitor().path(&dir.join(".."))?;
        let (mut log, mut groups) = RecordLog::open(LogBackend::File, database, dir)?;
        let ids = catalog.values().map(|entry| entry.id);
        let last_id = ids.clone().chain(groups.keys().map(|(id, _)| id.0)).max().unwrap_or(0);
        let (mut cursors, mut records) = (BTreeMap::new(), Records::new());
        for id in ids {
            let group = groups.remove(&(GroupId(id), REPLICA)).unwrap_or_default();
            let collected = group.hard_state.commit;
            log.purge(GroupId(id), REPLICA, collected);
            let live = prefix_after(collected, group.entries);
            let last = collected.0 + live.len() as u64;
            cursors.insert(id, Cursor { collected: collected.0, last });
            records.insert(id, live);
        }
        groups.into_keys().for_each(|(deleted, replica)| log.forget(deleted, replica));
        let (appended, appended_bytes, collected) = Default::default();
        Ok((Self { log, cursors, last_id, appended, appended_bytes, collected }, records))
    }

    /// Returns an id that has no records in the log.
    pub fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Adds records, which are durable after [`Self::flush`].
    pub fn append(&mut self, id: u64, records: impl IntoIterator<Item = Bytes>) -> Result<()> {
        for payload in records {
            let cursor = self.cursors.entry(id).or_default();
            cursor.last += 1;
            let index = Index(cursor.last);
            let entry = Entry { term: Term(0), index, kind: EntryKind::Command, stamp: 0, payload };
            self.appended_bytes += entry.bytes();
            self.appended.entry(id).or_default().push(entry);
            if self.appended_bytes >= WRITE_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    pub fn collect(&mut self, id: u64, count: u64) {
        let cursor = self.cursors.entry(id).or_default();
        cursor.collected = cursor.collected.saturating_add(count).min(cursor.last);
        self.collected.insert(id, Index(cursor.collected));
    }

    /// Frees the records of a journal that is durably removed from the catalog.
    pub fn forget(&mut self, id: u64) {
        self.cursors.remove(&id);
        self.appended.remove(&id);
        self.collected.remove(&id);
        self.log.forget(GroupId(id), REPLICA);
    }

    pub fn has_appends(&self) -> bool {
        !self.appended.is_empty()
    }

    /// Makes all appends and collections durable with one sync.
    pub fn flush(&mut self) -> Result<()> {
        let appends = std::mem::take(&mut self.appended).into_iter();
        let appends = appends.map(|(id, entries)| (id, SectionKind::Append(entries)));
        let collections = self.collected.iter().map(|(&id, &commit)| {
            (id, SectionKind::HardState(HardState { commit, ..HardState::default() }))
        });
        let section = |(id, kind)| Section { group: GroupId(id), replica: REPLICA, kind };
        let sections: Vec<_> = appends.chain(collections).map(section).collect();
        self.watched(|log| log.append(&sections))?;
        self.appended_bytes = 0;
        // Purging any earlier could remove records that recovery still expects.
        for (id, through) in std::mem::take(&mut self.collected) {
            self.log.purge(GroupId(id), REPLICA, through);
        }
        Ok(())
    }

    /// Runs a step of compaction and refreshes the mark. Returns whether it wrote a record.
    pub fn maintain(&mut self) -> Result<bool> {
        let before = self.log.last_sequence();
        self.watched(RecordLog::maintain)?;
        Ok(self.log.last_sequence() > before)
    }

    pub fn close(mut self) -> Result<()> {
        self.flush()?;
        self.log.close()
    }

    /// Runs a log operation under the watchdog, since any write may block.
    fn watched<T>(&mut self, step: impl FnOnce(&mut RecordLog) -> T) -> T {
        let syncs = self.log.database().sync_monitor().clone();
        syncs.watched("write", Path::new("the journal"), || step(&mut self.log))
    }
}

/// Reads each journal of a possibly damaged log up to its first missing record. It reads past the
/// damage, because compaction may have moved the front of a journal there.
pub(crate) fn salvage(database: &Database, dir: &Path) -> Result<Records> {
    let mut journals: BTreeMap<u64, (Index, BTreeMap<Index, Entry>)> = BTreeMap::new();
    if exists(dir)? {
        salvage_log(database, dir, |section| {
            let (collected, entries) = journals.entry(section.group.0).or_default();
            match section.kind {
                SectionKind::Append(new) => {
                    entries.extend(new.into_iter().map(|entry| (entry.index, entry)));
                }
                SectionKind::HardState(state) => {
                    *collected = state.commit;
                    *entries = entries.split_off(&collected.next());
                }
                SectionKind::Reset(_) => {}
            }
        })?;
    }
    let prefixes = journals
        .into_iter()
        .map(|(id, (collected, entries))| (id, prefix_after(collected, entries.into_values())));
    Ok(prefixes.collect())
}

/// Unlike [`Path::exists`], does not take a failing disk for an absent directory.
pub(crate) fn exists(dir: &Path) -> Result<bool> {
    dir.try_exists().map_err(|error| StorageError::io("inspect", dir, error))
}

/// Returns the payloads of the consecutive entries that follow `collected`.
fn prefix_after(collected: Index, entries: impl IntoIterator<Item = Entry>) -> Vec<Bytes> {
    let live = entries.into_iter().skip_while(|entry| entry.index <= collected);
    live.zip(collected.next().0..)
        .map_while(|(entry, expected)| (entry.index.0 == expected).then_some(entry.payload))
        .collect()
}
