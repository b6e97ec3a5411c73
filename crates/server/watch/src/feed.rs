//! Shares the recent changes of one shard among a node's watches.
//!
//! A subscriber that has read everything *waits*, and is woken only by a change of its own keys.
//! It then skips what was published in between, even if the ring no longer has it. Nothing is
//! queued for a subscriber, so one that stops reading costs the others nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use quorate_proto::span::KeyRange;
use tokio::sync::Notify;

use crate::index::RangeIndex;
use crate::page::{Event, PAGE_BYTES_MAX, Page, Position};
use crate::ring::{Ring, RingBudget};

pub(crate) struct Feed {
    state: Mutex<State>,
    budget: Arc<RingBudget>,
    is_unavailable: AtomicBool,
    /// Notified when the first subscriber starts to wait.
    demand: Notify,
    /// The greatest time that subscribers want closed, or 0.
    close_time: AtomicU64,
    close_requested: Notify,
}

#[derive(Default)]
struct State {
    /// `None` until a replica has answered.
    ring: Option<Ring>,
    subscribers: BTreeMap<u64, Subscriber>,
    index: RangeIndex,
    /// The subscribers that any advance of the head wakes.
    eager: BTreeSet<u64>,
    waiting: usize,
    next_id: u64,
    /// The head at the previous sweep.
    swept: Position,
}

struct Subscriber {
    signal: Arc<Signal>,
    /// Its keys have no change in `quiet_from..quiet_to` or, while it waits, up to the head.
    quiet_from: Position,
    quiet_to: Position,
    /// `None` while it waits.
    behind_since: Option<Instant>,
}

struct Signal {
    is_ready: AtomicBool,
    wake: Arc<Notify>,
}

impl State {
    /// Ends the wait of these subscribers. Must be called before the head moves.
    fn mark_ready(&mut self, ids: impl IntoIterator<Item = u64>) -> Vec<Arc<Notify>> {
        let (now, mut woken) = (Instant::now(), Vec::new());
        let head = self.ring.as_ref().map(|ring| ring.head.clone()).unwrap_or_default();
        for id in ids {
            let waiting = self.subscribers.get_mut(&id).filter(|it| it.behind_since.is_none());
            let Some(subscriber) = waiting else { continue };
            (subscriber.quiet_to, subscriber.behind_since) = (head.clone(), Some(now));
            subscriber.signal.is_ready.store(true, SeqCst);
            woken.push(subscriber.signal.wake.clone());
        }
        self.waiting -= woken.len();
        woken
    }
}

fn unlock_and_wake(state: MutexGuard<'_, State>, watches: &[Arc<Notify>]) {
    drop(state);
    watches.iter().for_each(|watch| watch.notify_one());
}

impl Feed {
    pub fn new(budget: Arc<RingBudget>) -> Arc<Self> {
        let (state, is_unavailable, demand, close_time, close_requested) = Default::default();
        Arc::new(Self { state, budget, is_unavailable, demand, close_time, close_requested })
    }

    pub fn subscribe(self: &Arc<Self>, keys: KeyRange, wake: Arc<Notify>) -> Subscription {
        let signal = Arc::new(Signal { is_ready: true.into(), wake });
        let subscriber = Subscriber {
            signal: signal.clone(),
            quiet_from: Position::default(),
            quiet_to: Position::default(),
            behind_since: Some(Instant::now()),
        };
        let mut state = self.state.lock();
        state.next_id += 1;
        let id = state.next_id;
        state.subscribers.insert(id, subscriber);
        state.index.insert(&keys, id);
        Subscription { feed: self.clone(), id, keys, signal }
    }

    /// Continues at `head` with an empty ring.
    pub fn restart(&self, head: Position) {
        let mut state = self.state.lock();
        let ids: Vec<_> = state.subscribers.keys().copied().collect();
        let woken = state.mark_ready(ids);
        state.ring = Some(Ring::new(head, self.budget.clone()));
        unlock_and_wake(state, &woken);
    }

    /// Appends the page that starts at the head.
    pub fn publish(&self, page: Page) {
        let mut state = self.state.lock();
        let mut ids = state.index.find(page.events.iter().map(Event::key));
        ids.extend(take(&mut state.eager));
        let woken = state.mark_ready(ids);
        if let Some(ring) = &mut state.ring {
            ring.push(page);
        }
        unlock_and_wake(state, &woken);
    }

    /// Records whether the shard is out of reach, and wakes all watches if that has changed.
    pub fn set_unavailable(&self, is_unavailable: bool) {
        if self.is_unavailable.swap(is_unavailable, SeqCst) != is_unavailable {
            let state = self.state.lock();
            let all: Vec<_> = state.subscribers.values().map(|it| it.signal.wake.clone()).collect();
            unlock_and_wake(state, &all);
        }
    }

    /// Returns once a subscriber has read everything.
    pub async fn wait_for_demand(&self) {
        while self.state.lock().waiting == 0 {
            self.demand.notified().await;
        }
    }

    pub fn request_close(&self, time: u64) {
        if self.close_time.fetch_max(time, SeqCst) < time {
            self.close_requested.notify_one();
        }
    }

    /// Waits for requests to close a time, and takes the greatest.
    pub async fn take_close_request(&self) -> u64 {
        self.close_requested.notified().await;
        self.close_time.swap(0, SeqCst)
    }

    /// Frees the pages from before the previous sweep. Returns the longest time for which a
    /// subscriber has been behind.
    pub fn sweep(&self) -> Duration {
        let State { ring, swept, subscribers, .. } = &mut *self.state.lock();
        if let Some(ring) = ring {
            ring.trim(swept);
            *swept = ring.head.clone();
        }
        let oldest = subscribers.values().filter_map(|it| it.behind_since).min();
        oldest.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// One watch's use of a feed.
pub(crate) struct Subscription {
    feed: Arc<Feed>,
    id: u64,
    keys: KeyRange,
    signal: Arc<Signal>,
}

impl Subscription {
    /// Whether the feed may have changes beyond the last page.
    pub fn is_ready(&self) -> bool {
        self.signal.is_ready.load(SeqCst)
    }

    pub fn is_unavailable(&self) -> bool {
        self.feed.is_unavailable.load(SeqCst)
    }

    /// Reads the subscribed changes at `start`, or returns `None` if only the rows have them. If
    /// the feed has not passed `awaited`, it closes that time and wakes the watch at any advance.
    pub fn read(&self, start: &Position, bytes_max: usize, awaited: u64) -> Option<Page> {
        let mut from = start.clone();
        let Some((pages, next)) = self.locate(&mut from, awaited) else {
            return (from > *start).then(|| Page::empty(from));
        };
        let (mut page, mut bytes) = (Page::empty(next), 0);
        let events = pages.iter().flat_map(|page| {
            &page.events[page.events.partition_point(|event| event.order() < from.order())..]
        });
        for event in events.filter(|event| self.keys.contains(event.key())) {
            if bytes >= bytes_max {
                page.next = Position::of(event);
                page.end_at_whole_time(&from);
                self.signal.is_ready.store(true, SeqCst);
                break;
            }
            bytes += event.size();
            page.events.push(event.clone());
        }
        Some(page)
    }

    /// The part of a read that needs the lock. Skips `from` over what is known to be quiet, and
    /// returns the pages that follow unless the ring lacks them.
    fn locate(&self, from: &mut Position, awaited: u64) -> Option<(Vec<Arc<Page>>, Position)> {
        let State { ring, subscribers, eager, waiting, .. } = &mut *self.feed.state.lock();
        let (subscriber, ring) = (subscribers.get_mut(&self.id)?, ring.as_ref());
        let was_waiting = subscriber.behind_since.is_none();
        if let Some(ring) = ring.filter(|_| was_waiting) {
            subscriber.quiet_to = ring.head.clone();
        }
        if subscriber.quiet_from <= *from && *from < subscriber.quiet_to {
            *from = subscriber.quiet_to.clone();
        }
        let found = match ring {
            Some(ring) => (ring.tail <= *from).then(|| ring.pages(from, PAGE_BYTES_MAX)),
            None => Some((Vec::new(), from.clone())),
        };
        let next = found.as_ref().map(|(_, next)| next);
        let waits_at = next.filter(|next| ring.is_none_or(|ring| ring.head <= **next));
        self.signal.is_ready.store(waits_at.is_none(), SeqCst);
        if let Some(next) = waits_at {
            (subscriber.quiet_from, subscriber.behind_since) = (next.clone(), None);
            if ring.is_some() && next.time <= awaited {
                eager.insert(self.id);
                self.feed.request_close(awaited);
            }
            if *waiting == 0 {
                self.feed.demand.notify_one();
            }
        } else {
            subscriber.behind_since.get_or_insert_with(Instant::now);
        }
        *waiting = *waiting + usize::from(waits_at.is_some()) - usize::from(was_waiting);
        found
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.feed.state.lock();
        if state.subscribers.remove(&self.id).is_some_and(|it| it.behind_since.is_none()) {
            state.waiting -= 1;
        }
        state.eager.remove(&self.id);
        state.index.remove(&self.keys, self.id);
    }
}
