//! The fuzz target for the resume tokens of watches.

use std::collections::BTreeSet;
use std::iter;

use quorate_proto::span::{KeyRange, is_before};
use quorate_proto::v1::Reason;
use quorate_raft::GroupId;

use super::watch::keys::Span;
use super::watch::merge::Merge;
use super::watch::page::Position;
use super::watch::token::{Bookmark, PARTS_MAX, TokenCodec};

/// The parts whose corners are compared. Comparing all would take quadratic time.
const PROBED_PARTS: usize = 16;

/// A byte for the watched keys, a version, and the rest of a token, which gets an origin and a
/// checksum that fit. If it is accepted, its size is bounded, encoding it again keeps the position
/// of every key, and resuming from it moves no watched key back.
pub fn resume_token(data: &[u8]) {
    let [keys, version, rest @ ..] = data else { return };
    let (start, end) = [("", ""), ("a", "z")][usize::from(keys % 2)];
    let keys = KeyRange { start: start.into(), end: end.into() };
    let mut codec = TokenCodec::new(b"cluster", b"history", 0, keys.clone());
    let mut token = [&[*version], &codec.encode(0, 0, iter::empty())[1..17], rest].concat();
    token.extend((xxhash_rust::xxh3::xxh3_64(&token) as u32).to_be_bytes());
    let bookmark = match codec.decode(&token) {
        Ok(bookmark) => bookmark,
        Err(failure) => return assert_eq!(failure.reason(), Reason::BadToken),
    };
    let Bookmark { after, progress, history_mark, ref parts } = bookmark;
    assert!(parts.len() <= PARTS_MAX.min(rest.len() / 3));

    codec.history_mark = history_mark;
    let again = codec.encode(after, progress, parts.iter().map(|(span, at)| (span, at)));
    let again = codec.decode(&again).expect("a token of the encoder");
    assert_eq!((again.after, again.progress, again.history_mark), (after, progress, history_mark));

    // Dividing a token between the shards may take it beyond the limit.
    if parts.len() > PARTS_MAX / 4 {
        return;
    }
    let half = |first, last| Span { keys: keys.clone(), first, last };
    let shards =
        vec![(GroupId(1), half(0, u64::MAX / 2)), (GroupId(2), half(u64::MAX / 2 + 1, u64::MAX))];
    let mut merge = Merge::new(bookmark.clone(), false, u64::MAX);
    merge.set_shards(shards).expect("the parts are within the limit");
    let resumed = codec.decode(&merge.token(&codec)).expect("a token of a watch");

    // Only a forger writes an inverted span, and what that covers is not defined.
    let is_ordered = |it: &Span| it.first <= it.last && is_before(&it.keys.start, &it.keys.end);
    if !parts.iter().all(|(span, _)| is_ordered(span)) {
        return;
    }
    for (span, _) in parts.iter().take(PROBED_PARTS).chain(again.parts.iter().take(PROBED_PARTS)) {
        for key in [&span.keys.start, &span.keys.end] {
            for hash in [span.first, span.last] {
                let before = positions(&bookmark, key, hash);
                assert_eq!(positions(&again, key, hash), before);
                if keys.contains(key) {
                    assert!(positions(&resumed, key, hash).last() >= before.last());
                }
            }
        }
    }
}

/// Returns the positions of the parts that cover a key with this hash.
fn positions<'a>(bookmark: &'a Bookmark, key: &[u8], hash: u64) -> BTreeSet<&'a Position> {
    let covers = |span: &Span| span.keys.contains(key) && (span.first..=span.last).contains(&hash);
    bookmark.parts.iter().filter(|(span, _)| covers(span)).map(|(_, at)| at).collect()
}
