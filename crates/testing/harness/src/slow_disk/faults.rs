//! Failed syncs, read errors and a lack of space, as Linux presents them.
//!
//! Writes reach the backing file at once. A sync that fails therefore hands the unsynced pages to
//! the kernel's cache, and puts their earlier content back into the backing file. The kernel does
//! the rest: it serves those pages until it drops them, and never writes them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use fuser::INodeNo;
use rustix::io::Errno;

const PAGE_BYTES: u64 = 4096;

/// A fault of a [`SlowDisk`](super::SlowDisk).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// The next sync that has something to write fails with `EIO`, and later ones succeed. Its
    /// pages count as clean: they stay readable until a remount, a truncation or
    /// `POSIX_FADV_DONTNEED` drops them, and only bytes that are written again reach the disk.
    FailedSync,
    /// Every write and creation fails with `ENOSPC`, as on a copy-on-write file system. The disk
    /// reports no free space only if the fault covers all of it.
    NoSpace,
    /// The next read of these bytes fails with `EIO`.
    PassingReadError(Range<u64>),
    /// Reads of the pages with these bytes fail with `EIO`, and so do writes of a part of one.
    /// Overwriting a whole page repairs it, as a disk remaps a bad sector.
    LastingReadError(Range<u64>),
}

/// The pages of one file that cannot be read.
#[derive(Debug)]
struct BadPages {
    /// The file's inode in the backing directory, which a rename or a remount does not change.
    inode: u64,
    pages: BTreeSet<u64>,
    is_passing: bool,
    /// Keeps the inode from being reused.
    _file: File,
}

/// The pages of one file that were written since its last sync.
#[derive(Debug)]
pub(super) struct DirtyPages {
    file: Arc<File>,
    /// What the disk has, by page number.
    synced: BTreeMap<u64, Vec<u8>>,
}

impl DirtyPages {
    /// Passes each page and its offset to `cache`, and undoes its writes in the backing file.
    pub(super) fn lose(self, cache: impl Fn(u64, &[u8]) -> io::Result<()>) -> io::Result<()> {
        for (page, synced) in &self.synced {
            let written = read_page(&self.file, *page)?;
            cache(page * PAGE_BYTES, &written)?;
            // The file keeps its length, and reads as zeros where it has grown.
            let mut synced = synced.clone();
            synced.resize(written.len(), 0);
            self.file.write_all_at(&synced, page * PAGE_BYTES)?;
        }
        Ok(())
    }
}

/// The faults of a disk. Failed syncs and a lack of space select files by the start of their path.
#[derive(Debug, Default)]
pub(super) struct Faults {
    failing_syncs: Vec<String>,
    full: Vec<String>,
    bad: Vec<BadPages>,
    dirty: HashMap<INodeNo, DirtyPages>,
    /// How many operations have failed.
    pub(super) hits: u64,
}

fn pages(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / PAGE_BYTES..bytes.end.div_ceil(PAGE_BYTES)
}

/// Returns the part of a page that lies within the file.
fn read_page(file: &File, page: u64) -> io::Result<Vec<u8>> {
    let rest = file.metadata()?.len().saturating_sub(page * PAGE_BYTES);
    let mut bytes = vec![0; rest.min(PAGE_BYTES) as usize];
    file.read_exact_at(&mut bytes, page * PAGE_BYTES)?;
    Ok(bytes)
}

fn selects(prefix: &str, path: &Path) -> bool {
    path.to_string_lossy().starts_with(prefix)
}

impl Faults {
    /// Adds a fault. `path` is in the backing directory.
    pub(super) fn add(&mut self, path: &Path, fault: &DiskFault) -> io::Result<()> {
        let prefix = path.to_string_lossy().into_owned();
        match fault {
            DiskFault::FailedSync => self.failing_syncs.push(prefix),
            DiskFault::NoSpace => self.full.push(prefix),
            DiskFault::PassingReadError(bytes) | DiskFault::LastingReadError(bytes) => {
                let file = File::open(path)?;
                let metadata = file.metadata()?;
                self.bad.push(BadPages {
                    inode: metadata.ino(),
                    pages: pages(&(bytes.start..bytes.end.min(metadata.len()))).collect(),
                    is_passing: matches!(fault, DiskFault::PassingReadError(_)),
                    _file: file,
                });
            }
        }
        Ok(())
    }

    pub(super) fn free_space(&mut self) {
        self.full.clear();
    }

    /// Notes an unmount, which writes all dirty pages.
    pub(super) fn unmounted(&mut self) {
        self.dirty.clear();
    }

    pub(super) fn is_full(&self, path: &Path) -> bool {
        self.full.iter().any(|prefix| selects(prefix, path))
    }

    pub(super) fn check_space(&mut self, path: &Path) -> io::Result<()> {
        if self.is_full(path) { self.fail(Errno::NOSPC) } else { Ok(()) }
    }

    fn fail(&mut self, error: Errno) -> io::Result<()> {
        self.hits += 1;
        Err(error.into())
    }

    /// Returns whether a file must bypass the cache. The kernel silently repeats a read that fails
    /// while it reads ahead, which would hide a passing error.
    pub(super) fn has_passing_error(&self, file: &File) -> bool {
        let is_its = |bad: &BadPages| file.metadata().is_ok_and(|it| it.ino() == bad.inode);
        self.bad.iter().any(|bad| bad.is_passing && is_its(bad))
    }

    pub(super) fn before_read(&mut self, file: &File, bytes: &Range<u64>) -> io::Result<()> {
        if self.bad.is_empty() {
            return Ok(());
        }
        let inode = file.metadata()?.ino();
        let is_hit = |it: &BadPages| it.inode == inode && it.pages.range(pages(bytes)).count() > 0;
        let Some(at) = self.bad.iter().position(is_hit) else { return Ok(()) };
        if self.bad[at].is_passing {
            self.bad.remove(at);
        }
        self.fail(Errno::IO)
    }

    /// Checks a write, and remembers what it replaces.
    pub(super) fn before_write(
        &mut self,
        number: INodeNo,
        file: &Arc<File>,
        bytes: &Range<u64>,
    ) -> io::Result<()> {
        let metadata = file.metadata()?;
        let is_whole = |page: u64| {
            bytes.start <= page * PAGE_BYTES
                && bytes.end >= metadata.len().min((page + 1) * PAGE_BYTES)
        };
        let is_lasting = |it: &BadPages| it.inode == metadata.ino() && !it.is_passing;
        let needs_read = |it: &BadPages| it.pages.range(pages(bytes)).any(|page| !is_whole(*page));
        if self.bad.iter().any(|it| is_lasting(it) && needs_read(it)) {
            return self.fail(Errno::IO);
        }
        for bad in self.bad.iter_mut().filter(|it| is_lasting(it)) {
            bad.pages.retain(|page| !pages(bytes).contains(page));
        }
        let clean = || DirtyPages { file: file.clone(), synced: BTreeMap::new() };
        let dirty = self.dirty.entry(number).or_insert_with(clean);
        for page in pages(bytes) {
            if let Entry::Vacant(entry) = dirty.synced.entry(page) {
                entry.insert(read_page(file, page)?);
            }
        }
        Ok(())
    }

    /// Forgets the pages that a file has lost by being cut to `length`.
    pub(super) fn truncated(&mut self, number: INodeNo, inode: u64, length: u64) {
        let end = length.div_ceil(PAGE_BYTES);
        for bad in self.bad.iter_mut().filter(|it| it.inode == inode) {
            bad.pages.retain(|page| *page < end);
        }
        if let Some(dirty) = self.dirty.get_mut(&number) {
            dirty.synced.retain(|page, _| *page < end);
        }
    }

    /// Marks a file's pages as clean. Returns them if the sync must fail.
    pub(super) fn sync(&mut self, number: INodeNo, path: Option<&Path>) -> Option<DirtyPages> {
        let (dirty, path) = (self.dirty.remove(&number)?, path?);
        let at = self.failing_syncs.iter().position(|prefix| selects(prefix, path))?;
        self.failing_syncs.remove(at);
        self.hits += 1;
        Some(dirty)
    }
}
