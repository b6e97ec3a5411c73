//! A shard's session table, which deduplicates writes by session and sequence.
//!
//! Each cached response is one row. This table is an in-memory index of those rows, with only the
//! fields needed to admit the next command, and can always be rebuilt from them.
//!
//! - *Expiry.* A session is valid for [`SessionLimits::ttl_ms`] of log time after its creation.
//!   Within that period an unknown id is a new session. Older ids are always rejected, so removing
//!   expired sessions is safe.
//! - *Acknowledgement.* Responses below a session's `answered_below` are dropped. Each row stores
//!   the value that its write carried, and the session's is the maximum. A row is dropped only when
//!   another row acknowledges it, so the maximum is never lost.
//! - *Closing.* A write marked `last` removes the session's other rows and leaves its own as a
//!   tombstone. All other sequences are then rejected.
//! - *Ownership.* All rows of a session have the same principal, or none. Commands from any other
//!   principal are rejected without revealing the rows.
//! - *Limits.* New sequences are rejected at [`SessionLimits::unanswered_max`] rows in a session or
//!   [`SessionLimits::bytes_max`] in the table. Live rows are never evicted.
//! - *Quotas.* From feature level 2, a client may add rows only while it uses less than the table
//!   has free. One client thus gets at most half, and some space always remains for another. A
//!   small row that replaces older ones is exempt, so existing sessions keep making progress.

use std::collections::{BTreeMap, VecDeque, btree_map::Entry};

use bytes::Bytes;
use quorate_proto::{limits, raft::v1::CommandOperation, version::REPEAT_LEVEL};
use quorate_storage::RowKey;

use super::{
    cached_response::{
        CachedOutcome, CachedResponse, Fingerprint, decode_response_key, encode_row, response_key,
    },
    error::{ApplyError, DecodeError},
    log_time::LogTime,
    response::{Rejection, SessionLimitExceeded},
    rows::RowTransaction,
};
use crate::{session_id::SessionId, session_key::ClientTag};

/// The bytes charged per row for its structures in memory and on disk, besides key and value.
const ROW_OVERHEAD_BYTES: u64 = 64;

/// The limits of a session table. They determine which commands are rejected, so they are fixed by
/// the feature level and not configurable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionLimits {
    /// A session's time to live, in milliseconds of log time.
    pub ttl_ms: u64,
    /// How far a session's creation time may be ahead of the log time, in milliseconds.
    pub future_ms: u64,
    /// The maximum number of cached responses per session.
    pub unanswered_max: usize,
    /// The table size, including per-row overhead, at which new sequences are rejected. The last
    /// row accepted may exceed it.
    pub bytes_max: u64,
    /// Expiry stops once this many rows were removed for one entry. A session is removed as a
    /// whole, so it may exceed this by `unanswered_max`.
    pub expired_rows_per_entry: usize,
}

impl SessionLimits {
    /// The limits of all feature levels so far. The client quota of level 2 derives from
    /// `bytes_max`.
    pub const LEVEL_1: SessionLimits = SessionLimits {
        ttl_ms: limits::SESSION_TTL.as_millis() as u64,
        future_ms: limits::SESSION_FUTURE_MAX.as_millis() as u64,
        unanswered_max: limits::SESSION_UNANSWERED_MAX as usize,
        bytes_max: 16 << 20,
        expired_rows_per_entry: 32,
    };

    /// Returns the size of the table of idempotency keys at which a command of feature level
    /// `level` is rejected. From level 8, a principal's half holds over 1,000 writes a second.
    #[must_use]
    pub fn idempotency_bytes_max(&self, level: u32) -> u64 {
        if level >= REPEAT_LEVEL { 16 * self.bytes_max } else { self.bytes_max }
    }
}

/// The session fields of a command.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SessionRequest<'a> {
    /// The session.
    pub id: SessionId,
    /// The write's number in the session.
    pub sequence: u64,
    /// The client has acknowledged all lower sequences. Capped at `sequence` when used.
    pub answered_below: u64,
    /// The session ends with this write.
    pub last: bool,
    /// Identifies the write and its owner.
    pub fingerprint: Fingerprint,
    /// What the command asks for.
    pub content: RequestContent<'a>,
}

/// What a command in a session asks for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum RequestContent<'a> {
    /// The outcome of the sequence, which is cancelled if it has none.
    Cancel,
    /// These operations.
    Write(&'a [CommandOperation]),
    /// A transaction, on one shard or across shards.
    Program,
}

impl SessionRequest<'_> {
    fn floor(&self) -> u64 {
        self.answered_below.min(self.sequence)
    }

    /// Returns whether the response is small: at most one operation, without a previous value.
    fn is_small(&self) -> bool {
        match self.content {
            RequestContent::Cancel => true,
            RequestContent::Write([operation]) => !operation.return_previous,
            RequestContent::Write(_) | RequestContent::Program => false,
        }
    }
}

/// The result of checking a command against the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SessionCheck {
    /// A retry: [`SessionTable::replay`] returns the cached response.
    Duplicate,
    /// A new sequence: execute the command, then call [`SessionTable::record`].
    New,
    /// The command is rejected.
    Rejected(Rejection),
}

/// The index of a shard's session rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionTable {
    limits: SessionLimits,
    /// Ordered by id, and therefore by creation time.
    sessions: BTreeMap<SessionId, Session>,
    bytes: u64,
    /// The bytes used by each client; never 0.
    clients: BTreeMap<ClientTag, u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Session {
    /// All lower sequences have been acknowledged and dropped.
    floor: u64,
    /// Whether the session ended; its one row is the tombstone.
    ended: bool,
    /// Ordered by sequence; never empty.
    rows: VecDeque<IndexedRow>,
}

/// The part of a row that the next command is checked against.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IndexedRow {
    sequence: u64,
    fingerprint: Fingerprint,
    /// The bytes charged for the row.
    bytes: u32,
    cancelled: bool,
}

impl Session {
    fn position(&self, sequence: u64) -> Result<usize, usize> {
        match self.rows.back() {
            // Sequences usually arrive in order.
            Some(newest) if newest.sequence < sequence => Err(self.rows.len()),
            _ => self.rows.binary_search_by_key(&sequence, |row| row.sequence),
        }
    }

    fn add(&mut self, row: IndexedRow, answered_below: u64, last: bool) {
        match self.position(row.sequence) {
            Ok(at) => self.rows[at] = row,
            Err(at) => self.rows.insert(at, row),
        }
        self.floor = self.floor.max(answered_below);
        self.ended |= last;
    }

    /// Drops the rows below the floor.
    fn drain_acknowledged(&mut self) -> Vec<IndexedRow> {
        let gone = self.rows.partition_point(|row| row.sequence < self.floor);
        self.rows.drain(..gone).collect()
    }
}

impl SessionTable {
    /// Creates an empty table.
    #[must_use]
    pub fn new(limits: SessionLimits) -> SessionTable {
        SessionTable { limits, sessions: BTreeMap::new(), bytes: 0, clients: BTreeMap::new() }
    }

    /// Indexes a stored row. Rows may be loaded in any order.
    pub(crate) fn load_row(&mut self, key: &RowKey, value: Bytes) -> Result<(), DecodeError> {
        let (id, sequence) = decode_response_key(key)?;
        let bytes = row_cost(key, &value);
        let row = CachedResponse::decode(value)?;
        let stub = IndexedRow {
            sequence,
            fingerprint: row.fingerprint,
            bytes,
            cancelled: row.stored == CachedOutcome::Cancelled,
        };
        self.charge(&stub);
        self.sessions.entry(id).or_default().add(stub, row.answered_below, row.last);
        Ok(())
    }

    /// Returns the number of sessions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Returns each session with its highest cached sequence.
    pub fn highest_sequences(&self) -> impl Iterator<Item = (SessionId, u64)> {
        self.sessions.iter().filter_map(|(id, it)| Some((*id, it.rows.back()?.sequence)))
    }

    /// Returns whether there are no sessions.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sessions.is_empty()
    }

    /// Returns the size of the rows in bytes, with the overhead of each.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the limits.
    #[must_use]
    pub fn limits(&self) -> SessionLimits {
        self.limits
    }

    /// Removes a bounded number of expired sessions, oldest first. Expired sessions that remain are
    /// still rejected.
    ///
    /// # Errors
    /// A failed write.
    pub fn expire(
        &mut self,
        now: LogTime,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        let mut removed = 0;
        while removed < self.limits.expired_rows_per_entry {
            let Some(oldest) = self.sessions.first_entry() else { break };
            if !expired(oldest.key(), now, self.limits.ttl_ms) {
                break;
            }
            let (id, session) = oldest.remove_entry();
            removed += session.rows.len();
            for row in session.rows {
                rows.delete(&response_key(&id, row.sequence))?;
                self.release(&row);
            }
        }
        Ok(())
    }

    /// Returns the bytes used by a client.
    #[must_use]
    pub fn client_bytes(&self, client: &ClientTag) -> u64 {
        self.clients.get(client).copied().unwrap_or_default()
    }

    /// Charges a new row to the table and its client.
    fn charge(&mut self, row: &IndexedRow) {
        self.bytes += u64::from(row.bytes);
        if let Some(client) = row.fingerprint.client() {
            *self.clients.entry(client).or_default() += u64::from(row.bytes);
        }
    }

    /// Releases the bytes of a removed row.
    fn release(&mut self, row: &IndexedRow) {
        self.bytes -= u64::from(row.bytes);
        if let Some(client) = row.fingerprint.client()
            && let Entry::Occupied(mut client_bytes) = self.clients.entry(client)
        {
            *client_bytes.get_mut() -= u64::from(row.bytes);
            if *client_bytes.get() == 0 {
                client_bytes.remove();
            }
        }
    }

    /// Checks a command at log time `now`, without changing the table.
    #[must_use]
    pub fn admit(&self, command: &SessionRequest<'_>, now: LogTime) -> SessionCheck {
        let SessionRequest { id, sequence, .. } = *command;
        let from_future =
            LogTime(now.0.saturating_add(self.limits.future_ms << 16)) < id.created_at();
        if from_future {
            return SessionCheck::Rejected(Rejection::SessionFromFuture { log_time: now });
        }
        if expired(&id, now, self.limits.ttl_ms) {
            return SessionCheck::Rejected(Rejection::SessionExpired { log_time: now });
        }
        let past = |floor: u64| {
            SessionCheck::Rejected(Rejection::SequencePast {
                sequence,
                answered_below: floor.max(1),
            })
        };
        if sequence == 0 {
            return past(1);
        }
        if let Some(session) = self.sessions.get(&id) {
            let owner = session.rows.front().and_then(|row| row.fingerprint.principal());
            if owner != command.fingerprint.principal() {
                return SessionCheck::Rejected(Rejection::SessionForeign);
            }
            if let Ok(at) = session.position(sequence) {
                return duplicate(&session.rows[at], command);
            }
            if session.ended {
                return SessionCheck::Rejected(Rejection::SessionEnded { sequence });
            }
            if sequence < session.floor {
                return past(session.floor);
            }
        }
        self.check_capacity(command)
    }

    /// Checks the limits and the client's quota, not counting rows that the command acknowledges.
    fn check_capacity(&self, command: &SessionRequest<'_>) -> SessionCheck {
        let (mut kept, mut freed) = (0, 0);
        if let Some(session) = self.sessions.get(&command.id) {
            let gone = session.rows.partition_point(|row| row.sequence < command.floor());
            kept = session.rows.len() - gone;
            freed = session.rows.range(..gone).map(|row| u64::from(row.bytes)).sum();
        }
        let SessionLimits { unanswered_max, bytes_max, .. } = self.limits;
        let full = |full| SessionCheck::Rejected(Rejection::SessionsFull(full));
        if kept >= unanswered_max {
            return full(SessionLimitExceeded::Session { sequences: unanswered_max });
        }
        if self.bytes - freed >= bytes_max {
            return full(SessionLimitExceeded::Table { bytes: bytes_max });
        }
        let replaces = freed > 0 && command.is_small();
        if let Some(client) = command.fingerprint.client().filter(|_| !replaces) {
            let (own, free) = (self.client_bytes(&client), bytes_max.saturating_sub(self.bytes));
            // Saturating, because freed rows of level 1 were not charged to any client.
            if own.saturating_sub(freed) >= free + freed {
                return full(SessionLimitExceeded::ClientQuota { own, free });
            }
        }
        SessionCheck::New
    }

    /// Caches the outcome of an [`SessionCheck::New`] command, and removes the rows that it
    /// acknowledges.
    ///
    /// # Errors
    /// A failed read or write.
    pub fn record(
        &mut self,
        command: &SessionRequest<'_>,
        stored: &CachedOutcome,
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        let cancelled = matches!(stored, CachedOutcome::Cancelled);
        let fingerprint =
            if cancelled { command.fingerprint.cancelled() } else { command.fingerprint };
        let floor = if command.last { command.sequence } else { command.floor() };
        let key = response_key(&command.id, command.sequence);
        let value = encode_row(command.last, &fingerprint, floor, stored);
        let bytes = row_cost(&key, &value);
        let stub = IndexedRow { sequence: command.sequence, fingerprint, bytes, cancelled };
        // The table indexes every row, so this one is known not to exist.
        rows.insert_new(&key, &value)?;

        let session = self.sessions.entry(command.id).or_default();
        session.add(stub, floor, command.last);
        let mut gone = session.drain_acknowledged();
        if command.last {
            // Rows above the tombstone are removed too: the client will not ask for them again.
            while let Some(row) = session.rows.pop_back_if(|row| row.sequence > command.sequence) {
                gone.push(row);
            }
        }
        self.charge(&stub);
        self.delete_rows(&command.id, &gone, rows)
    }

    /// Returns the cached outcome of an [`SessionCheck::Duplicate`] command, and removes the rows
    /// that it acknowledges.
    ///
    /// # Errors
    /// The row is missing or does not decode, or a failed read or write.
    pub fn replay(
        &mut self,
        command: &SessionRequest<'_>,
        rows: &mut impl RowTransaction,
    ) -> Result<CachedOutcome, ApplyError> {
        let key = response_key(&command.id, command.sequence);
        let missing = || {
            let what =
                format!("sequence {} of session {} is missing", command.sequence, command.id);
            DecodeError::new("the session table", what)
        };
        let mut row = CachedResponse::decode(rows.get(&key)?.ok_or_else(missing)?)?;
        let session = self.sessions.get_mut(&command.id).ok_or_else(missing)?;
        if command.floor() > session.floor {
            session.floor = command.floor();
            // The row that held the old floor may be removed, so store the new one here.
            row.answered_below = session.floor;
            rows.put(&key, row.encode())?;
            let gone = session.drain_acknowledged();
            self.delete_rows(&command.id, &gone, rows)?;
        }
        Ok(row.stored)
    }

    /// Deletes the rows that a session has dropped.
    fn delete_rows(
        &mut self,
        id: &SessionId,
        gone: &[IndexedRow],
        rows: &mut impl RowTransaction,
    ) -> Result<(), ApplyError> {
        for row in gone {
            rows.delete(&response_key(id, row.sequence))?;
            self.release(row);
        }
        Ok(())
    }
}

fn expired(id: &SessionId, now: LogTime, ttl_ms: u64) -> bool {
    id.created_at().0.saturating_add(ttl_ms << 16) <= now.0
}

fn duplicate(row: &IndexedRow, command: &SessionRequest<'_>) -> SessionCheck {
    let sequence = command.sequence;
    let is_same = match command.content {
        // A cancel returns the cached outcome regardless of content.
        RequestContent::Cancel => true,
        _ if row.cancelled => {
            return SessionCheck::Rejected(Rejection::SequenceCancelled { sequence });
        }
        RequestContent::Write(operations) => {
            row.fingerprint.matches(&command.fingerprint, operations)
        }
        RequestContent::Program => row.fingerprint.digest() == command.fingerprint.digest(),
    };
    if is_same {
        SessionCheck::Duplicate
    } else {
        SessionCheck::Rejected(Rejection::SequenceReused { sequence })
    }
}

pub(crate) fn row_cost(key: &RowKey, value: &[u8]) -> u32 {
    (key.as_bytes().len() + value.len()) as u32 + ROW_OVERHEAD_BYTES as u32
}
