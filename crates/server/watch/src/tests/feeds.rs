//! Wake-ups and memory of feeds.

use std::sync::Arc;

use futures::FutureExt;
use tokio::sync::Notify;

use super::{page, range, times};
use crate::feed::{Feed, Subscription};
use crate::page::{PAGE_BYTES_MAX, Position};
use crate::ring::RingBudget;

const BUDGET: usize = 8 << 10;

fn feed() -> (Arc<Feed>, Arc<RingBudget>) {
    let budget = RingBudget::new(BUDGET);
    let feed = Feed::new(budget.clone());
    feed.restart(Position::at(1));
    (feed, budget)
}

fn read(subscription: &Subscription, time: u64) -> Option<Vec<u64>> {
    subscription.read(&Position::at(time), PAGE_BYTES_MAX, 0).map(|page| times(&page.events))
}

fn waiting(feed: &Arc<Feed>, start: &str, end: &str) -> (Subscription, Arc<Notify>) {
    let wake = Arc::<Notify>::default();
    let subscription = feed.subscribe(range(start, end), wake.clone());
    assert_eq!(read(&subscription, 1), Some(vec![]));
    (subscription, wake)
}

#[test]
fn a_change_wakes_exactly_the_watches_of_its_key() {
    let bounds = ["", "a", "a\0", "a/", "a/b", "a0", "ab", "b", "c"];
    let ranges: Vec<_> = bounds.iter().flat_map(|start| bounds.map(|end| (*start, end))).collect();
    for key in &bounds[1..] {
        let (feed, _) = feed();
        let watches: Vec<_> =
            ranges.iter().map(|(start, end)| waiting(&feed, start, end)).collect();
        ranges.iter().for_each(|(start, end)| drop(waiting(&feed, start, end)));
        feed.publish(page(&[(1, key)], 1));
        for ((start, end), (_, wake)) in ranges.iter().zip(watches) {
            let is_woken = wake.notified().now_or_never().is_some();
            assert_eq!(
                is_woken,
                range(start, end).contains(key.as_bytes()),
                "{key} {start}..{end}"
            );
        }
    }
}

#[test]
fn a_stalled_watch_holds_no_memory_and_a_quiet_one_never_falls_behind() {
    let (feed, budget) = feed();
    let [stalled, live, quiet] = ["a", "a", "q"].map(|start| waiting(&feed, start, "").0);
    for time in 1..500 {
        feed.publish(page(&[(time, "b")], time));
        assert_eq!(read(&live, time), Some(vec![time]));
        assert!(budget.used() <= BUDGET);
    }
    feed.publish(page(&[(500, "q")], 500));
    assert_eq!((read(&stalled, 1), read(&quiet, 1)), (None, Some(vec![500])));
    assert!(feed.wait_for_demand().now_or_never().is_some());
    drop((live, quiet));
    assert!(feed.wait_for_demand().now_or_never().is_none(), "it would read for nobody");
    feed.sweep();
    feed.sweep();
    assert_eq!(budget.used(), 0);
}

#[test]
fn watches_share_a_request_to_close_a_time() {
    let (feed, _) = feed();
    let [first, second, idle] = [(); 3].map(|()| waiting(&feed, "", "").0);
    assert_eq!(feed.take_close_request().now_or_never(), None);
    first.read(&Position::at(1), PAGE_BYTES_MAX, 9);
    second.read(&Position::at(1), PAGE_BYTES_MAX, 7);
    assert_eq!([(); 2].map(|()| feed.take_close_request().now_or_never()), [Some(9), None]);
    feed.publish(page(&[], 10));
    assert_eq!([first, second, idle].map(|it| it.is_ready()), [true, true, false]);
}

#[test]
fn a_lagging_node_sends_nothing_old() {
    let (feed, _) = feed();
    let resumed = feed.subscribe(range("", ""), Arc::default());
    let from = Position { time: 5, key: "b".into() };
    feed.publish(page(&[(2, "a")], 3));
    let early = resumed.read(&from, PAGE_BYTES_MAX, 0).unwrap();
    assert_eq!((early.events.len(), &early.next), (0, &from));
    feed.publish(page(&[(4, "c"), (5, "a"), (5, "b"), (6, "a")], 6));
    assert_eq!(times(&resumed.read(&from, PAGE_BYTES_MAX, 0).unwrap().events), [5, 6]);
}
