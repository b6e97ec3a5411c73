//! Appends to the audit log's files, and rotates them.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use quorate_proto::v1::AuditAnchor;

use super::chain::{ChainLink, file_of, file_starts, read_lines};

/// The number of files that share the log's size limit.
const FILES: u64 = 8;

pub(super) struct AuditFiles {
    directory: PathBuf,
    file_bytes: u64,
    /// The first line number of the newest file. `length` is the size of its complete lines.
    newest: u64,
    length: u64,
    last: ChainLink,
    /// The oldest line that rotation has not deleted.
    kept_from: u64,
    /// The value of `kept_from` after the next rotation. Anchors record this, so that a slightly
    /// outdated anchor still verifies.
    next_from: u64,
}

impl AuditFiles {
    pub fn open(directory: &Path, bytes_max: u64) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let (directory, file_bytes) = (directory.to_owned(), bytes_max / FILES);
        let last = ChainLink::default();
        let (all, kept_from, next_from) = (file_starts(&directory)?, 1, 1);
        let mut files =
            Self { directory, file_bytes, newest: 1, length: 0, last, kept_from, next_from };
        // A crash may have left the newest file without a complete line.
        for first in all.iter().copied().rev() {
            let mut last = Vec::new();
            read_lines(&file_of(&files.directory, first), |line| {
                if files.length == 0 {
                    files.kept_from = ChainLink::read(line).and_then(|it| it.first).unwrap_or(1);
                    (files.newest, files.last.line) = (first, first.saturating_sub(1));
                }
                files.length += line.len() as u64;
                files.last.line += 1;
                line.clone_into(&mut last);
                io::Result::Ok(())
            })?;
            if files.length > 0 {
                // Keep an altered line, so that verification finds it.
                files.last = ChainLink::read(&last).unwrap_or(files.last);
                break;
            }
        }
        files.next_from = first_of_newest(&all, FILES - 1).unwrap_or(files.kept_from);
        // Find out whether the log is writable before the node serves requests.
        files.append([&format!(r#"{{"time":"{}","started":true}}"#, super::now())])?;
        Ok(files)
    }

    pub fn anchor(&self) -> AuditAnchor {
        let (line, hash) = (self.last.line, self.last.hash.clone());
        AuditAnchor { line, hash, faults: Vec::new(), first: self.next_from }
    }

    /// Durably appends JSON objects. After an error, the next call overwrites any partial output.
    pub fn append<'a>(&mut self, objects: impl IntoIterator<Item = &'a String>) -> io::Result<()> {
        let (mut last, mut text, mut old) = (self.last.clone(), String::new(), Vec::new());
        let (mut newest, mut length, mut kept_from) = (self.newest, self.length, self.kept_from);
        let mut next_from = self.next_from;
        if length == 0 || length >= self.file_bytes {
            (newest, length) = (last.line + 1, 0);
            old = file_starts(&self.directory)?;
            old.retain(|first| *first < newest);
            kept_from = first_of_newest(&old, FILES - 1).unwrap_or(kept_from);
            next_from = first_of_newest(&old, FILES - 2).unwrap_or(kept_from);
            old.retain(|first| *first < kept_from);
            last.write(&format!(r#"{{"first":{kept_from}}}"#), &mut text);
        }
        objects.into_iter().for_each(|object| last.write(object, &mut text));
        let path = file_of(&self.directory, newest);
        let file =
            OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
        // External truncation remains visible as a gap in the line numbers.
        length = length.min(file.metadata()?.len());
        file.set_len(length)?;
        file.write_all_at(text.as_bytes(), length)?;
        file.sync_data()?;
        if length == 0 {
            File::open(&self.directory)?.sync_all()?;
        }
        (self.newest, self.length) = (newest, length + text.len() as u64);
        (self.last, self.kept_from, self.next_from) = (last, kept_from, next_from);
        for first in old {
            // The next rotation retries a failed removal.
            let _ = fs::remove_file(file_of(&self.directory, first));
        }
        Ok(())
    }
}

/// Returns the first line number of the newest `count` files, if there are older files.
fn first_of_newest(file_starts: &[u64], count: u64) -> Option<u64> {
    file_starts
        .len()
        .checked_sub(count as usize)
        .filter(|older| *older > 0)
        .map(|older| file_starts[older])
}
