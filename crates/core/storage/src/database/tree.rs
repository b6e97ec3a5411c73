//! Ordered key-value trees with size-limited keys and values.

use std::fmt;
use std::ops::{Deref, RangeBounds};

use super::Database;
use super::call::{caught, read};
use crate::crash;
use crate::error::{Result, check_len};

/// The longest key that [`Tree::insert`] accepts.
pub const SLED_KEY_BYTES_MAX: usize = 4_700;
/// The longest value that [`Tree::insert`] accepts; longer records are split into pieces.
pub const SLED_VALUE_BYTES_MAX: usize = 6_000;

/// The bytes charged to [`super::UNSYNCED_BYTES_MAX`] for a remove, besides its key. A remove
/// rewrites its leaf like an insert, so this allows at most 512 between syncs.
const REMOVE_BYTES: usize = 1 << 10;

/// Returns the bytes read or inserted for which one extra lookup is made, to drive cache eviction.
/// Each of sled's 256 cache shards evicts only every 64th access, and a scan accesses each page
/// once, so the cache could overshoot by 16,384 pages (512 MiB). This reduces that to the size of
/// the cache, or to 16 MiB if that is more.
pub(super) fn bytes_per_access(cache_bytes: u64) -> usize {
    (cache_bytes / (256 * 64)).max(1 << 10) as usize
}

/// A named, ordered set of keys and values inside a [`Database`]. Clones share it.
#[derive(Clone)]
pub struct Tree {
    database: Database,
    tree: sled::Tree,
}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tree").field(&String::from_utf8_lossy(&self.tree.name())).finish()
    }
}

impl Tree {
    pub(super) fn new(database: Database, tree: sled::Tree) -> Self {
        Self { database, tree }
    }

    /// Writes the empty key without charging [`super::UNSYNCED_BYTES_MAX`].
    pub(super) fn insert_raw(&self, value: &[u8]) -> sled::Result<Option<sled::IVec>> {
        self.tree.insert(b"", value)
    }

    pub(super) fn name(&self) -> sled::IVec {
        self.tree.name()
    }

    /// Returns the database this tree belongs to.
    #[must_use]
    pub fn database(&self) -> &Database {
        &self.database
    }

    /// Returns the value of `key`.
    ///
    /// # Errors
    /// A failed read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Value>> {
        let value = read("read a value of", &self.tree.name(), || self.tree.get(key))?;
        Ok(value.map(Value))
    }

    /// Inserts or replaces a value, which is durable after the next sync. Syncs first if there are
    /// too many unsynced bytes.
    ///
    /// # Errors
    /// An oversized key or value, a failure to read the value back, or a write error, which
    /// poisons the database.
    pub fn insert(&self, key: &[u8], value: &[u8]) -> Result<()> {
        check_len("a key", key.len(), SLED_KEY_BYTES_MAX)?;
        check_len("a value", value.len(), SLED_VALUE_BYTES_MAX)?;
        self.charged(key.len() + value.len(), || {
            crash::point("database.insert");
            self.set(key, Some(value))?;
            self.drive_eviction(key, key.len() + value.len(), 0)
        })
    }

    /// Removes a key, durably after the next sync. Any replacement must already be durable.
    ///
    /// # Errors
    /// As [`Tree::insert`].
    pub fn remove(&self, key: &[u8]) -> Result<()> {
        check_len("a key", key.len(), SLED_KEY_BYTES_MAX)?;
        self.charged(key.len() + REMOVE_BYTES, || {
            crash::point("database.remove");
            self.set(key, None)
        })
    }

    /// Runs writes that count as `bytes` towards [`super::UNSYNCED_BYTES_MAX`].
    pub(super) fn charged(&self, bytes: usize, writes: impl FnOnce() -> Result<()>) -> Result<()> {
        self.database.reserve(bytes as u64)?;
        let result = writes();
        self.database.written(bytes as u64);
        result
    }

    /// Inserts a value, or removes it for `None`. The caller checks the lengths, is
    /// [charged](Tree::charged) and [drives eviction](Tree::drive_eviction).
    pub(super) fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let (database, name) = (&self.database, self.tree.name());
        let Some(value) = value else {
            return database
                .write("remove a value from", &name, || self.tree.remove(key))
                .map(drop);
        };
        database.write("insert a value into", &name, || self.tree.insert(key, value)).map(drop)
    }

    /// Performs the lookups for `bytes` bytes, less the `accesses` that their page has just had;
    /// see [`bytes_per_access`].
    pub(super) fn drive_eviction(&self, key: &[u8], bytes: usize, accesses: usize) -> Result<()> {
        (accesses..bytes / self.database.0.bytes_per_access).try_for_each(|_| {
            read("read a value of", &self.tree.name(), || self.tree.contains_key(key)).map(drop)
        })
    }

    /// Returns whether a range that starts at `key` reaches its first row or its end.
    pub(super) fn is_readable_from(&self, key: &[u8]) -> bool {
        matches!(caught(|| self.tree.range(key..).next()), Ok(None | Some(Ok(_))))
    }

    /// Returns whether the last `count` rows in `start..end` can be read. The keys must be short
    /// and of one length, or sled's reverse iteration may not end; see `state::tail`.
    pub(super) fn is_readable_before(&self, start: &[u8], end: &[u8], count: usize) -> bool {
        let rows = || self.tree.range(start..end).rev().take(count).try_for_each(|it| it.map(drop));
        read("read a range of", &self.tree.name(), rows).is_ok()
    }

    /// Iterates over `range` in key order. Concurrent writes may or may not be seen. There is no
    /// reverse iteration, because sled's can panic; see `state::tail`.
    pub fn range<K: AsRef<[u8]>>(&self, range: impl RangeBounds<K>) -> TreeRange {
        TreeRange { pairs: Some(self.tree.range(range)), tree: self.clone(), unaccessed: 0 }
    }
}

/// An iterator over keys and values of a tree, in key order. An error ends it.
pub struct TreeRange {
    /// `None` after an error, which the database's iterator would repeat forever.
    pairs: Option<sled::Iter>,
    tree: Tree,
    /// Bytes read since the last lookup; see [`bytes_per_access`].
    unaccessed: usize,
}

impl Iterator for TreeRange {
    type Item = Result<(Value, Value)>;

    fn next(&mut self) -> Option<Self::Item> {
        let pairs = self.pairs.as_mut()?;
        let (action, name) = ("read a range of", self.tree.tree.name());
        // Two calls, because repeating a step that has succeeded would skip its row.
        let next = read(action, &name, || pairs.next().transpose()).and_then(|pair| {
            let Some((key, value)) = pair else { return Ok(None) };
            self.unaccessed += key.len() + value.len();
            self.tree.drive_eviction(&key, self.unaccessed, 0)?;
            self.unaccessed %= self.tree.database.0.bytes_per_access;
            Ok(Some((key, value)))
        });
        if next.is_err() {
            self.pairs = None;
        }
        next.map(|pair| pair.map(|(key, value)| (Value(key), Value(value)))).transpose()
    }
}

/// Bytes read from a tree. Copy them to keep them: a value may keep its whole page in memory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Value(sled::IVec);

impl Deref for Value {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"", self.escape_ascii())
    }
}
