//! Tracks how far a pass has come, and the locked keys that it had to skip.
//!
//! Deleted rows remain as tombstones for a while, so reading every page from the first row would
//! take quadratic time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_raft::GroupId;
use quorate_txn::{WaitKind, WaitQueues, WaitTicket, key_locks};
use tokio::time::Instant;

use super::page::{NEVER, Position};

/// The number of locked keys that are watched individually.
const WATCHED_MAX: usize = 256;

/// How long the other locked keys wait before they are read again.
const UNWATCHED_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Cursor {
    waits: Arc<WaitQueues>,
    shard: GroupId,
    /// Every key before this is deleted, watched, or not before `unwatched`.
    position: Position,
    /// The tickets make younger transactions give way, so that they cannot keep a key alive.
    watched: BTreeMap<Position, WaitTicket>,
    /// The first locked key that is not watched, and when to return to it.
    unwatched: Option<(Position, Instant)>,
}

impl Cursor {
    pub fn new(waits: Arc<WaitQueues>, shard: GroupId) -> Self {
        let position = Position::before(NEVER);
        Self { waits, shard, position, watched: BTreeMap::new(), unwatched: None }
    }

    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Moves to `to`, if that is backwards.
    pub fn rewind(&mut self, to: Position) {
        if to < self.position {
            self.position = to;
        }
    }

    /// Moves to `next`, after the keys up to there were deleted except for the sorted `locked`.
    pub fn advance(&mut self, next: Position, locked: Vec<Position>, now: Instant) {
        let passed = &self.position..&next;
        self.watched.retain(|it, _| !passed.contains(&it) || locked.binary_search(it).is_ok());
        self.position = next;
        for position in locked {
            if !self.watched.contains_key(&position) {
                self.skip(position, now);
            }
        }
    }

    fn skip(&mut self, position: Position, now: Instant) {
        if self.watched.len() < WATCHED_MAX {
            let locks = key_locks([(position.key.clone(), true)]);
            self.watched.insert(position, self.waits.enter(self.shard, WaitKind::Expiry, locks));
            return;
        }
        let first = match self.unwatched.take() {
            Some((first, _)) => first.min(position),
            None => position,
        };
        // Each key postpones the return, so that the pass gets beyond a large locked range.
        self.unwatched = Some((first, now + UNWATCHED_DELAY));
    }

    /// Moves back to the first skipped key that may be free by now.
    pub fn revisit(&mut self, is_locked: impl Fn(&[u8]) -> bool, now: Instant) {
        if let Some(free) = self.watched.keys().find(|it| !is_locked(&it.key)) {
            self.rewind(free.clone());
        }
        let has_room = self.watched.len() < WATCHED_MAX;
        if let Some((first, _)) = self.unwatched.take_if(|(_, at)| has_room || *at <= now) {
            self.rewind(first);
        }
    }

    /// Leaves the wait queue, and moves back before all skipped keys.
    pub fn stop_waiting(&mut self) {
        self.rewind(Position::before(self.oldest_locked_ms()));
        self.watched.clear();
        self.unwatched = None;
    }

    /// Returns the earliest deadline among the skipped keys, or [`NEVER`].
    pub fn oldest_locked_ms(&self) -> u64 {
        let unwatched = self.unwatched.iter().map(|(first, _)| first);
        self.watched.keys().take(1).chain(unwatched).min().map_or(NEVER, |it| it.deadline_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(deadline_ms: u64) -> Position {
        Position { deadline_ms, key: deadline_ms.to_string().into() }
    }

    /// Returns a cursor at 1,000 that has skipped the keys from 1 to `locked`.
    fn past(locked: u64, now: Instant) -> Cursor {
        let mut cursor = Cursor::new(Arc::default(), GroupId(1));
        cursor.rewind(Position::before(0));
        cursor.advance(at(1_000), (1..=locked).map(at).collect(), now);
        cursor
    }

    #[test]
    fn a_locked_key_keeps_its_place_in_the_queue_until_it_is_deleted() {
        let now = Instant::now();
        let mut cursor = past(3, now);
        cursor.revisit(|_| true, now);
        assert_eq!(*cursor.position(), at(1_000));
        cursor.revisit(|key| key != b"2", now);
        assert_eq!((cursor.position(), cursor.waits.waiters(GroupId(1)).len()), (&at(2), 3));
        cursor.advance(at(1_000), vec![at(3)], now);
        assert_eq!((cursor.oldest_locked_ms(), cursor.waits.waiters(GroupId(1)).len()), (1, 2));
    }

    #[test]
    fn locked_keys_beyond_the_limit_are_read_again_later() {
        let now = Instant::now();
        let mut cursor = past(999, now);
        assert_eq!(cursor.waits.waiters(GroupId(1)).len(), WATCHED_MAX);
        cursor.revisit(|_| true, now);
        assert_eq!(*cursor.position(), at(1_000));
        cursor.revisit(|_| true, now + UNWATCHED_DELAY);
        assert_eq!(*cursor.position(), at(WATCHED_MAX as u64 + 1));
    }

    #[test]
    fn an_interrupted_pass_forgets_no_locked_key() {
        let mut cursor = past(999, Instant::now());
        cursor.stop_waiting();
        assert_eq!(*cursor.position(), Position::before(1));
        assert!(cursor.waits.waiters(GroupId(1)).is_empty());
    }
}
