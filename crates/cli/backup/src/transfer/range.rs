//! A part of a keyspace.

use bytes::Bytes;
use quorate_client::api::{Grant, Right};

/// A range of keys. The default is all keys.
#[derive(Clone, Debug, Default)]
pub struct KeyRange {
    pub(crate) start: Bytes,
    /// Exclusive; empty = unbounded.
    pub(crate) end: Bytes,
}

impl KeyRange {
    /// Returns the range of exactly this key.
    #[must_use]
    pub fn key(key: Bytes) -> KeyRange {
        KeyRange { end: [&key[..], &[0]].concat().into(), start: key }
    }

    /// Returns the range of the keys that begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> KeyRange {
        let Grant { start, end, .. } = Grant::of_prefix(Right::Read, prefix);
        KeyRange { start, end }
    }

    pub(crate) fn contains(&self, key: &Bytes) -> bool {
        self.start <= *key && (self.end.is_empty() || *key < self.end)
    }
}
