//! Ranges of keys, the keys that a shard owns, and the lookup of a key's shard.
//!
//! Clients, routing, the state machine and splits all decide ownership here, so they cannot
//! disagree, and none of them needs to know how keys are partitioned. This module is shared by
//! Quorate's own crates and is not a stable interface.

use std::fmt;

use bytes::Bytes;

use crate::hash::key_hash;
use crate::keyspace::DEFAULT_KEYSPACE_ID;
use crate::v1::{ClusterMap, MapShard};

/// The keys `start..end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KeyRange {
    /// The lower bound, inclusive.
    pub start: Bytes,
    /// The upper bound, exclusive; empty = none.
    pub end: Bytes,
}

impl KeyRange {
    /// The range of one key.
    #[must_use]
    pub fn of_key(key: &[u8]) -> Self {
        Self { start: Bytes::copy_from_slice(key), end: [key, &[0]].concat().into() }
    }

    /// The keys that start with `prefix`.
    #[must_use]
    pub fn of_prefix(prefix: &[u8]) -> Self {
        Self { start: Bytes::copy_from_slice(prefix), end: after_prefix(prefix) }
    }

    /// Returns whether the range has `key`.
    #[inline]
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && is_before(key, &self.end)
    }

    /// Returns whether the end is not after the start.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !is_before(&self.start, &self.end)
    }
}

/// The keys that a shard owns: those of one keyspace that are in a range of keys, and whose
/// [hash](key_hash) is in a range of hashes. This one rule serves every partitioner.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ShardSpan {
    keyspace: u32,
    start: Bytes,
    end: Bytes,
    first: u64,
    last: u64,
}

impl ShardSpan {
    /// All keys of the default keyspace.
    pub const ALL: Self = Self::from_hashes(0, u64::MAX);

    /// The keys of the default keyspace whose hash is in `first..=last`.
    #[must_use]
    pub const fn from_hashes(first: u64, last: u64) -> Self {
        Self { keyspace: DEFAULT_KEYSPACE_ID, start: Bytes::new(), end: Bytes::new(), first, last }
    }

    /// The same hashes, among the keys `start..end` of a keyspace. An empty `end` is unbounded.
    #[must_use]
    pub fn within(self, keyspace: u32, start: Bytes, end: Bytes) -> Self {
        Self { keyspace, start, end, ..self }
    }

    /// Returns the id of the keyspace.
    #[must_use]
    pub const fn keyspace(&self) -> u32 {
        self.keyspace
    }

    /// Returns the start and the exclusive end of the keys. An empty end is unbounded.
    #[must_use]
    pub const fn keys(&self) -> (&Bytes, &Bytes) {
        (&self.start, &self.end)
    }

    /// Returns the first and the last hash, for encoding.
    #[must_use]
    pub const fn hashes(&self) -> (u64, u64) {
        (self.first, self.last)
    }

    /// Returns whether `key`, a key of this span's keyspace, is in the span.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key
            && is_before(key, &self.end)
            && (self.first..=self.last).contains(&key_hash(key))
    }

    /// Returns whether the span can contain a key in `start..end`. An empty `end` is unbounded.
    #[must_use]
    pub fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        is_before(start, &self.end) && is_before(&self.start, end)
    }
}

/// Omits the key bounds, which are user data.
impl fmt::Display for ShardSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "hashes {:#018x} to {:#018x}", self.first, self.last)?;
        match self.keyspace {
            DEFAULT_KEYSPACE_ID => Ok(()),
            id => write!(f, " in a key range of keyspace {id}"),
        }
    }
}

impl ClusterMap {
    /// The shard that owns a key of the default keyspace.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> Option<&MapShard> {
        self.shard_in(DEFAULT_KEYSPACE_ID, key)
    }

    /// The shard that owns a key. In list and round-robin keyspaces, some keys have no owner.
    #[must_use]
    pub fn shard_in(&self, keyspace: u32, key: &[u8]) -> Option<&MapShard> {
        let shards = self.shards_in(keyspace);
        locate(shards, key).map(|i| &shards[i])
    }
}

impl MapShard {
    /// Returns the keys that this shard owns.
    #[must_use]
    pub fn span(&self) -> ShardSpan {
        let hashes = ShardSpan::from_hashes(self.first, self.last);
        hashes.within(self.keyspace, self.start.clone(), self.end.clone())
    }

    /// Returns whether the shard can own a key in `start..end`. An empty `end` is unbounded.
    #[must_use]
    pub fn overlaps(&self, start: &[u8], end: &[u8]) -> bool {
        is_before(start, &self.end) && is_before(&self.start, end)
    }
}

/// Returns the index of the shard that owns `key`, among the sorted `shards` of one keyspace.
#[must_use]
pub fn locate(shards: &[MapShard], key: &[u8]) -> Option<usize> {
    let hash = key_hash(key);
    // The key ranges of a keyspace are equal or disjoint, so one search covers both dimensions.
    let has_started = |shard: &MapShard| shard.start.is_empty() || *shard.start <= *key;
    let i = shards.partition_point(|shard| {
        !is_before(key, &shard.end) || (shard.last < hash && has_started(shard))
    });
    shards.get(i).filter(|shard| shard.first <= hash && has_started(shard)).map(|_| i)
}

/// Returns whether `key` precedes the exclusive bound `end`. Every key precedes an empty `end`.
#[must_use]
pub fn is_before(key: &[u8], end: &[u8]) -> bool {
    end.is_empty() || key < end
}

/// Returns the exclusive upper bound of a prefix, or an empty key if it is unbounded.
#[must_use]
pub fn after_prefix(prefix: &[u8]) -> Bytes {
    match prefix.iter().rposition(|b| *b != 0xff) {
        None => Bytes::new(),
        Some(i) => {
            let mut end = prefix[..=i].to_vec();
            end[i] += 1;
            end.into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_becomes_a_range() {
        assert_eq!(after_prefix(b"ab"), b"ac"[..]);
        assert_eq!(after_prefix(b"a\xff\xff"), b"b"[..]);
        assert_eq!(after_prefix(b"\xff\xff"), b""[..]);
    }

    #[test]
    fn locate_and_contains_agree_at_the_bounds() {
        let hash = key_hash(b"k");
        let shards = [(0, hash - 1), (hash, hash), (hash + 1, u64::MAX)]
            .map(|(first, last)| MapShard { first, last, ..MapShard::default() });
        assert_eq!(locate(&shards, b"k"), Some(1));
        assert_eq!(locate(&shards[2..], b"k"), None);
        assert_eq!(shards.map(|shard| shard.span().contains(b"k")), [false, true, false]);
    }

    #[test]
    fn locate_and_contains_agree_across_key_ranges_with_gaps() {
        let half = u64::MAX / 2;
        let mut map = ClusterMap::default();
        for (keyspace, start, end) in [(2, "", ""), (1, "p", ""), (1, "b", "d"), (1, "d", "k")] {
            for (first, last) in [(half + 1, u64::MAX), (0, half)] {
                let (id, start, end) = (map.all_shards().count() as u64, start.into(), end.into());
                map.put_shard(MapShard {
                    id,
                    keyspace,
                    start,
                    end,
                    first,
                    last,
                    ..MapShard::default()
                });
            }
        }
        for letter in b'a'..=b'z' {
            let owner = map.shards_in(1).iter().find(|shard| shard.span().contains(&[letter]));
            assert_eq!(map.shard_in(1, &[letter]), owner);
            assert_eq!(owner.is_none(), matches!(letter, b'a' | b'k'..=b'o'));
        }
    }
}
