//! etcd's notation for keys and ranges.

use bytes::Bytes;

use crate::limits::KEY_BYTES_MAX;
use crate::span::is_before;

/// The keys `start..end`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// The lower bound, inclusive.
    pub start: Bytes,
    /// The upper bound, exclusive; empty = none.
    pub end: Bytes,
}

impl KeyRange {
    /// Converts the fields `key` and `range_end` of a request. The result does not keep the request
    /// in memory.
    #[must_use]
    pub fn of(key: &[u8], range_end: &[u8]) -> Self {
        // Further bytes change no comparison with a stored key.
        let [key, range_end] = [key, range_end].map(|it| &it[..it.len().min(KEY_BYTES_MAX + 1)]);
        let end = match range_end {
            [] => [key, &[0]].concat(),
            [0] => Vec::new(),
            end => end.to_vec(),
        };
        Self { start: Bytes::copy_from_slice(key), end: end.into() }
    }

    /// Returns whether the range has `key`.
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
