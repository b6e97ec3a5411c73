//! The files of an audit log: lines are appended to the newest, and the oldest are deleted.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use quorate_proto::v1::AuditAnchor;

use super::chain::{Link, file_of, firsts, read_lines};

/// The number of files that the bytes of a log are spread over.
const FILES: u64 = 8;

pub(super) struct Files {
    directory: PathBuf,
    file_bytes: u64,
    /// The first line of the newest file, and the bytes of its whole lines.
    newest: u64,
    length: u64,
    last: Link,
    /// The oldest line that was not deleted here.
    kept_from: u64,
}

impl Files {
    pub fn open(directory: &Path, bytes_max: u64) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let (directory, file_bytes) = (directory.to_owned(), bytes_max / FILES);
        let last = Link::default();
        let mut files = Self { directory, file_bytes, newest: 1, length: 0, last, kept_from: 1 };
        // A crash may have left the newest without a line.
        for first in firsts(&files.directory)?.into_iter().rev() {
            let mut last = Vec::new();
            read_lines(&file_of(&files.directory, first), |line| {
                if files.length == 0 {
                    files.kept_from = Link::read(line).and_then(|it| it.first).unwrap_or(1);
                    (files.newest, files.last.line) = (first, first.saturating_sub(1));
                }
                files.length += line.len() as u64;
                files.last.line += 1;
                line.clone_into(&mut last);
                io::Result::Ok(())
            })?;
            if files.length > 0 {
                // A line that was altered stays, for verification to find.
                files.last = Link::read(&last).unwrap_or(files.last);
                break;
            }
        }
        // That the log can be written is known before the node serves.
        files.append([&format!(r#"{{"time":"{}","started":true}}"#, super::now())])?;
        Ok(files)
    }

    pub fn anchor(&self) -> AuditAnchor {
        AuditAnchor { line: self.last.line, hash: self.last.hash.clone(), faults: Vec::new() }
    }

    /// Appends these JSON objects durably. After an error none of them counts, and the next call
    /// writes over what is there of them.
    pub fn append<'a>(&mut self, objects: impl IntoIterator<Item = &'a String>) -> io::Result<()> {
        let (mut last, mut text, mut old) = (self.last.clone(), String::new(), Vec::new());
        let (mut newest, mut length, mut kept_from) = (self.newest, self.length, self.kept_from);
        if length == 0 || length >= self.file_bytes {
            (newest, length) = (last.line + 1, 0);
            old = firsts(&self.directory)?;
            old.retain(|first| *first < newest);
            let surplus = old.len().saturating_sub(FILES as usize - 1);
            if surplus > 0 {
                kept_from = old[surplus];
            }
            old.truncate(surplus);
            last.write(&format!(r#"{{"first":{kept_from}}}"#), &mut text);
        }
        objects.into_iter().for_each(|object| last.write(object, &mut text));
        let path = file_of(&self.directory, newest);
        let file =
            OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?;
        // What others have cut off stays a gap in the numbers.
        length = length.min(file.metadata()?.len());
        file.set_len(length)?;
        file.write_all_at(text.as_bytes(), length)?;
        file.sync_data()?;
        if length == 0 {
            File::open(&self.directory)?.sync_all()?;
        }
        (self.newest, self.length) = (newest, length + text.len() as u64);
        (self.last, self.kept_from) = (last, kept_from);
        for first in old {
            // One that stays is deleted with the next.
            let _ = fs::remove_file(file_of(&self.directory, first));
        }
        Ok(())
    }
}
