//! A passthrough FUSE file system with configurable delays, with power cuts that tear and
//! reorder unsynced writes, and with failing syncs, reads and writes.

mod faults;
mod passthrough;
mod unsynced;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fs, io};

use fuser::{BackgroundSession, Config, INodeNo, Notifier};
use parking_lot::Mutex;
use rand::Rng;
use tempfile::TempDir;

pub use self::faults::DiskFault;
use self::faults::Faults;
use self::passthrough::Passthrough;
use self::unsynced::Unsynced;

/// The number of FUSE threads. A sync occupies one for its whole delay.
const THREADS: usize = 16;

/// How often the kernel's cache is emptied while reads are slow.
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);

/// A mounted directory, unmounted and deleted on drop.
///
/// Declare it before the cluster that uses it, so that no files are open when it is dropped.
#[derive(Debug)]
pub struct SlowDisk {
    controls: Arc<Controls>,
    path: PathBuf,
    /// Declared before the directory, so that it is unmounted first.
    session: Option<BackgroundSession>,
    below: PathBuf,
    _directory: TempDir,
}

/// What a [`SlowDisk`] shares with its file system.
#[derive(Debug, Default)]
struct Controls {
    sync_micros: AtomicU64,
    syncs: AtomicU64,
    read_micros: AtomicU64,
    /// The inodes that have been opened, and so may have cached pages.
    opened: Mutex<BTreeSet<u64>>,
    /// Selects the paths whose syncs have no effect.
    ignores_sync: Mutex<Option<IgnoresSync>>,
    /// `None` if power cuts are not simulated, and after one.
    unsynced: Mutex<Option<Unsynced>>,
    /// `None` if faults are not simulated.
    faults: Mutex<Option<Faults>>,
    /// Reaches the kernel's cache of the current mount.
    notifier: Mutex<Option<Notifier>>,
}

/// Selects paths for [`SlowDisk::ignore_syncs`].
pub type IgnoresSync = fn(&Path) -> bool;

/// The state of a [`SlowDisk`] when it lost power.
#[derive(Debug)]
pub struct PowerCut(Unsynced);

impl PowerCut {
    /// Mounts a new disk with all that was synced and a random part of the rest.
    ///
    /// # Errors
    /// As [`SlowDisk::new`].
    pub fn restore(&self, random: &mut impl Rng) -> io::Result<SlowDisk> {
        let fill = |below: &Path| self.0.restore(INodeNo::ROOT, below, random);
        SlowDisk::mount(&std::env::temp_dir(), Some(Unsynced::default()), fill)
    }
}

impl SlowDisk {
    /// Mounts an empty directory, initially without a delay.
    ///
    /// # Errors
    /// Fails if it cannot be mounted, for example without root.
    pub fn new() -> io::Result<SlowDisk> {
        SlowDisk::new_in(&std::env::temp_dir())
    }

    /// Like [`SlowDisk::new`], but keeps the files under `parent`.
    ///
    /// # Errors
    /// As [`SlowDisk::new`].
    pub fn new_in(parent: &Path) -> io::Result<SlowDisk> {
        SlowDisk::mount(parent, None, |_| Ok(()))
    }

    /// Like [`SlowDisk::new`], for [`SlowDisk::cut_power`]. It keeps all files in memory too.
    ///
    /// # Errors
    /// As [`SlowDisk::new`].
    pub fn with_power_cuts() -> io::Result<SlowDisk> {
        SlowDisk::mount(&std::env::temp_dir(), Some(Unsynced::default()), |_| Ok(()))
    }

    /// Mounts the directory that `fill` has filled, for [`SlowDisk::inject`].
    ///
    /// # Errors
    /// As [`SlowDisk::new`].
    pub fn with_faults(fill: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<SlowDisk> {
        let disk = SlowDisk::mount(&std::env::temp_dir(), None, fill)?;
        *disk.controls.faults.lock() = Some(Faults::default());
        Ok(disk)
    }

    fn mount(
        parent: &Path,
        unsynced: Option<Unsynced>,
        fill: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<SlowDisk> {
        let directory = tempfile::Builder::new().prefix("quorate-slow-").tempdir_in(parent)?;
        let (below, path) = (directory.path().join("below"), directory.path().join("mounted"));
        fs::create_dir(&below)?;
        fs::create_dir(&path)?;
        fill(&below)?;
        let controls = Arc::new(Controls { unsynced: Mutex::new(unsynced), ..Controls::default() });
        let mut disk = SlowDisk { controls, path, session: None, below, _directory: directory };
        disk.remount()?;
        Ok(disk)
    }

    /// Unmounts the disk and mounts it again, which empties the kernel's cache.
    ///
    /// # Errors
    /// As [`SlowDisk::new`], or a file is still open.
    pub fn remount(&mut self) -> io::Result<()> {
        *self.controls.notifier.lock() = None;
        self.session.take().map_or(Ok(()), BackgroundSession::umount_and_join)?;
        if let Some(unsynced) = self.controls.unsynced.lock().as_mut() {
            *unsynced = Unsynced::default();
        }
        if let Some(faults) = self.controls.faults.lock().as_mut() {
            faults.unmounted();
        }
        let mirror = Passthrough::new(&self.below, self.controls.clone())?;
        let mut config = Config::default();
        config.n_threads = Some(THREADS);
        let session = fuser::spawn_mount(mirror, &self.path, &config)?;
        *self.controls.notifier.lock() = Some(session.notifier());
        self.session = Some(session);
        Ok(())
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sets the delay added to each sync of a file or directory.
    pub fn set_sync(&self, time: Duration) {
        self.controls.sync_micros.store(time.as_micros() as u64, Ordering::Relaxed);
    }

    /// Sets the delay added to each read. While there is one, the kernel's cache is emptied several
    /// times a second, as if the disk held far more data than fits in memory.
    pub fn set_read(&self, time: Duration) {
        if self.controls.read_micros.swap(time.as_micros() as u64, Ordering::Relaxed) > 0 {
            return;
        }
        let controls = Arc::downgrade(&self.controls);
        let is_slow = |it: &Arc<Controls>| it.read_micros.load(Ordering::Relaxed) > 0;
        std::thread::spawn(move || {
            while let Some(controls) = controls.upgrade().filter(is_slow) {
                let (kernel, opened) =
                    (controls.notifier.lock().clone(), controls.opened.lock().clone());
                let Some(kernel) = kernel else { return };
                // The kernel may have forgotten an inode.
                opened.into_iter().for_each(|it| drop(kernel.inval_inode(INodeNo(it), 0, 0)));
                std::thread::sleep(EVICTION_INTERVAL);
            }
        });
    }

    /// Returns the number of completed syncs.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.controls.syncs.load(Ordering::Relaxed)
    }

    /// Lets the syncs of some paths succeed without effect, as if a program had omitted them.
    pub fn ignore_syncs(&self, selects: IgnoresSync) {
        *self.controls.ignores_sync.lock() = Some(selects);
    }

    /// Returns the state at this moment. Programs can continue, and their later writes are lost.
    /// Returns `None` unless this is the first cut of a disk [with them](Self::with_power_cuts).
    #[must_use]
    pub fn cut_power(&self) -> Option<PowerCut> {
        self.controls.unsynced.lock().take().map(PowerCut)
    }

    /// Adds a fault. `path` is relative to the mount point. For a read error, it names a file, and
    /// pages in the kernel's cache stay readable. Otherwise the fault covers all files whose paths
    /// start with that text, including future ones.
    ///
    /// # Errors
    /// The file does not exist, or the disk is not one [with faults](Self::with_faults).
    pub fn inject(&self, path: &str, fault: &DiskFault) -> io::Result<()> {
        let mut faults = self.controls.faults.lock();
        let faults = faults.as_mut().ok_or(io::ErrorKind::Unsupported)?;
        // Joining an empty path would add a trailing slash.
        faults.add(&if path.is_empty() { self.below.clone() } else { self.below.join(path) }, fault)
    }

    /// Ends every [`DiskFault::NoSpace`].
    pub fn free_space(&self) {
        if let Some(faults) = self.controls.faults.lock().as_mut() {
            faults.free_space();
        }
    }

    /// Returns how many operations the injected faults have failed.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.controls.faults.lock().as_ref().map_or(0, |faults| faults.hits)
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write;
    use std::time::Instant;

    use quorate_tests::needs::{Need, met};

    use super::*;

    #[test]
    fn files_are_what_was_written_and_syncs_take_their_time() {
        if !met("files_are_what_was_written_and_syncs_take_their_time", Need::Fuse) {
            return;
        }
        let disk = SlowDisk::new().expect("it is mounted");
        let (old, new) = (disk.path().join("old"), disk.path().join("new"));
        fs::create_dir_all(old.join("inner")).expect("directories");
        let mut file = File::create(old.join("inner/file")).expect("a file");
        file.write_all(b"some bytes and more").expect("written");
        fs::rename(&old, &new).expect("a directory with a file moves");
        file.set_len(10).expect("cut");
        assert_eq!(fs::read(new.join("inner/file")).expect("read"), b"some bytes");
        let names = fs::read_dir(disk.path()).expect("listed").flatten();
        assert_eq!(names.map(|entry| entry.file_name()).collect::<Vec<_>>(), ["new"]);

        disk.set_sync(Duration::from_millis(200));
        let (begun, before) = (Instant::now(), disk.syncs());
        file.sync_data().expect("synced");
        File::open(&new).and_then(|directory| directory.sync_all()).expect("synced");
        assert!(begun.elapsed() >= Duration::from_millis(400), "{:?}", begun.elapsed());
        assert_eq!(disk.syncs() - before, 2);

        fs::remove_file(new.join("inner/file")).expect("removed");
        assert_eq!(file.metadata().expect("it is open still").len(), 10);
        assert!(File::open(new.join("inner/file")).is_err());
    }
}
