//! Order, memory and new shards.

use super::{codec, event, merge_of, page, range, times};
use crate::keys::Span;
use crate::merge::Merge;
use crate::page::{PAGE_BYTES_MIN, Page, Position};
use crate::token::Bookmark;
use quorate_raft::GroupId;

#[test]
fn only_an_ordered_watch_waits_for_other_shards() {
    let [mut plain, mut ordered] = [false, true].map(|ordered| merge_of(2, 1, ordered));
    plain.push(0, page(&[(5, "b")], 5));
    assert_eq!(
        (plain.take_events(0, None).len(), plain.awaited_time(), plain.progress()),
        (1, 0, 1)
    );
    ordered.push(0, page(&[(5, "b")], 5));
    assert_eq!((ordered.take_events(0, None).len(), ordered.awaited_time()), (0, 5));
    ordered.push(1, page(&[(3, "a"), (5, "a"), (6, "a")], 6));
    assert_eq!((times(&ordered.take_events(0, None)), ordered.progress()), (vec![3, 5, 5], 5));
}

#[test]
fn an_ordered_watch_does_not_hold_a_large_event_of_every_shard() {
    let (mut merge, mut sent) = (merge_of(64, 1, true), Vec::new());
    for _ in 0..200 {
        for i in 0..64 {
            if merge.cursors()[i].read.time <= 100 && merge.wants_page(i, PAGE_BYTES_MIN) {
                let events = vec![event(100 - i as u64, "key", 1 << 20)];
                merge.push(i, Page { events, next: Position::after(100) });
                assert!(merge.queued_bytes() < 3 << 20);
            }
        }
        sent.extend(times(&merge.take_events(0, None)));
    }
    assert_eq!(sent, Vec::from_iter(37..=100));
}

#[test]
fn a_page_does_not_divide_a_small_transaction() {
    let next = Position { time: 3, key: "b".into() };
    let mut page = Page { next, ..page(&[(2, "a"), (3, "a")], 0) };
    page.end_at_whole_time(&Position::at(1));
    assert_eq!((times(&page.events), page.next), (vec![2], Position::at(3)));
}

#[test]
fn a_new_list_value_is_read_from_the_start_and_survives_an_old_map() {
    let [de, fr] = [(1, range("de/", "de0")), (2, range("fr/", "fr0"))]
        .map(|(id, keys)| (GroupId(id), Span::watched(keys)));
    let mut merge = Merge::new(Bookmark::after(1), false, u64::MAX);
    merge.horizon = 4;
    merge.set_shards(vec![de.clone()]).unwrap();
    merge.push(0, page(&[], 9));
    assert_eq!(merge.progress(), 4);
    merge.set_shards(vec![de.clone(), fr.clone()]).unwrap();
    assert_eq!(merge.cursors()[1].read, Position::after(1));
    merge.push(1, page(&[], 7));
    let codec = codec(&range("", ""));
    for shards in [vec![de.clone()], vec![de, fr]] {
        merge = Merge::new(codec.decode(&merge.token(&codec)).unwrap(), false, u64::MAX);
        merge.set_shards(shards).unwrap();
    }
    assert_eq!(merge.cursors()[1].read, Position::after(7));
}

#[test]
fn a_page_that_arrives_after_a_skip_repeats_nothing() {
    let mut merge = merge_of(1, 1, false);
    merge.skip_to(0, &Position::after(3));
    merge.push(0, page(&[(2, "a"), (3, "a"), (4, "a")], 4));
    assert_eq!(times(&merge.take_events(0, None)), [4]);
}

#[test]
fn a_cursor_that_skips_its_deferred_event_reads_on() {
    let mut merge = merge_of(2, 1, true);
    merge.push(0, Page { events: vec![event(5, "key", 1 << 20)], next: Position::after(9) });
    assert!(!merge.wants_page(0, PAGE_BYTES_MIN));
    merge.skip_to(0, &Position::after(5));
    assert!(merge.cursors()[0].must_read && merge.wants_page(0, PAGE_BYTES_MIN));
}

#[test]
fn an_ordered_watch_at_the_positions_of_an_unordered_one_offers_no_boundary() {
    let (mut plain, codec) = (merge_of(2, 1, false), codec(&range("", "")));
    plain.push(0, page(&[(9, "a")], 9));
    plain.take_events(0, None);
    let bookmark = codec.decode(&plain.token(&codec)).unwrap();
    let shards: Vec<_> =
        (0..).map(GroupId).zip(bookmark.parts.iter().map(|it| it.0.clone())).collect();
    for ordered in [false, true] {
        let mut resumed = Merge::new(bookmark.clone(), ordered, u64::MAX);
        resumed.set_shards(shards.clone()).unwrap();
        assert_eq!(resumed.boundary().is_some(), !ordered);
    }
}
