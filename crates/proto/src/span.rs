//! The keys that a shard owns, and the lookup of a key's shard.
//!
//! Clients, routing, the state machine and splits all decide ownership here, so they cannot
//! disagree, and none of them needs to know how keys are partitioned. This module is shared by
//! Quorate's own crates and is not a stable interface.

use std::fmt;

use crate::hash::{key_hash, owner};
use crate::v1::{ClusterMap, MapShard};

/// The keys that a shard owns: those whose [hash](key_hash) is in an inclusive range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ShardSpan {
    first: u64,
    last: u64,
}

impl ShardSpan {
    /// All keys.
    pub const ALL: Self = Self::from_hashes(0, u64::MAX);

    /// The keys whose hash is in `first..=last`.
    #[must_use]
    pub const fn from_hashes(first: u64, last: u64) -> Self {
        Self { first, last }
    }

    /// Returns the first and the last hash, for encoding.
    #[must_use]
    pub const fn hashes(&self) -> (u64, u64) {
        (self.first, self.last)
    }

    /// Returns whether `key` is in the span.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        (self.first..=self.last).contains(&key_hash(key))
    }
}

impl fmt::Display for ShardSpan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "hashes {:#018x} to {:#018x}", self.first, self.last)
    }
}

impl ClusterMap {
    /// The shard that owns a key.
    #[must_use]
    pub fn shard_of(&self, key: &[u8]) -> Option<&MapShard> {
        locate(&self.shards, key).map(|i| &self.shards[i])
    }
}

impl MapShard {
    /// Returns the keys that this shard owns.
    #[must_use]
    pub fn span(&self) -> ShardSpan {
        ShardSpan::from_hashes(self.first, self.last)
    }
}

/// Returns the index of the shard that owns `key`, among `shards` sorted by span.
#[must_use]
pub fn locate(shards: &[MapShard], key: &[u8]) -> Option<usize> {
    owner(shards, key_hash(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locate_and_contains_agree_at_the_bounds() {
        let hash = key_hash(b"k");
        let shards = [(0, hash - 1), (hash, hash), (hash + 1, u64::MAX)]
            .map(|(first, last)| MapShard { first, last, ..MapShard::default() });
        assert_eq!(locate(&shards, b"k"), Some(1));
        assert_eq!(locate(&shards[2..], b"k"), None);
        assert_eq!(shards.map(|shard| shard.span().contains(b"k")), [false, true, false]);
    }
}
