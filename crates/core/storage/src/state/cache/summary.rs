//! Summaries: what an overwrite needs of a user row, in 64 bytes whatever its key and value.
//!
//! Each replica must subtract an overwritten row from its counts and digest, and needs the
//! revisions at the start of the record. Reading a block for that costs more than all the rest of
//! applying the write, and a cache of whole rows holds too few of them.
//!
//! Only checkpoints write summaries, so a row has none until it is first written after a start.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_128;

use super::Fingerprint;
use crate::keys::{RowKey, RowKind};
use crate::state::counts::size_with_value;
use crate::state::digest::Digest;

/// The bytes at the start of a record that [`get_head`](crate::Transaction::get_head) returns.
pub const HEAD_BYTES: usize = 34;

/// The number of consecutive slots in which a row's summary can be.
const WINDOW: usize = 16;
/// The table begins with between this many slots and twice as many, if its limit allows.
const SLOTS_MIN: usize = 256;

/// The length, the hash and the first bytes of a record.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    /// 0 only in an empty slot.
    len: u16,
    head: [u8; HEAD_BYTES],
    /// XORed with a hash of `head`, so that a head that changes in memory changes the digest, which
    /// a scrub detects. Bytes, because a `u128` would need padding.
    hash: [u8; 16],
}

impl Summary {
    /// Summarizes a user row. One that owns a value row is hardly longer than a summary, and has
    /// none.
    pub(crate) fn of(key: &RowKey, record: &[u8], digest: &mut Digest) -> Option<Summary> {
        if key.kind() != RowKind::User || size_with_value(key, record) != record.len() {
            return None;
        }
        let len = u16::try_from(record.len()).ok().filter(|len| *len > 0)?;
        let (mut head, kept) = ([0; HEAD_BYTES], record.len().min(HEAD_BYTES));
        head[..kept].copy_from_slice(&record[..kept]);
        let hash = (digest.row(key, record) ^ xxh3_128(&head)).to_le_bytes();
        Some(Summary { len, head, hash })
    }

    pub(crate) fn record_len(&self) -> usize {
        self.len.into()
    }

    pub(crate) fn head(&self) -> &[u8] {
        &self.head[..self.record_len().min(HEAD_BYTES)]
    }

    /// Returns what the row adds to the digest.
    pub(crate) fn hash(&self) -> u128 {
        u128::from_le_bytes(self.hash) ^ xxh3_128(&self.head)
    }
}

/// The 96 bits of a fingerprint that a slot has room for.
type Tag = [u32; 3];

fn tag(Fingerprint(first, second): Fingerprint) -> Tag {
    [(first >> 32) as u32, first as u32, second as u32]
}

#[derive(Clone, Copy, Debug)]
#[repr(align(64))]
struct Slot {
    tag: Tag,
    summary: Summary,
}

const _: () = assert!(size_of::<Slot>() == 64);

impl Slot {
    const EMPTY: Slot =
        Slot { tag: [0; 3], summary: Summary { len: 0, head: [0; HEAD_BYTES], hash: [0; 16] } };

    fn is_empty(&self) -> bool {
        self.summary.len == 0
    }
}

/// A hash table with linear probing in a window. A new summary evicts one if its window is full.
#[derive(Debug)]
pub(super) struct Summaries {
    slots: Vec<Slot>,
    used: usize,
    slots_max: usize,
}

impl Summaries {
    /// Creates an empty table that may grow to `bytes_max`.
    pub(super) fn new(bytes_max: u64) -> Summaries {
        Summaries { slots: Vec::new(), used: 0, slots_max: bytes_max as usize / size_of::<Slot>() }
    }

    pub(super) fn bytes(&self) -> u64 {
        size_of_val(&self.slots[..]) as u64
    }

    pub(super) fn get(&self, print: Fingerprint) -> Option<Summary> {
        self.find(tag(print)).map(|at| self.slots[at].summary)
    }

    pub(super) fn remove(&mut self, print: Fingerprint) {
        if let Some(at) = self.find(tag(print)) {
            self.slots[at] = Slot::EMPTY;
            self.used -= 1;
        }
    }

    pub(super) fn insert(&mut self, print: Fingerprint, summary: Summary) {
        let slot = Slot { tag: tag(print), summary };
        if let Some(at) = self.find(slot.tag) {
            self.slots[at] = slot;
            return;
        }
        if 3 * self.used >= 2 * self.slots.len() && self.slots.len() < self.slots_max {
            self.grow();
        }
        self.add(slot);
    }

    fn window(&self, tag: Tag) -> Range<usize> {
        let starts = self.slots.len().saturating_sub(WINDOW) as u64 + 1;
        let start = ((u128::from(tag[0]) * u128::from(starts)) >> 32) as usize;
        start..self.slots.len().min(start + WINDOW)
    }

    fn find(&self, tag: Tag) -> Option<usize> {
        self.window(tag).find(|at| self.slots[*at].tag == tag && !self.slots[*at].is_empty())
    }

    /// Adds the summary of a row that has none.
    fn add(&mut self, slot: Slot) {
        let window = self.window(slot.tag);
        let free = window.clone().find(|at| self.slots[*at].is_empty());
        self.used += usize::from(free.is_some());
        let victim = || window.clone().nth(slot.tag[1] as usize % window.len().max(1));
        if let Some(at) = free.or_else(victim) {
            self.slots[at] = slot;
        }
    }

    /// Doubles the table. Its sizes are halves of the limit, so that the last step doubles it too.
    fn grow(&mut self) {
        let mut len = self.slots_max;
        while len / 2 > self.slots.len().max(SLOTS_MIN) {
            len /= 2;
        }
        let old = std::mem::replace(&mut self.slots, vec![Slot::EMPTY; len]);
        self.used = 0;
        old.into_iter().filter(|slot| !slot.is_empty()).for_each(|slot| self.add(slot));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::digest::row_hash;

    #[test]
    fn a_damaged_head_gives_another_hash() {
        let (key, record) = (RowKey::new(RowKind::User, 0, b"key"), [7; 100]);
        let mut summary = Summary::of(&key, &record, &mut Digest::default()).unwrap();
        assert_eq!(summary.hash(), row_hash(&key, &record));
        summary.head[2] ^= 1;
        assert_ne!(summary.hash(), row_hash(&key, &record));
    }
}
