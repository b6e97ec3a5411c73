//! The interface to a shard's settled rows, and their format bytes.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use prost::Message;
use quorate_proto::span::is_before;

use crate::error::Malformed;

/// The first byte of a row. Among user rows, 1 is the format of plain values.
#[derive(Clone, Copy)]
pub(crate) enum Format {
    Ledger = 1,
    Cell = 2,
    Seal = 3,
    EraseCursor = 4,
}

impl Format {
    pub fn row(self, content: &[u8]) -> Vec<u8> {
        [&[self as u8], content].concat()
    }

    pub fn content(self, mut row: Bytes) -> Result<Bytes, Malformed> {
        if row.first() != Some(&(self as u8)) {
            return Err(Malformed("a row has an unknown format"));
        }
        Ok(row.split_off(1))
    }

    pub fn decode<M: Message + Default>(self, row: Bytes) -> Result<M, Malformed> {
        M::decode(self.content(row)?).or(Err(Malformed("a row is corrupt")))
    }
}

/// The user rows of a shard at one log index.
pub trait Rows {
    /// A failed read, or a corrupt row.
    type Error: From<Malformed>;

    /// Returns a row.
    fn get(&mut self, row_key: &[u8]) -> Result<Option<Bytes>, Self::Error>;

    /// Visits the rows in `start..end` in order, until `visit` breaks. An empty `end` is no bound.
    fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), Self::Error>;
}

/// The rows while an entry is applied.
pub trait RowsMut: Rows {
    /// Stores a row.
    fn put(&mut self, row_key: &[u8], row: Vec<u8>) -> Result<(), Self::Error>;

    /// Removes a row, if it exists.
    fn delete(&mut self, row_key: &[u8]) -> Result<(), Self::Error>;
}

impl<R: Rows + ?Sized> Rows for &mut R {
    type Error = R::Error;

    fn get(&mut self, row_key: &[u8]) -> Result<Option<Bytes>, R::Error> {
        R::get(self, row_key)
    }

    fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), R::Error> {
        R::scan(self, start, end, visit)
    }
}

/// Rows in memory, for tests and simulation.
pub type MemoryRows = BTreeMap<Vec<u8>, Bytes>;

impl Rows for MemoryRows {
    type Error = Malformed;

    fn get(&mut self, row_key: &[u8]) -> Result<Option<Bytes>, Malformed> {
        Ok(BTreeMap::get(self, row_key).cloned())
    }

    fn scan(
        &mut self,
        start: &[u8],
        end: &[u8],
        visit: &mut dyn FnMut(&[u8], Bytes) -> ControlFlow<()>,
    ) -> Result<(), Malformed> {
        let rows = self.range::<[u8], _>((Bound::Included(start), Bound::Unbounded));
        let mut rows = rows.take_while(|(key, _)| is_before(key, end));
        let _ = rows.try_for_each(|(key, row)| visit(key, row.clone()));
        Ok(())
    }
}

impl RowsMut for MemoryRows {
    fn put(&mut self, row_key: &[u8], row: Vec<u8>) -> Result<(), Malformed> {
        self.insert(row_key.to_vec(), row.into());
        Ok(())
    }

    fn delete(&mut self, row_key: &[u8]) -> Result<(), Malformed> {
        self.remove(row_key);
        Ok(())
    }
}
