//! Deletion of trees that may be large or have unreadable pages.
//!
//! sled loads a whole tree into memory to drop it, so a large one is emptied first.
//!
//! sled can free only a page that it can read, and stops dropping a tree at the first one that it
//! cannot. The rows behind such a page are therefore deleted one by one. The page itself, a few
//! rows after it and the tree's index pages stay in the file.

use std::cell::Cell;

use super::{Database, SLED_KEY_BYTES_MAX, Tree};
use crate::error::{Result, StorageError};

/// The number of rows deleted between two checks for a pause.
const BATCH_ROWS: usize = 32;

/// The number of rows that one step deletes or drops: 32 MiB of tables at most.
const STEP_ROWS: usize = 8_192;

/// The number of files that one step removes.
const STEP_FILES: usize = 16;

/// The number of rows kept after an unreadable page; more than a leaf holds. sled merges a small
/// leaf into its left sibling, and a merge that cannot finish makes their parent unreadable.
const SPARED_ROWS: usize = 32;

impl Database {
    /// Drops a tree that is no longer needed, as far as it can be read. If it cannot be dropped it
    /// stays in [`Database::tree_names`], so that its name is not reused.
    pub(crate) fn discard_tree(&self, name: &[u8]) -> Result<()> {
        while !self.discard_step(name)? {}
        Ok(())
    }

    /// Does a bounded part of [`Database::discard_tree`], and returns whether it was the last.
    pub(crate) fn discard_step(&self, name: &[u8]) -> Result<bool> {
        let tree = self.tree(name)?;
        let removed = Cell::new(0);
        if !tree.clear_files(|| removed.replace(removed.get() + 1) + 1 < STEP_FILES)? {
            return Ok(false);
        }
        let rows = tree.range::<&[u8]>(..).take(STEP_ROWS + 1);
        match rows.map(|row| row.map(|_| 1)).sum::<Result<usize>>() {
            Ok(rows) if rows > STEP_ROWS => {
                let deleted = Cell::new(0);
                tree.clear(&mut Vec::new(), || {
                    deleted.set(deleted.get() + BATCH_ROWS);
                    deleted.get() < STEP_ROWS
                })?;
                return Ok(false);
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(
                    %error,
                    "tree: discarding it; its unreadable pages stay in the file"
                );
                tree.clear(&mut Vec::new(), || true)?;
            }
        }
        match self.drop_tree(name) {
            Ok(()) | Err(StorageError::Damaged { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }
}

impl Tree {
    /// Deletes the readable rows from `cursor` on while `continues` returns true. Returns whether
    /// it reached the end.
    pub(crate) fn clear(&self, cursor: &mut Vec<u8>, continues: impl Fn() -> bool) -> Result<bool> {
        loop {
            match self.delete_batch(cursor) {
                Ok(BATCH_ROWS) => {}
                Ok(_) => return Ok(true),
                Err(StorageError::Damaged { .. }) => {
                    let Some(next) = self.next_readable(cursor) else { return Ok(true) };
                    let spared = self.range(&next[..]..).take(SPARED_ROWS).map_while(Result::ok);
                    *cursor = spared.last().map_or(next, |(key, _)| key.to_vec());
                }
                Err(error) => return Err(error),
            }
            if !continues() {
                return Ok(false);
            }
        }
    }

    fn delete_batch(&self, cursor: &mut Vec<u8>) -> Result<usize> {
        let rows: Vec<_> = self.range(&cursor[..]..).take(BATCH_ROWS).collect();
        let count = rows.len();
        for row in rows {
            row?.0[..].clone_into(cursor);
            self.remove(cursor)?;
        }
        Ok(count)
    }

    /// Finds where the unreadable range at `bad` ends. sled does not expose the bounds of a page,
    /// so this bisects the key space, one byte at a time.
    pub(super) fn next_readable(&self, bad: &[u8]) -> Option<Vec<u8>> {
        let ends_within = |prefix: &[u8]| {
            let mut last = prefix.to_vec();
            last.resize(SLED_KEY_BYTES_MAX + 1, u8::MAX);
            last[..] > *bad && self.is_readable_from(&last)
        };
        let mut key = (0..=bad.len()).rev().map(|n| &bad[..n]).find(|it| ends_within(it))?.to_vec();
        let bytes: Vec<u8> = (0..u8::MAX).collect();
        while key.len() <= SLED_KEY_BYTES_MAX {
            let byte = bytes.partition_point(|byte| !ends_within(&[&key[..], &[*byte]].concat()));
            key.push(byte as u8);
            if key[..] > *bad && self.is_readable_from(&key) {
                return Some(key);
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::DatabaseOptions;

    #[test]
    fn a_large_tree_is_emptied_in_steps_before_it_is_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let tree = database.tree(b"t").unwrap();
        (0..STEP_ROWS + 5).for_each(|row| tree.insert(&row.to_be_bytes(), b"").unwrap());
        assert!(!database.discard_step(b"t").unwrap());
        assert_eq!(tree.range::<&[u8]>(..).count(), 5);
        drop(tree);
        assert!(database.discard_step(b"t").unwrap());
        assert!(!database.tree_names().contains(&b"t".to_vec()));
    }
}
