//! The recent events of a keyspace, and the place of every watcher in them.
//!
//! A watcher is *idle* while it has had every event up to the head. It then costs one lookup per
//! page, and its stream is not woken. Otherwise it waits in its stream's queue.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_proto::raft::v1::EtcdChanges;
use quorate_proto::span::KeyRange;
use tokio::sync::Notify;

use super::events::{OVERHEAD_BYTES, SharedEvent};

/// A stream takes events until they reach this size.
const WORK_BYTES: usize = 256 << 10;

/// A revision and its log time. The time is 0 if it is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Point {
    pub revision: u64,
    pub log_time: u64,
}

/// Events for one watcher, which are all that it has up to `revision`.
#[derive(Debug, PartialEq)]
pub(super) struct Delivery {
    pub id: i64,
    pub events: Vec<SharedEvent>,
    pub revision: u64,
}

/// What a stream has to do, in this order.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Work {
    pub deliveries: Vec<Delivery>,
    /// The revision up to which all its watchers are then served, if none is beyond it.
    pub progress: Option<u64>,
    /// A watcher that must read the change history, and then be [resumed](Cursors::resume).
    pub behind: Option<(i64, EtcdChanges)>,
}

struct Page {
    events: Vec<SharedEvent>,
    end: Point,
    bytes: usize,
}

struct Cursor {
    keys: KeyRange,
    /// The revision that the client asked to start at, or 0.
    start: u64,
    /// It has had all events up to here. While it is idle, it has also had those up to the head.
    served: Point,
    is_idle: bool,
}

impl Cursor {
    /// Whether progress at the head is right for it. A client resumes from a reported revision, so
    /// that must not be below its start or its last event.
    fn is_at(&self, head: u64) -> bool {
        self.is_idle && self.served.revision.max(self.start) <= head
    }
}

#[derive(Default)]
struct Stream {
    wake: Arc<Notify>,
    cursors: BTreeMap<i64, Cursor>,
    queue: VecDeque<i64>,
    awaits_progress: bool,
}

pub(super) struct Cursors {
    /// The events after `base` and up to `head`.
    ring: VecDeque<Page>,
    base: u64,
    head: Point,
    bytes: usize,
    bytes_max: usize,
    streams: BTreeMap<u64, Stream>,
    next_stream: u64,
}

impl Cursors {
    pub fn new(head: Point, bytes_max: usize) -> Self {
        let (ring, streams) = Default::default();
        Self { ring, base: head.revision, head, bytes: 0, bytes_max, streams, next_stream: 0 }
    }

    pub fn head(&self) -> Point {
        self.head
    }

    /// Adds a stream, which is woken whenever it has work.
    pub fn open(&mut self, wake: Arc<Notify>) -> u64 {
        self.next_stream += 1;
        self.streams.insert(self.next_stream, Stream { wake, ..Stream::default() });
        self.next_stream
    }

    pub fn close(&mut self, stream: u64) {
        self.streams.remove(&stream);
    }

    pub fn wake_all(&self) {
        self.streams.values().for_each(|stream| stream.wake.notify_one());
    }

    /// Adds a watcher from revision `start` or, if that is 0, after `now`.
    pub fn add(&mut self, stream: u64, id: i64, keys: KeyRange, start: u64, now: Point) {
        let served = start.checked_sub(1).map_or(now, |revision| Point { revision, log_time: 0 });
        if let Some(found) = self.streams.get_mut(&stream) {
            found.cursors.insert(id, Cursor { keys, start, served, is_idle: false });
        }
        self.resume(stream, id, None);
    }

    pub fn remove(&mut self, stream: u64, id: i64) {
        if let Some(stream) = self.streams.get_mut(&stream) {
            stream.cursors.remove(&id);
            stream.queue.retain(|queued| *queued != id);
            // It may have been what a progress request was waiting for.
            stream.wake.notify_one();
        }
    }

    /// Queues a watcher again, after it has read the change history up to `served`.
    pub fn resume(&mut self, stream: u64, id: i64, served: Option<Point>) {
        let Some(stream) = self.streams.get_mut(&stream) else { return };
        let Some(cursor) = stream.cursors.get_mut(&id) else { return };
        cursor.served = served.unwrap_or(cursor.served);
        stream.queue.push_back(id);
        stream.wake.notify_one();
    }

    /// Appends all events after the head and up to `end`.
    pub fn append(&mut self, events: Vec<SharedEvent>, end: Point) {
        let mut keys: Vec<&[u8]> = events.iter().map(SharedEvent::key).collect();
        keys.sort_unstable();
        self.advance(end, |range| {
            let first = keys.partition_point(|key| **key < *range.start);
            keys.get(first).is_some_and(|key| range.contains(key))
        });
        if !events.is_empty() {
            let bytes = OVERHEAD_BYTES + events.iter().map(SharedEvent::size).sum::<usize>();
            self.bytes += bytes;
            self.ring.push_back(Page { events, end, bytes });
        }
        while self.bytes > self.bytes_max
            && self.ring.len() > 1
            && let Some(oldest) = self.ring.pop_front()
        {
            (self.base, self.bytes) = (oldest.end.revision, self.bytes - oldest.bytes);
        }
    }

    /// Moves the head over events that are unknown. Watchers then find them in the change history,
    /// or learn that they are compacted.
    pub fn skip_to(&mut self, end: Point) {
        self.advance(end, |_| true);
        self.ring.clear();
        (self.base, self.bytes) = (end.revision, 0);
    }

    fn advance(&mut self, end: Point, is_changed: impl Fn(&KeyRange) -> bool) {
        let before = std::mem::replace(&mut self.head, end);
        for Stream { wake, cursors, queue, awaits_progress } in self.streams.values_mut() {
            for (id, cursor) in
                cursors.iter_mut().filter(|(_, it)| it.is_idle && is_changed(&it.keys))
            {
                cursor.is_idle = false;
                if cursor.served.revision <= before.revision {
                    cursor.served = before;
                }
                queue.push_back(*id);
            }
            if *awaits_progress || !queue.is_empty() {
                wake.notify_one();
            }
        }
    }

    /// Takes a stream's next work. While it `awaits_progress`, every move of the head wakes it.
    pub fn take(&mut self, stream: u64, awaits_progress: bool) -> Work {
        let (mut work, mut bytes) = (Work::default(), 0);
        let Some(stream) = self.streams.get_mut(&stream) else { return work };
        while bytes < WORK_BYTES
            && work.behind.is_none()
            && let Some(id) = stream.queue.pop_front()
        {
            let Some(cursor) = stream.cursors.get_mut(&id) else { continue };
            let Point { revision: after, log_time: after_time } = cursor.served;
            if after < self.base {
                let KeyRange { start, end } = cursor.keys.clone();
                let changes = EtcdChanges { after, after_time, start, end, ..Default::default() };
                work.behind = Some((id, changes));
                continue;
            }
            let unread =
                self.ring.range(self.ring.partition_point(|it| it.end.revision <= after)..);
            let mut events = Vec::new();
            cursor.is_idle = true;
            for page in unread {
                if bytes >= WORK_BYTES {
                    cursor.is_idle = false;
                    stream.queue.push_back(id);
                    break;
                }
                let is_due =
                    |it: &&SharedEvent| it.revision() > after && cursor.keys.contains(it.key());
                events.extend(
                    page.events.iter().filter(is_due).inspect(|it| bytes += it.size()).cloned(),
                );
                cursor.served = page.end;
            }
            if !events.is_empty() {
                work.deliveries.push(Delivery { id, events, revision: cursor.served.revision });
            }
        }
        let head = self.head.revision;
        stream.awaits_progress = awaits_progress;
        if awaits_progress && stream.cursors.values().all(|cursor| cursor.is_at(head)) {
            work.progress = Some(head);
        }
        if !stream.queue.is_empty() {
            stream.wake.notify_one();
        }
        work
    }

    /// Returns the revision up to which a watcher is served, if that may be reported to it.
    pub fn progress_of(&self, stream: u64, id: i64) -> Option<u64> {
        let (cursor, head) = (self.streams.get(&stream)?.cursors.get(&id)?, self.head.revision);
        cursor.is_at(head).then_some(head)
    }
}
