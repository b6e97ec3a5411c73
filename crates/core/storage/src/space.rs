//! Free space accounting and the disk reserve.
//!
//! After one `ENOSPC`, every sled write fails until a restart, so the disk must never fill up.
//! Below the reserve, a node rejects user data but still performs writes that keep the cluster
//! running or free space. Below a quarter of the reserve it stops appending too.
//!
//! sled reuses space but rarely returns it to the file system, so [`Disk`] also counts an estimate
//! of the reusable bytes: the file's peak live size minus its current one. The final quarter is
//! measured in actual free bytes, so a wrong estimate cannot fill the disk.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use parking_lot::Mutex;

use crate::error::{Result, StorageError};

/// Reads the size and the free bytes of the file system that holds a path.
pub type SpaceProbe = Arc<dyn Fn(&Path) -> Result<Space> + Send + Sync>;

const RESERVE_MIN: u64 = 256 << 20;
const RESERVE_MAX: u64 = 4 << 30;

/// Size and free bytes of a file system, as an unprivileged process sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Size of the file system in bytes.
    pub total: u64,
    /// Bytes that can still be written.
    pub free: u64,
}

/// The writes that the free space still permits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DiskLevel {
    /// All writes.
    Ok,
    /// Less than the reserve is free: user data is rejected; deletes, appends, votes and
    /// checkpoints continue.
    Low,
    /// Less than a quarter of the reserve is free: appends stop as well.
    Critical,
}

impl DiskLevel {
    /// Returns the name shown to operators.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Low => "low",
            Self::Critical => "critical",
        }
    }
}

impl Space {
    /// Reads the space of the file system that holds `path`.
    ///
    /// # Errors
    /// The system call failed.
    pub fn of(path: &Path) -> Result<Self> {
        let stat = rustix::fs::statvfs(path)
            .map_err(|error| StorageError::io("read the free space of", path, error))?;
        Ok(Self {
            total: stat.f_blocks.saturating_mul(stat.f_frsize),
            free: stat.f_bavail.saturating_mul(stat.f_frsize),
        })
    }

    /// Returns the bytes to keep free: 5% of the file system, clamped to between 256 MiB and 4 GiB.
    /// A larger disk does not increase what a node can write between two checks.
    #[must_use]
    pub fn reserve(self) -> u64 {
        (self.total / 20).clamp(RESERVE_MIN, RESERVE_MAX)
    }

    /// Returns the level given the `reusable` bytes and the level `before`. Returning to
    /// [`DiskLevel::Ok`] takes an extra eighth of the reserve, to prevent flapping.
    #[must_use]
    pub fn level(self, reusable: u64, before: DiskLevel) -> DiskLevel {
        let reserve = self.reserve();
        let wanted = if before > DiskLevel::Ok { reserve + reserve / 8 } else { reserve };
        if self.free < reserve / 4 {
            DiskLevel::Critical
        } else if self.free.saturating_add(reusable) < wanted {
            DiskLevel::Low
        } else {
            DiskLevel::Ok
        }
    }
}

/// Tracks the disk level. It is updated by syncs, so at most 64 KiB of the log plus one record,
/// 512 KiB of state or 2 MiB of a value file is written between checks.
#[derive(Default)]
pub struct Disk {
    level: AtomicU8,
    usage: Mutex<DiskUsage>,
}

/// The figures of the last check.
#[derive(Debug, Default)]
struct DiskUsage {
    space: Option<Space>,
    /// Length of the database's file in bytes.
    file: u64,
    /// Live bytes in the database, if known.
    live: Option<u64>,
    /// Live bytes that the file has held, and so can hold again without growing.
    capacity: u64,
}

/// The part of [`Disk`]'s estimate that cannot be derived again after a restart.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Capacity {
    /// The length of the database's file.
    pub(crate) file: u64,
    /// The live bytes that it has held.
    pub(crate) live: u64,
}

/// A file can hold at least its length divided by this in live bytes. Segments are reused once half
/// dead, and as many again are being drained or written.
const CAPACITY_DIVISOR: u64 = 4;

/// Slack added to the live bytes, so that a small file never counts as sparse.
const SPARSE_SLACK: u64 = 16 << 20;

/// The free bytes needed for shrinking, which writes a few segments before it frees any.
const SHRINK_FREE: u64 = 32 << 20;

/// If the file grows by the reserve divided by this, none of it counts as reusable.
const GROWTH_DIVISOR: u64 = 8;

/// Returns `bytes * part / whole`, capped at `bytes`.
fn share(bytes: u64, part: u64, whole: u64) -> u64 {
    let share = u128::from(bytes) * u128::from(part.min(whole)) / u128::from(whole.max(1));
    share as u64
}

impl DiskUsage {
    fn reusable(&self) -> u64 {
        self.live.map_or(0, |live| self.capacity.saturating_sub(live))
    }

    fn update(&mut self, space: Space, file: u64, level: DiskLevel) {
        self.space = Some(space);
        if self.file == 0 {
            self.capacity = file / CAPACITY_DIVISOR;
        } else if file < self.file {
            // Assume that truncation preserved the density.
            self.capacity = share(self.capacity, file, self.file);
        } else if file > self.file && level == DiskLevel::Ok {
            // Growth shows that the reusable space was overestimated, so reduce it in proportion.
            // That does not hold below the reserve: reclaiming writes before it frees, and with new
            // data rejected, nothing would raise the estimate again.
            let grown = (file - self.file).saturating_mul(GROWTH_DIVISOR);
            self.capacity -= share(self.reusable(), grown, space.reserve());
        }
        self.file = file;
    }
}

impl Disk {
    /// Returns the current level.
    #[must_use]
    pub fn level(&self) -> DiskLevel {
        match self.level.load(Ordering::Relaxed) {
            0 => DiskLevel::Ok,
            1 => DiskLevel::Low,
            _ => DiskLevel::Critical,
        }
    }

    /// Updates the level from the file system's space and the length of the database's file.
    pub fn update(&self, space: Space, file: u64) -> DiskLevel {
        let mut usage = self.usage.lock();
        usage.update(space, file, self.level());
        self.update_level(&usage, self.level())
    }

    /// Updates the level from the database's live bytes. If they are unknown, no space counts as
    /// reusable.
    pub fn set_live(&self, live: Option<u64>) -> DiskLevel {
        self.set_live_after_peak(live, None)
    }

    /// Like [`Disk::set_live`], for a database that has held `peak` live bytes since the last call.
    pub fn set_live_after_peak(&self, live: Option<u64>, peak: Option<u64>) -> DiskLevel {
        let mut usage = self.usage.lock();
        // A level that ignored the reusable space is no reason to require the extra eighth.
        let before = if usage.live.is_some() { self.level() } else { DiskLevel::Ok };
        usage.live = live;
        usage.capacity = usage.capacity.max(live.max(peak).unwrap_or(0));
        self.update_level(&usage, before)
    }

    pub(crate) fn capacity(&self) -> Capacity {
        let usage = self.usage.lock();
        Capacity { file: usage.file, live: usage.capacity }
    }

    /// Continues from the capacity of an earlier run. Call it before the first update.
    pub(crate) fn restore(&self, Capacity { file, live }: Capacity) {
        let mut usage = self.usage.lock();
        (usage.file, usage.capacity) = (file, live.max(file / CAPACITY_DIVISOR));
    }

    /// Returns the bytes that can be written without growing the database's file, as an estimate.
    #[must_use]
    pub fn reusable_bytes(&self) -> u64 {
        self.usage.lock().reusable()
    }

    /// Returns the bytes left above the reserve, if they are fewer than the reserve itself.
    #[must_use]
    pub fn scarce_bytes(&self) -> Option<u64> {
        let usage = self.usage.lock();
        let space = usage.space?;
        let spare = space.free.saturating_add(usage.reusable()).saturating_sub(space.reserve());
        (spare < space.reserve()).then_some(spare)
    }

    /// Returns whether the file has so little live data that it should be compacted.
    #[must_use]
    pub fn is_sparse(&self) -> bool {
        let usage = self.usage.lock();
        usage.live.is_some_and(|live| usage.file / CAPACITY_DIVISOR > live + SPARSE_SLACK)
    }

    /// Returns whether most of the file is free, so that shrinking it would return that space to
    /// the file system.
    #[must_use]
    pub fn is_mostly_free(&self) -> bool {
        let usage = self.usage.lock();
        // Even an empty file keeps about six segments.
        let is_reusable = usage.reusable() > usage.file / 2 + 2 * SPARSE_SLACK;
        drop(usage);
        is_reusable || self.is_sparse()
    }

    /// Returns whether there is enough free space to shrink the file.
    #[must_use]
    pub fn may_shrink(&self) -> bool {
        self.space().is_some_and(|space| space.free > SHRINK_FREE)
    }

    /// Returns the file system's space as of the last check.
    #[must_use]
    pub fn space(&self) -> Option<Space> {
        self.usage.lock().space
    }

    fn update_level(&self, usage: &DiskUsage, before: DiskLevel) -> DiskLevel {
        let Some(space) = usage.space else { return DiskLevel::Ok };
        let level = space.level(usage.reusable(), before);
        self.level.store(level as u8, Ordering::Relaxed);
        level
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk")
            .field("level", &self.level())
            .field("usage", &*self.usage.lock())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn levels_by_free_bytes() {
        let of = |total, free| Space { total, free }.level(0, DiskLevel::Ok);
        // A small disk: the reserve is 256 MiB.
        assert_eq!(of(1024 * MIB, 256 * MIB), DiskLevel::Ok);
        assert_eq!(of(1024 * MIB, 256 * MIB - 1), DiskLevel::Low);
        assert_eq!(of(1024 * MIB, 64 * MIB), DiskLevel::Low);
        assert_eq!(of(1024 * MIB, 64 * MIB - 1), DiskLevel::Critical);
        // 20 GiB: 5 %, which is 1 GiB.
        assert_eq!(of(20 * 1024 * MIB, 1024 * MIB), DiskLevel::Ok);
        assert_eq!(of(20 * 1024 * MIB, 1024 * MIB - 1), DiskLevel::Low);
        // 1 TiB: 4 GiB, not 51.
        assert_eq!(of(1 << 40, 4096 * MIB), DiskLevel::Ok);
        assert_eq!(of(1 << 40, 4096 * MIB - 1), DiskLevel::Low);
        assert_eq!(of(0, 0), DiskLevel::Critical);
    }

    #[test]
    fn a_real_file_system_has_some() {
        let dir = tempfile::tempdir().unwrap();
        let space = Space::of(dir.path()).unwrap();
        assert!(space.total > 0 && space.free <= space.total, "{space:?}");
        assert!(Space::of(Path::new("/does/not/exist")).is_err());
    }

    fn look(disk: &Disk, free: u64, file: u64) -> DiskLevel {
        disk.update(Space { total: 1024 * MIB, free: free * MIB }, file * MIB)
    }

    #[test]
    fn removed_bytes_count_as_room() {
        let disk = Disk::default();
        look(&disk, 900, 8);
        disk.set_live(Some(300 * MIB));
        look(&disk, 250, 700);
        assert_eq!((disk.level(), disk.reusable_bytes()), (DiskLevel::Low, 0));
        // The reserve and an eighth of it must be free before user data is accepted again.
        assert_eq!(disk.set_live(Some(263 * MIB)), DiskLevel::Low);
        assert_eq!(disk.set_live(Some(262 * MIB)), DiskLevel::Ok);
        assert_eq!(disk.set_live(Some(290 * MIB)), DiskLevel::Ok);
        assert_eq!(disk.set_live(Some(300 * MIB)), DiskLevel::Low);
        assert_eq!(disk.set_live(None), DiskLevel::Low);
    }

    #[test]
    fn a_file_that_grows_has_less_room_than_it_seemed() {
        let disk = Disk::default();
        look(&disk, 250, 700);
        disk.set_live(Some(300 * MIB));
        disk.set_live(Some(100 * MIB));
        assert_eq!((disk.level(), disk.reusable_bytes()), (DiskLevel::Ok, 200 * MIB));
        look(&disk, 242, 708);
        assert_eq!((disk.level(), disk.reusable_bytes()), (DiskLevel::Ok, 150 * MIB));
        // An eighth of the reserve at once.
        assert_eq!(look(&disk, 210, 740), DiskLevel::Low);
        assert_eq!(disk.reusable_bytes(), 0);
        assert_eq!(disk.set_live(Some(50 * MIB)), DiskLevel::Low);
        assert_eq!(disk.reusable_bytes(), 50 * MIB);
        // The last quarter ignores the estimate of reusable space.
        disk.set_live(Some(0));
        assert_eq!(look(&disk, 63, 740), DiskLevel::Critical);
    }

    #[test]
    fn growth_while_reclaiming_does_not_cancel_what_deletes_have_freed() {
        let disk = Disk::default();
        look(&disk, 250, 700);
        disk.set_live(Some(300 * MIB));
        assert_eq!(disk.set_live(Some(270 * MIB)), DiskLevel::Low);
        // Rewriting the remaining rows takes three more segments.
        assert_eq!(look(&disk, 226, 724), DiskLevel::Low);
        assert_eq!(disk.reusable_bytes(), 30 * MIB);
        assert_eq!(disk.set_live(Some(238 * MIB)), DiskLevel::Ok);
    }

    #[test]
    fn the_tables_that_a_merge_replaced_count_as_reusable() {
        let disk = Disk::default();
        look(&disk, 280, 300);
        disk.set_live(Some(300 * MIB));
        assert_eq!(look(&disk, 240, 340), DiskLevel::Low);
        assert_eq!(disk.set_live_after_peak(Some(290 * MIB), Some(340 * MIB)), DiskLevel::Ok);
        assert_eq!(disk.reusable_bytes(), 50 * MIB);
    }

    #[test]
    fn a_file_that_shrinks_keeps_its_part_of_the_room() {
        let disk = Disk::default();
        look(&disk, 250, 800);
        disk.set_live(Some(400 * MIB));
        disk.set_live(Some(10 * MIB));
        assert_eq!(disk.reusable_bytes(), 390 * MIB);
        // Space returned to the file system is free and no longer in the file.
        look(&disk, 650, 400);
        assert_eq!(disk.reusable_bytes(), 190 * MIB);
        look(&disk, 1040, 10);
        assert_eq!(disk.reusable_bytes(), 0);
    }

    #[test]
    fn a_restart_keeps_the_room_and_needs_no_extra_eighth() {
        let (before, after) = (Disk::default(), Disk::default());
        look(&before, 200, 400);
        before.set_live(Some(390 * MIB));
        after.restore(before.capacity());
        assert_eq!(look(&after, 200, 400), DiskLevel::Low);
        assert_eq!(after.set_live(Some(330 * MIB)), DiskLevel::Ok);
        assert!(!after.is_mostly_free());
        after.set_live(Some(150 * MIB));
        assert!(after.is_mostly_free());
    }

    #[test]
    fn a_file_with_few_live_bytes_has_room() {
        let disk = Disk::default();
        look(&disk, 250, 700);
        assert_eq!((disk.level(), disk.reusable_bytes()), (DiskLevel::Low, 0));
        assert_eq!(disk.set_live(Some(20 * MIB)), DiskLevel::Ok);
        assert_eq!(disk.reusable_bytes(), 155 * MIB);
    }
}
