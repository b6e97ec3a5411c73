//! Repairs the parts of a directory that all its replicas share: sled's file, the log and the node
//! records.
//!
//! The repairs are decided on a copy, which is then inspected. `apply` repeats them on the
//! original, which thus has exactly the content that the plan has seen.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;

use prost::Message;
use quorate_multiraft::clock::Clock;
use quorate_multiraft::panic_guard::{guarded, guarded_open};
use quorate_proto::v1::ClusterMap;
use quorate_raft::{Entry, GroupId};
use quorate_state_machine::{MemoryRows, StateMachine};
use quorate_storage::{
    Database, DatabaseOptions, DeltaBudget, NodeRecords, Result, RowKind, SalvagedLog, ShardReader,
    StorageError, journal, log_backend, read_log,
};

use crate::MAP_RECORD;
use crate::offline::inspect::copy_readable;

const SLED_FILE: &str = "sled/db";
/// The node record that lists the journals.
const JOURNALS_RECORD: &str = "journals";
/// The cache for reading the meta group.
const CACHE_BYTES: u64 = 1 << 20;

/// The repairs of one directory. The default changes nothing.
#[derive(Default)]
pub(super) struct Mend {
    /// What is repaired.
    pub problems: Vec<String>,
    /// Whether the database may have lost writes.
    pub has_loss: bool,
    rebuilds: bool,
    /// The files of the journals that have bad sectors.
    unreadable: Vec<String>,
    log: Option<SalvagedLog>,
    mends_records: bool,
    /// Replaces the stored map.
    map: Option<ClusterMap>,
}

impl Mend {
    /// Decides the repairs of the copy in `dir`, and makes them. `map` is used if it has none.
    /// `unreadable` are the files whose originals have bad sectors.
    pub fn plan(dir: &Path, map: Option<&ClusterMap>, mut unreadable: Vec<String>) -> Result<Self> {
        let rebuilds = unreadable.iter().any(|file| file == SLED_FILE);
        // The other files are replaced without being read again.
        unreadable.retain(|file| file.starts_with(journal::DIRECTORY));
        let mut mend = Self { rebuilds, unreadable, ..Self::default() };
        let file = dir.join(SLED_FILE);
        if !file.exists() {
            mend.problems.push(format!("{} is missing", file.display()));
            mend.rebuilds = true;
        }
        let database = match mend.open(dir).and_then(|it| read_all(&it).map(|()| it)) {
            Err(error) if error.is_damage() || matches!(error, StorageError::Database { .. }) => {
                mend.problems.push(error.to_string());
                mend.rebuilds = true;
                mend.open(dir)?
            }
            database => database?,
        };
        mend.has_loss = database.loss().is_some();
        mend.log = SalvagedLog::read(&database, dir)?;
        mend.problems.extend(mend.log.as_ref().map(|log| log.damage.to_string()));
        mend.replace_log(&database, dir)?;
        for name in mend_records(&database, dir)? {
            mend.problems.push(format!("the node record {name} is damaged"));
            mend.mends_records = true;
        }
        let stored = NodeRecords::open(&database)?.get(MAP_RECORD)?;
        let stored = stored.and_then(|bytes| ClusterMap::decode(bytes.as_slice()).ok());
        if stored.is_none() || mend.has_loss || mend.mends_records {
            let of_meta = guarded(|| map_of_meta_group(&database, dir)).ok().flatten();
            let newer = of_meta.filter(|it| stored.as_ref().is_none_or(|old| old.epoch < it.epoch));
            mend.map = newer.or_else(|| map.filter(|_| stored.is_none()).cloned());
            mend.store_map(&database)?;
        }
        Ok(mend)
    }

    /// Opens the database of the original or of another copy, and makes the repairs.
    pub fn apply(&self, dir: &Path) -> Result<Database> {
        let database = self.open(dir)?;
        self.unreadable.iter().try_for_each(|file| zero_bad_sectors(&database, dir, file))?;
        self.replace_log(&database, dir)?;
        if self.mends_records {
            mend_records(&database, dir)?;
        }
        self.store_map(&database)?;
        Ok(database)
    }

    /// Returns whether the log was damaged, so that its last entries may be lost.
    pub fn replaces_log(&self) -> bool {
        self.log.is_some()
    }

    /// Estimates the disk space that [`Mend::apply`] needs in `dir`.
    pub fn bytes(&self, dir: &Path) -> u64 {
        let entries =
            self.log.iter().flat_map(|log| log.groups.values()).flat_map(|it| &it.entries);
        let file = fs::metadata(dir.join(SLED_FILE)).ok().filter(|_| self.rebuilds);
        2 * entries.map(Entry::bytes).sum::<u64>() + file.map_or(0, |file| file.len())
    }

    fn open(&self, dir: &Path) -> Result<Database> {
        let (path, rebuild) = (dir.join("sled"), self.rebuilds);
        // The recovery raises the version to that of the map which it has chosen.
        let options = DatabaseOptions { rebuild, cluster_version: 0, ..Default::default() };
        guarded_open(|| Database::open(&path, options))
            .map_err(|panic| StorageError::OpenPanicked { path, message: panic.message })?
    }

    fn replace_log(&self, database: &Database, dir: &Path) -> Result<()> {
        let Some(log) = &self.log else { return Ok(()) };
        // The new log shows no sign of the loss, which a repeated recovery must still know.
        database.record_loss()?;
        // No node has written a record in every microsecond since 1970.
        log.replace(database, dir, Clock.unix_millis() * 1_000)
    }

    fn store_map(&self, database: &Database) -> Result<()> {
        let Some(map) = &self.map else { return Ok(()) };
        NodeRecords::open(database)?.put(MAP_RECORD, &map.encode_to_vec())
    }
}

/// Replaces a file with a copy that has zeros in place of its bad sectors, as the plan has seen it.
fn zero_bad_sectors(database: &Database, dir: &Path, file: &str) -> Result<()> {
    let (path, new, syncs) = (dir.join(file), dir.join("readable.new"), database.sync_monitor());
    let copy = || {
        let from = File::open(&path)?;
        copy_readable(&from, &File::create(&new)?, from.metadata()?.len())
    };
    match copy() {
        // It could not be opened, so a copy of the directory lacks it.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        copied => copied.map_err(|error| StorageError::io("copy", &path, error))?,
    }
    syncs.path(&new)?;
    fs::rename(&new, &path).map_err(|error| StorageError::io("replace", &path, error))?;
    syncs.path(path.parent().unwrap_or(dir))
}

/// Fails if a page of sled is unreadable.
fn read_all(database: &Database) -> Result<()> {
    database.tree_names().iter().try_for_each(|name| {
        database.tree(name)?.range::<&[u8]>(..).try_for_each(|pair| pair.map(drop))
    })
}

/// Makes the node records readable, and returns the names of the damaged ones.
fn mend_records(database: &Database, dir: &Path) -> Result<Vec<String>> {
    let damaged = NodeRecords::mend(database)?;
    let journals = dir.join(journal::DIRECTORY);
    if damaged.contains(&(JOURNALS_RECORD.to_owned(), true)) && journals.exists() {
        // Without their list, the journals would be deleted.
        let aside = dir.join("aside");
        fs::create_dir_all(&aside)
            .and_then(|()| {
                fs::rename(&journals, aside.join(format!("journal-{}", Clock.unix_millis())))
            })
            .map_err(|error| StorageError::io("move", &journals, error))?;
    }
    Ok(damaged.into_iter().map(|(name, _)| name).collect())
}

/// Returns the map at the end of the meta group's log, if the directory has a readable replica.
fn map_of_meta_group(database: &Database, dir: &Path) -> Option<ClusterMap> {
    let (group, budget) = (GroupId::META, DeltaBudget::with_cache(CACHE_BYTES, CACHE_BYTES));
    let checkpoint =
        ShardReader::of_header(database, group, Arc::new(budget)).ok().and_then(|it| {
            let pin = it.pin_internal();
            let rows = RowKind::ALL.iter().flat_map(|kind| pin.rows(*kind));
            Some((rows.collect::<Result<MemoryRows>>().ok()?, it.header()))
        });
    let (mut rows, header) = checkpoint.map_or_else(Default::default, |it| (it.0, Some(it.1)));
    let logs = read_log(log_backend(dir).ok()??, database, dir).ok()?.groups;
    let (_, log) = logs
        .iter()
        .rfind(|((id, replica), _)| {
            *id == group && header.as_ref().is_none_or(|header| header.replica == *replica)
        })
        .unzip();
    let mut machine = StateMachine::load_meta(rows.of_kind(RowKind::Meta)).ok()?;
    let mut next = header.map_or(0, |header| header.applied().index.0) + 1;
    for entry in log.iter().flat_map(|log| &log.entries) {
        if entry.index.0 == next {
            machine.apply_entry(entry, &mut rows).ok()?;
            next += 1;
        }
    }
    machine.map().map(|map| ClusterMap::clone(map))
}
