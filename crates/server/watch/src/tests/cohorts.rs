//! What watches of the same events share.

use bytes::Bytes;
use prost::Message;
use quorate_proto::v1::{StoredValue, WatchResponse};
use quorate_state_machine::LogTime;

use super::{cohort_key, event, merge_of, page, times};
use crate::batch::Batch;
use crate::cohort::{CohortKey, Cohorts, Member};
use crate::merge::{Merge, RESPONSE_BYTES_MAX};
use crate::page::{PAGE_BYTES_MAX, Page, Position};
use crate::ring::RingBudget;

const BUDGET: usize = 16 << 20;

struct Watcher {
    merge: Merge,
    member: Member,
}

impl Watcher {
    /// A watch of two shards that starts after time 1.
    fn new(cohorts: &Cohorts) -> Self {
        Self { merge: merge_of(2, 1, false), member: cohorts.join(cohort_key(vec![0, 1], false)) }
    }

    /// Reads a page of each shard, with events at the given times, and takes a batch.
    fn read(&mut self, shards: [&[u64]; 2], resolved: u64) -> Batch {
        for (i, times) in shards.into_iter().enumerate() {
            let events: Vec<_> = times.iter().map(|time| (*time, "key")).collect();
            self.merge.push(i, page(&events, resolved));
        }
        self.take()
    }

    fn take(&mut self) -> Batch {
        let mut batch = Batch::default();
        self.member.take(&mut self.merge, &mut batch, PAGE_BYTES_MAX);
        batch
    }
}

/// Two watchers that follow the log.
fn pair(budget: usize) -> (Cohorts, Watcher, Watcher) {
    let cohorts = Cohorts::new(RingBudget::new(budget));
    let [mut first, mut second] = [(); 2].map(|()| Watcher::new(&cohorts));
    first.take();
    second.take();
    (cohorts, first, second)
}

fn buffers(batch: &Batch) -> Vec<*const u8> {
    batch.shared.iter().map(|it| it.as_ptr()).collect()
}

fn sent(batch: Batch) -> Vec<u64> {
    let response = batch.into_response(7, "token".into());
    let encoded = Bytes::from(response.encode_to_vec());
    let response = WatchResponse::from(response);
    assert_eq!(response, WatchResponse::decode(encoded).unwrap());
    assert_eq!((response.progress, response.resume_token), (7, Bytes::from("token")));
    times(&response.events)
}

#[test]
fn a_change_is_merged_and_encoded_once() {
    let (_cohorts, mut first, mut second) = pair(BUDGET);
    let batches = [first.read([&[2, 4], &[3]], 4), first.read([&[], &[5]], 5)];
    let copied = second.take();
    assert_eq!(buffers(&copied), batches.each_ref().map(buffers).concat());
    assert_eq!((sent(copied), second.merge.progress()), (vec![2, 3, 4, 5], 5));
    // Either may be ahead.
    let ahead = second.read([&[6], &[]], 6);
    let behind = first.read([&[6, 7], &[]], 7);
    assert_eq!(buffers(&behind)[..1], buffers(&ahead));
    assert_eq!(sent(behind), [6, 7]);
}

#[test]
fn a_newcomer_stops_at_the_end_of_the_log_and_then_follows_it() {
    let (cohorts, mut first, _stalled) = pair(BUDGET);
    first.read([&[2], &[3]], 3);
    let mut newcomer = Watcher::new(&cohorts);
    assert_eq!(sent(newcomer.read([&[2, 4], &[3, 5]], 5)), [2, 3]);
    let merged = first.read([&[4], &[5]], 5);
    let copied = newcomer.take();
    assert_eq!(buffers(&copied), buffers(&merged));
    assert_eq!((sent(copied), newcomer.merge.queued_bytes()), (vec![4, 5], 0));
}

#[test]
fn a_watch_that_is_past_the_log_neither_waits_nor_repeats() {
    let (cohorts, mut first, _stalled) = pair(BUDGET);
    let mut late = Watcher { merge: merge_of(2, 2, false), ..Watcher::new(&cohorts) };
    assert_eq!(sent(late.read([&[3], &[]], 3)), [3]);
    assert_eq!(sent(first.read([&[2, 3], &[]], 3)), [2, 3]);
    assert!(sent(late.read([&[], &[]], 9)).is_empty());
    first.read([&[10], &[]], 10);
    assert_eq!(sent(late.take()), [10], "it follows although it had read further");
}

#[test]
fn stalled_followers_do_not_keep_others_from_sharing() {
    let (cohorts, _first, mut stalled) = pair(BUDGET);
    let time = LogTime::from_millis(2_000).0;
    let [mut one, mut other] =
        [(); 2].map(|()| Watcher { merge: merge_of(2, 5, false), ..Watcher::new(&cohorts) });
    one.read([&[time], &[]], time);
    other.read([&[time], &[]], time);
    let merged = one.read([&[time + 1], &[]], time + 1);
    assert_eq!((merged.shared.len(), buffers(&other.take())), (1, buffers(&merged)));
    assert_eq!(sent(stalled.read([&[2], &[]], 2)), [2]);
}

#[test]
fn a_stalled_follower_holds_no_memory_and_loses_nothing() {
    let (cohorts, mut live, mut stalled) = pair(4 << 10);
    let all = Vec::from_iter(2..500);
    for &time in &all {
        assert_eq!(sent(live.read([&[time], &[]], time)), [time]);
        assert!((1..=4 << 10).contains(&cohorts.budget.used()));
    }
    cohorts.sweep();
    cohorts.sweep();
    assert_eq!(cohorts.budget.used(), 0);
    assert_eq!(sent(stalled.read([&all, &[]], 499)), all);
}

#[test]
fn a_follower_keeps_the_size_limit_of_responses() {
    let (_cohorts, mut first, mut second) = pair(BUDGET);
    let large = |time| Page { events: vec![event(time, "key", 600_000)], ..page(&[], time) };
    for time in [2, 3] {
        first.merge.push(0, large(time));
        first.take();
    }
    second.merge.push(1, large(4));
    for time in [2, 3, 4] {
        let batch = second.take();
        assert!(batch.summary.size <= RESPONSE_BYTES_MAX);
        assert_eq!(sent(batch), [time]);
    }
}

#[test]
fn only_watches_that_ask_for_previous_values_get_them() {
    let cohorts = Cohorts::new(RingBudget::new(BUDGET));
    let mut watchers = [true, true, false, false].map(|previous| {
        let member = cohorts.join(CohortKey { previous, ..cohort_key(vec![0, 1], false) });
        (previous, Watcher { merge: merge_of(2, 1, false), member })
    });
    watchers.iter_mut().for_each(|(_, watcher)| _ = watcher.take());
    for (previous, watcher) in &mut watchers {
        let mut change = event(2, "key", 0);
        change.previous = Some(StoredValue::default());
        watcher.merge.push(0, Page { events: vec![change], next: Position::after(2) });
        let response = WatchResponse::from(watcher.take().into_response(0, Bytes::new()));
        assert_eq!(response.events[0].previous.is_some(), *previous);
    }
}
