//! Merges the pages of a watch's shards into one stream, and tracks what has been sent.
//!
//! Positions belong to spans of keys, so they survive any change of the shards. A new shard is read
//! from the least position within it, and each event is filtered by the position of its own span.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::mem::take;

use bytes::Bytes;
use quorate_proto::v1::{Failure, WatchEvent};
use quorate_raft::GroupId;

use crate::keys::Span;
use crate::page::{Event, PAGE_BYTES_MAX, PAGE_BYTES_MIN, Page, Position};
use crate::token::{Bookmark, PARTS_MAX, TokenCodec, malformed};

/// The size that a response exceeds only with a single event.
pub(crate) const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A watch's place in one shard.
pub(crate) struct Cursor {
    pub shard: GroupId,
    /// Where the next page starts.
    pub read: Position,
    /// Everything before this has been sent.
    pub sent: Position,
    /// No event from here on has been sent. It trails `sent` while there are no events.
    unsent: Position,
    /// The events in `sent..read`.
    queue: VecDeque<WatchEvent>,
    /// The watched keys of the shard.
    span: Span,
    /// The inherited parts of `span`, while any of them is ahead of `sent`.
    parts: Vec<(Span, Position)>,
    /// The event at `read` is large, and is not read again until it is the next to be sent.
    is_deferred: bool,
    /// The end of its last page was dropped, so the feed will not announce what follows `read`.
    pub must_read: bool,
}

impl Cursor {
    fn new(shard: GroupId, span: Span, parts: Vec<(Span, Position)>, after: u64) -> Self {
        let least = parts.iter().map(|(_, position)| position).min();
        let read = least.cloned().unwrap_or_else(|| Position::after(after));
        let greatest = parts.iter().map(|(_, position)| position).max().unwrap_or(&read);
        let unsent = greatest.clone().within(&span.keys);
        let (sent, queue) = (read.clone(), VecDeque::new());
        let (is_deferred, must_read) = (false, false);
        let mut cursor =
            Self { shard, read, sent, unsent, queue, span, parts, is_deferred, must_read };
        cursor.update_sent(None);
        cursor
    }

    fn positions(&self) -> impl Iterator<Item = (&Span, &Position)> {
        let parts = self.parts.iter().map(|(span, position)| (span, position.max(&self.sent)));
        parts.chain(self.parts.is_empty().then_some((&self.span, &self.sent)))
    }

    fn was_sent(&self, event: &WatchEvent) -> bool {
        self.parts.iter().any(|(span, at)| event.order() < at.order() && span.contains(event.key()))
    }

    /// Moves `sent` up to the first queued event. It names a key only within `last_sent`, the time
    /// of the event just taken.
    fn update_sent(&mut self, last_sent: Option<u64>) {
        match self.queue.front() {
            Some(next) if last_sent == Some(next.time()) => self.sent = Position::of(next),
            Some(next) if next.time() > self.sent.time => self.sent = Position::at(next.time()),
            Some(_) => {}
            None => {
                self.sent = self.read.clone().within(&self.span.keys);
                self.queue = VecDeque::new();
            }
        }
        if self.parts.iter().all(|(_, position)| *position <= self.sent) {
            self.parts = Vec::new();
        }
    }

    /// A lower bound on the next event.
    fn next(&self) -> (u64, &[u8]) {
        self.queue.front().map_or(self.read.order(), Event::order)
    }
}

pub(crate) struct Merge {
    cursors: Vec<Cursor>,
    /// Its parts are only those that no known shard owns.
    bookmark: Bookmark,
    ordered: bool,
    until: u64,
    /// The time up to which the cursors are known to cover all shards.
    pub horizon: u64,
    /// The time of the newest event seen.
    newest: u64,
    queued_bytes: usize,
}

impl Merge {
    pub fn new(bookmark: Bookmark, ordered: bool, until: u64) -> Self {
        let (cursors, horizon) = (Vec::new(), u64::MAX);
        Self { cursors, bookmark, ordered, until, horizon, newest: 0, queued_bytes: 0 }
    }

    pub fn cursors(&self) -> &[Cursor] {
        &self.cursors
    }

    /// Replaces the shards, each given with its watched keys. Fails if the spans of the token
    /// overlap so much that they exceed [`PARTS_MAX`].
    pub fn set_shards(&mut self, shards: Vec<(GroupId, Span)>) -> Result<(), Failure> {
        let mut gone: BTreeMap<_, _> = self.cursors.drain(..).map(|it| (it.shard, it)).collect();
        let kept: Vec<_> = shards.iter().map(|(shard, _)| gone.remove(shard)).collect();
        let mut free = take(&mut self.bookmark.parts);
        let inherited = gone.values().flat_map(Cursor::positions);
        free.extend(inherited.map(|(span, position)| (span.clone(), position.clone())));
        let (mut is_owned, mut count) = (vec![false; free.len()], 0);
        for ((shard, span), kept) in shards.into_iter().zip(kept) {
            let cursor = kept.unwrap_or_else(|| {
                let parts = free.iter().zip(&mut is_owned).filter_map(|((part, at), is_owned)| {
                    let part = part.intersection(&span)?;
                    *is_owned = true;
                    Some((part, at.clone()))
                });
                let parts = parts.collect();
                Cursor::new(shard, span, parts, self.bookmark.after)
            });
            count += cursor.parts.len();
            if count > PARTS_MAX {
                return Err(malformed());
            }
            self.cursors.push(cursor);
        }
        // The token may come from a node with a newer map.
        let unowned = free.into_iter().zip(is_owned).filter(|(_, is_owned)| !is_owned);
        self.bookmark.parts = unowned.map(|(part, _)| part).collect();
        self.queued_bytes = self.cursors.iter().flat_map(|it| &it.queue).map(Event::size).sum();
        Ok(())
    }

    /// The page size for a watch that should hold about `window` bytes.
    pub fn page_bytes(&self, window: usize) -> usize {
        let pages = if self.ordered { self.cursors.len().max(1) } else { 1 };
        (window / pages).max(PAGE_BYTES_MIN)
    }

    /// Whether cursor `i` has room for a page.
    pub fn wants_page(&self, i: usize, window: usize) -> bool {
        let cursor = &self.cursors[i];
        cursor.queue.is_empty()
            && cursor.read.time <= self.until
            && (self.ordered || self.queued_bytes < window)
            && (!cursor.is_deferred || self.cursors.iter().all(|it| cursor.next() <= it.next()))
    }

    /// Adds the page that cursor `i` wanted.
    pub fn push(&mut self, i: usize, mut page: Page) {
        let room = PAGE_BYTES_MAX + self.cursors.len() * PAGE_BYTES_MIN;
        let cursor = &mut self.cursors[i];
        if page.next <= cursor.read {
            return;
        }
        // The cursor may have skipped ahead while the page was being read.
        let is_new = |it: &WatchEvent| it.order() >= cursor.read.order() && !cursor.was_sent(it);
        page.events.retain(|event| event.time() <= self.until && is_new(event));
        self.newest = self.newest.max(page.events.last().map_or(0, Event::time));
        self.queued_bytes += page.size();
        // An ordered watch needs a page of every shard, and each could end with a huge event.
        let is_due = take(&mut cursor.is_deferred) && page.events.len() == 1;
        if self.ordered
            && self.queued_bytes > room
            && !is_due
            && let Some(large) = page.events.pop_if(|last| last.size() > PAGE_BYTES_MIN)
        {
            self.queued_bytes -= large.size();
            (page.next, cursor.is_deferred) = (Position::of(&large), true);
        }
        cursor.must_read = cursor.is_deferred;
        cursor.read = page.next.min(Position::after(self.until));
        cursor.queue = page.events.into();
        cursor.update_sent(None);
    }

    /// The time that all shards must resolve before the events seen so far can be sent.
    pub fn awaited_time(&self) -> u64 {
        if self.ordered { self.newest } else { 0 }
    }

    /// Records that the events of cursor `i` before `position` have been sent by other means.
    pub fn skip_to(&mut self, i: usize, position: &Position) {
        let cursor = &mut self.cursors[i];
        if *position <= cursor.sent {
            return;
        }
        let count = cursor.queue.partition_point(|event| event.order() < position.order());
        self.queued_bytes -= cursor.queue.drain(..count).map(|it| it.size()).sum::<usize>();
        cursor.is_deferred &= *position <= cursor.read;
        cursor.read = position.max(&cursor.read).clone();
        cursor.unsent = position.max(&cursor.unsent).clone();
        cursor.sent = position.clone();
        cursor.update_sent(None);
    }

    /// The position of each cursor, unless an inherited part is ahead of it, or an ordered watch
    /// has resumed at positions that no ordered watch passes through.
    pub fn boundary(&self) -> Option<Vec<Position>> {
        let newest = self.cursors.iter().map(|cursor| cursor.unsent.order()).max();
        if self.ordered && self.cursors.iter().any(|cursor| Some(cursor.next()) < newest) {
            return None;
        }
        self.cursors.iter().map(|it| (it.unsent <= it.sent).then(|| it.sent.clone())).collect()
    }

    /// Whether each cursor has read all events before its position, and has sent none beyond it.
    pub fn can_stop_at(&self, positions: &[Position]) -> bool {
        self.cursors.iter().zip(positions).all(|(it, at)| it.unsent <= *at && *at <= it.read)
    }

    /// Whether each cursor has sent all events before its position.
    pub fn has_reached(&self, positions: &[Position]) -> bool {
        self.cursors.iter().zip(positions).all(|(cursor, at)| at.order() <= cursor.next())
    }

    /// Removes the next events for a response that already has `bytes`. With `before`, each cursor
    /// stops at its position there.
    pub fn take_events(&mut self, bytes: usize, before: Option<&[Position]>) -> Vec<WatchEvent> {
        let picks = self.pick(bytes, before);
        let mut events = Vec::with_capacity(picks.len());
        for run in picks.chunk_by(|a, b| a == b) {
            let cursor = &mut self.cursors[run[0]];
            events.extend(cursor.queue.drain(..run.len()));
            let time = events.last().map_or(0, Event::time);
            cursor.update_sent(Some(time));
            let after = Position::after(time);
            cursor.unsent = (&after).min(&cursor.sent).max(&cursor.unsent).clone();
        }
        self.queued_bytes -= events.iter().map(Event::size).sum::<usize>();
        events
    }

    /// Returns the cursor of each event to take.
    fn pick(&self, mut bytes: usize, before: Option<&[Position]>) -> Vec<usize> {
        if self.queued_bytes == 0 {
            return Vec::new();
        }
        let horizon = Position::after(self.horizon);
        let reads = self.cursors.iter().map(|cursor| &cursor.read);
        let limit = self.ordered.then(|| reads.fold(&horizon, Ord::min).order());
        let entry = |i: usize, n: usize| {
            let event = self.cursors[i].queue.get(n)?;
            let is_final = limit.is_none_or(|limit| event.order() < limit);
            let is_wanted = before.is_none_or(|before| event.order() < before[i].order());
            (is_final && is_wanted).then(|| Reverse((event.order(), i, n, event.size())))
        };
        let mut heap: BinaryHeap<_> = (0..self.cursors.len()).filter_map(|i| entry(i, 0)).collect();
        let (mut picks, mut last_time) = (Vec::new(), 0);
        while let Some(Reverse(((time, _), i, n, size))) = heap.pop() {
            bytes += size;
            let room = if time == last_time { RESPONSE_BYTES_MAX } else { PAGE_BYTES_MAX };
            if bytes > room && bytes > size {
                break;
            }
            picks.push(i);
            last_time = time;
            heap.extend(entry(i, n + 1));
        }
        picks
    }

    /// The time up to which every event has been taken.
    pub fn progress(&mut self) -> u64 {
        let times = self.cursors.iter().map(|cursor| cursor.sent.time.saturating_sub(1));
        let least = times.fold(self.horizon.min(self.until), u64::min);
        self.bookmark.progress = self.bookmark.progress.max(least);
        self.bookmark.progress
    }

    /// Whether every event up to `until` has been taken.
    pub fn is_finished(&self) -> bool {
        self.bookmark.progress >= self.until
            && self.cursors.iter().all(|cursor| cursor.sent.time > self.until)
    }

    pub fn token(&self, codec: &TokenCodec) -> Bytes {
        let Bookmark { after, progress, parts, .. } = &self.bookmark;
        let unowned = parts.iter().map(|(span, position)| (span, position));
        let parts = self.cursors.iter().flat_map(Cursor::positions).chain(unowned);
        codec.encode(*after, *progress, parts)
    }

    #[cfg(test)]
    pub fn queued_bytes(&self) -> usize {
        self.queued_bytes
    }
}
