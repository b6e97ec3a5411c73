//! The interface of log backends, which store byte strings by sequence number.

use std::path::Path;

use crate::error::{Result, StorageError};

/// A scanned record: its bytes, or a description of why it is invalid.
pub(super) type ScannedRecord<'a> = std::result::Result<&'a [u8], &'static str>;

/// A file of the log that has a broken header or cannot be read.
pub(super) struct BrokenFile {
    /// The sequence in its name.
    pub first: u64,
    /// The sequence in the name of the next file, if there is one.
    pub next: Option<u64>,
    pub error: StorageError,
}

/// A store of records. The caller assigns the sequences, which grow by one.
pub(super) trait LogStore: Send {
    /// Visits every record, in sequence, broken ones included. A missing record is not visited.
    fn scan(&mut self, visit: &mut dyn FnMut(u64, ScannedRecord<'_>) -> Result<()>) -> Result<()>;

    /// Reads one record that a scan has visited or that was written since.
    fn read(&mut self, sequence: u64) -> Result<Vec<u8>>;

    /// Removes everything at or above `sequence`, including the remains of broken records. Durable
    /// on return.
    fn remove_from(&mut self, sequence: u64) -> Result<()>;

    /// Makes all records durable: those that were added, and those that a scan has visited, since a
    /// killed process may have left them in the page cache.
    fn sync(&mut self) -> Result<()>;

    /// Adds a record, which is durable after [`LogStore::sync`].
    fn add(&mut self, sequence: u64, record: &[u8]) -> Result<()>;

    /// Adds a record. Durable on return.
    fn write(&mut self, sequence: u64, record: &[u8]) -> Result<()>;

    /// Removes records below `sequence`, and returns whether it removed them all. Each call removes
    /// somewhat more than was written since the last, which bounds both backlog and latency. The
    /// removal need not be durable, because these records are never read again.
    fn remove_below(&mut self, sequence: u64) -> Result<bool>;

    /// Begins a new file with the record `sequence`, if records are in files. Durable on return. If
    /// there is no room for another file, the last one is continued.
    fn start_file(&mut self, _sequence: u64) -> Result<()> {
        Ok(())
    }

    /// Returns the files that a scan has skipped. They are damage if they may hold a needed record.
    fn broken_files(&self) -> Vec<BrokenFile> {
        Vec::new()
    }

    /// Removes those files. Durable after [`LogStore::sync`].
    fn remove_broken_files(&mut self) -> Result<()> {
        Ok(())
    }

    /// Returns the file that holds a record, or would hold it, or `None` if records are not in
    /// files.
    fn file_of(&self, sequence: u64) -> Option<&Path>;

    /// Returns the bytes of all records in the store, including those that are still to be removed.
    /// Known after a complete scan.
    fn stored_bytes(&self) -> u64;
}
