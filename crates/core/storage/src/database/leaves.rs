//! Large, immutable values that each have a leaf page of sled to themselves.
//!
//! sled divides a tree into leaves of 8 to 16 keys, whatever the size of their values. It reads a
//! whole leaf to return one value, and rewrites it in a split or merge. Plain inserts of large
//! values would therefore be written three times and read eight at a time.
//!
//! So each value is followed by seven keys without a value, and is inserted only after sled has
//! split its leaf off. That affects speed alone: any other division into leaves reads correctly.
//!
//! A key is [`LEAF_PREFIX`] ‖ leaf number `u64` big-endian ‖ slot `u8`. Slot 0 holds the value.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::{Tree, Value};
use crate::crash;
use crate::error::{Result, StorageError, check_len};

/// The first byte of the keys of leaves. A tree's other keys must sort before it.
pub(crate) const LEAF_PREFIX: u8 = 0xff;
/// The longest value of a leaf.
pub(crate) const LEAF_BYTES_MAX: usize = 32 << 10;

/// The keys that stay in a leaf when sled splits it.
const SLOTS: u8 = 8;
/// sled splits a leaf off once the keys of this many further leaves exist.
const LOOKAHEAD: usize = 2;
/// The least that a leaf counts towards the limit on unsynced writes. Adding or removing one
/// rewrites pages, and for each of them sled may relocate another.
const CHARGED_BYTES_MIN: usize = 8 << 10;
/// The keys that are read together for a removal.
const BATCH_KEYS: usize = 32 * SLOTS as usize;
/// sled merges a page with fewer keys into its left sibling.
const PAGE_KEYS_MIN: usize = 4;

type LeafKey = [u8; 10];

fn key(leaf: u64, slot: u8) -> LeafKey {
    let mut key = [LEAF_PREFIX; 10];
    key[1..9].copy_from_slice(&leaf.to_be_bytes());
    key[9] = slot;
    key
}

/// Returns the number of the leaf whose value has this key.
pub(super) fn leaf_of_value(key: &[u8]) -> Option<u64> {
    let [LEAF_PREFIX, number @ .., 0] = key else { return None };
    number.try_into().ok().map(u64::from_be_bytes)
}

/// Appends leaves with consecutive numbers to a tree.
#[derive(Debug)]
pub(crate) struct LeafWriter {
    tree: Tree,
    next: u64,
    /// The values of the last leaves, which are not inserted yet.
    pending: VecDeque<Bytes>,
}

impl LeafWriter {
    /// Creates a writer whose first leaf is `next`. The tree must have none from there on.
    pub(crate) fn new(tree: Tree, next: u64) -> LeafWriter {
        LeafWriter { tree, next, pending: VecDeque::new() }
    }

    pub(crate) fn tree(&self) -> &Tree {
        &self.tree
    }

    /// Returns the number of the next leaf.
    pub(crate) fn position(&self) -> u64 {
        self.next
    }

    /// Appends a leaf, which is readable after [`LeafWriter::flush`].
    pub(crate) fn push(&mut self, value: Bytes) -> Result<()> {
        check_len("a leaf", value.len(), LEAF_BYTES_MAX)?;
        let (tree, leaf) = (&self.tree, self.next);
        tree.charged(value.len().max(CHARGED_BYTES_MIN), || {
            (0..SLOTS).try_for_each(|slot| tree.set(&key(leaf, slot), Some(&[])))
        })?;
        self.next += 1;
        self.pending.push_back(value);
        self.insert_pending(LOOKAHEAD)
    }

    /// Inserts all values. They are durable after the next sync.
    pub(crate) fn flush(&mut self) -> Result<()> {
        // Their keys may have been synced since they were charged.
        let bytes = self.pending.iter().map(Bytes::len).sum();
        self.tree.clone().charged(bytes, || self.insert_pending(0))
    }

    fn insert_pending(&mut self, keep: usize) -> Result<()> {
        while self.pending.len() > keep {
            let leaf = self.next - self.pending.len() as u64;
            crash::point("database.leaf");
            let (key, value) = (key(leaf, 0), self.pending.pop_front().unwrap_or_default());
            self.tree.set(&key, Some(&value))?;
            // Each insert of the padding has looked a page up, and then changed it.
            self.tree.drive_eviction(&key, value.len(), 2 * usize::from(SLOTS))?;
        }
        Ok(())
    }
}

impl Tree {
    /// Returns the value of a leaf, which is empty if it was never inserted.
    pub(crate) fn leaf(&self, number: u64) -> Result<Option<Value>> {
        let key = key(number, 0);
        let value = self.get(&key)?;
        self.drive_eviction(&key, value.as_ref().map_or(0, |value| value.len()), 1)?;
        Ok(value)
    }

    /// Replaces the value of any key, including that of a leaf, so that a test can damage it.
    ///
    /// # Errors
    /// A write error, which poisons the database.
    #[cfg(debug_assertions)]
    pub fn overwrite(&self, key: &[u8], value: &[u8]) -> Result<()> {
        self.charged(value.len(), || self.set(key, Some(value)))
    }

    /// Removes the leaves that exist in some ranges, durably after the next sync, and their files.
    ///
    /// Unreadable pages stay, with a few keys after them. Only in a range that ends at `u64::MAX`
    /// are they an error, because new leaves are written there.
    pub(crate) fn remove_leaves(&self, ranges: impl IntoIterator<Item = Range<u64>>) -> Result<()> {
        // All values go first. Removing the padding merges pages, which would copy them. It also
        // makes sled relocate the rest of each half-empty segment, most of which is to be removed.
        let emptied = ranges.into_iter().map(|leaves| {
            self.files_in(leaves.clone()).into_iter().try_for_each(|it| self.remove_file(it))?;
            let is_strict = leaves.end == u64::MAX;
            Ok((self.remove_values(leaves, is_strict)?, is_strict))
        });
        for (mut padding, is_strict) in emptied.collect::<Result<Vec<_>>>()? {
            // sled merges a nearly empty leaf into its left sibling, and rewrites that. The first
            // leaves stay until the end, so that the sibling is not one with a value.
            let kept = padding.len().min(LOOKAHEAD * usize::from(SLOTS - 1));
            padding.rotate_left(kept);
            self.remove_keys(&padding, is_strict)?;
        }
        Ok(())
    }

    /// Removes the values of the leaves in a range, and returns their other keys.
    fn remove_values(&self, leaves: Range<u64>, is_strict: bool) -> Result<Vec<LeafKey>> {
        let (mut from, end) = (key(leaves.start, 0).to_vec(), key(leaves.end, 0).to_vec());
        let mut padding = Vec::new();
        // A merge into an unreadable page cannot finish, and would make the index page above it
        // unreadable. So the page after it keeps enough keys not to be merged.
        let is_safe = is_strict || self.is_readable_before(&[LEAF_PREFIX], &from, PAGE_KEYS_MIN);
        let mut spared = if is_safe { 0 } else { PAGE_KEYS_MIN };
        while from < end {
            let (mut keys, mut is_unreadable) = (Vec::new(), false);
            for entry in self.range(&from[..]..&end[..]).take(BATCH_KEYS) {
                match entry {
                    Err(error @ StorageError::Damaged { .. }) if !is_strict => {
                        tracing::warn!(%error, "leaves: unreadable garbage stays in the file");
                        is_unreadable = true;
                    }
                    entry => keys.push(parse(&entry?.0)?),
                }
            }
            match keys.last() {
                Some(greatest) => from = [&greatest[..], &[0]].concat(),
                None if is_unreadable => {}
                None => break,
            }
            let mut removed = keys.split_off(spared.min(keys.len()));
            spared -= keys.len();
            padding.extend(removed.extract_if(.., |key| key[9] != 0));
            self.remove_keys(&removed, is_strict)?;
            if is_unreadable {
                let Some(next) = self.next_readable(&from) else { break };
                (from, spared) = (next, PAGE_KEYS_MIN);
            }
        }
        Ok(padding)
    }

    fn remove_keys(&self, keys: &[LeafKey], is_strict: bool) -> Result<()> {
        let remove = |key: &LeafKey| match self.set(key, None) {
            Err(StorageError::Damaged { .. }) if !is_strict => Ok(()),
            result => result,
        };
        keys.chunks(SLOTS.into()).try_for_each(|keys| {
            crash::point("database.remove_leaf");
            self.charged(CHARGED_BYTES_MIN, || keys.iter().try_for_each(remove))
        })
    }
}

fn parse(key: &[u8]) -> Result<LeafKey> {
    key.try_into().map_err(|_| StorageError::damaged("a leaf of the state has an unrecognised key"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::{Database, DatabaseOptions, SEGMENT_BYTES};
    use crate::golden::assert_golden;

    fn write(tree: &Tree, leaves: Range<u64>, bytes: usize) {
        let mut writer = LeafWriter::new(tree.clone(), leaves.start);
        leaves.for_each(|leaf| writer.push(vec![leaf as u8; bytes].into()).unwrap());
        writer.flush().unwrap();
    }

    fn file_bytes(database: &Database) -> u64 {
        database.sync().unwrap();
        std::fs::metadata(database.dir().join("db")).unwrap().len()
    }

    /// Pins the on-disk format: a change here is a new format version.
    #[test]
    fn golden_bytes() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let tree = database.tree(b"t").unwrap();
        write(&tree, 0x0102..0x0103, 2);
        let entries: Vec<_> = tree.range::<&[u8]>(..).map(Result::unwrap).collect();
        assert_eq!(entries.len(), 8);
        for (slot, (key, value)) in entries.iter().enumerate() {
            assert_golden(key, &format!("ff 0000000000000102 {slot:02x}"));
            assert_golden(value, if slot == 0 { "0202" } else { "" });
        }
    }

    /// The padding depends on when sled splits and merges, which an upgrade may change.
    #[test]
    fn a_value_is_written_once_and_its_removal_copies_none() {
        const LEAVES: u64 = 200;
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let tree = database.tree(b"t").unwrap();
        let values = LEAVES * LEAF_BYTES_MAX as u64;
        write(&tree, 0..LEAVES, LEAF_BYTES_MAX);
        let written = file_bytes(&database);
        assert!((values..values + values / 10).contains(&written), "{written} for {values}");

        tree.remove_leaves(Some(10..LEAVES - 10)).unwrap();
        let removal = file_bytes(&database) - written;
        assert!(removal < values / 10, "{removal} for {values}");
        for leaf in 0..LEAVES {
            let expected = (!(10..LEAVES - 10).contains(&leaf)).then_some(leaf as u8);
            assert_eq!(tree.leaf(leaf).unwrap().map(|value| value[0]), expected);
        }
        assert_eq!(tree.range::<&[u8]>(..).count(), 20 * 8);
    }

    #[test]
    fn removing_whole_segments_relocates_none_of_their_values() {
        const SEGMENT: u64 = (SEGMENT_BYTES / LEAF_BYTES_MAX) as u64;
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), DatabaseOptions::default()).unwrap();
        let tree = database.tree(b"t").unwrap();
        // sled relocates nothing from its newest segments.
        write(&tree, 0..6 * SEGMENT, LEAF_BYTES_MAX);
        let written = file_bytes(&database);
        let halves = (0..12).map(|half| half * SEGMENT / 2..(half + 1) * SEGMENT / 2);
        tree.remove_leaves(halves).unwrap();
        let removal = file_bytes(&database) - written;
        assert!(removal < written / 20, "{removal} for {written}");
        assert_eq!(tree.range::<&[u8]>(..).count(), 0);
    }
}
