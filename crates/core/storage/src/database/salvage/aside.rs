//! Replaces sled's files so that a crash at any point leaves a usable directory, and keeps the
//! originals in `aside/sled-N` of the data directory.

use std::fs::{self, DirBuilder};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::side_files::snapshot_names;
use crate::crash;
use crate::database::SyncMonitor;
use crate::error::{Result, StorageError};

/// Returns the directory in which the replacement is built.
pub(super) fn replacement(dir: &Path) -> PathBuf {
    dir.join("rebuilt")
}

pub(super) fn remove_replacement(dir: &Path) -> Result<()> {
    let path = replacement(dir);
    match fs::remove_dir_all(&path) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(StorageError::io("remove", &path, error))
        }
        _ => Ok(()),
    }
}

/// Moves files to a new directory under `aside`, and returns that.
pub(super) fn keep(dir: &Path, names: &[String], syncs: &SyncMonitor) -> Result<PathBuf> {
    // A database that is not part of a data directory must not write outside its own.
    let data_dir = dir.parent().filter(|_| dir.ends_with("sled"));
    let data_dir = data_dir.map_or_else(|| dir.to_owned(), |it| Path::new(".").join(it));
    let aside = data_dir.join("aside");
    let mut places = (1..u32::MAX).map(|number| aside.join(format!("sled-{number}")));
    let place = places.find(|place| !place.exists()).unwrap_or_default();
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&place);
    created.map_err(|error| StorageError::io("create", &place, error))?;
    syncs.path(&aside)?;
    syncs.path(&data_dir)?;
    for name in names {
        rename(&dir.join(name), &place.join(name))?;
    }
    syncs.path(&place)?;
    syncs.path(dir)?;
    Ok(place)
}

/// Puts the finished replacement in place, and returns the directory of the originals. `damaged`
/// are further files to move there.
pub(super) fn replace(dir: &Path, damaged: &[String], syncs: &SyncMonitor) -> Result<PathBuf> {
    // The snapshots go first: the old file is usable without them, and the new one only so.
    let mut names = snapshot_names(dir)?;
    names.retain(|name| !damaged.contains(name));
    names.extend_from_slice(damaged);
    let place = keep(dir, &names, syncs)?;
    // With a link, `db` is never missing. Not every file system has them.
    let (path, kept) = (dir.join("db"), place.join("db"));
    if fs::hard_link(&path, &kept).is_err() {
        rename(&path, &kept)?;
    }
    syncs.path(&place)?;
    install(dir, syncs)?;
    Ok(place)
}

/// Completes a [`replace`] that was interrupted between two renames.
pub(super) fn finish_replacement(dir: &Path, syncs: &SyncMonitor) -> Result<()> {
    let is_missing = matches!(dir.join("db").try_exists(), Ok(false));
    if is_missing && replacement(dir).join("db").exists() { install(dir, syncs) } else { Ok(()) }
}

fn install(dir: &Path, syncs: &SyncMonitor) -> Result<()> {
    rename(&replacement(dir).join("db"), &dir.join("db"))?;
    syncs.path(dir)?;
    remove_replacement(dir)
}

fn rename(from: &Path, to: &Path) -> Result<()> {
    crash::point("database.rename");
    fs::rename(from, to).map_err(|error| StorageError::io("move", from, error))
}
