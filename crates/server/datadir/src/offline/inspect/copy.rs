//! Makes the temporary copy of a data directory that inspection reads.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use quorate_process::{Fatal, log};
use quorate_storage::{Space, SpaceProbe, StorageError};
use quorate_util::pinned::Shown;
use tempfile::TempDir;

use super::report::{Problem, ProblemKind};
use crate::{DataDir, IdentityRecord, open_offline};

/// The files and directories that make up the storage.
const PARTS: [&str; 5] = [
    "MARK",
    "log",
    "sled",
    quorate_storage::journal::DIRECTORY,
    quorate_storage::journal::REPLACEMENT,
];
/// The unit in which a bad sector makes a file unreadable.
const PAGE_BYTES: usize = 4096;
/// Maximum attempts to remove the copy.
const REMOVE_ATTEMPTS: usize = 10;
/// Extra space needed to open the copy: the database allocates a few 8 MiB segments.
const WORK_BYTES: u64 = 32 << 20;

/// The locked data directory of a stopped node.
pub struct Source {
    pub(super) path: PathBuf,
    pub(super) identity: IdentityRecord,
    /// Released once the copy is complete.
    dir: Option<DataDir>,
}

impl Source {
    /// Locks the directory and reads its identity without modifying it.
    ///
    /// # Errors
    /// The directory is in use, is not a data directory, has a newer format or has a damaged
    /// identity.
    pub fn open(path: &Path) -> Result<Source, Fatal> {
        let (identity, dir) = open_offline(path)?;
        Ok(Source { path: path.to_owned(), identity, dir: Some(dir) })
    }

    /// Returns whether the node has ever opened its log.
    pub(crate) fn has_storage(&self) -> bool {
        self.identity.storage_created
    }

    /// Copies the storage to `place` and releases the lock. Returns a problem for each unreadable
    /// file.
    ///
    /// # Errors
    /// The copy cannot be written, or the directory was replaced.
    pub(crate) fn copy_to(&mut self, place: &Path) -> Result<Vec<Problem>, Fatal> {
        let mut problems = Vec::new();
        let dir = self.dir.take().expect("a source is copied once");
        for part in PARTS {
            copy(dir.path(), Path::new(part), place, &mut problems)?;
        }
        dir.check_in_place()?;
        Ok(problems)
    }
}

/// A temporary directory for the copy, removed on drop.
#[derive(Debug)]
pub struct CopyPlace(TempDir);

impl CopyPlace {
    /// Creates an empty directory for a copy of `source`. Its parent is `under`, else `TMPDIR`,
    /// else the parent of the data directory.
    ///
    /// # Errors
    /// The directory cannot be created or has too little free space.
    pub fn new(source: &Source, under: Option<&Path>) -> Result<CopyPlace, Fatal> {
        let of_environment = std::env::var_os("TMPDIR").filter(|value| !value.is_empty());
        let under = match (under, of_environment) {
            (Some(under), _) => under.to_owned(),
            (None, Some(under)) => under.into(),
            (None, None) => {
                let whole = source.path.canonicalize();
                let parent = whole.ok().and_then(|path| path.parent().map(Path::to_owned));
                parent.unwrap_or_else(|| PathBuf::from("/"))
            }
        };
        let probe: SpaceProbe = std::sync::Arc::new(Space::of);
        Self::with_probe(&source.path, &under, &probe)
    }

    fn with_probe(data: &Path, under: &Path, probe: &SpaceProbe) -> Result<CopyPlace, Fatal> {
        let settings = "(--copy-dir or TMPDIR)";
        let refuse = |error: &dyn std::fmt::Display| {
            let (data, under) = (data.shown(), under.shown());
            Fatal::Usage(format!("cannot copy {data} to {under}: {error} {settings}"))
        };
        let inside = under.canonicalize().map_err(|error| refuse(&error))?;
        if data.canonicalize().is_ok_and(|data| inside.starts_with(data)) {
            return Err(refuse(&"the copy must be outside the data directory"));
        }
        let need = PARTS.iter().map(|part| size_of(&data.join(part))).sum::<u64>() + WORK_BYTES;
        let free = probe(under).map_err(|error| refuse(&error))?.free;
        if free < need {
            return Err(refuse(&format!("it needs {need} bytes, but only {free} are free there")));
        }
        let made = tempfile::Builder::new().prefix("quorate-inspect-").tempdir_in(under);
        made.map(CopyPlace).map_err(|error| refuse(&error))
    }

    /// Returns the path of the directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Removes the copy, reporting a failure on standard error.
    pub fn remove(self) {
        let path = self.0.keep();
        // A database thread that is still shutting down may create a file concurrently.
        let remove = || fs::remove_dir_all(&path);
        let removed = (1..REMOVE_ATTEMPTS).fold(remove(), |last, _| last.or_else(|_| remove()));
        if let Err(error) = removed {
            log::line(&format!("kvnode: cannot remove the copy {}: {error}", path.shown()));
        }
    }
}

/// Returns the total size of the readable files at or below `path`.
fn size_of(path: &Path) -> u64 {
    let Ok(stat) = fs::metadata(path) else { return 0 };
    if !stat.is_dir() {
        return stat.len();
    }
    let Ok(entries) = fs::read_dir(path) else { return 0 };
    entries.flatten().map(|entry| size_of(&entry.path())).sum()
}

/// Recursively copies `from/part` to `to/part`, if it exists.
fn copy(from: &Path, part: &Path, to: &Path, problems: &mut Vec<Problem>) -> Result<(), Fatal> {
    let (source, target) = (from.join(part), to.join(part));
    let mut unreadable = |error: &io::Error| {
        problems.push(Problem {
            kind: ProblemKind::Unreadable,
            file: Some(part.shown()),
            tree: None,
            record: None,
            shard: None,
            what: format!("cannot read {}: {error}", source.shown()),
        });
    };
    let failed = |error: io::Error| {
        let error = StorageError::io("write the copy", &target, error);
        Fatal::Usage(format!("{error} (--copy-dir or TMPDIR)"))
    };
    let Ok(stat) = fs::metadata(&source).inspect_err(|error| {
        if error.kind() != io::ErrorKind::NotFound {
            unreadable(error);
        }
    }) else {
        return Ok(());
    };
    if stat.is_dir() {
        DirBuilder::new().mode(0o700).create(&target).map_err(failed)?;
        let entries = fs::read_dir(&source).and_then(Iterator::collect::<io::Result<Vec<_>>>);
        for entry in entries.inspect_err(unreadable).unwrap_or_default() {
            copy(from, &part.join(entry.file_name()), to, problems)?;
        }
        return Ok(());
    }
    let Ok(mut reader) = File::open(&source).inspect_err(&mut unreadable) else { return Ok(()) };
    let mut writer = File::create(&target).map_err(failed)?;
    match io::copy(&mut reader, &mut writer) {
        Ok(_) => {}
        Err(error) if error.kind() == io::ErrorKind::StorageFull => return Err(failed(error)),
        Err(error) => {
            unreadable(&error);
            copy_readable(&reader, &writer, stat.len()).map_err(failed)?;
        }
    }
    Ok(())
}

/// Copies a file of `len` bytes, with zeros in place of the pages that cannot be read.
pub(crate) fn copy_readable(from: &File, to: &File, len: u64) -> io::Result<()> {
    let mut page = [0; PAGE_BYTES];
    for offset in (0..len).step_by(PAGE_BYTES) {
        let page = &mut page[..(len - offset).min(PAGE_BYTES as u64) as usize];
        if from.read_exact_at(page, offset).is_err() {
            page.fill(0);
        }
        to.write_all_at(page, offset)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn data() -> TempDir {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir_all(home.path().join("data/sled/blobs")).unwrap();
        fs::create_dir(home.path().join("copies")).unwrap();
        fs::write(home.path().join("data/sled/db"), [7; 5000]).unwrap();
        fs::write(home.path().join("data/MARK"), [8; 1000]).unwrap();
        fs::write(home.path().join("data/secret"), "of the cluster").unwrap();
        home
    }

    fn with_free(home: &Path, free: u64) -> Result<CopyPlace, Fatal> {
        let probe: SpaceProbe = Arc::new(move |_| Ok(Space { total: 1 << 40, free }));
        CopyPlace::with_probe(&home.join("data"), &home.join("copies"), &probe)
    }

    #[test]
    fn too_little_space_is_refused_before_anything_is_written() {
        let home = data();
        let need = 6000 + WORK_BYTES;
        let refused = with_free(home.path(), need - 1).unwrap_err();
        let sentence = refused.to_string();
        assert_eq!(refused.code(), 2);
        assert!(sentence.contains("are free there (--copy-dir or TMPDIR)"), "{sentence}");
        assert_eq!(fs::read_dir(home.path().join("copies")).unwrap().count(), 0);

        let place = with_free(home.path(), need).unwrap();
        let mut problems = Vec::new();
        for part in PARTS {
            copy(&home.path().join("data"), Path::new(part), place.path(), &mut problems).unwrap();
        }
        assert!(problems.is_empty(), "{problems:?}");
        assert_eq!(fs::read(place.path().join("sled/db")).unwrap(), [7; 5000]);
        assert_eq!(fs::read(place.path().join("MARK")).unwrap(), [8; 1000]);
        assert!(!place.path().join("secret").exists(), "only what is read is copied");
        drop(place);
        assert_eq!(fs::read_dir(home.path().join("copies")).unwrap().count(), 0);
    }

    #[test]
    fn a_copy_does_not_lie_in_what_it_copies() {
        let home = data();
        let probe: SpaceProbe = Arc::new(Space::of);
        let inside = home.path().join("data/sled");
        let refused = CopyPlace::with_probe(&home.path().join("data"), &inside, &probe);
        let sentence = refused.unwrap_err().to_string();
        assert!(sentence.contains("must be outside the data directory"), "{sentence}");
    }
}
