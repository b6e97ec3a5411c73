//! The output of `dump --file` and `auth export`: a temporary file that is renamed once it is
//! complete and synced.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind};
use std::path::Path;

use tempfile::NamedTempFile;

/// A temporary file with mode 0600 beside its destination. Dropping it removes it.
pub struct DumpFile<'a> {
    pub writer: BufWriter<NamedTempFile>,
    pub path: &'a Path,
    replaces: bool,
}

impl<'a> DumpFile<'a> {
    /// Creates the temporary file for `path`, which must not exist.
    pub fn create(path: &'a Path) -> io::Result<Self> {
        check_absent(path)?;
        Self::new(path, false)
    }

    /// Like [`Self::create`], but `path` may be an existing regular file.
    pub fn replace(path: &'a Path) -> io::Result<Self> {
        // The rename would replace a link or a device, instead of writing to it.
        if path.symlink_metadata().is_ok_and(|it| !it.is_file()) {
            return Err(io::Error::other("it exists and is not a regular file"));
        }
        Self::new(path, true)
    }

    fn new(path: &'a Path, replaces: bool) -> io::Result<Self> {
        let mut builder = tempfile::Builder::new();
        let file = builder.prefix(".kvctl-dump-").suffix(".partial").tempfile_in(parent(path))?;
        Ok(DumpFile { writer: BufWriter::with_capacity(256 << 10, file), path, replaces })
    }

    /// Syncs and renames the file. After [`Self::create`], fails if the destination now exists.
    pub fn commit(self) -> io::Result<()> {
        let file = self.writer.into_inner()?;
        file.as_file().sync_all()?;
        if self.replaces {
            file.persist(self.path)?;
        } else if let Err(failed) = file.persist_noclobber(self.path) {
            // Some file systems have neither an exclusive rename nor hard links.
            check_absent(self.path)?;
            failed.file.persist(self.path)?;
        }
        let synced = File::open(parent(self.path)).and_then(|directory| directory.sync_all());
        synced.or_else(|error| match error.kind() {
            // The directory is write-only, or its file system cannot sync directories.
            ErrorKind::PermissionDenied | ErrorKind::InvalidInput | ErrorKind::Unsupported => {
                Ok(())
            }
            _ => Err(error),
        })
    }
}

fn check_absent(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(_) => Err(rustix::io::Errno::EXIST.into()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_appears_during_the_dump_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("all.tsv");
        let dump = DumpFile::create(&path).unwrap();
        std::fs::write(&path, "other").unwrap();
        assert_eq!(dump.commit().unwrap_err().kind(), ErrorKind::AlreadyExists);
        assert_eq!(std::fs::read(&path).unwrap(), b"other");
        assert_eq!(directory.path().read_dir().unwrap().count(), 1);
    }
}
