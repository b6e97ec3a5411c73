//! Rows that may not fit in memory.

use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};

use bytes::Bytes;
use prost::Message;
use tempfile::SpooledTempFile;

use crate::error::{Error, Result};

const MEMORY_MIB: usize = 32;

/// A sequence of rows, which moves to an unnamed temporary file when it grows large.
pub(crate) struct Spool(SpooledTempFile);

impl Spool {
    pub fn new() -> Spool {
        Spool(SpooledTempFile::new(MEMORY_MIB << 20))
    }

    /// Appends a row, and returns its offset.
    pub fn push(&mut self, row: &impl Message) -> Result<u64> {
        self.access(|file| {
            let (offset, row) = (file.seek(SeekFrom::End(0))?, row.encode_to_vec());
            file.write_all(&[&row.len().to_le_bytes()[..], &row].concat())?;
            Ok(offset)
        })
    }

    /// Reads the row at `offset`, and advances that to the next one.
    pub fn read<R: Message + Default>(&mut self, offset: &mut u64) -> Result<R> {
        self.access(|file| {
            let mut length = [0; size_of::<usize>()];
            file.seek(SeekFrom::Start(*offset))?;
            file.read_exact(&mut length)?;
            let mut row = vec![0; usize::from_le_bytes(length)];
            file.read_exact(&mut row)?;
            *offset += (length.len() + row.len()) as u64;
            R::decode(Bytes::from(row)).map_err(io::Error::other)
        })
    }

    fn access<T>(&mut self, run: impl FnOnce(&mut SpooledTempFile) -> io::Result<T>) -> Result<T> {
        run(&mut self.0).map_err(|error| {
            Error::Aborted(format!(
                "undoing more than {MEMORY_MIB} MiB needs a temporary file in {} (TMPDIR): \
                 {error}",
                std::env::temp_dir().display()
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_archive::Row;

    use super::*;

    #[test]
    fn rows_keep_their_offsets_when_they_move_to_a_file() {
        let mut spool = Spool(SpooledTempFile::new(100));
        let rows = [0, 60, 60, 5].map(|size| Row { value: vec![7; size].into(), ..Row::default() });
        let offsets = rows.each_ref().map(|row| spool.push(row).unwrap());
        assert!(spool.0.is_rolled());
        let mut next = 0;
        for (offset, row) in offsets.into_iter().zip(rows) {
            assert_eq!((next, spool.read::<Row>(&mut next).unwrap()), (offset, row));
        }
    }
}
