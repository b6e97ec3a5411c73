//! Fills a tree that no header references yet, for a snapshot, a split or a merge.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::delta::RowWrite;
use super::generation::Generation;
use super::stored::StoredRows;
use super::tables::{PartitionWriter, Written};
use super::versions;
use crate::database::Tree;
use crate::error::Result;
use crate::keys::{self, RowKey};

/// The checkpoint number of a filled tree.
pub(crate) const FIRST_CHECKPOINT: u64 = 1;

/// Writes rows in the newest layout that is enabled.
#[derive(Debug)]
pub(crate) struct TreeBuilder {
    generation: Arc<Generation>,
    /// `None` if the rows are written as versions.
    tables: Option<TableBuilder>,
}

impl TreeBuilder {
    pub(crate) fn new(generation: Arc<Generation>) -> TreeBuilder {
        let tree = &generation.tree;
        let tables = tree.database().are_tables_enabled().then(|| TableBuilder::new(tree));
        TreeBuilder { generation, tables }
    }

    pub(crate) fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>> {
        match &mut self.tables {
            Some(tables) => tables.get(key),
            None => Ok(versions::read(&self.generation.tree, key, FIRST_CHECKPOINT)?.flatten()),
        }
    }

    /// Replaces a row whose record is `old`. New rows in key order are fastest.
    pub(crate) fn set(
        &mut self,
        key: &RowKey,
        old: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Result<()> {
        if let Some(tables) = &mut self.tables {
            return tables.set(key, old, new);
        }
        let tree = &self.generation.tree;
        if old.is_some() {
            let pieces = versions::row_pieces(tree, &keys::row_prefix(key))?;
            pieces.iter().try_for_each(|piece| tree.remove(&piece.key))?;
        }
        new.map_or(Ok(()), |new| versions::write(tree, key, FIRST_CHECKPOINT, Some(new)))
    }

    /// Writes the buffered rows, so that [`TreeBuilder::finish`] has little left to do.
    pub(crate) fn flush(&mut self) -> Result<()> {
        self.tables.as_mut().map_or(Ok(()), TableBuilder::flush)
    }

    /// Returns all rows. They are durable after the next sync.
    pub(crate) fn finish(mut self) -> Result<StoredRows> {
        self.flush()?;
        let rows = StoredRows::of_versions(self.generation, FIRST_CHECKPOINT);
        match self.tables {
            Some(tables) => rows.with_tables(tables.written, None),
            None => Ok(rows),
        }
    }
}

/// Streams rows into partitions as long as they are new and in order, and buffers all others.
#[derive(Debug)]
struct TableBuilder {
    tree: Tree,
    /// Until the first read, flush or write out of order.
    stream: Option<PartitionWriter>,
    /// The last key that was streamed.
    last_key: Option<RowKey>,
    written: Written,
    buffer: BTreeMap<RowKey, RowWrite>,
    buffered_bytes: u64,
}

impl TableBuilder {
    fn new(tree: &Tree) -> TableBuilder {
        TableBuilder {
            tree: tree.clone(),
            stream: Some(PartitionWriter::new(tree, 0)),
            last_key: None,
            written: Written::default(),
            buffer: BTreeMap::new(),
            buffered_bytes: 0,
        }
    }

    fn end_stream(&mut self) -> Result<()> {
        if let Some(stream) = self.stream.take() {
            self.written = Written::by(stream)?;
        }
        Ok(())
    }

    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>> {
        self.end_stream()?;
        match self.buffer.get(key) {
            Some(write) => Ok(write.record.clone()),
            None => self.written.tables.read(&self.tree, key),
        }
    }

    fn set(&mut self, key: &RowKey, old: Option<&[u8]>, new: Option<&[u8]>) -> Result<()> {
        if let (Some(stream), Some(new)) = (&mut self.stream, new)
            && self.last_key.as_ref() < Some(key)
        {
            self.last_key = Some(key.clone());
            return stream.push(key, new);
        }
        self.end_stream()?;
        let replaces = old.map(|old| old.len() as u32);
        let first = || RowWrite { key: key.clone(), record: None, replaces };
        let write = self.buffer.entry(key.clone()).or_insert_with(first);
        write.record = new.map(Bytes::copy_from_slice);
        let overhead = size_of::<(RowKey, RowWrite)>() + 2 * key.as_bytes().len();
        self.buffered_bytes += (overhead + new.map_or(0, <[u8]>::len)) as u64;
        if self.buffered_bytes >= self.tree.database().partition_bytes() / 2 {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.end_stream()?;
        self.buffered_bytes = 0;
        let writes = std::mem::take(&mut self.buffer).into_values();
        let writes: Vec<RowWrite> = writes.filter(|write| !write.is_noop()).collect();
        if writes.is_empty() {
            return Ok(());
        }
        let Written { tables, next_leaf, .. } = &self.written;
        self.written = tables.update(&self.tree, *next_leaf, &writes, None)?;
        // Nothing references them, and a crash discards the whole tree.
        self.tree.remove_leaves(self.written.retired.drain(..).map(|table| table.leaves.clone()))
    }
}
