//! Positions in the change history, and the pages between them.

use bytes::Bytes;
use quorate_proto::raft::v1::WatchPosition;
use quorate_proto::span::KeyRange;
use quorate_proto::v1::WatchEvent;

/// The smallest page size. A page ends within a commit time only after this many bytes of it.
pub(crate) const PAGE_BYTES_MIN: usize = 16 << 10;
/// The largest page size. The last event of a page may exceed the size.
pub(crate) const PAGE_BYTES_MAX: usize = 256 << 10;

/// The first time and key that have not been read.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub time: u64,
    /// Empty at the start of `time`.
    pub key: Bytes,
}

impl Position {
    /// The position before all changes of `time`.
    pub fn at(time: u64) -> Self {
        Self { time, key: Bytes::new() }
    }

    /// The position after all changes of `time`.
    pub fn after(time: u64) -> Self {
        Self::at(time.saturating_add(1))
    }

    /// The position just before `event`.
    pub fn of(event: &WatchEvent) -> Self {
        // A slice would keep the event's values alive.
        Self { time: event.time(), key: Bytes::copy_from_slice(event.key()) }
    }

    pub fn order(&self) -> (u64, &[u8]) {
        (self.time, &self.key)
    }

    /// The equivalent position for a reader of `keys`, which reveals no key outside them.
    pub fn within(self, keys: &KeyRange) -> Self {
        if self.key <= keys.start {
            Self::at(self.time)
        } else if keys.contains(&self.key) {
            self
        } else {
            Self::after(self.time)
        }
    }
}

impl From<WatchPosition> for Position {
    fn from(position: WatchPosition) -> Self {
        Self { time: position.time, key: Bytes::copy_from_slice(&position.key) }
    }
}

impl From<Position> for WatchPosition {
    fn from(Position { time, key }: Position) -> Self {
        Self { time, key }
    }
}

/// Accessors for [`WatchEvent`].
pub(crate) trait Event {
    /// Its sort key.
    fn order(&self) -> (u64, &[u8]);

    /// Its size in memory, which exceeds its encoded size.
    fn size(&self) -> usize;

    fn time(&self) -> u64 {
        self.order().0
    }

    fn key(&self) -> &[u8] {
        self.order().1
    }
}

impl Event for WatchEvent {
    fn order(&self) -> (u64, &[u8]) {
        self.row.as_ref().map_or((0, &[][..]), |row| (row.log_time, &row.key[..]))
    }

    fn size(&self) -> usize {
        let row = self.row.as_ref().map_or(0, |row| row.key.len() + row.value.len());
        size_of::<Self>() + row + self.previous.as_ref().map_or(0, |it| it.value.len())
    }
}

/// All requested changes from some position up to `next`, in order.
#[derive(Debug)]
pub(crate) struct Page {
    pub events: Vec<WatchEvent>,
    pub next: Position,
}

impl Page {
    pub fn empty(next: Position) -> Self {
        Self { events: Vec::new(), next }
    }

    pub fn size(&self) -> usize {
        self.events.iter().map(Event::size).sum()
    }

    /// Leaves a small, incomplete commit time to the next page, so that it is not divided.
    pub fn end_at_whole_time(&mut self, from: &Position) {
        let whole = self.events.partition_point(|event| event.time() < self.next.time);
        let rest: usize = self.events[whole..].iter().map(Event::size).sum();
        if self.next.time > from.time && rest < PAGE_BYTES_MIN {
            self.events.truncate(whole);
            self.next = Position::at(self.next.time);
        }
    }
}
