//! Sets of keys within one keyspace.

use quorate_proto::hash::key_hash;
use quorate_proto::span::{KeyRange, is_before};
use quorate_proto::v1::MapShard;

/// The keys of a range whose hash is in `first..=last`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub keys: KeyRange,
    pub first: u64,
    pub last: u64,
}

impl Span {
    /// The span that a watch of `keys` must cover.
    pub fn watched(keys: KeyRange) -> Self {
        let is_one_key = keys.end.strip_suffix(&[0]) == Some(&keys.start[..]);
        let hash = is_one_key.then(|| key_hash(&keys.start));
        Self { keys, first: hash.unwrap_or(0), last: hash.unwrap_or(u64::MAX) }
    }

    pub fn of_shard(shard: &MapShard) -> Self {
        let keys = KeyRange { start: shard.start.clone(), end: shard.end.clone() };
        Self { keys, first: shard.first, last: shard.last }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.keys.contains(key) && (self.first..=self.last).contains(&key_hash(key))
    }

    pub fn intersection(&self, other: &Self) -> Option<Self> {
        let (first, last) = (self.first.max(other.first), self.last.min(other.last));
        if first > last {
            return None;
        }
        let (a, b) = (&self.keys, &other.keys);
        let start = (&a.start).max(&b.start);
        let end = if !a.end.is_empty() && is_before(&a.end, &b.end) { &a.end } else { &b.end };
        let keys = || KeyRange { start: start.clone(), end: end.clone() };
        is_before(start, end).then(|| Self { keys: keys(), first, last })
    }
}
