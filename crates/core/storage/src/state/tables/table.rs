//! A table: immutable, sorted rows in a range of leaves.
//!
//! Its blocks of rows and long records are followed by one block with its index and Bloom filter,
//! which stay in memory. A lookup therefore reads at most one block of rows.

use std::ops::{Range, RangeBounds};

use bincode::{BorrowDecode, Encode};
use bytes::Bytes;
use smallvec::SmallVec;

use super::block::{self, Cell};
use crate::codec;
use crate::database::{LeafWriter, Tree};
use crate::error::Result;
use crate::keys::{RowKey, RowKind};
use crate::state::bloom::{Bloom, KeyHash};
use crate::state::page::{RowSpan, position_of};

/// Two bytes for each row give 0.5% false positives.
const ROWS_PER_WORD: u64 = 4;
/// A block is at least this many times as long as its entry in the index, which bounds the memory
/// that long keys take.
const BLOCK_TO_INDEX_RATIO: usize = 16;

/// How much longer the blocks of value rows are. sled's work for a leaf hardly depends on its size,
/// and an overwrite reads no value.
const VALUE_BLOCK_FACTOR: usize = 2;

/// A block of rows.
#[derive(Debug)]
struct BlockEntry {
    /// A bound at or below its first key, and above the keys of the block before.
    start: SmallVec<[u8; 24]>,
    leaf: u64,
}

/// The stored form of the index.
#[derive(Encode, BorrowDecode)]
struct StoredIndex<'a> {
    bytes: u64,
    blocks: Vec<(&'a [u8], u64)>,
    last_key: &'a [u8],
    filter: &'a [u8],
}

/// An open table, which has at least one row.
#[derive(Debug)]
pub(crate) struct Table {
    /// All its leaves.
    pub(crate) leaves: Range<u64>,
    /// The first leaf of its index.
    pub(super) index_leaf: u64,
    /// The [size](block::row_bytes) of its rows.
    pub(super) bytes: u64,
    blocks: Box<[BlockEntry]>,
    pub(super) last_key: RowKey,
    filter: Bloom,
}

impl Table {
    /// Reads the index of the table that begins at leaf `first`.
    pub(super) fn open(tree: &Tree, first: u64, index_leaf: u64) -> Result<Table> {
        let (payload, end) = block::read(tree, index_leaf)?;
        Table::parse(&payload, first..end, index_leaf)
    }

    fn parse(payload: &[u8], leaves: Range<u64>, index_leaf: u64) -> Result<Table> {
        let index: StoredIndex = codec::decode_body(payload, "the index of a table")?;
        let filter = Bloom::from_bytes(index.filter).filter(|_| !index.blocks.is_empty());
        let entry = |(start, leaf)| BlockEntry { start: SmallVec::from_slice(start), leaf };
        Ok(Table {
            leaves,
            index_leaf,
            bytes: index.bytes,
            blocks: index.blocks.into_iter().map(entry).collect(),
            last_key: block::row_key(index.last_key)?,
            filter: filter.ok_or_else(|| block::damaged("is an incomplete index"))?,
        })
    }

    pub(super) fn first_key(&self) -> &[u8] {
        &self.blocks[0].start
    }

    pub(super) fn may_contain(&self, hash: KeyHash) -> bool {
        self.filter.may_contain(hash)
    }

    /// Reads a row's cell, without consulting the filter.
    pub(super) fn get(&self, tree: &Tree, key: &RowKey) -> Result<Option<Cell>> {
        let entry = &self.blocks[position_of(&self.blocks, key, |entry| &entry.start)];
        let (payload, _) = block::read(tree, entry.leaf)?;
        for row in block::rows(&payload) {
            let row = row?;
            if row.key >= key.as_bytes() {
                return Ok((row.key == key.as_bytes()).then(|| row.cell(&payload)));
            }
        }
        Ok(None)
    }

    /// Returns a cursor over the rows in `span`.
    pub(super) fn cursor<'a>(&'a self, span: &'a RowSpan, reverse: bool) -> Cursor<'a> {
        Cursor { blocks: self.blocks_of(span), span, reverse, rows: Vec::new() }
    }

    /// Returns a cursor over the keys in `span`.
    pub(super) fn keys<'a>(&'a self, span: &'a RowSpan) -> KeyCursor<'a> {
        KeyCursor { blocks: self.blocks_of(span), span, payload: Bytes::new(), rows: Vec::new() }
    }

    /// Returns the number of blocks that a cursor over `span` reads.
    pub(super) fn block_count(&self, span: &RowSpan) -> usize {
        self.blocks_of(span).len()
    }

    fn blocks_of(&self, span: &RowSpan) -> std::slice::Iter<'_, BlockEntry> {
        let is_before_end = |high: &RowKey| self.first_key() < high.as_bytes();
        let overlaps =
            span.starts_by(&self.last_key) && span.high.as_ref().is_none_or(is_before_end);
        let blocks = if overlaps { span.overlapping(&self.blocks, |it| &it.start) } else { 0..0 };
        self.blocks[blocks].iter()
    }
}

/// Reads the keys of a table in ascending order, without copying them or reading long records.
pub(super) struct KeyCursor<'a> {
    blocks: std::slice::Iter<'a, BlockEntry>,
    span: &'a RowSpan,
    payload: Bytes,
    /// The place of each remaining key in `payload`, and whether its row is a tombstone. The next
    /// one is last.
    rows: Vec<(Range<usize>, bool)>,
}

impl KeyCursor<'_> {
    /// Moves to the next key, which after the first call is the first one.
    pub(super) fn advance(&mut self, tree: &Tree) -> Result<()> {
        self.rows.pop();
        let (low, high) = self.span.bounds();
        let bounds = (low.map(RowKey::as_bytes), high.map(RowKey::as_bytes));
        while self.rows.is_empty() {
            let Some(entry) = self.blocks.next() else { break };
            self.payload = block::read(tree, entry.leaf)?.0;
            for row in block::rows(&self.payload) {
                let row = row?;
                if RangeBounds::<[u8]>::contains(&bounds, row.key) {
                    let start = row.key.as_ptr().addr() - self.payload.as_ptr().addr();
                    self.rows.push((start..start + row.key.len(), row.is_tombstone()));
                }
            }
            self.rows.reverse();
        }
        Ok(())
    }

    /// Returns the current key, and whether its row is a tombstone.
    pub(super) fn current(&self) -> Option<(&[u8], bool)> {
        self.rows.last().map(|(key, is_tombstone)| (&self.payload[key.clone()], *is_tombstone))
    }
}

/// Reads the rows of a table in scan order, one block at a time.
pub(super) struct Cursor<'a> {
    blocks: std::slice::Iter<'a, BlockEntry>,
    span: &'a RowSpan,
    reverse: bool,
    /// The rest of the current block; the next row is last.
    rows: Vec<(RowKey, Cell)>,
}

impl Cursor<'_> {
    /// Reads blocks until there is a next row or the range has ended.
    pub(super) fn fill(&mut self, tree: &Tree) -> Result<()> {
        while self.rows.is_empty() {
            let next = if self.reverse { self.blocks.next_back() } else { self.blocks.next() };
            let Some(entry) = next else { break };
            let (payload, _) = block::read(tree, entry.leaf)?;
            self.load(&payload)?;
        }
        Ok(())
    }

    fn load(&mut self, payload: &Bytes) -> Result<()> {
        for row in block::rows(payload) {
            let row = row?;
            let key = row.row_key()?;
            if self.span.starts_by(&key) && self.span.ends_after(&key) {
                self.rows.push((key, row.cell(payload)));
            }
        }
        if !self.reverse {
            self.rows.reverse();
        }
        Ok(())
    }

    /// Returns the key of the next row, after [`Cursor::fill`].
    pub(super) fn key(&self) -> Option<&RowKey> {
        self.rows.last().map(|(key, _)| key)
    }

    /// Takes the next row, after [`Cursor::fill`].
    pub(super) fn pop(&mut self) -> Option<(RowKey, Cell)> {
        self.rows.pop()
    }
}

/// Writes one table. Nothing else may use its [`LeafWriter`] meanwhile.
#[derive(Debug)]
pub(super) struct TableWriter {
    first_leaf: u64,
    block_bytes: usize,
    /// The start and the leaf of each block that is written.
    blocks: Vec<(Vec<u8>, u64)>,
    /// The start and the payload of the current block.
    start: Vec<u8>,
    payload: Vec<u8>,
    last_key: Vec<u8>,
    hashes: Vec<KeyHash>,
    /// The [size](block::row_bytes) of the rows so far.
    pub(super) bytes: u64,
}

impl TableWriter {
    pub(super) fn new(leaves: &LeafWriter, block_bytes: usize) -> TableWriter {
        TableWriter {
            first_leaf: leaves.position(),
            block_bytes,
            blocks: Vec::new(),
            start: Vec::new(),
            payload: Vec::new(),
            last_key: Vec::new(),
            hashes: Vec::new(),
            bytes: 0,
        }
    }

    /// Returns whether `key` is of another kind than the last row.
    pub(super) fn changes_kind(&self, key: &RowKey) -> bool {
        self.last_key.first() != key.as_bytes().first()
    }

    /// Adds a row, or a tombstone for `None`.
    ///
    /// # Panics
    /// If its key is not greater than the last one.
    pub(super) fn push(
        &mut self,
        leaves: &mut LeafWriter,
        key: &RowKey,
        record: Option<&[u8]>,
    ) -> Result<()> {
        let plain = key.as_bytes();
        assert!(self.last_key[..] < *plain, "the rows of a table are out of order");
        if self.hashes.is_empty() {
            plain.clone_into(&mut self.start);
        } else if self.payload.len() >= self.block_bytes * self.block_factor() {
            let shared = self.last_key.iter().zip(plain).take_while(|(a, b)| a == b).count();
            if self.payload.len() >= BLOCK_TO_INDEX_RATIO * shared {
                self.write_block(leaves)?;
                self.start.extend_from_slice(&plain[..=shared]);
            }
        }
        block::push_row(&mut self.payload, leaves, key, record)?;
        plain.clone_into(&mut self.last_key);
        self.hashes.push(KeyHash::of(key));
        self.bytes += block::row_bytes(key, record.map_or(0, <[u8]>::len));
        Ok(())
    }

    fn block_factor(&self) -> usize {
        if self.last_key.first() == Some(&(RowKind::Value as u8)) { VALUE_BLOCK_FACTOR } else { 1 }
    }

    fn write_block(&mut self, leaves: &mut LeafWriter) -> Result<()> {
        let leaf = block::write(leaves, &self.payload)?;
        self.blocks.push((std::mem::take(&mut self.start), leaf));
        self.payload.clear();
        Ok(())
    }

    /// Writes the last block and the index. Returns `None` if there was no row.
    pub(super) fn finish(mut self, leaves: &mut LeafWriter) -> Result<Option<Table>> {
        if self.hashes.is_empty() {
            return Ok(None);
        }
        self.write_block(leaves)?;
        let filter = Bloom::new(self.hashes.len() as u64, ROWS_PER_WORD);
        self.hashes.iter().for_each(|hash| filter.add(*hash));
        let index = StoredIndex {
            bytes: self.bytes,
            blocks: self.blocks.iter().map(|(start, leaf)| (&start[..], *leaf)).collect(),
            last_key: &self.last_key,
            filter: &filter.to_bytes(),
        };
        codec::encode_body(&mut self.payload, &index)?;
        let index_leaf = block::write(leaves, &self.payload)?;
        Table::parse(&self.payload, self.first_leaf..leaves.position(), index_leaf).map(Some)
    }
}
