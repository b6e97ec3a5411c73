//! etcd's notation for keys and ranges.

use bytes::Bytes;

use crate::limits::KEY_BYTES_MAX;
use crate::span::KeyRange;

impl KeyRange {
    /// Converts the fields `key` and `range_end` of an etcd request. The result does not keep the
    /// request in memory.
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
}
