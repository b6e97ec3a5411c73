//! Tests of the modules that do no I/O.

mod cohorts;
mod corpus;
mod feeds;
mod merges;
mod model;
mod requests;

use bytes::Bytes;
use quorate_proto::hash::even_range;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::{ScanRow, WatchEvent};
use quorate_raft::GroupId;

use crate::cohort::CohortKey;
use crate::keys::Span;
use crate::merge::Merge;
use crate::page::{Event, Page, Position};
use crate::token::{Bookmark, TokenCodec};

static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

fn event(log_time: u64, key: &str, value_bytes: usize) -> WatchEvent {
    let (key, value) = (key.to_owned().into(), Bytes::from_static(&ZEROS[..value_bytes]));
    let row = Some(ScanRow { key, value, log_time, ..ScanRow::default() });
    WatchEvent { row, ..WatchEvent::default() }
}

fn page(events: &[(u64, &str)], resolved: u64) -> Page {
    let events = events.iter().map(|(time, key)| event(*time, key, 0)).collect();
    Page { events, next: Position::after(resolved) }
}

fn times(events: &[WatchEvent]) -> Vec<u64> {
    events.iter().map(Event::time).collect()
}

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange { start: start.to_owned().into(), end: end.to_owned().into() }
}

fn codec(keys: &KeyRange) -> TokenCodec {
    TokenCodec::new(b"cluster", b"history", 0, keys.clone())
}

fn cohort_key(shards: Vec<u64>, ordered: bool) -> CohortKey {
    let shards = shards.into_iter().map(GroupId).collect();
    CohortKey { shards, keys: KeyRange::default(), previous: false, ordered, until: u64::MAX }
}

/// A watch of all keys in equal hash ranges.
fn merge_of(shards: u64, after: u64, ordered: bool) -> Merge {
    let span = |(first, last)| Span { keys: KeyRange::default(), first, last };
    let mut merge = Merge::new(Bookmark::after(after), ordered, u64::MAX);
    let spans = (0..shards).map(|i| (GroupId(i), span(even_range(i, shards))));
    merge.set_shards(spans.collect()).unwrap();
    merge
}
