//! Reads the journals back, and replaces a damaged log with what is readable of it.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use bytes::Bytes;
use quorate_util::pinned::Shown;
use tracing::error;

use crate::journal::catalog::{self, Catalog, CatalogEntry};
use crate::journal::log::{JournalLog, Records, exists, salvage};
use crate::{
    Database, LogBackend, NodeRecords, ReplicaKey, Result, StorageError, log_backend, read_log,
};

/// The journals' subdirectory in the data directory.
pub const DIRECTORY: &str = "journal";
/// The subdirectory in which the replacement of a damaged log is written.
pub const REPLACEMENT: &str = "journal.new";

/// One journal as read from disk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveredJournal {
    /// The records in append order. Those collected shortly before a crash may be among them.
    pub records: Vec<Bytes>,
    /// Whether later records may be lost. It stays set until the journal is deleted.
    pub is_damaged: bool,
}

/// The journals of a node, by shard and replica.
pub type RecoveredJournals = BTreeMap<ReplicaKey, RecoveredJournal>;

/// Reads the journals in a copy of a data directory. Also returns the damage in their files.
///
/// # Errors
/// The list of journals is damaged, a format is newer, or disk I/O fails.
pub fn read_journals(
    database: &Database,
    data_dir: &Path,
) -> Result<(RecoveredJournals, Option<StorageError>)> {
    let mut catalog = catalog::load(&NodeRecords::open(database)?)?;
    if catalog.is_empty() {
        return Ok(Default::default());
    }
    finish_replacement(database, data_dir)?;
    let dir = data_dir.join(DIRECTORY);
    let read = check_mark(&dir).and_then(|()| read_log(LogBackend::File, database, &dir));
    let damage = read.map_or_else(Some, |log| log.problems.into_iter().next().map(|it| it.error));
    match damage {
        Some(error) if !error.is_damage() => return Err(error),
        Some(_) => mark_damaged(&mut catalog),
        None => {}
    }
    Ok((by_replica(&catalog, salvage(database, &dir)?), damage))
}

/// Atomically creates or replaces some journals of a stopped node.
///
/// # Errors
/// As [`read_journals`].
pub fn replace_journals(
    database: &Database,
    data_dir: &Path,
    journals: RecoveredJournals,
) -> Result<()> {
    if journals.is_empty() {
        return Ok(());
    }
    let node_records = NodeRecords::open(database)?;
    let mut catalog = catalog::load(&node_records)?;
    let mut log = match recover(database, &node_records, data_dir, &mut catalog)? {
        (Some(log), _) => log,
        (None, _) => JournalLog::open(database, &data_dir.join(DIRECTORY), &catalog)?.0,
    };
    for (key, RecoveredJournal { records, is_damaged }) in journals {
        let id = log.new_id();
        log.append(id, records)?;
        catalog.insert(key, CatalogEntry { id, is_damaged });
    }
    log.close()?;
    catalog::store(&node_records, &catalog)
}

/// Opens the log, unless there are no journals. Damage marks all journals in `catalog`, because a
/// lost write may have held the end of any of them.
pub(crate) fn recover(
    database: &Database,
    node_records: &NodeRecords,
    data_dir: &Path,
    catalog: &mut Catalog,
) -> Result<(Option<JournalLog>, RecoveredJournals)> {
    let dir = data_dir.join(DIRECTORY);
    finish_replacement(database, data_dir)?;
    if catalog.is_empty() {
        remove(&dir)?;
        return Ok(Default::default());
    }
    let (log, records) =
        match check_mark(&dir).and_then(|()| JournalLog::open(database, &dir, catalog)) {
            Err(error) if error.is_damage() => {
                error!(%error, "journal: damaged; its replicas are rebuilt");
                // This comes first, because the replacement shows no sign of the loss.
                mark_damaged(catalog);
                catalog::store(node_records, catalog)?;
                replace(database, data_dir, catalog)?;
                JournalLog::open(database, &dir, catalog)?
            }
            opened => opened?,
        };
    Ok((Some(log), by_replica(catalog, records)))
}

/// The mark is created before the first journal, so it cannot be missing.
fn check_mark(dir: &Path) -> Result<()> {
    let missing = || StorageError::damaged(format!("{} is missing", dir.join("MARK").shown()));
    log_backend(dir)?.map(drop).ok_or_else(missing)
}

fn mark_damaged(catalog: &mut Catalog) {
    catalog.values_mut().for_each(|entry| entry.is_damaged = true);
}

fn by_replica(catalog: &Catalog, mut records: Records) -> RecoveredJournals {
    let journals = catalog.iter().map(|(key, entry)| {
        let records = records.remove(&entry.id).unwrap_or_default();
        (*key, RecoveredJournal { records, is_damaged: entry.is_damaged })
    });
    journals.collect()
}

/// Writes the readable records to a new log, and moves the damaged one to `aside/journal`.
fn replace(database: &Database, data_dir: &Path, catalog: &Catalog) -> Result<()> {
    let (dir, new) = (data_dir.join(DIRECTORY), data_dir.join(REPLACEMENT));
    let mut readable = salvage(database, &dir)?;
    remove(&new)?;
    let (mut log, _) = JournalLog::open(database, &new, catalog)?;
    for entry in catalog.values() {
        log.append(entry.id, readable.remove(&entry.id).unwrap_or_default())?;
    }
    log.close()?;
    if exists(&dir)? {
        let aside = data_dir.join("aside");
        fs::create_dir_all(&aside).map_err(|error| StorageError::io("create", &aside, error))?;
        remove(&aside.join(DIRECTORY))?;
        rename(&dir, &aside.join(DIRECTORY))?;
    }
    finish_replacement(database, data_dir)
}

/// Puts the replacement in place. It has all readable records once the damaged log is gone.
fn finish_replacement(database: &Database, data_dir: &Path) -> Result<()> {
    let (dir, new) = (data_dir.join(DIRECTORY), data_dir.join(REPLACEMENT));
    if exists(&dir)? || !exists(&new)? {
        return Ok(());
    }
    rename(&new, &dir)?;
    database.sync_monitor().path(data_dir)
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    fs::rename(from, to).map_err(|error| StorageError::io("move", from, error))
}

fn remove(dir: &Path) -> Result<()> {
    if !exists(dir)? {
        return Ok(());
    }
    fs::remove_dir_all(dir).map_err(|error| StorageError::io("remove", dir, error))
}
