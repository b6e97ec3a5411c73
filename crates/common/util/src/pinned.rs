//! Paths that keep leading to the directory that was opened.
//!
//! A mount, an unmount, a rename or a changed link makes an ordinary path lead to another
//! directory, and a check before each use would race with that. A *pinned path* is resolved from
//! the open directory. Unlike `openat`, it also works for libraries that accept only paths.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::platform;

/// Returns the pinned path and the given path of each [`PinnedDir`].
fn names() -> MutexGuard<'static, Vec<(PathBuf, PathBuf)>> {
    static NAMES: Mutex<Vec<(PathBuf, PathBuf)>> = Mutex::new(Vec::new());
    NAMES.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Formats a path for a message.
pub trait Shown {
    /// Returns the path as the user knows it. If it is pinned, its [`PinnedDir`] must still exist.
    fn shown(&self) -> String;
}

impl Shown for Path {
    fn shown(&self) -> String {
        let given = names().iter().find_map(|(pinned, given)| {
            let mut path = given.clone();
            path.extend(self.strip_prefix(pinned).ok()?);
            Some(path)
        });
        given.as_deref().unwrap_or(self).display().to_string()
    }
}

/// Returns the device and inode numbers, which identify a file while it exists.
#[must_use]
pub fn file_id(stat: &Metadata) -> (u64, u64) {
    (stat.dev(), stat.ino())
}

fn leads_to(path: &Path, file: &File) -> io::Result<bool> {
    Ok(file_id(&fs::metadata(path)?) == file_id(&file.metadata()?))
}

/// Returns whether `path` no longer leads to the open `file`. A failing disk does not count.
#[must_use]
pub fn is_replaced(path: &Path, file: &File) -> bool {
    let gone = [ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::PermissionDenied];
    leads_to(path, file).map_or_else(|error| gone.contains(&error.kind()), |is_same| !is_same)
}

/// An open directory and its pinned path.
#[derive(Debug)]
pub struct PinnedDir {
    handle: File,
    pinned: PathBuf,
    /// Absolute if possible, so that a mount over the working directory is noticed.
    origin: PathBuf,
}

impl PinnedDir {
    /// Opens a directory. If the system has no pinned paths, only links are resolved in advance.
    ///
    /// # Errors
    /// The path is not a readable directory.
    pub fn open(path: &Path) -> io::Result<Self> {
        // With the dot, anything but a directory fails.
        let handle = File::open(path.join("."))?;
        let works = |path: &PathBuf| leads_to(&path.join("."), &handle).unwrap_or(false);
        let pinned = platform::path_of_open(&handle).filter(works);
        let pinned = pinned.map_or_else(|| path.canonicalize(), Ok)?;
        let origin = std::path::absolute(path).ok().filter(works).unwrap_or_else(|| path.into());
        let given = path.shown().into();
        names().push((pinned.clone(), given));
        Ok(Self { handle, pinned, origin })
    }

    /// Returns the pinned path. It is valid only in this process, and only while `self` exists.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.pinned
    }

    /// Returns whether the path that was opened now leads elsewhere or nowhere.
    #[must_use]
    pub fn is_replaced(&self) -> bool {
        is_replaced(&self.origin, &self.handle)
    }
}

impl Drop for PinnedDir {
    fn drop(&mut self) {
        let mut names = names();
        if let Some(at) = names.iter().position(|(pinned, _)| *pinned == self.pinned) {
            names.remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_pinned_path_follows_its_directory_and_is_shown_as_it_was_given() {
        let home = tempfile::tempdir().unwrap();
        let [given, moved] = ["given", "moved"].map(|name| home.path().join(name));
        fs::create_dir(&given).unwrap();
        let dir = PinnedDir::open(&given).unwrap();
        assert!(!dir.is_replaced());
        fs::rename(&given, &moved).unwrap();
        assert!(dir.is_replaced());
        fs::create_dir(&given).unwrap();
        assert!(dir.is_replaced());

        fs::write(dir.path().join("file"), "").unwrap();
        assert!(moved.join("file").exists() && !given.join("file").exists());
        assert_eq!(dir.path().shown(), given.to_str().unwrap());
        assert_eq!(dir.path().join("file").shown(), given.join("file").to_str().unwrap());
    }

    #[test]
    fn a_changed_link_replaces_the_directory() {
        let [home, first, second] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let link = home.path().join("link");
        symlink(&first, &link).unwrap();
        let dir = PinnedDir::open(&link).unwrap();
        assert!(!dir.is_replaced());
        fs::remove_file(&link).unwrap();
        symlink(&second, &link).unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        assert!(dir.is_replaced() && first.path().join("file").exists());
    }
}
