//! The locked data directory.
//!
//! Its files are reached through a [pinned path](quorate_util::pinned), so a directory that takes
//! its place is never written.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;
use quorate_config::{Config, Key};
use quorate_process::Fatal;
use quorate_raft::NodeId;
use quorate_storage::IoFault;
use quorate_util::pinned::{PinnedDir, Shown, file_id, is_replaced};
use rustix::fs::{FlockOperation, flock};

use super::copy::was_started_by_this_release;
use super::file::{read_identity, sync_dir};
use super::{
    DATA_NAMES, FIRST_RELEASE_README, IDENTITY_FILE, IdentityError, IdentityRecord, LOCK_FILE,
    NO_ID, README_FILE,
};

/// Identifies the directory that the node had locked before it executed itself again.
const LOCKED_VARIABLE: &str = "KVNODE_LOCKED_DIRECTORY";

/// The error for a path that no longer leads to what this process opened.
pub fn replaced_error(path: &Path, setting: Key) -> Fatal {
    Fatal::Identity(format!(
        "{} was replaced or removed while in use, for example by a mount, an unmount or a rename; \
         what was written so far is in the original directory. Put the right directory in place, \
         then start again (--{setting})",
        path.shown()
    ))
}

fn directory_id(dir: &PinnedDir) -> io::Result<String> {
    let (device, inode) = file_id(&fs::metadata(dir.path())?);
    Ok(format!("{device}:{inode}"))
}

/// Reads a stopped node's identity and locks its directory, if the lock file exists. Creates and
/// modifies nothing.
///
/// # Errors
/// The directory is in use or unreadable, or `IDENTITY` is missing, damaged or too new.
pub fn open_offline(path: &Path) -> Result<(IdentityRecord, DataDir), Fatal> {
    let pinned = PinnedDir::open(path).map_err(|error| {
        let path = path.shown();
        Fatal::Usage(format!("cannot read the data directory {path}: {error} (--data-dir)"))
    })?;
    let path = pinned.path();
    let lock_path = path.join(LOCK_FILE);
    let lock = match File::open(&lock_path) {
        Ok(file) => Some(DirLock::take(file, path)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => return Err(IdentityError::io("open", &lock_path)(error).into()),
    };
    match read_identity(path)? {
        Some(record) => Ok((record, DataDir::new(pinned, lock))),
        None if holds_data(path)? => Err(IdentityError::Missing(path.shown()).into()),
        None => Err(Fatal::Identity(format!(
            "{} is not the data directory of a node: it has no file IDENTITY and no data \
             (--data-dir)",
            path.shown()
        ))),
    }
}

/// An exclusive lock on a data directory, released on drop or process exit.
#[derive(Debug)]
pub(super) struct DirLock(pub(super) File);

impl DirLock {
    /// Locks `file`, the lock file of `dir`, without blocking.
    fn take(file: File, dir: &Path) -> Result<Self, IdentityError> {
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => Err(IdentityError::InUse(dir.shown())),
            Err(errno) => Err(IdentityError::io("lock", &dir.join(LOCK_FILE))(errno.into())),
        }
    }
}

impl Drop for DirLock {
    /// Unlocks explicitly, because a child forked by another thread shares the lock until `exec`.
    fn drop(&mut self) {
        if let Err(error) = flock(&self.0, FlockOperation::Unlock) {
            tracing::warn!(%error, "cannot unlock the data directory");
        }
    }
}

/// Returns whether the directory holds more than an interrupted first start would leave.
fn holds_data(dir: &Path) -> Result<bool, IdentityError> {
    for entry in fs::read_dir(dir).map_err(IdentityError::io("read the directory", dir))? {
        let entry = entry.map_err(IdentityError::io("read the directory", dir))?;
        let name = entry.file_name();
        if DATA_NAMES.iter().any(|data| name == *data) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// A data directory that is locked by this process.
#[derive(Debug)]
pub struct DataDir {
    pinned: Arc<PinnedDir>,
    /// `None` only if an offline tool has found no lock file.
    pub(super) lock: Option<DirLock>,
    /// The subdirectories of the open storage.
    pub(super) storage: Mutex<Vec<(PathBuf, File)>>,
}

impl DataDir {
    fn new(pinned: PinnedDir, lock: Option<DirLock>) -> Self {
        Self { pinned: Arc::new(pinned), lock, storage: Mutex::default() }
    }

    /// Creates the directory (mode 0700) if it is missing, and locks it.
    ///
    /// # Errors
    /// [`IdentityError::InUse`] when another process has locked it, [`IdentityError::Io`].
    pub fn open(path: &Path) -> Result<Self, IdentityError> {
        create_missing(path)?;
        let unusable = IdentityError::io("use as a data directory", path);
        Self::lock(PinnedDir::open(path).map_err(unusable)?)
    }

    fn lock(pinned: PinnedDir) -> Result<Self, IdentityError> {
        let path = pinned.path();
        make_private(path)?;
        let lock_path = path.join(LOCK_FILE);
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&lock_path)
            .map_err(IdentityError::io("open", &lock_path))?;
        let lock = DirLock::take(lock, path)?;
        Ok(Self::new(pinned, Some(lock)))
    }

    /// Opens the directory given by `--data-dir`, and changes that setting to the pinned path.
    ///
    /// # Errors
    /// The directory is in use, cannot be created or opened, or is not the one handed over.
    pub fn from_config(config: &mut Config) -> Result<Self, Fatal> {
        let path = &config.data_dir;
        let opened = match std::env::var(LOCKED_VARIABLE) {
            Ok(locked) => {
                let is_same = |dir: &PinnedDir| directory_id(dir).is_ok_and(|id| id == locked);
                let pinned = match PinnedDir::open(path) {
                    Err(error) if IoFault::of(&error).is_some() => {
                        return Err(IdentityError::io("open", path)(error).into());
                    }
                    opened => opened.ok().filter(is_same),
                };
                Self::lock(pinned.ok_or_else(|| replaced_error(path, Key::DataDir))?)
            }
            Err(_) => Self::open(path),
        };
        let dir = opened.map_err(|error| match error {
            // An unusable path is a usage error, not an identity error.
            IdentityError::Io { .. } if IoFault::of(&error).is_none() => {
                Fatal::Usage(format!("{error}; a node needs a directory of its own (--data-dir)"))
            }
            error => error.into(),
        })?;
        // Threads may use the path until the process exits, so it must stay valid.
        std::mem::forget(dir.pinned.clone());
        if let Some(audit) = &mut config.audit_dir
            && let Ok(inside) = audit.strip_prefix(path)
        {
            *audit = dir.path().join(inside);
        }
        config.data_dir = dir.path().to_owned();
        Ok(dir)
    }

    /// Makes the node that `command` starts refuse any other directory.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn hand_over(&self, command: &mut Command) -> io::Result<()> {
        command.env(LOCKED_VARIABLE, directory_id(&self.pinned)?);
        Ok(())
    }

    /// Extends [`Self::check_in_place`] to the subdirectories that the storage has now.
    pub(crate) fn watch_storage(&self) {
        let values = self.sled_dir().join(quorate_storage::VALUES_DIRECTORY);
        let paths = DATA_NAMES.iter().map(|name| self.path().join(name)).chain([values]);
        let paths = paths.filter(|it| it.is_dir());
        let open = paths.filter_map(|path| File::open(&path).ok().map(|file| (path, file)));
        *self.storage.lock() = open.collect();
    }

    /// Checks that another process would find this directory, and find it locked.
    ///
    /// # Errors
    /// The directory, its lock file or a subdirectory of the open storage was replaced or removed.
    pub fn check_in_place(&self) -> Result<(), Fatal> {
        if self.pinned.is_replaced() {
            return Err(replaced_error(self.path(), Key::DataDir));
        }
        let (lock_path, storage) = (self.path().join(LOCK_FILE), self.storage.lock());
        let lock = self.lock.iter().map(|lock| (&lock_path, &lock.0));
        let mut parts = lock.chain(storage.iter().map(|(path, file)| (path, file)));
        match parts.find(|(path, file)| is_replaced(path, file)) {
            Some((path, _)) => Err(replaced_error(path, Key::DataDir)),
            None => Ok(()),
        }
    }

    /// Reads `IDENTITY`, or returns `None` for a new directory. [`NO_ID`] matches every node.
    ///
    /// # Errors
    /// See [`Identity::open`](crate::Identity::open).
    pub fn read_record(&self, node_id: NodeId) -> Result<Option<IdentityRecord>, IdentityError> {
        match read_identity(self.path())? {
            Some(record) if node_id == NO_ID => Ok(Some(record)),
            Some(record) if record.node_id == NO_ID => Err(IdentityError::Mismatch(format!(
                "the data directory {} waits for an id from its cluster; start the node with \
                 --discover, or with an empty directory",
                self.path().shown()
            ))),
            Some(record) if record.node_id != node_id => Err(IdentityError::Mismatch(format!(
                "the data directory {} belongs to node {}, but this node was started with \
                 --node-id {}",
                self.path().shown(),
                record.node_id.0,
                node_id.0
            ))),
            None if holds_data(self.path())? => Err(IdentityError::Missing(self.path().shown())),
            record => Ok(record),
        }
    }

    /// Returns whether the first release was the last version to run here. Its `IDENTITY` looks
    /// like that of later versions, but every version rewrites `README` at startup.
    pub fn last_used_by_first_release(&self) -> bool {
        let readme = fs::read(self.path().join(README_FILE));
        readme.is_ok_and(|text| text.starts_with(FIRST_RELEASE_README.as_bytes()))
    }

    /// Returns whether this release was the last to run here.
    pub(crate) fn last_used_by_this_release(&self) -> bool {
        was_started_by_this_release(self.path())
    }

    /// Removes a file durably, if it exists.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn remove(&self, name: &str) -> Result<(), IdentityError> {
        let path = self.path().join(name);
        match fs::remove_file(&path) {
            Ok(()) => sync_dir(self.path()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(IdentityError::io("remove", &path)(error)),
        }
    }

    /// Returns the pinned path of the directory. Messages need its [`Shown`] form.
    pub fn path(&self) -> &Path {
        self.pinned.path()
    }

    /// Returns the path of the database directory, which may not exist yet.
    pub fn sled_dir(&self) -> PathBuf {
        self.path().join("sled")
    }
}

/// Creates `path` with mode 0700, unless it exists.
fn create_missing(path: &Path) -> Result<(), IdentityError> {
    if path.try_exists().map_err(IdentityError::io("create the data directory", path))? {
        return Ok(());
    }
    // Parent directories get the default mode.
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    fs::create_dir_all(parent).map_err(IdentityError::io("create the directory", parent))?;
    let create = IdentityError::io("create the data directory", path);
    DirBuilder::new().mode(0o700).create(path).map_err(create)?;
    // The directory entry must be as durable as the files in it.
    sync_dir(parent)
}

/// Sets mode 0700 on an empty directory or a data directory.
fn make_private(path: &Path) -> Result<(), IdentityError> {
    let stat = fs::metadata(path).map_err(IdentityError::io("read", path))?;
    let ours = path.join(IDENTITY_FILE).exists()
        || fs::read_dir(path)
            .map_err(IdentityError::io("read the directory", path))?
            .next()
            .is_none();
    // A directory with unrelated files, or a shared one such as /tmp, keeps its mode.
    let shared = stat.mode() & 0o1000 != 0 || stat.uid() != rustix::process::geteuid().as_raw();
    if ours && !shared && stat.mode() & 0o077 != 0 {
        fs::set_permissions(path, fs::Permissions::from_mode(0o700))
            .map_err(IdentityError::io("make private", path))?;
    }
    Ok(())
}
