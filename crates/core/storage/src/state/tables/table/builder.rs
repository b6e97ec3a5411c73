//! Writes one table, to sled or to a file.

use std::mem;

use super::{StoredIndex, Table};
use crate::codec;
use crate::database::LeafWriter;
use crate::error::Result;
use crate::keys::{RowKey, RowKind};
use crate::state::bloom::{Bloom, KeyHash};
use crate::state::tables::block::{self, Sink};
use crate::state::tables::file::{self, ValueFileWriter};
use crate::state::tables::frame::FILE_INDEX_FORMAT;

/// Two bytes for each row give 0.5% false positives.
const ROWS_PER_WORD: u64 = 4;
/// A block is at least this many times as long as its entry in the index, which bounds the memory
/// that long keys take.
const BLOCK_TO_INDEX_RATIO: usize = 16;

/// How much longer the blocks of value rows are in sled. Its work for a leaf hardly depends on the
/// size, and an overwrite reads no value.
const VALUE_BLOCK_FACTOR: usize = 2;

/// Writes one table. Nothing else may use its [`LeafWriter`] meanwhile.
#[derive(Debug)]
pub(in crate::state::tables) struct TableWriter {
    first_leaf: u64,
    /// The size from which a table of values is a file.
    file_bytes_min: Option<u64>,
    /// The rows of a table of values that is still too small for a file.
    held: Vec<(RowKey, Option<Vec<u8>>)>,
    file: Option<ValueFileWriter>,
    blocks: Blocks,
    last_kind: Option<RowKind>,
    hashes: Vec<KeyHash>,
    /// The [size](block::row_bytes) of the rows so far.
    pub(in crate::state::tables) bytes: u64,
}

impl TableWriter {
    pub(in crate::state::tables) fn new(
        leaves: &LeafWriter,
        block_bytes: usize,
        file_bytes_min: Option<u64>,
    ) -> TableWriter {
        TableWriter {
            first_leaf: leaves.position(),
            file_bytes_min,
            held: Vec::new(),
            file: None,
            blocks: Blocks { block_bytes, ..Blocks::default() },
            last_kind: None,
            hashes: Vec::new(),
            bytes: 0,
        }
    }

    /// Returns whether `key` is of another kind than the last row.
    pub(in crate::state::tables) fn changes_kind(&self, key: &RowKey) -> bool {
        self.last_kind != Some(key.kind())
    }

    /// Adds a row, or a tombstone for `None`.
    ///
    /// # Panics
    /// If its key is not greater than the last one. [`TableWriter::finish`] may panic instead.
    pub(in crate::state::tables) fn push(
        &mut self,
        leaves: &mut LeafWriter,
        key: &RowKey,
        record: Option<&[u8]>,
    ) -> Result<()> {
        self.last_kind = Some(key.kind());
        self.hashes.push(KeyHash::of(key));
        self.bytes += block::row_bytes(key, record.map_or(0, <[u8]>::len));
        // Value rows sort last, so a table that begins with one has no others.
        if key.kind() == RowKind::Value
            && self.blocks.is_empty()
            && let Some(file_bytes_min) = self.file_bytes_min
        {
            if self.bytes < file_bytes_min {
                self.held.push((key.clone(), record.map(<[u8]>::to_vec)));
                return Ok(());
            }
            self.file = match ValueFileWriter::new(leaves.tree(), self.first_leaf) {
                Err(error) if error.is_transient() => None,
                created => Some(created?),
            };
            self.write_held(leaves)?;
        }
        self.blocks.push(&mut sink(&mut self.file, leaves), key, record)
    }

    fn write_held(&mut self, leaves: &mut LeafWriter) -> Result<()> {
        let mut sink = sink(&mut self.file, leaves);
        let mut held = mem::take(&mut self.held).into_iter();
        held.try_for_each(|(key, record)| self.blocks.push(&mut sink, &key, record.as_deref()))
    }

    /// Writes the last block and the index. Returns `None` if there was no row.
    pub(in crate::state::tables) fn finish(
        mut self,
        leaves: &mut LeafWriter,
    ) -> Result<Option<Table>> {
        if self.hashes.is_empty() {
            return Ok(None);
        }
        self.write_held(leaves)?;
        self.blocks.end_block(&mut sink(&mut self.file, leaves))?;
        let filter = Bloom::new(self.hashes.len() as u64, ROWS_PER_WORD);
        self.hashes.iter().for_each(|hash| filter.add(*hash));
        let Blocks { written, last_key, mut payload, .. } = self.blocks;
        let index = StoredIndex {
            bytes: self.bytes,
            blocks: written.iter().map(|(start, position)| (&start[..], *position)).collect(),
            last_key: &last_key,
            filter: &filter.to_bytes(),
        };
        codec::encode_body(&mut payload, &index)?;
        let mut format = block::FORMAT;
        if let Some(file) = self.file {
            codec::encode_body(&mut payload, &file.finish()?)?;
            format = FILE_INDEX_FORMAT;
        }
        let index_leaf = block::write(leaves, format, &payload)?;
        Table::parse(&payload, self.first_leaf..leaves.position(), index_leaf).map(Some)
    }
}

fn sink<'a>(file: &'a mut Option<ValueFileWriter>, leaves: &'a mut LeafWriter) -> Sink<'a> {
    file.as_mut().map_or(Sink::Leaves(leaves), Sink::File)
}

/// Divides sorted rows into blocks.
#[derive(Debug, Default)]
struct Blocks {
    block_bytes: usize,
    /// The start and the position of each block that is written.
    written: Vec<(Vec<u8>, u64)>,
    /// The start and the payload of the current block.
    start: Vec<u8>,
    payload: Vec<u8>,
    last_key: Vec<u8>,
}

impl Blocks {
    fn is_empty(&self) -> bool {
        self.last_key.is_empty()
    }

    fn push(&mut self, sink: &mut Sink<'_>, key: &RowKey, record: Option<&[u8]>) -> Result<()> {
        let plain = key.as_bytes();
        assert!(self.last_key[..] < *plain, "the rows of a table are out of order");
        if self.is_empty() {
            plain.clone_into(&mut self.start);
        } else if self.payload.len() >= self.bytes_max(sink) {
            let shared = self.last_key.iter().zip(plain).take_while(|(a, b)| a == b).count();
            if self.payload.len() >= BLOCK_TO_INDEX_RATIO * shared {
                self.end_block(sink)?;
                self.start.extend_from_slice(&plain[..=shared]);
            }
        }
        block::push_row(&mut self.payload, sink, key, record)?;
        plain.clone_into(&mut self.last_key);
        Ok(())
    }

    /// Returns the size at which the current block ends.
    fn bytes_max(&self, sink: &Sink<'_>) -> usize {
        match sink {
            Sink::File(_) => file::BLOCK_BYTES,
            _ if self.last_key[0] == RowKind::Value as u8 => self.block_bytes * VALUE_BLOCK_FACTOR,
            Sink::Leaves(_) => self.block_bytes,
        }
    }

    fn end_block(&mut self, sink: &mut Sink<'_>) -> Result<()> {
        let position = sink.write(&self.payload)?;
        self.written.push((mem::take(&mut self.start), position));
        self.payload.clear();
        Ok(())
    }
}
