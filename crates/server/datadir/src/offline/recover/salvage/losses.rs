//! Decides which keys and other records a salvaged shard has lost.

use bytes::Bytes;
use quorate_crdt::cell_key;
use quorate_proto::span::KeyRange;
use quorate_state_machine::owned_value;
use quorate_storage::{Result, RowKey, RowKind, ShardSpan};

use super::rows::Rows;
use super::spans::{Span, point, range_of, span_of};
use super::values::Values;

/// The number of lost keys from which neighbours are joined into ranges, to bound the memory.
const SINGLE_KEYS_MAX: usize = 100_000;

/// Erases the keys whose value no replica has. Returns whether the change history lacks one too.
pub(super) fn erase_keys_without_values(rows: &mut Rows, values: &Values) -> Result<bool> {
    let is_lost = |key: &RowKey, record: &[u8]| match owned_value(key, record) {
        Some((key, hash)) => values.find(&key, Some(hash)).map(|value| value.is_none()),
        None => Ok(false),
    };
    let (mut lost, mut follows_lost) = (Vec::<Span>::new(), false);
    for row in rows.of_kind(RowKind::User) {
        let (key, record) = row?;
        let joins = follows_lost && lost.len() >= SINGLE_KEYS_MAX;
        follows_lost = is_lost(&key, &record)?;
        match lost.last_mut() {
            Some(last) if follows_lost && joins => last.end = point(&key).end,
            _ => lost.extend(follows_lost.then(|| point(&key))),
        }
    }
    lost.into_iter().for_each(|span| rows.erase(span));
    for row in rows.of_kind(RowKind::Change) {
        let (key, record) = row?;
        if is_lost(&key, &record)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the keys that may be missing, in order. A CRDT key is lost as a whole, because a part of
/// its rows would be a state that it never had.
pub(super) fn lost_keys(
    rows: &mut Rows,
    owned: &ShardSpan,
    is_crdt: bool,
) -> Result<Vec<KeyRange>> {
    let keyspace = rows.keyspace;
    let (start, end) = if is_crdt { (&b""[..], &b""[..]) } else { bounds_of(owned) };
    let mut lost: Vec<KeyRange> = Vec::new();
    for span in rows.unknown.within(&span_of(RowKind::User, keyspace, start, end)) {
        let range = range_of(&span);
        let mut keys = KeyRange { start: range.start, end: range.end.unwrap_or_default() };
        if is_crdt {
            keys = crdt_keys(&keys);
            let [start, end] = [&keys.start, &keys.end].map(|key| first_crdt_row(key));
            rows.erase(span_of(RowKind::User, keyspace, &start, &end));
        } else if keys == KeyRange::of_key(&keys.start) {
            // A later entry may have overwritten it.
            let key = RowKey::new(RowKind::User, keyspace, &keys.start);
            if rows.get(&key)?.is_some() {
                continue;
            }
        }
        if lost.last() != Some(&keys) {
            lost.push(keys);
        }
    }
    Ok(lost)
}

fn bounds_of(span: &ShardSpan) -> (&[u8], &[u8]) {
    let (start, end) = span.keys();
    (&start[..], &end[..])
}

/// Returns the CRDT keys that have a row in `rows`, whose bounds may be prefixes of row keys.
fn crdt_keys(rows: &KeyRange) -> KeyRange {
    // Returns the key, and whether the bound continues into one of its rows.
    let unescape = |mut bound: &[u8]| {
        let mut key = Vec::new();
        while let [byte @ 0, u8::MAX, rest @ ..] | [byte @ 1..=u8::MAX, rest @ ..] = bound {
            key.push(*byte);
            bound = rest;
        }
        (key, bound.len() > 1)
    };
    let (mut end, is_within) = unescape(&rows.end);
    end.extend(is_within.then_some(0));
    KeyRange { start: unescape(&rows.start).0.into(), end: Bytes::from(end) }
}

/// Returns a bound between the rows of `key` and those of all lesser keys.
fn first_crdt_row(key: &[u8]) -> Vec<u8> {
    let mut row_key = cell_key::encode(key, b"");
    row_key.truncate(row_key.len() - 2);
    row_key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crdt_key_is_lost_with_any_of_its_rows() {
        let cell = |key: &[u8], member: &[u8]| Bytes::from(cell_key::encode(key, member));
        let keys = crdt_keys(&KeyRange { start: cell(b"a\0b", b"m"), end: cell(b"c", b"m") });
        assert_eq!(keys, KeyRange { start: "a\0b".into(), end: "c\0".into() });
        let rows = first_crdt_row(&keys.start)..first_crdt_row(&keys.end);
        let has = |key: &[u8]| rows.contains(&cell(key, b"z").to_vec());
        let all: [&[u8]; 5] = [b"a", b"a\0b", b"b", b"c", b"c\0"];
        assert_eq!(all.map(has), [false, true, true, true, false]);
        assert_eq!(crdt_keys(&KeyRange::default()), KeyRange::default());
    }
}
