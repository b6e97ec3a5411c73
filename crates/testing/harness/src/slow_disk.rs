//! A passthrough FUSE file system with a configurable sync delay.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use fuser::{
    BackgroundSession, BsdFileFlags, Config, Errno, FileAttr, FileHandle, FileType, Filesystem,
    FopenFlags, Generation, INodeNo, LockOwner, OpenAccMode, OpenFlags, Owner, RenameFlags,
    ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen,
    ReplyStatfs, ReplyWrite, Request, TimeOrNow, WriteFlags,
};
use parking_lot::Mutex;
use rustix::fs::statvfs;
use tempfile::TempDir;

/// The kernel's cache lifetime. It can be long, because nothing else changes the files.
const CACHE_TTL: Duration = Duration::from_secs(3600);

/// The number of FUSE threads. A sync occupies one for its whole delay.
const THREADS: usize = 16;

/// A mounted directory, unmounted and deleted on drop.
///
/// Declare it before the cluster that uses it, so that no files are open when it is dropped.
#[derive(Debug)]
pub struct SlowDisk {
    sync_micros: Arc<AtomicU64>,
    syncs: Arc<AtomicU64>,
    path: PathBuf,
    /// Declared before the directory, so that it is unmounted first.
    _session: BackgroundSession,
    _directory: TempDir,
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
        let directory = tempfile::Builder::new().prefix("quorate-slow-").tempdir_in(parent)?;
        let (below, path) = (directory.path().join("below"), directory.path().join("mounted"));
        fs::create_dir(&below)?;
        fs::create_dir(&path)?;
        let (sync_micros, syncs) = (Arc::<AtomicU64>::default(), Arc::<AtomicU64>::default());
        let mirror = Passthrough {
            sync_micros: sync_micros.clone(),
            syncs: syncs.clone(),
            names: Mutex::new(InodeTable::of_root(below)),
            files: Mutex::default(),
            numbers: AtomicU64::new(INodeNo::ROOT.0 + 1),
        };
        let mut config = Config::default();
        config.n_threads = Some(THREADS);
        let session = fuser::spawn_mount(mirror, &path, &config)?;
        Ok(SlowDisk { sync_micros, syncs, path, _session: session, _directory: directory })
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Sets the delay added to each sync of a file or directory.
    pub fn set_sync(&self, time: Duration) {
        self.sync_micros.store(time.as_micros() as u64, Ordering::Relaxed);
    }

    /// Returns the number of completed syncs.
    #[must_use]
    pub fn syncs(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed)
    }
}

/// The file system. It assigns its own inode numbers and never reuses them.
#[derive(Debug)]
struct Passthrough {
    sync_micros: Arc<AtomicU64>,
    syncs: Arc<AtomicU64>,
    names: Mutex<InodeTable>,
    /// Open files and their inodes, by handle.
    files: Mutex<HashMap<u64, (INodeNo, Arc<File>)>>,
    /// The next inode or handle number.
    numbers: AtomicU64,
}

/// Maps between inodes and paths in the backing directory.
#[derive(Debug)]
struct InodeTable {
    paths: HashMap<u64, PathBuf>,
    numbers: HashMap<PathBuf, u64>,
}

impl InodeTable {
    fn of_root(path: PathBuf) -> InodeTable {
        let root = INodeNo::ROOT.0;
        InodeTable {
            paths: HashMap::from([(root, path.clone())]),
            numbers: HashMap::from([(path, root)]),
        }
    }

    fn forget(&mut self, path: &Path) {
        if let Some(number) = self.numbers.remove(path) {
            self.paths.remove(&number);
        }
    }

    /// Records the rename of a file or a directory tree.
    fn moved(&mut self, from: &Path, to: &Path) {
        self.forget(to);
        let within: Vec<PathBuf> =
            self.numbers.keys().filter(|path| path.starts_with(from)).cloned().collect();
        for old in within {
            let rest = old.strip_prefix(from).unwrap_or(Path::new(""));
            // Joining an empty path would add a trailing slash.
            let new = if rest == Path::new("") { to.to_owned() } else { to.join(rest) };
            if let Some(number) = self.numbers.remove(&old) {
                self.numbers.insert(new.clone(), number);
                self.paths.insert(number, new);
            }
        }
    }
}

impl Passthrough {
    fn path(&self, number: INodeNo) -> io::Result<PathBuf> {
        let path = self.names.lock().paths.get(&number.0).cloned();
        path.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn child(&self, parent: INodeNo, name: &OsStr) -> io::Result<PathBuf> {
        Ok(self.path(parent)?.join(name))
    }

    fn attributes(&self, path: PathBuf) -> io::Result<FileAttr> {
        let metadata = fs::symlink_metadata(&path)?;
        let mut names = self.names.lock();
        let number = names.numbers.get(&path).copied().unwrap_or_else(|| {
            let number = self.numbers.fetch_add(1, Ordering::Relaxed);
            names.numbers.insert(path.clone(), number);
            names.paths.insert(number, path);
            number
        });
        Ok(FileAttr { ino: INodeNo(number), ..FileAttr::try_from(&metadata)? })
    }

    /// Returns an inode's attributes, even if it is unlinked but still open.
    fn attributes_of(&self, number: INodeNo) -> io::Result<FileAttr> {
        if let Ok(path) = self.path(number) {
            return self.attributes(path);
        }
        let open = self.files.lock().values().find(|(of, _)| *of == number).cloned();
        let (_, file) = open.ok_or(io::ErrorKind::NotFound)?;
        Ok(FileAttr { ino: number, nlink: 0, ..FileAttr::try_from(&file.metadata()?)? })
    }

    fn file(&self, open: FileHandle) -> io::Result<Arc<File>> {
        let file = self.files.lock().get(&open.0).map(|(_, file)| file.clone());
        file.ok_or_else(|| rustix::io::Errno::BADF.into())
    }

    fn opened(&self, number: INodeNo, file: File) -> FileHandle {
        let open = self.numbers.fetch_add(1, Ordering::Relaxed);
        self.files.lock().insert(open, (number, Arc::new(file)));
        FileHandle(open)
    }

    fn remove(
        &self,
        parent: INodeNo,
        name: &OsStr,
        remove: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<()> {
        let path = self.child(parent, name)?;
        remove(&path)?;
        self.names.lock().forget(&path);
        Ok(())
    }

    fn sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        std::thread::sleep(Duration::from_micros(self.sync_micros.load(Ordering::Relaxed)));
        sync()?;
        self.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }
}

fn done(result: io::Result<()>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error.into()),
    }
}

fn entry(result: io::Result<FileAttr>, reply: ReplyEntry) {
    match result {
        Ok(attributes) => reply.entry(&CACHE_TTL, &attributes, Generation(0)),
        Err(error) => reply.error(error.into()),
    }
}

fn attributes(result: io::Result<FileAttr>, reply: ReplyAttr) {
    match result {
        Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
        Err(error) => reply.error(error.into()),
    }
}

impl Filesystem for Passthrough {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        entry(self.child(parent, name).and_then(|path| self.attributes(path)), reply);
    }

    fn getattr(&self, _: &Request, file: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        attributes(self.attributes_of(file), reply);
    }

    fn setattr(
        &self,
        _: &Request,
        file: INodeNo,
        mode: Option<u32>,
        _: Option<u32>,
        _: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        open: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let set = || {
            if let Some(mode) = mode {
                fs::set_permissions(self.path(file)?, Permissions::from_mode(mode))?;
            }
            if let Some(size) = size {
                match open {
                    Some(open) => self.file(open)?.set_len(size)?,
                    None => File::options().write(true).open(self.path(file)?)?.set_len(size)?,
                }
            }
            self.attributes_of(file)
        };
        attributes(set(), reply);
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: u32,
        _: u32,
        _: Owner,
        reply: ReplyEntry,
    ) {
        let make = || {
            let path = self.child(parent, name)?;
            fs::create_dir(&path)?;
            self.attributes(path)
        };
        entry(make(), reply);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        done(self.remove(parent, name, |path| fs::remove_file(path)), reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        done(self.remove(parent, name, |path| fs::remove_dir(path)), reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        _: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let rename = || {
            let (from, to) = (self.child(parent, name)?, self.child(new_parent, new_name)?);
            fs::rename(&from, &to)?;
            self.names.lock().moved(&from, &to);
            Ok(())
        };
        done(rename(), reply);
    }

    fn open(&self, _: &Request, file: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let writes = flags.acc_mode() != OpenAccMode::O_RDONLY;
        let open = || OpenOptions::new().read(true).write(writes).open(self.path(file)?);
        match open() {
            Ok(opened) => reply.opened(self.opened(file, opened), FopenFlags::empty()),
            Err(error) => reply.error(error.into()),
        }
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        _: i32,
        _: bool,
        _: Owner,
        reply: ReplyCreate,
    ) {
        let create = || {
            let path = self.child(parent, name)?;
            // The kernel truncates an existing file separately.
            let mut options = OpenOptions::new();
            let options = options.read(true).write(true).create(true).truncate(false).mode(mode);
            let file = options.open(&path)?;
            Ok::<_, io::Error>((self.attributes(path)?, file))
        };
        match create() {
            Ok((attributes, file)) => {
                let (open, flags) = (self.opened(attributes.ino, file), FopenFlags::empty());
                reply.created(&CACHE_TTL, &attributes, Generation(0), open, flags);
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        open: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = || {
            let (file, mut bytes) = (self.file(open)?, vec![0; size as usize]);
            let mut filled = 0;
            while filled < bytes.len() {
                match file.read_at(&mut bytes[filled..], offset + filled as u64)? {
                    0 => break,
                    more => filled += more,
                }
            }
            bytes.truncate(filled);
            Ok::<_, io::Error>(bytes)
        };
        match read() {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        open: FileHandle,
        offset: u64,
        bytes: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.file(open).and_then(|file| file.write_all_at(bytes, offset)) {
            Ok(()) => reply.written(bytes.len() as u32),
            Err(error) => reply.error(error.into()),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        _: INodeNo,
        open: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.files.lock().remove(&open.0);
        reply.ok();
    }

    fn fsync(&self, _: &Request, _: INodeNo, open: FileHandle, data: bool, reply: ReplyEmpty) {
        let sync =
            |file: Arc<File>| self.sync(|| if data { file.sync_data() } else { file.sync_all() });
        done(self.file(open).and_then(sync), reply);
    }

    fn fsyncdir(&self, _: &Request, file: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let sync = |path: PathBuf| self.sync(|| File::open(path)?.sync_all());
        done(self.path(file).and_then(sync), reply);
    }

    fn readdir(
        &self,
        _: &Request,
        file: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let list = || {
            let mut names = Vec::new();
            for entry in fs::read_dir(self.path(file)?)? {
                let entry = entry?;
                let kind = FileType::from_std(entry.file_type()?).unwrap_or(FileType::RegularFile);
                names.push((entry.file_name(), kind));
            }
            // The kernel resumes by offset, so the order must be stable.
            names.sort_unstable_by(|one, other| one.0.cmp(&other.0));
            Ok::<_, io::Error>(names)
        };
        match list() {
            Ok(names) => {
                for (at, (name, kind)) in (1..).zip(names).skip(offset as usize) {
                    // This inode is only a hint; a lookup returns the real one.
                    if reply.add(INodeNo(u64::MAX), at, kind, name) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(error) => reply.error(error.into()),
        }
    }

    fn statfs(&self, _: &Request, file: INodeNo, reply: ReplyStatfs) {
        let stat = self.path(file).and_then(|path| Ok(statvfs(path)?));
        match stat {
            Ok(s) => reply.statfs(
                s.f_blocks,
                s.f_bfree,
                s.f_bavail,
                s.f_files,
                s.f_ffree,
                s.f_bsize as u32,
                s.f_namemax as u32,
                s.f_frsize as u32,
            ),
            Err(error) => reply.error(Errno::from(error)),
        }
    }
}

#[cfg(test)]
mod tests {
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
