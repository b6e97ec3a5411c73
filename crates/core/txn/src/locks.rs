//! Conflicts between the locks that two requests want.

use bytes::Bytes;
use quorate_proto::raft::v1::{KeyLock, LockSet};
use quorate_proto::span::is_before;

/// Builds a lock set from keys and whether each is written.
pub fn key_locks(keys: impl IntoIterator<Item = (Bytes, bool)>) -> LockSet {
    let lock = |(key, exclusive)| KeyLock { key, exclusive, with_value: false };
    let mut keys: Vec<KeyLock> = keys.into_iter().map(lock).collect();
    keys.sort_by(|a, b| a.key.cmp(&b.key).then(b.exclusive.cmp(&a.exclusive)));
    keys.dedup_by(|a, b| a.key == b.key);
    LockSet { keys, ranges: Vec::new() }
}

/// Returns a key that both sets cover and at least one may write.
#[must_use]
pub fn contended_key<'a>(a: &'a LockSet, b: &'a LockSet) -> Option<&'a Bytes> {
    among_keys(a, b)
        .or_else(|| in_ranges(&a.keys, b))
        .or_else(|| in_ranges(&b.keys, a))
        .or_else(|| among_ranges(a, b))
}

fn among_keys<'a>(a: &'a LockSet, b: &'a LockSet) -> Option<&'a Bytes> {
    let (few, many) = if a.keys.len() <= b.keys.len() { (a, b) } else { (b, a) };
    few.keys.iter().find_map(|lock| {
        let at = many.keys.binary_search_by(|other| other.key.cmp(&lock.key)).ok()?;
        (lock.exclusive || many.keys[at].exclusive).then_some(&lock.key)
    })
}

fn in_ranges<'a>(keys: &'a [KeyLock], other: &LockSet) -> Option<&'a Bytes> {
    other.ranges.iter().find_map(|range| {
        let first = keys.partition_point(|lock| lock.key < range.start);
        let mut inside = keys[first..].iter().take_while(|lock| is_before(&lock.key, &range.end));
        inside.find(|lock| lock.exclusive || range.deletes).map(|lock| &lock.key)
    })
}

fn among_ranges<'a>(a: &'a LockSet, b: &'a LockSet) -> Option<&'a Bytes> {
    let deleted_by = |deleter: &'a LockSet, other: &'a LockSet| {
        deleter.ranges.iter().filter(|range| range.deletes).find_map(|deleted| {
            other.ranges.iter().find_map(|range| {
                let start = (&deleted.start).max(&range.start);
                (is_before(start, &deleted.end) && is_before(start, &range.end)).then_some(start)
            })
        })
    };
    deleted_by(a, b).or_else(|| deleted_by(b, a))
}

#[cfg(test)]
mod tests {
    use quorate_proto::raft::v1::RangeLock;

    use super::*;

    #[test]
    fn locks_conflict_where_they_overlap_and_one_writes() {
        let key = |key: &'static str, exclusive| key_locks([(key.into(), exclusive)]);
        let range = |start: &'static str, end: &'static str, deletes| LockSet {
            keys: Vec::new(),
            ranges: vec![RangeLock {
                start: start.into(),
                end: end.into(),
                deletes,
                ..RangeLock::default()
            }],
        };
        let read_and_written = key_locks([("b".into(), false), ("b".into(), true)]);
        for (a, b, expected) in [
            (key("b", false), key("b", false), None),
            (key("b", true), key("c", true), None),
            (read_and_written, key("b", false), Some("b")),
            (key("b", true), range("b", "c", false), Some("b")),
            (key("c", true), range("b", "c", true), None),
            (key("b", false), range("", "", false), None),
            (key("b", false), range("", "", true), Some("b")),
            (range("a", "c", false), range("b", "", false), None),
            (range("a", "c", true), range("b", "", false), Some("b")),
            (range("a", "b", true), range("b", "", true), None),
        ] {
            let expected = expected.map(Bytes::from);
            assert_eq!(contended_key(&a, &b), expected.as_ref(), "{a:?} {b:?}");
            assert_eq!(contended_key(&b, &a), expected.as_ref(), "{b:?} {a:?}");
        }
    }
}
