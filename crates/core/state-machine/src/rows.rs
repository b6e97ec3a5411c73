//! The state machine's interface to storage, and an in-memory implementation for tests.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_proto::span::is_before;
use quorate_storage::{
    HEAD_BYTES, RowKey, RowKind, Scan, ScanPin, ScanRange, StorageError, Transaction, row_hash,
};

/// Access to a group's rows while one entry is applied. The entry sees its own writes immediately;
/// readers see them atomically at commit.
pub trait RowTransaction {
    /// Returns the row's bytes, or `None` if there is no such row.
    ///
    /// # Errors
    /// A failed read.
    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError>;
    /// Like [`Self::get`], but may return only the first [`HEAD_BYTES`] of the row.
    ///
    /// # Errors
    /// A failed read.
    fn get_head(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        Ok(self.get(key)?.map(|row| row.slice(..row.len().min(HEAD_BYTES))))
    }
    /// Visits the rows in `start..end` in key order, or in `reverse`, until `visit` breaks. An
    /// empty `end` means no upper bound.
    ///
    /// # Errors
    /// A failed read.
    fn scan(
        &mut self,
        kind: RowKind,
        keyspace: u32,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(&RowKey, Bytes) -> ControlFlow<()>,
    ) -> Result<(), StorageError>;
    /// Stores a row, replacing an existing one.
    ///
    /// # Errors
    /// A failed read of the existing row.
    fn put(&mut self, key: &RowKey, row: Vec<u8>) -> Result<(), StorageError>;
    /// Stores a row that is known not to exist, skipping the lookup of the old value.
    ///
    /// # Errors
    /// The row is too large.
    fn insert_new(&mut self, key: &RowKey, row: &[u8]) -> Result<(), StorageError>;
    /// Removes a row, if it exists.
    ///
    /// # Errors
    /// A failed read of the existing row.
    fn delete(&mut self, key: &RowKey) -> Result<(), StorageError>;
    /// Removes a row whose current value is `row`, skipping the lookup of that value.
    fn delete_known(&mut self, key: &RowKey, row: Bytes);
    /// Removes a value row, given its length and its [hash](row_hash), without reading it.
    fn delete_value(&mut self, key: &RowKey, len: usize, hash: u128);
}

/// Read access to a group's rows at one index.
pub trait RowView {
    /// The iterator of [`Self::range`].
    type Range: Iterator<Item = Result<(RowKey, Bytes), StorageError>>;

    /// Returns the row's bytes, or `None` if there is no such row.
    ///
    /// # Errors
    /// A failed read.
    fn row(&self, key: &RowKey) -> Result<Option<Bytes>, StorageError>;
    /// Like [`Self::row`], for one of many rows that should not displace others in a cache.
    ///
    /// # Errors
    /// A failed read.
    fn row_once(&self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        self.row(key)
    }
    /// Returns the rows in `start..end`, like [`RowTransaction::scan`].
    fn range(
        &self,
        kind: RowKind,
        keyspace: u32,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Self::Range;
    /// Returns the number of rows in `start..end`.
    ///
    /// # Errors
    /// A failed read.
    fn count_rows(
        &self,
        kind: RowKind,
        keyspace: u32,
        start: &[u8],
        end: &[u8],
    ) -> Result<u64, StorageError> {
        self.range(kind, keyspace, start, end, false).try_fold(0, |n, row| row.map(|_| n + 1))
    }
}

impl RowView for ScanPin {
    type Range = Scan;

    fn row(&self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        self.get(key)
    }

    fn row_once(&self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        self.get_once(key)
    }

    fn range(&self, kind: RowKind, keyspace: u32, start: &[u8], end: &[u8], reverse: bool) -> Scan {
        self.scan(&scan_range(kind, keyspace, start, end), reverse)
    }

    fn count_rows(
        &self,
        kind: RowKind,
        keyspace: u32,
        start: &[u8],
        end: &[u8],
    ) -> Result<u64, StorageError> {
        self.count(&scan_range(kind, keyspace, start, end))
    }
}

fn scan_range(kind: RowKind, keyspace: u32, start: &[u8], end: &[u8]) -> ScanRange {
    let end = (!end.is_empty()).then(|| Bytes::copy_from_slice(end));
    ScanRange { kind, keyspace, start: Bytes::copy_from_slice(start), end }
}

impl RowTransaction for Transaction<'_> {
    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        Transaction::get(self, key)
    }

    fn get_head(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        Transaction::get_head(self, key)
    }

    fn scan(
        &mut self,
        kind: RowKind,
        keyspace: u32,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(&RowKey, Bytes) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let range = scan_range(kind, keyspace, start, end);
        Transaction::scan(self, &range, reverse, |key, row| visit(&key, row))
    }

    fn put(&mut self, key: &RowKey, row: Vec<u8>) -> Result<(), StorageError> {
        Transaction::put(self, key, row)
    }

    fn insert_new(&mut self, key: &RowKey, row: &[u8]) -> Result<(), StorageError> {
        Transaction::insert_new(self, key, row)
    }

    fn delete(&mut self, key: &RowKey) -> Result<(), StorageError> {
        Transaction::delete(self, key)
    }

    fn delete_known(&mut self, key: &RowKey, row: Bytes) {
        Transaction::delete_known(self, key, row);
    }

    fn delete_value(&mut self, key: &RowKey, len: usize, hash: u128) {
        Transaction::delete_value(self, key, len, hash);
    }
}

/// The rows of the entry that is being applied, including its own writes so far.
pub(crate) struct TransactionView<'v, 'r, R>(pub &'v RefCell<&'r mut R>);

impl<R> Clone for TransactionView<'_, '_, R> {
    fn clone(&self) -> Self {
        Self(self.0)
    }
}

impl<'v, 'r, R: RowTransaction> RowView for TransactionView<'v, 'r, R> {
    type Range = TransactionRange<'v, 'r, R>;

    fn row(&self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        self.0.borrow_mut().get(key)
    }

    fn range(
        &self,
        kind: RowKind,
        keyspace: u32,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Self::Range {
        let rest = Some(scan_range(kind, keyspace, start, end));
        TransactionRange { rows: self.clone(), rest, reverse, page: VecDeque::new() }
    }
}

/// Reads a range in pages, because a transaction's scan cannot be suspended.
pub(crate) struct TransactionRange<'v, 'r, R> {
    rows: TransactionView<'v, 'r, R>,
    rest: Option<ScanRange>,
    reverse: bool,
    page: VecDeque<(RowKey, Bytes)>,
}

impl<R: RowTransaction> TransactionRange<'_, '_, R> {
    const PAGE_ROWS: usize = 64;
    const PAGE_BYTES: usize = 128 << 10;

    fn read_page(&mut self, range: &ScanRange) -> Result<(), StorageError> {
        let (end, mut bytes) = (range.end.as_deref().unwrap_or_default(), 0);
        let mut visit = |key: &RowKey, row: Bytes| {
            bytes += row.len();
            self.page.push_back((key.clone(), row));
            if self.page.len() < Self::PAGE_ROWS && bytes < Self::PAGE_BYTES {
                return ControlFlow::Continue(());
            }
            self.rest = Some(match self.reverse {
                true => ScanRange { end: Some(Bytes::copy_from_slice(key.key())), ..range.clone() },
                false => ScanRange { start: [key.key(), &[0]].concat().into(), ..range.clone() },
            });
            ControlFlow::Break(())
        };
        let mut rows = self.rows.0.borrow_mut();
        rows.scan(range.kind, range.keyspace, &range.start, end, self.reverse, &mut visit)
    }
}

impl<R: RowTransaction> Iterator for TransactionRange<'_, '_, R> {
    type Item = Result<(RowKey, Bytes), StorageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(range) = self.rest.take_if(|_| self.page.is_empty())
            && let Err(error) = self.read_page(&range)
        {
            return Some(Err(error));
        }
        self.page.pop_front().map(Ok)
    }
}

/// Rows in memory, for tests and models.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemoryRows(BTreeMap<RowKey, Bytes>);

impl FromIterator<(RowKey, Bytes)> for MemoryRows {
    fn from_iter<I: IntoIterator<Item = (RowKey, Bytes)>>(rows: I) -> Self {
        Self(rows.into_iter().collect())
    }
}

impl MemoryRows {
    /// Returns all rows in key order.
    pub fn all(&self) -> impl Iterator<Item = Result<(RowKey, Bytes), StorageError>> + '_ {
        self.0.iter().map(|(key, row)| Ok((key.clone(), row.clone())))
    }

    /// Returns the rows of one kind in key order, like a storage scan.
    pub fn of_kind(
        &self,
        kind: RowKind,
    ) -> impl Iterator<Item = Result<(RowKey, Bytes), StorageError>> + '_ {
        self.0
            .iter()
            .filter(move |(key, _)| key.kind() == kind)
            .map(|(key, row)| Ok((key.clone(), row.clone())))
    }
}

impl RowView for MemoryRows {
    type Range = std::vec::IntoIter<Result<(RowKey, Bytes), StorageError>>;

    fn row(&self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        Ok(self.0.get(key).cloned())
    }

    fn range(
        &self,
        kind: RowKind,
        keyspace: u32,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Self::Range {
        let in_range = self.0.range(RowKey::new(kind, keyspace, start)..).take_while(|(key, _)| {
            (key.kind(), key.keyspace()) == (kind, keyspace) && is_before(key.key(), end)
        });
        let mut rows: Vec<_> = in_range.map(|(key, row)| Ok((key.clone(), row.clone()))).collect();
        if reverse {
            rows.reverse();
        }
        rows.into_iter()
    }
}

impl RowTransaction for MemoryRows {
    fn get(&mut self, key: &RowKey) -> Result<Option<Bytes>, StorageError> {
        Ok(self.0.get(key).cloned())
    }

    fn scan(
        &mut self,
        kind: RowKind,
        keyspace: u32,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: &mut dyn FnMut(&RowKey, Bytes) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let mut rows = self.range(kind, keyspace, start, end, reverse).flatten();
        let _ = rows.try_for_each(|(key, row)| visit(&key, row));
        Ok(())
    }

    fn put(&mut self, key: &RowKey, row: Vec<u8>) -> Result<(), StorageError> {
        self.0.insert(key.clone(), row.into());
        Ok(())
    }

    fn insert_new(&mut self, key: &RowKey, row: &[u8]) -> Result<(), StorageError> {
        let before = self.0.insert(key.clone(), Bytes::copy_from_slice(row));
        assert!(before.is_none(), "{key:?} exists already");
        Ok(())
    }

    fn delete(&mut self, key: &RowKey) -> Result<(), StorageError> {
        self.0.remove(key);
        Ok(())
    }

    fn delete_known(&mut self, key: &RowKey, row: Bytes) {
        assert_eq!(self.0.remove(key), Some(row), "{key:?} has another value");
    }

    fn delete_value(&mut self, key: &RowKey, len: usize, hash: u128) {
        let removed = self.0.remove(key).map(|row| (row.len(), row_hash(key, &row)));
        assert_eq!(removed, Some((len, hash)), "{key:?} has another value");
    }
}
