//! A randomized watch of a fixed history, while shards split, merge and lag.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_proto::v1::WatchEvent;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

use super::{codec, event, range};
use crate::feed::{Feed, Subscription};
use crate::keys::{KeyRange, Span};
use crate::merge::{Merge, RESPONSE_BYTES_MAX};
use crate::page::{Event, PAGE_BYTES_MIN, Page, Position};
use crate::ring::RingBudget;
use crate::token::Bookmark;

const KEYS: [&str; 10] = ["a", "b", "b\0", "ba", "bb", "c", "d", "e", "f", "g"];
const AFTER: u64 = 3;
const UNTIL: u64 = 30;

struct Shard {
    id: u64,
    span: Span,
    feed: Arc<Feed>,
    head: Option<Position>,
    subscription: Subscription,
}

struct World {
    rng: StdRng,
    history: Vec<WatchEvent>,
    budget: Arc<RingBudget>,
    shards: Vec<Shard>,
    watched: Span,
    ordered: bool,
    merge: Merge,
    unsent: BTreeSet<Position>,
    progress: u64,
}

impl World {
    fn new(seed: u64) -> Self {
        let (mut rng, mut history) = (StdRng::seed_from_u64(seed), Vec::new());
        for (time, key) in (1..UNTIL + 5).flat_map(|time| KEYS.map(|key| (time, key))) {
            let bytes = *[0, 0, 0, 9_000, 600_000].choose(&mut rng).unwrap();
            history.extend(rng.random_bool(0.3).then(|| event(time, key, bytes)));
        }
        let ranges = [("", ""), ("", ""), ("b", "c"), ("b", "b\0"), ("ba", "f")];
        let (start, end) = ranges.choose(&mut rng).unwrap();
        let (watched, ordered) = (Span::watched(range(start, end)), rng.random());
        let is_wanted = |at: &Position| {
            (AFTER + 1..=UNTIL).contains(&at.time) && watched.keys.contains(&at.key)
        };
        let mut world = Self {
            unsent: history.iter().map(Position::of).filter(is_wanted).collect(),
            budget: RingBudget::new(1 << rng.random_range(10..28)),
            merge: Merge::new(Bookmark::after(AFTER), ordered, UNTIL),
            shards: Vec::new(),
            progress: 0,
            rng,
            history,
            watched,
            ordered,
        };
        world.replace(0..0, vec![Span::watched(KeyRange::default())]);
        world
    }

    fn replace(&mut self, parents: std::ops::Range<usize>, children: Vec<Span>) {
        let children = children.into_iter().map(|span| {
            let feed = Feed::new(self.budget.clone());
            let subscription = feed.subscribe(self.watched.keys.clone(), Arc::default());
            Shard { id: self.rng.random(), span, feed, head: None, subscription }
        });
        self.shards.splice(parents, children);
        let watched = |it: &Shard| Some((it.id, it.span.intersection(&self.watched)?));
        self.merge.set_shards(self.shards.iter().filter_map(watched).collect()).unwrap();
    }

    fn split(&mut self, i: usize) {
        let (mut left, mut right) = (self.shards[i].span.clone(), self.shards[i].span.clone());
        let key = KEYS.choose(&mut self.rng).unwrap().as_bytes();
        if self.rng.random() && left.keys.contains(key) && left.keys.start != key {
            (left.keys.end, right.keys.start) = (key.into(), key.into());
        } else if left.first < left.last {
            left.last = self.rng.random_range(left.first..left.last);
            right.first = left.last + 1;
        } else {
            return;
        }
        self.replace(i..i + 1, vec![left, right]);
    }

    fn join(&mut self, i: usize) {
        let [Shard { span: a, .. }, Shard { span: b, .. }, ..] = &self.shards[i..] else { return };
        let by_hash = a.keys == b.keys && a.last.checked_add(1) == Some(b.first);
        if by_hash || ((a.first, a.last) == (b.first, b.last) && a.keys.end == b.keys.start) {
            let keys = KeyRange { start: a.keys.start.clone(), end: b.keys.end.clone() };
            let child = Span { keys, first: a.first, last: b.last };
            self.replace(i..i + 2, vec![child]);
        }
    }

    /// A short page from a replica of shard `i`, which may have nothing new.
    fn rows(&mut self, i: usize, from: &Position) -> Page {
        let mut next = Position::at(from.time + self.rng.random_range(0..4)).max(from.clone());
        let rest = &self.history[self.history.partition_point(|it| it.order() < from.order())..];
        let rows = rest.iter().take_while(|it| it.order() < next.order());
        let mut rows = rows.filter(|it| self.shards[i].span.contains(it.key()));
        let events = rows.by_ref().take(self.rng.random_range(1..5)).cloned().collect();
        if let Some(unread) = rows.next() {
            next = Position::of(unread);
        }
        Page { events, next }
    }

    fn pump(&mut self, i: usize) {
        let feed = self.shards[i].feed.clone();
        if let Some(head) = self.shards[i].head.clone().filter(|_| self.rng.random_bool(0.95)) {
            let page = self.rows(i, &head);
            self.shards[i].head = Some(page.next.clone());
            feed.publish(page);
        } else {
            let head =
                Position::at((self.progress + self.rng.random_range(0..8)).saturating_sub(2));
            feed.restart(self.shards[i].head.insert(head).clone());
        }
    }

    /// Reads only when the feed says so, as a watch does.
    fn read(&mut self, i: usize) {
        let (Shard { id, subscription, .. }, cursors) = (&self.shards[i], self.merge.cursors());
        let Some(at) = cursors.iter().position(|it| it.shard == *id) else { return };
        let is_due = subscription.is_ready() || cursors[at].is_deferred;
        if is_due && self.merge.wants_page(at, PAGE_BYTES_MIN) {
            let from = cursors[at].read.clone();
            let awaited = if self.rng.random_bool(0.7) { UNTIL } else { 0 };
            let page = subscription.read(&from, PAGE_BYTES_MIN, awaited).unwrap_or_else(|| {
                let mut page = self.rows(i, &from);
                page.events.retain(|event| self.watched.keys.contains(event.key()));
                page
            });
            self.merge.push(at, page);
        }
    }

    fn respond(&mut self) -> bool {
        let events = self.merge.take_events();
        assert!(events.iter().map(Event::size).sum::<usize>() <= RESPONSE_BYTES_MAX);
        for at in events.iter().map(Position::of) {
            let due = self.unsent.iter().find(|it| self.ordered || it.key == at.key);
            assert_eq!(due, Some(&at), "a gap, a duplicate or a wrong order");
            self.unsent.remove(&at);
        }
        let before = std::mem::replace(&mut self.progress, self.merge.progress());
        assert!(self.progress >= before, "progress went back");
        assert!(self.unsent.first().is_none_or(|it| it.time > self.progress), "progress is early");
        !events.is_empty()
    }

    fn resume(&mut self) {
        let codec = codec(&self.watched.keys);
        let bookmark = codec.decode(&self.merge.token(&codec)).unwrap();
        for (_, Position { key, .. }) in &bookmark.parts {
            assert!(key.is_empty() || self.watched.keys.contains(key), "the token reveals a key");
        }
        self.merge = Merge::new(bookmark, self.ordered, UNTIL);
        for shard in &mut self.shards {
            shard.subscription = shard.feed.subscribe(self.watched.keys.clone(), Arc::default());
        }
        self.replace(0..0, Vec::new());
    }

    fn step(&mut self, resume_chance: f64, read_chance: f64) {
        let i = self.rng.random_range(0..self.shards.len());
        match self.rng.random_range(0..60) {
            0 | 1 if self.shards.len() < 5 => self.split(i),
            2 | 3 => self.join(i),
            4 => _ = self.shards[i].feed.sweep(),
            5..25 => self.pump(i),
            _ if !self.rng.random_bool(read_chance) => {}
            25..50 => self.read(i),
            _ => {
                if self.respond() && self.rng.random_bool(resume_chance) {
                    self.resume();
                }
            }
        }
    }
}

/// `QUORATE_SEED` selects other seeds.
fn run(resume_chance: f64, read_chance: f64) {
    let base: u64 = std::env::var("QUORATE_SEED").ok().and_then(|it| it.parse().ok()).unwrap_or(0);
    for seed in (0..60).map(|i| base.wrapping_add(i)) {
        println!("QUORATE_SEED={seed}");
        let mut world = World::new(seed);
        let has_finished = (0..500_000).any(|_| {
            world.step(resume_chance, read_chance);
            world.merge.is_finished()
        });
        assert!(has_finished, "the watch stalls at {}", world.progress);
        assert_eq!((world.unsent.len(), world.progress), (0, UNTIL));
        world.shards.clear();
        assert_eq!(world.budget.used(), 0);
    }
}

#[test]
fn resume_at_every_event_through_split_and_merge() {
    run(1.0, 1.0);
}

#[test]
fn progress_never_overtakes_an_event() {
    run(0.05, 1.0);
}

#[test]
fn a_starved_stream_loses_nothing() {
    run(0.0, 0.25);
}
