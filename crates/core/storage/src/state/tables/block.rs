//! Blocks: checksummed byte strings in consecutive leaves of a tree or in a [file](super::file),
//! and the rows in them.
//!
//! A block's [frame](super::frame) holds a payload. A payload of rows repeats
//! `key length u16 ‖ record length u32 ‖ row key ‖ record`. A tombstone has the length `u32::MAX`
//! and no record. A long record is a block of its own, and the row holds its first leaf or its
//! offset as a `u64`. Numbers are little-endian.

use bytes::Bytes;
use parking_lot::Mutex;

use super::file::{self, ValueFile, ValueFileWriter};
pub(crate) use super::frame::FORMAT;
use super::frame::{HEAD_BYTES, open, seal};
use crate::codec;
use crate::database::{LEAF_BYTES_MAX, LeafWriter, Tree};
use crate::error::{Result, StorageError};
use crate::keys::RowKey;

/// Longer records are stored apart, so that reads and merges skip those that they do not need.
const INLINE_BYTES_MAX: u32 = 8 << 10;
const TOMBSTONE: u32 = u32::MAX;
/// The two lengths before a row's key.
const ROW_HEAD_BYTES: usize = 6;

/// Returns the size of a row with a record of `record_bytes`, wherever the record is stored.
pub(crate) fn row_bytes(key: &RowKey, record_bytes: usize) -> u64 {
    (ROW_HEAD_BYTES + key.as_bytes().len() + record_bytes) as u64
}

/// Creates a corruption error. It omits keys, which are user data.
pub(super) fn damaged(what: &str) -> StorageError {
    StorageError::damaged(format!("a block of the state {what}"))
}

/// Appends a block, and returns its first leaf.
pub(crate) fn write(leaves: &mut LeafWriter, format: u8, payload: &[u8]) -> Result<u64> {
    let first = leaves.position();
    let mut frame = Vec::with_capacity(HEAD_BYTES + payload.len());
    seal(&mut frame, format, first, payload)?;
    let frame = Bytes::from(frame);
    frame.chunks(LEAF_BYTES_MAX).try_for_each(|leaf| leaves.push(frame.slice_ref(leaf)))?;
    Ok(first)
}

/// Returns the payload of the block that begins at leaf `first`, and the leaf after the block.
pub(crate) fn read(tree: &Tree, first: u64) -> Result<(Bytes, u64)> {
    let leaf = |number| tree.leaf(number)?.ok_or_else(|| damaged("is missing"));
    let head = leaf(first)?;
    let total = codec::frame_len(&head).ok_or_else(|| damaged("has an invalid frame header"))?;
    let end = first + total.div_ceil(LEAF_BYTES_MAX) as u64;
    let frame = if end == first + 1 {
        Bytes::from_owner(head)
    } else {
        let mut frame = Vec::with_capacity(total);
        frame.extend_from_slice(&head);
        for number in first + 1..end {
            frame.extend_from_slice(&leaf(number)?);
        }
        frame.into()
    };
    Ok((open(&frame, first, damaged)?, end))
}

/// Where the rows of a table are stored.
#[derive(Debug)]
pub(super) struct Source {
    /// `None` if they are in leaves.
    pub(super) file: Option<ValueFile>,
    /// Why a block could not be read. Checkpoints do not merge such a table.
    pub(super) damage: Mutex<Option<String>>,
}

impl Source {
    /// Returns the payload of a block of rows.
    pub(super) fn read_rows(&self, tree: &Tree, position: u64) -> Result<Bytes> {
        self.read(tree, position, file::BLOCK_READ_BYTES)
    }

    fn read(&self, tree: &Tree, position: u64, expected_bytes: usize) -> Result<Bytes> {
        let payload = match self.file {
            None => read(tree, position).map(|(payload, _)| payload),
            Some(file) => file.read(tree, position, expected_bytes),
        };
        payload.map_err(|error| self.note(error))
    }

    /// Records the damage that `error` describes, which affects no other table.
    pub(super) fn note(&self, error: StorageError) -> StorageError {
        let StorageError::Damaged { what } = error else { return error };
        let error = StorageError::Unreadable { what };
        self.damage.lock().get_or_insert_with(|| error.to_string());
        error
    }

    fn inline_bytes_max(&self) -> u32 {
        if self.file.is_some() { file::INLINE_BYTES_MAX } else { INLINE_BYTES_MAX }
    }
}

/// Where the rows of a new table are written.
pub(super) enum Sink<'a> {
    Leaves(&'a mut LeafWriter),
    File(&'a mut ValueFileWriter),
}

impl Sink<'_> {
    /// Appends a block, and returns its first leaf or its offset.
    pub(super) fn write(&mut self, payload: &[u8]) -> Result<u64> {
        match self {
            Sink::Leaves(leaves) => write(leaves, FORMAT, payload),
            Sink::File(file) => file.write(payload),
        }
    }

    fn inline_bytes_max(&self) -> u32 {
        match self {
            Sink::Leaves(_) => INLINE_BYTES_MAX,
            Sink::File(_) => file::INLINE_BYTES_MAX,
        }
    }
}

/// What a table holds for a row.
#[derive(Debug)]
pub(super) enum Cell<'t> {
    /// The row is deleted, whatever older tables hold.
    Tombstone,
    /// A record. It shares the memory of its block.
    Inline(Bytes),
    /// The block that holds the record.
    Apart { source: &'t Source, position: u64, length: u32 },
}

impl Cell<'_> {
    /// Returns the record. It may share the memory of a block.
    pub(super) fn into_shared(self, tree: &Tree) -> Result<Option<Bytes>> {
        match self {
            Cell::Tombstone => Ok(None),
            Cell::Inline(record) => Ok(Some(record)),
            Cell::Apart { source, position, length } => {
                source.read(tree, position, length as usize).map(Some)
            }
        }
    }

    /// Returns a record that can be kept without keeping other rows in memory.
    pub(super) fn into_record(self, tree: &Tree) -> Result<Option<Bytes>> {
        match self {
            Cell::Inline(record) => Ok(Some(Bytes::copy_from_slice(&record))),
            other => other.into_shared(tree),
        }
    }
}

/// Appends a row to a payload, after writing its record if that is stored apart.
pub(super) fn push_row(
    payload: &mut Vec<u8>,
    sink: &mut Sink<'_>,
    key: &RowKey,
    record: Option<&[u8]>,
) -> Result<()> {
    let length = record.map_or(TOMBSTONE, |record| record.len() as u32);
    payload.extend_from_slice(&(key.as_bytes().len() as u16).to_le_bytes());
    payload.extend_from_slice(&length.to_le_bytes());
    payload.extend_from_slice(key.as_bytes());
    match record {
        Some(record) if length > sink.inline_bytes_max() => {
            payload.extend_from_slice(&sink.write(record)?.to_le_bytes());
        }
        record => payload.extend_from_slice(record.unwrap_or_default()),
    }
    Ok(())
}

/// A row in a payload.
pub(super) struct RawRow<'a, 't> {
    pub(super) key: &'a [u8],
    length: u32,
    value: &'a [u8],
    source: &'t Source,
}

impl<'t> RawRow<'_, 't> {
    pub(super) fn row_key(&self) -> Result<RowKey> {
        row_key(self.key)
    }

    pub(super) fn is_tombstone(&self) -> bool {
        self.length == TOMBSTONE
    }

    /// Returns its cell, given the payload that it is part of.
    pub(super) fn cell(&self, payload: &Bytes) -> Cell<'t> {
        match (self.length, self.value.try_into()) {
            (TOMBSTONE, _) => Cell::Tombstone,
            (length, Ok(position)) if length > self.source.inline_bytes_max() => {
                Cell::Apart { source: self.source, position: u64::from_le_bytes(position), length }
            }
            _ => Cell::Inline(payload.slice_ref(self.value)),
        }
    }
}

/// Parses a stored row key.
pub(crate) fn row_key(bytes: &[u8]) -> Result<RowKey> {
    RowKey::from_bytes(bytes).ok_or_else(|| damaged("has an unrecognised key"))
}

/// Iterates over the rows of a payload. An error ends it.
pub(super) fn rows<'a, 't>(
    mut payload: &'a [u8],
    source: &'t Source,
) -> impl Iterator<Item = Result<RawRow<'a, 't>>> {
    std::iter::from_fn(move || {
        let rest = Some(std::mem::take(&mut payload)).filter(|rest| !rest.is_empty())?;
        let Some((row, rest)) = split_row(rest, source) else {
            return Some(Err(damaged("ends within a row")));
        };
        payload = rest;
        Some(Ok(row))
    })
}

fn split_row<'a, 't>(bytes: &'a [u8], source: &'t Source) -> Option<(RawRow<'a, 't>, &'a [u8])> {
    let (key_length, rest) = bytes.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let length = u32::from_le_bytes(*length);
    let (key, rest) = rest.split_at_checked(u16::from_le_bytes(*key_length).into())?;
    let (value, rest) = rest.split_at_checked(match length {
        TOMBSTONE => 0,
        _ if length <= source.inline_bytes_max() => length as usize,
        _ => size_of::<u64>(),
    })?;
    Some((RawRow { key, length, value, source }, rest))
}
