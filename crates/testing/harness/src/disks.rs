//! Small ext4 file systems on loop devices, for full-disk, hung-disk and power-loss tests.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rustix::fs::statvfs;
use tempfile::TempDir;

use crate::command::run;

/// The file that fills the disk.
const BALLAST: &str = "ballast";

/// A private ext4 file system, unmounted and deleted on drop.
///
/// Declare it before the cluster that uses it, so that no files are open when it is dropped.
#[derive(Debug)]
pub struct SmallDisk {
    directory: TempDir,
    path: PathBuf,
}

impl SmallDisk {
    /// Creates and mounts a file system of this size.
    ///
    /// # Panics
    /// On failure, for example without root.
    #[must_use]
    pub fn new(bytes: u64) -> SmallDisk {
        SmallDisk::try_new(bytes).expect("a small file system is made and mounted")
    }

    /// The fallible form of [`SmallDisk::new`].
    ///
    /// # Errors
    /// Describes the step that failed.
    pub fn try_new(bytes: u64) -> Result<SmallDisk, String> {
        let directory = tempfile::Builder::new().prefix("quorate-disk-").tempdir();
        let directory = directory.map_err(|error| error.to_string())?;
        let image = directory.path().join("image");
        let file = File::create(&image).map_err(|error| error.to_string())?;
        file.set_len(bytes).map_err(|error| error.to_string())?;
        // Reserve no blocks for root, and write the inode tables now instead of in the background.
        run("mkfs.ext4", &["-q", "-F", "-m", "0", "-E", "lazy_itable_init=0", text(&image)], "")?;
        SmallDisk::mount(directory)
    }

    /// Mounts the image in `directory`.
    fn mount(directory: TempDir) -> Result<SmallDisk, String> {
        let (image, path) = (directory.path().join("image"), directory.path().join("mounted"));
        fs::create_dir(&path).map_err(|error| error.to_string())?;
        // With a long commit interval only syncs write the journal, so a copy of the image is what
        // a power cut would leave.
        run("mount", &["-o", "loop,commit=300", text(&image), text(&path)], "")?;
        Ok(SmallDisk { directory, path })
    }

    /// Simulates a power cut by copying what has reached the device, without the page cache.
    /// Writers must be paused meanwhile.
    ///
    /// # Panics
    /// If the image cannot be copied or mounted.
    #[must_use]
    pub fn after_power_cut(&self) -> SmallDisk {
        let directory = tempfile::Builder::new().prefix("quorate-disk-").tempdir();
        let directory = directory.expect("a directory for the copy");
        let (from, to) = (self.directory.path().join("image"), directory.path().join("image"));
        let copied = run("cp", &["--sparse=always", text(&from), text(&to)], "");
        copied.and_then(|_| SmallDisk::mount(directory)).expect("the copy is mounted")
    }

    /// Blocks all writes until the returned guard is dropped.
    ///
    /// # Panics
    /// If the file system cannot be frozen.
    #[must_use]
    pub fn freeze(&self) -> Frozen<'_> {
        run("fsfreeze", &["--freeze", text(&self.path)], "").expect("the file system is frozen");
        Frozen(self)
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the number of free bytes.
    ///
    /// # Panics
    /// If `statvfs` fails.
    #[must_use]
    pub fn free(&self) -> u64 {
        let stat = statvfs(&self.path).expect("the system says how much is free");
        stat.f_bavail * stat.f_frsize
    }

    /// Resizes the ballast file so that about this many bytes are free.
    ///
    /// # Panics
    /// If the space cannot be allocated.
    pub fn leave_free(&self, bytes: u64) {
        self.release_space();
        let taken = self.free().saturating_sub(bytes);
        let ballast = self.path.join(BALLAST);
        run("fallocate", &["--length", &taken.to_string(), text(&ballast)], "")
            .expect("the disk has so much");
    }

    /// Releases the space taken by [`SmallDisk::leave_free`].
    ///
    /// # Panics
    /// On an I/O error.
    pub fn release_space(&self) {
        let ballast = self.path.join(BALLAST);
        if ballast.exists() {
            fs::remove_file(ballast).expect("the ballast can be removed");
            // ext4 frees the blocks only when its journal commits.
            run("sync", &["--file-system", text(&self.path)], "").expect("it can be synced");
        }
    }
}

/// Thaws a frozen disk on drop.
#[derive(Debug)]
pub struct Frozen<'a>(&'a SmallDisk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        if let Err(error) = run("fsfreeze", &["--unfreeze", text(&self.0.path)], "") {
            eprintln!("{} stays frozen: {error}", self.0.path.display());
        }
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // If a process still has files open, unmount once it exits.
        let path = text(&self.path);
        if run("umount", &[path], "").is_err()
            && let Err(error) = run("umount", &["--lazy", path], "")
        {
            eprintln!("{path} stays mounted: {error}");
        }
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("temporary directories have plain names")
}
