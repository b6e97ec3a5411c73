//! A register-blocked Bloom filter, which reads one word per key (Putze et al. 2007).
//!
//! Tables store their filter, so the hash and the choice of bits are part of their format.

use std::sync::atomic::{AtomicU64, Ordering};

use xxhash_rust::xxh3::xxh3_64;

use crate::keys::RowKey;

/// The bits of a word that a key sets.
const BITS_PER_KEY: u32 = 4;

/// The hash of a key, which serves for any number of filters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyHash(u64);

impl KeyHash {
    pub(crate) fn of(key: &RowKey) -> KeyHash {
        KeyHash(xxh3_64(key.as_bytes()))
    }
}

/// A filter of at least one word.
#[derive(Debug)]
pub(crate) struct Bloom(Box<[AtomicU64]>);

impl Bloom {
    pub(crate) fn new(rows: u64, rows_per_word: u64) -> Bloom {
        Bloom((0..=rows / rows_per_word).map(|_| AtomicU64::new(0)).collect())
    }

    /// Parses little-endian words. Returns `None` unless `bytes` are one or more whole words.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<Bloom> {
        let (words @ [_, ..], []) = bytes.as_chunks() else { return None };
        Some(Bloom(words.iter().map(|word| u64::from_le_bytes(*word).into()).collect()))
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        self.0.iter().flat_map(|word| word.load(Ordering::Relaxed).to_le_bytes()).collect()
    }

    /// Returns a key's word, chosen by the high bits of its hash, and its mask, by the low bits.
    fn locate(&self, KeyHash(hash): KeyHash) -> (&AtomicU64, u64) {
        let word = (u128::from(hash) * self.0.len() as u128) >> 64;
        let bits = (0..BITS_PER_KEY).fold(0, |bits, n| bits | 1 << ((hash >> (6 * n)) & 63));
        (&self.0[word as usize], bits)
    }

    // Relaxed: publishing the checkpoint, or the filter, orders this before the reads that need it.
    pub(crate) fn add(&self, key: KeyHash) {
        let (word, bits) = self.locate(key);
        word.fetch_or(bits, Ordering::Relaxed);
    }

    pub(crate) fn may_contain(&self, key: KeyHash) -> bool {
        let (word, bits) = self.locate(key);
        word.load(Ordering::Relaxed) & bits == bits
    }
}
