//! Validation of requests and tokens.

use std::time::Duration;

use quorate_proto::v1::{Reason, WatchRequest};
use quorate_raft::GroupId;
use xxhash_rust::xxh3::xxh3_64;

use super::{codec, merge_of, page, range};
use crate::keys::Span;
use crate::merge::Merge;
use crate::page::Position;
use crate::plan::Plan;
use crate::token::{Bookmark, PARTS_MAX, TokenCodec};

#[test]
fn an_invalid_request_names_its_field() {
    let all = WatchRequest::default;
    let progress_interval = Duration::from_millis(999).try_into().ok();
    for (field, request) in [
        ("key", WatchRequest { key: "a".into(), end: "b".into(), ..all() }),
        ("key", WatchRequest { key: vec![1; 4_097].into(), ..all() }),
        ("prefix", WatchRequest { prefix: "a".into(), start: "a".into(), ..all() }),
        ("end", WatchRequest { start: "a".into(), end: "a".into(), ..all() }),
        ("until", WatchRequest { after: 2, until: 1, ..all() }),
        ("progress_interval", WatchRequest { progress_interval, ..all() }),
    ] {
        assert_eq!(Plan::new(0, &request).err().expect(field).field, field);
    }
    let span = Plan::new(0, &WatchRequest { key: "a".into(), ..all() }).unwrap().span;
    assert_eq!((span.keys, span.first), (range("a", "a\0"), span.last), "one key has one shard");
}

#[test]
fn a_token_takes_a_few_bytes_for_each_shard_with_its_own_position() {
    let (now, codec) = (1_800_000_000_000 << 16, codec(&range("", "")));
    let mut merge = merge_of(64, now, false);
    assert_eq!(merge.token(&codec).len(), 40);
    (0..64).for_each(|i| merge.push(i, page(&[], now + ((i as u64 * 1_000) << 16))));
    assert!(merge.token(&codec).len() <= 40 + 64 * 7);
}

#[test]
fn a_token_fits_only_its_own_watch() {
    let all = || range("", "");
    let token = merge_of(2, 1, false).token(&codec(&all()));
    for (other, reason) in [
        (TokenCodec::new(b"other", b"history", 0, all()), Reason::TokenForeign),
        (TokenCodec::new(b"cluster", b"other", 0, all()), Reason::TokenForeign),
        (TokenCodec::new(b"cluster", b"history", 1, all()), Reason::BadToken),
        (codec(&range("a", "")), Reason::BadToken),
    ] {
        assert_eq!(other.decode(&token).unwrap_err().reason(), reason);
    }
}

#[test]
fn a_damaged_token_is_rejected_and_an_edited_one_widens_nothing() {
    let (watched, codec) = (Span::watched(range("a", "z")), codec(&range("a", "z")));
    let span = Span { keys: range("b", "d"), first: 5, last: 9 };
    let position = Position { time: 7, key: "c".into() };
    let token = codec.encode(1, 2, [(&span, &position)].into_iter());
    assert_eq!(codec.decode(&token).unwrap().parts, [(span, position)]);
    for bit in 0..token.len() * 8 {
        let mut edited = token.to_vec();
        edited[bit / 8] ^= 1 << (bit % 8);
        assert!(codec.decode(&edited).is_err() && codec.decode(&token[..bit / 8]).is_err());
        edited.truncate(token.len() - 4);
        edited.extend((xxh3_64(&edited) as u32).to_be_bytes());
        if let Ok(bookmark) = codec.decode(&edited) {
            let mut merge = Merge::new(bookmark, false, u64::MAX);
            merge.set_shards(vec![(GroupId(1), watched.clone())]).unwrap();
            let (span, _) = codec.decode(&merge.token(&codec)).unwrap().parts.remove(0);
            assert_eq!(span.intersection(&watched), Some(span));
        }
    }
}

#[test]
fn overlapping_spans_cannot_multiply_the_size_of_a_watch() {
    let all = Span::watched(range("", ""));
    let parts = (0..PARTS_MAX as u64).map(|time| (all.clone(), Position::at(time))).collect();
    let mut merge = Merge::new(Bookmark { parts, ..Bookmark::after(0) }, false, u64::MAX);
    let shards = vec![
        (GroupId(1), Span::watched(range("", "m"))),
        (GroupId(2), Span::watched(range("m", ""))),
    ];
    assert_eq!(merge.set_shards(shards).unwrap_err().reason(), Reason::BadToken);
}
