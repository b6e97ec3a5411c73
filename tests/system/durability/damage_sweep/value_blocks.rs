//! Finds the keys that depend on some bytes of a value file.
//!
//! Each value is a block of its own, and a block of rows follows the values that it refers to. The
//! model's values name their keys, so this needs no more of the format.

use std::collections::BTreeSet;
use std::ops::Range;

use super::model;

/// The most bytes that frame a value. Any longer gap between two values is a block of rows.
const FRAME_BYTES_MAX: usize = 48;

/// Returns the keys and the places of the values in a file, in order.
fn values(content: &[u8]) -> Vec<(&str, Range<usize>)> {
    let (mut values, mut at) = (Vec::new(), 0);
    while at < content.len() {
        match model::value_at(&content[at..]) {
            Some((key, len)) => {
                values.push((key, at..at + len));
                at += len;
            }
            None => at += 1,
        }
    }
    values
}

/// Returns the keys whose values, or whose blocks of rows, overlap `bytes`.
pub fn keys_in(content: &[u8], bytes: &Range<usize>) -> BTreeSet<String> {
    let (values, mut keys, mut first_of_block) = (values(content), BTreeSet::new(), 0);
    assert!(!values.is_empty(), "the value file has none of the model's values");
    let overlaps = |start: usize, end: usize| start < bytes.end && bytes.start < end;
    for (at, (key, place)) in values.iter().enumerate() {
        if overlaps(place.start.saturating_sub(FRAME_BYTES_MAX), place.end) {
            keys.insert((*key).to_owned());
        }
        let next = values.get(at + 1).map_or(usize::MAX, |(_, next)| next.start);
        if next - place.end > FRAME_BYTES_MAX {
            if overlaps(place.end, next) {
                keys.extend(values[first_of_block..=at].iter().map(|(key, _)| (*key).to_owned()));
            }
            first_of_block = at + 1;
        }
    }
    keys
}
