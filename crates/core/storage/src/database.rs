//! A crash-safe wrapper around sled, and the only module that uses sled directly.
//!
//! sled 0.34.7 alone does not survive power loss: `flush` only calls `sync_file_range`, pages
//! larger than a quarter of a segment go to blob files that are never synced, and segments are
//! reused on the assumption that flushed data is durable. This module therefore:
//!
//! - uses 8 MiB segments and limits keys and values, so that no page becomes a blob;
//! - defines a *sync* as `flush` followed by `fdatasync` on a separate handle. A write is durable
//!   only once a sync that started after it has completed;
//! - allows at most [`UNSYNCED_BYTES_MAX`] of unsynced writes across all threads;
//! - offers only plain reads, inserts and removes, because after the first batch or transaction
//!   sled takes a process-wide lock for every operation;
//! - *poisons* the database at the first write error. The effect of a failed write or fsync is
//!   unknown, so nothing is retried until the files are reopened;
//! - reports a bad page checksum, or a panic during a read, as corruption of that tree only, and
//!   leaves the consequence to the caller;
//! - rebuilds a corrupt file from its readable pages before sled can drop the intact writes after
//!   the damage, and reports what may be missing as a [`DataLoss`].

mod call;
mod capacity;
mod discard;
mod files;
mod leaves;
mod loss;
mod open;
mod page_cache;
mod salvage;
mod segments;
mod space;
mod sync;
mod sync_monitor;
mod tree;
mod tree_list;
mod unsynced;

use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use quorate_util::pinned::Shown;

use crate::crash;
use crate::error::{Result, StorageError};
use crate::space::{Disk, Space, SpaceProbe};

pub use self::call::panic_is_caught;
pub(crate) use self::files::FileWriter;
pub use self::files::{VALUE_READS_MAX, VALUES_DIRECTORY};
pub(crate) use self::leaves::{LEAF_BYTES_MAX, LEAF_PREFIX, LeafWriter};
pub use self::loss::DataLoss;
pub use self::open::SEGMENT_BYTES;
pub(crate) use self::page_cache::{WHOLE_FILE, write_again};
pub use self::sync::UNSYNCED_BYTES_MAX;
pub use self::sync_monitor::{SyncHook, SyncMonitor};
pub use self::tree::{SLED_KEY_BYTES_MAX, SLED_VALUE_BYTES_MAX, Tree, TreeRange, Value};

use self::call::{caught, failure, is_disk_error, retrying};
use self::capacity::StoredCapacity;
use self::files::Files;
use self::loss::SyncMark;
use self::open::{find_blob, prepare_dir};
use self::sync::GroupCommit;
use self::tree_list::{SPACER_TREE, TreeList};

/// The cluster version from which shards store their rows in tables.
pub const TABLES_LEVEL: u32 = 5;
/// The cluster version from which shards may store large tables of values in files.
pub const VALUE_FILES_LEVEL: u32 = 7;

/// Where large tables of values are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueBackend {
    /// In sled, like all other tables.
    Sled,
    /// In files, from the cluster version [`VALUE_FILES_LEVEL`].
    File,
}

/// Called once with the error that poisoned the database. A node exits in this hook.
pub type FatalHook = Arc<dyn Fn(&StorageError) + Send + Sync>;

/// Options for opening a [`Database`].
#[derive(Clone)]
pub struct DatabaseOptions {
    /// Memory for the page cache, in bytes.
    pub cache_bytes: u64,
    /// The size at which the shards' rows are divided into partitions of tables. Only tests change
    /// it, because the other sizes of tables derive from it.
    pub partition_bytes: u64,
    /// Where large tables of values belong. Checkpoints move those that are elsewhere.
    pub values: ValueBackend,
    /// Shards are written only in layouts that all nodes of this cluster version can read. By
    /// default, they get the newest. See also [`Database::raise_cluster_version`].
    pub cluster_version: u32,
    /// Called at the first fatal failure, on the thread of the failed call. Does nothing by
    /// default: the failure is returned, and every later write returns [`StorageError::Poisoned`].
    pub on_fatal: FatalHook,
    /// Reads the free space of the file system; replaced in tests.
    pub space: SpaceProbe,
    /// Called before each file sync, so that tests can inject faults.
    pub before_sync: SyncHook,
    /// Rebuilds sled's file from its readable pages even if opening it finds no damage. That
    /// reaches the rows below an unreadable index page. If the file is missing or no row can be
    /// found, the database starts empty, with [`DataLoss::Tail`].
    pub rebuild: bool,
}

impl Default for DatabaseOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 64 << 20,
            partition_bytes: 8 << 20,
            values: ValueBackend::File,
            cluster_version: u32::MAX,
            on_fatal: Arc::new(|_| {}),
            space: Arc::new(Space::of),
            before_sync: Arc::new(|_| Ok(())),
            rebuild: false,
        }
    }
}

impl fmt::Debug for DatabaseOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatabaseOptions").field("cache_bytes", &self.cache_bytes).finish()
    }
}

/// A shared handle to an open database.
#[derive(Clone)]
pub struct Database(Arc<Inner>);

struct Inner {
    db: sled::Db,
    dir: PathBuf,
    /// A separate handle to sled's `db` file. It stays open so that no writeback error, which the
    /// kernel reports once per handle, is missed.
    file: File,
    file_path: PathBuf,
    files: Files,
    on_fatal: FatalHook,
    space: SpaceProbe,
    disk: Arc<Disk>,
    capacity: StoredCapacity,
    poisoned: OnceLock<Arc<str>>,
    syncs: Arc<SyncMonitor>,
    group_commit: GroupCommit,
    sync_mark: SyncMark,
    tree_list: TreeList,
    /// Total writes since opening. Each may leave a page fragment in some segment.
    writes: AtomicU64,
    /// Total pages moved by [`Database::compact`].
    collected: AtomicU64,
    /// See [`Database::skipped_rows`].
    skipped_rows: AtomicU64,
    bytes_per_access: usize,
    partition_bytes: u64,
    values: ValueBackend,
    cluster_version: AtomicU32,
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database").field("dir", &self.0.dir).finish_non_exhaustive()
    }
}

impl Database {
    /// Opens the database in `dir`, creating the directory with mode 0700 if needed. This can take
    /// long for a large file. All content is durable on return.
    ///
    /// A damaged file is rebuilt if sled would otherwise drop intact writes; see
    /// [`Database::loss`]. The original is kept in `aside/` beside a `dir` that is named `sled`.
    ///
    /// # Errors
    /// Any [`StorageError`]; [`StorageError::Damaged`] if a rebuild lacks free space. A panic
    /// inside the database becomes [`StorageError::OpenPanicked`].
    pub fn open(dir: &Path, options: DatabaseOptions) -> Result<Self> {
        let created = prepare_dir(dir)?;
        // Check before opening too, because sled deletes unreferenced blobs.
        find_blob(dir)?;
        let file_path = dir.join("db");
        let syncs = Arc::new(SyncMonitor::new(Arc::clone(&options.before_sync)));
        let must_rebuild = !make_durable_if_readable(dir, &syncs)? || options.rebuild;
        let db = salvage::open(dir, &options, &syncs, must_rebuild)?;
        let sync_mark = SyncMark::open(&db, dir, &syncs)?;
        let file = File::options()
            .read(true)
            .write(true)
            .open(&file_path)
            .map_err(|error| StorageError::io("open", &file_path, error))?;
        let (files, disk) = (Files::open(dir)?, Arc::<Disk>::default());
        let capacity = StoredCapacity::open(&db, &disk);
        syncs.path(&dir.join("conf"))?;
        syncs.path(dir)?;
        // Not canonicalized, because the result would no longer be a pinned path.
        if created && let Some(parent) = Path::new(".").join(dir).parent() {
            syncs.path(parent)?;
        }
        let database = Self(Arc::new(Inner {
            db,
            dir: dir.to_owned(),
            file,
            file_path,
            files,
            on_fatal: options.on_fatal,
            space: options.space,
            disk,
            capacity,
            poisoned: OnceLock::new(),
            syncs,
            group_commit: GroupCommit::default(),
            sync_mark,
            tree_list: TreeList::default(),
            writes: AtomicU64::new(0),
            collected: AtomicU64::new(0),
            skipped_rows: AtomicU64::new(0),
            bytes_per_access: tree::bytes_per_access(options.cache_bytes),
            partition_bytes: options.partition_bytes,
            values: options.values,
            cluster_version: AtomicU32::new(options.cluster_version),
        }));
        database.check_blobs()?;
        // A killed process may have left the recovered data only in the page cache.
        database.sync()?;
        Ok(database)
    }

    /// Returns the directory that was opened.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// Returns the monitor of in-flight syncs, which covers the log files and `MARK` too.
    #[must_use]
    pub fn sync_monitor(&self) -> &Arc<SyncMonitor> {
        &self.0.syncs
    }

    /// Lets shards use the layouts of this cluster version, and convert the rows that they have.
    pub fn raise_cluster_version(&self, version: u32) {
        self.0.cluster_version.fetch_max(version, Ordering::Relaxed);
    }

    /// Returns whether shards store their rows in tables.
    pub(crate) fn are_tables_enabled(&self) -> bool {
        self.0.cluster_version.load(Ordering::Relaxed) >= TABLES_LEVEL
    }

    /// Returns where large tables of values belong, or `None` while files are not enabled yet.
    pub(crate) fn value_backend(&self) -> Option<ValueBackend> {
        let is_enabled = self.0.cluster_version.load(Ordering::Relaxed) >= VALUE_FILES_LEVEL;
        Some(self.0.values).filter(|values| is_enabled || *values == ValueBackend::Sled)
    }

    /// See [`DatabaseOptions::partition_bytes`].
    pub(crate) fn partition_bytes(&self) -> u64 {
        self.0.partition_bytes
    }

    /// Returns about how many tombstones and deleted rows the scans and counts of all shards have
    /// skipped. Those that are few or scattered among live rows are left out.
    #[must_use]
    pub fn skipped_rows(&self) -> u64 {
        self.0.skipped_rows.load(Ordering::Relaxed)
    }

    pub(crate) fn add_skipped_rows(&self, rows: u64) {
        self.0.skipped_rows.fetch_add(rows, Ordering::Relaxed);
    }

    /// Opens the tree `name`, creating it if it does not exist. A new tree is durable after the
    /// next sync.
    ///
    /// # Errors
    /// A database error, which poisons it.
    pub fn tree(&self, name: &[u8]) -> Result<Tree> {
        self.check_poisoned()?;
        crash::point("database.tree");
        let tree = self.write("open", name, || self.0.db.open_tree(name))?;
        self.0.tree_list.add(name);
        Ok(Tree::new(self.clone(), tree))
    }

    /// Drops the tree `name`, if it exists. Its replacement must already be durable. Syncs
    /// immediately, because freeing the pages causes many writes that [`UNSYNCED_BYTES_MAX`] does
    /// not count.
    ///
    /// # Errors
    /// A database error, which poisons it, or [`StorageError::Damaged`] if an unreadable page keeps
    /// the tree in place.
    pub fn drop_tree(&self, name: &[u8]) -> Result<()> {
        self.check_poisoned()?;
        crash::point("database.drop_tree");
        self.0.tree_list.remove(name);
        // After a failure sled no longer lists the tree, although its name may still lead to its
        // rows. Opening it lists it again, or creates an empty one that the next attempt drops.
        let db = &self.0.db;
        let attempt = || db.drop_tree(name).or_else(|error| db.open_tree(name).and(Err(error)));
        if self.write("drop", name, attempt)? { self.sync() } else { Ok(()) }
    }

    /// Returns the names of all trees, in order.
    #[must_use]
    pub fn tree_names(&self) -> Vec<Vec<u8>> {
        self.tree_names_with(b"")
    }

    /// Returns the names that begin with `prefix`, in order.
    pub(crate) fn tree_names_with(&self, prefix: &[u8]) -> Vec<Vec<u8>> {
        let (default, all) = (self.0.db.name(), self.0.db.tree_names());
        let is_internal = |name: &[u8]| name == &default[..] || name == SPACER_TREE;
        let wanted = all.iter().filter(|name| name.starts_with(prefix) && !is_internal(name));
        let mut names: Vec<Vec<u8>> = wanted.map(|name| name.to_vec()).collect();
        names.sort_unstable();
        names
    }

    /// Fails if the database has put a page into a blob file, which it never syncs. The size limits
    /// on keys and values prevent that; tests call this after their syncs.
    ///
    /// # Errors
    /// [`StorageError::BlobFile`], which poisons the database.
    pub fn check_blobs(&self) -> Result<()> {
        find_blob(&self.0.dir).map_err(|error| self.fail(error))
    }

    /// Fails if an earlier failure has poisoned the database.
    ///
    /// # Errors
    /// [`StorageError::Poisoned`].
    pub fn check_poisoned(&self) -> Result<()> {
        match self.0.poisoned.get() {
            None => Ok(()),
            Some(first) => Err(StorageError::Poisoned { first: Arc::clone(first) }),
        }
    }

    /// Poisons the database and returns `error`. Only the first error is recorded and passed to the
    /// hook. Failed writes to the log and `MARK` also end here, so the directory fails as a whole.
    pub fn fail(&self, error: StorageError) -> StorageError {
        let mut first = false;
        self.0.poisoned.get_or_init(|| {
            first = true;
            error.to_string().into()
        });
        if first {
            tracing::error!(%error, dir = %self.0.dir.shown(), "storage: closed");
            (self.0.on_fatal)(&error);
        }
        error
    }

    /// Runs a write. An error poisons the database, unless it changed nothing (a dropped tree or an
    /// unreadable page). A panic always does, because sled's state is then unknown.
    fn write<T>(
        &self,
        action: &'static str,
        tree: &[u8],
        f: impl FnMut() -> sled::Result<T>,
    ) -> Result<T> {
        match caught(|| retrying(f)) {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(error)) => match failure(action, tree, error) {
                error @ StorageError::Database { .. } => Err(self.fail(error)),
                error => Err(error),
            },
            Err(message) => {
                let message = format!("it panicked: {message}");
                Err(self.fail(StorageError::Database { action, message }))
            }
        }
    }
}

/// Runs [`unsynced::make_durable`], and returns false if read errors prevent that. A rebuild then
/// writes everything again instead.
fn make_durable_if_readable(dir: &Path, syncs: &SyncMonitor) -> Result<bool> {
    const ATTEMPTS: usize = 3;
    for _ in 0..ATTEMPTS {
        match unsynced::make_durable(dir, syncs) {
            Err(StorageError::Io { action: "read", source, .. }) if is_disk_error(&source) => {}
            result => return result.map(|()| true),
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests;
