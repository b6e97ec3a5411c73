//! Finds the subscribers whose range contains a key.
//!
//! Ranges are grouped by the prefix that their keys share. For watches of keys and prefixes, a
//! search costs one lookup per distinct prefix length, however many watches there are.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use quorate_proto::span::KeyRange;

#[derive(Default)]
pub(crate) struct RangeIndex {
    by_length: BTreeMap<usize, HashMap<Bytes, Vec<Bucket>>>,
    searches: u64,
}

/// The subscribers of one range.
struct Bucket {
    keys: KeyRange,
    ids: BTreeSet<u64>,
    /// The last search that found it.
    found_in: u64,
}

impl RangeIndex {
    pub fn insert(&mut self, keys: &KeyRange, id: u64) {
        let prefix = shared_prefix(keys);
        let buckets = self.by_length.entry(prefix.len()).or_default().entry(prefix).or_default();
        if let Some(bucket) = buckets.iter_mut().find(|bucket| bucket.keys == *keys) {
            bucket.ids.insert(id);
        } else {
            buckets.reserve_exact(1);
            buckets.push(Bucket { keys: keys.clone(), ids: [id].into(), found_in: 0 });
        }
    }

    pub fn remove(&mut self, keys: &KeyRange, id: u64) {
        let prefix = shared_prefix(keys);
        let Some(prefixes) = self.by_length.get_mut(&prefix.len()) else { return };
        let Some(buckets) = prefixes.get_mut(&prefix) else { return };
        buckets.retain_mut(|bucket| !(bucket.ids.remove(&id) && bucket.ids.is_empty()));
        if buckets.is_empty() {
            prefixes.remove(&prefix);
        }
        if prefixes.is_empty() {
            self.by_length.remove(&prefix.len());
        }
    }

    /// Returns the subscribers of any of `keys`, each once.
    pub fn find<'k>(&mut self, keys: impl Iterator<Item = &'k [u8]>) -> Vec<u64> {
        self.searches += 1;
        let mut ids = Vec::new();
        for key in keys {
            let tables = self.by_length.range_mut(..=key.len());
            let buckets = tables.filter_map(|(length, table)| table.get_mut(&key[..*length]));
            for bucket in buckets.flatten() {
                if bucket.found_in != self.searches && bucket.keys.contains(key) {
                    bucket.found_in = self.searches;
                    ids.extend(&bucket.ids);
                }
            }
        }
        ids
    }
}

/// Returns a prefix of all keys in the range.
fn shared_prefix(KeyRange { start, end }: &KeyRange) -> Bytes {
    let common = start.iter().zip(end).take_while(|(a, b)| a == b).count();
    // The range of a prefix ends with the successor of its last byte.
    let is_prefix = match (start.get(common), &end[common..]) {
        (Some(byte), [last]) => byte.checked_add(1) == Some(*last),
        _ => false,
    };
    start.slice(..common + usize::from(is_prefix))
}
