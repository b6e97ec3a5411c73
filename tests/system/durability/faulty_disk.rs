//! The faults of the test file system behave as those of Linux. The damage sweep relies on that.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use quorate_tests::needs::{Need, met};
use quorate_tests::slow_disk::{DiskFault, SlowDisk};
use rustix::fs::{Advice, fadvise, statvfs};
use rustix::io::Errno;

const PAGE_BYTES: u64 = 4096;
const PAGE: usize = PAGE_BYTES as usize;

/// Returns a disk with a file of three synced pages of ones.
fn disk() -> Option<SlowDisk> {
    let fill = |below: &Path| fs::write(below.join("file"), [1; 3 * PAGE]);
    met("faulty_disk", Need::Fuse).then(|| SlowDisk::with_faults(fill).unwrap())
}

fn open(disk: &SlowDisk) -> File {
    File::options().read(true).write(true).open(disk.path().join("file")).unwrap()
}

/// Returns the first byte of each page.
fn content(disk: &SlowDisk) -> Vec<u8> {
    fs::read(disk.path().join("file")).unwrap().into_iter().step_by(PAGE).collect()
}

fn errno<T>(result: io::Result<T>) -> Option<Errno> {
    Errno::from_io_error(&result.err()?)
}

#[test]
fn the_pages_of_a_failed_sync_stay_in_the_cache_and_never_reach_the_disk() {
    for remounts in [false, true] {
        let Some(mut disk) = disk() else { return };
        let file = open(&disk);
        for page in 1..4 {
            file.write_all_at(&[2; 100], page * PAGE_BYTES).unwrap();
        }
        disk.inject("fi", &DiskFault::FailedSync).unwrap();
        assert_eq!(errno(file.sync_data()), Some(Errno::IO));
        file.sync_data().unwrap();
        assert_eq!(content(&disk), [1, 2, 2, 2]);
        file.write_all_at(&[2; 100], 2 * PAGE_BYTES).unwrap();
        file.sync_data().unwrap();
        if remounts {
            drop(file);
            disk.remount().unwrap();
        } else {
            fadvise(&file, 0, None, Advice::DontNeed).unwrap();
        }
        assert_eq!((content(&disk), disk.failures()), (vec![1, 1, 2, 0], 1));
    }
}

#[test]
fn a_passing_error_fails_one_read_and_a_lasting_one_ends_with_a_rewrite() {
    let Some(mut disk) = disk() else { return };
    let read = |file: &File, page| errno(file.read_exact_at(&mut [0; 9], page * PAGE_BYTES));
    disk.inject("file", &DiskFault::PassingReadError(5_000..5_001)).unwrap();
    let file = open(&disk);
    assert_eq!([0, 1, 1].map(|page| read(&file, page)), [None, Some(Errno::IO), None]);
    drop(file);

    disk.inject("file", &DiskFault::LastingReadError(5_000..5_001)).unwrap();
    disk.remount().unwrap();
    let (file, failed) = (open(&disk), Some(Errno::IO));
    assert_eq!([0, 1, 1, 2].map(|page| read(&file, page)), [None, failed, failed, None]);
    assert_eq!(errno(file.write_all_at(&[2; 100], PAGE_BYTES)), failed);
    file.write_all_at(&[2; PAGE], PAGE_BYTES).unwrap();
    drop(file);
    disk.remount().unwrap();
    assert_eq!(content(&disk), [1, 2, 1]);
}

#[test]
fn a_full_disk_refuses_writes_until_it_has_space() {
    let Some(disk) = disk() else { return };
    let write = |name| errno(fs::write(disk.path().join(name), "text"));
    let has_space = || statvfs(disk.path()).unwrap().f_bavail > 0;
    disk.inject("new", &DiskFault::NoSpace).unwrap();
    assert_eq!(([write("new"), write("file")], has_space()), ([Some(Errno::NOSPC), None], true));
    disk.inject("", &DiskFault::NoSpace).unwrap();
    assert_eq!((write("file"), has_space()), (Some(Errno::NOSPC), false));
    disk.free_space();
    assert_eq!((write("new"), has_space()), (None, true));
}
