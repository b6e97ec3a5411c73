//! Write sessions, which let shards deduplicate retried writes.
//!
//! The client lazily opens one session per shard, so that a leaderless shard does not delay the
//! others. Each write takes the next sequence number and reports the lowest one still outstanding,
//! below which the shard can discard its cached responses. At most 1,024 numbers are outstanding.
//!
//! A session is retired after half of its TTL, when a node rejects it, or once a write ends with an
//! unknown outcome, because that write's number must stay outstanding for a later retry.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_proto::limits::SESSION_UNANSWERED_MAX;
use quorate_proto::v1::WriteSession;
use tokio::sync::Notify;

use crate::pool::Connection;

/// The writes that share a session.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SessionScope {
    /// The writes to one shard. Shard ids are unique across keyspaces and never reused.
    Shard(u64),
    /// The appends to a keyspace, whose shard depends on the session, and the writes that the map
    /// cannot route.
    Keyspace(String),
}

/// The current session of each scope.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    current: Mutex<HashMap<SessionScope, Arc<Session>>>,
    /// Held while one call opens the session of a scope, so that the others wait for it.
    opening: Mutex<HashMap<SessionScope, Arc<tokio::sync::Mutex<()>>>>,
}

impl Sessions {
    /// Returns the session for new writes in `scope`, or `None` if one must be opened.
    pub fn current(&self, scope: &SessionScope) -> Option<Arc<Session>> {
        let current = self.current.lock();
        current.get(scope).filter(|s| s.is_active()).cloned()
    }

    pub fn opening(&self, scope: &SessionScope) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(self.opening.lock().entry(scope.clone()).or_default())
    }

    pub fn replace(&self, scope: &SessionScope, session: Arc<Session>) {
        let mut current = self.current.lock();
        // Drop retired sessions. Those of split or merged shards would never be replaced.
        current.retain(|_, session| session.is_active());
        current.insert(scope.clone(), session);
        self.opening.lock().retain(|_, opening| Arc::strong_count(opening) > 1);
    }
}

/// A write session.
#[derive(Debug)]
pub(crate) struct Session {
    id: Bytes,
    /// The node that opened it.
    opened_by: Option<Arc<Connection>>,
    /// The time after which it accepts no new writes.
    retire_at: Instant,
    window: Mutex<SequenceWindow>,
    /// Notified when the window advances or the session retires.
    moved: Notify,
}

/// The sliding window of sequence numbers, starting at the lowest outstanding one.
#[derive(Debug)]
struct SequenceWindow {
    /// Every lower sequence number is complete.
    answered_below: u64,
    /// Whether each number from `answered_below` onwards is complete. The first never is.
    answered: VecDeque<bool>,
    retired: bool,
}

impl Session {
    /// Creates a session that accepts new writes until `retire_at`.
    pub fn new(id: Bytes, retire_at: Instant, opened_by: Option<Arc<Connection>>) -> Arc<Session> {
        Arc::new(Session {
            id,
            opened_by,
            retire_at,
            window: Mutex::new(SequenceWindow {
                answered_below: 1,
                answered: VecDeque::new(),
                retired: false,
            }),
            moved: Notify::new(),
        })
    }

    pub fn opened_by(&self) -> Option<&Arc<Connection>> {
        self.opened_by.as_ref()
    }

    pub fn is_active(&self) -> bool {
        Instant::now() < self.retire_at && !self.window.lock().retired
    }

    /// Allocates the next sequence number, waiting while the window is full. Returns `None` once
    /// the session is retired.
    pub async fn next(self: &Arc<Self>) -> Option<SequenceGuard> {
        loop {
            let moved = self.moved.notified();
            tokio::pin!(moved);
            // Registered before the window is checked, so that no notification in between is
            // missed.
            moved.as_mut().enable();
            if !self.is_active() {
                return None;
            }
            if let Some(ticket) = self.try_next() {
                return Some(ticket);
            }
            moved.await;
        }
    }

    /// Stops the session from accepting new writes.
    pub fn retire(&self) {
        self.window.lock().retired = true;
        self.moved.notify_waiters();
    }

    fn try_next(self: &Arc<Self>) -> Option<SequenceGuard> {
        let mut window = self.window.lock();
        if window.answered.len() as u64 >= SESSION_UNANSWERED_MAX {
            return None;
        }
        let sequence = window.answered_below + window.answered.len() as u64;
        window.answered.push_back(false);
        Some(SequenceGuard { session: Arc::clone(self), sequence, open: true })
    }

    fn answered(&self, sequence: u64) {
        let mut window = self.window.lock();
        let i = sequence - window.answered_below;
        window.answered[i as usize] = true;
        let mut moved = false;
        while window.answered.front() == Some(&true) {
            window.answered.pop_front();
            window.answered_below += 1;
            moved = true;
        }
        if moved {
            self.moved.notify_waiters();
        }
    }
}

/// A sequence number held by one write. Dropping it marks the number as complete, because no caller
/// is left to retry the write.
#[derive(Debug)]
#[must_use = "a dropped ticket counts as answered"]
pub(crate) struct SequenceGuard {
    session: Arc<Session>,
    sequence: u64,
    open: bool,
}

impl SequenceGuard {
    pub fn session(&self) -> &Session {
        &self.session
    }

    pub fn id(&self) -> crate::WriteId {
        crate::WriteId { session: self.session.id.clone(), sequence: self.sequence }
    }

    /// Returns the session fields to send with the write.
    pub fn to_proto(&self, last: bool) -> WriteSession {
        WriteSession {
            id: self.session.id.clone(),
            sequence: self.sequence,
            answered_below: self.session.window.lock().answered_below,
            last,
            ..WriteSession::default()
        }
    }

    /// Leaves the number outstanding after an unknown outcome, and retires the session.
    pub fn keep_open(mut self) {
        self.open = false;
        self.session.retire();
    }
}

impl Drop for SequenceGuard {
    fn drop(&mut self) {
        if self.open {
            self.session.answered(self.sequence);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn session() -> Arc<Session> {
        let retire_at = Instant::now() + Duration::from_secs(60);
        Session::new(Bytes::from_static(b"s"), retire_at, None)
    }

    #[tokio::test]
    async fn answered_below_is_the_lowest_open_number() {
        let session = session();
        let first = session.next().await.unwrap();
        let second = session.next().await.unwrap();
        let third = session.next().await.unwrap();
        assert_eq!(third.to_proto(false).sequence, 3);
        assert_eq!(third.to_proto(false).answered_below, 1);
        drop(second);
        assert_eq!(third.to_proto(false).answered_below, 1);
        drop(first);
        assert_eq!(third.to_proto(false).answered_below, 3);
        drop(third);
        let fourth = session.next().await.unwrap().to_proto(true);
        assert_eq!((fourth.sequence, fourth.answered_below), (4, 4));
        assert!(fourth.last);
    }

    #[tokio::test]
    async fn a_full_window_waits_for_its_lowest_number() {
        let session = session();
        let mut open = VecDeque::new();
        for _ in 0..SESSION_UNANSWERED_MAX {
            open.push_back(session.next().await.unwrap());
        }
        let next = session.next();
        tokio::pin!(next);
        assert!(futures::poll!(next.as_mut()).is_pending());
        drop(open.remove(5));
        assert!(futures::poll!(next.as_mut()).is_pending(), "the lowest is still open");
        drop(open.pop_front());
        let ticket = next.await.unwrap();
        assert_eq!(ticket.sequence, SESSION_UNANSWERED_MAX + 1);
    }

    #[tokio::test]
    async fn an_unknown_outcome_retires_the_session_and_stays_open() {
        let session = session();
        let unknown = session.next().await.unwrap();
        let other = session.next().await.unwrap();
        unknown.keep_open();
        assert!(!session.is_active());
        assert!(session.next().await.is_none());
        assert_eq!(other.to_proto(false).answered_below, 1, "other writes continue");
    }

    #[tokio::test]
    async fn an_old_session_accepts_no_new_writes() {
        let over = Session::new(Bytes::new(), Instant::now(), None);
        assert!(over.next().await.is_none());
    }
}
