//! Session rows: the cached responses that deduplicate writes.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::limits::SESSION_ID_BYTES;
use quorate_storage::{Destination, RowKey, RowKind};

use super::{LoadFrom, ParentRow, Row, RowPolicy, ShardState};
use crate::cached_response::{CachedOutcome, CachedResponse, decode_response_key, response_key};
use crate::error::{ApplyError, DecodeError};
use crate::idempotency::{decode_row, is_keyed};
use crate::log_time::LogTime;
use crate::session_id::SessionId;
use crate::sessions::SessionLimits;

pub(super) struct SessionRows;

impl RowPolicy for SessionRows {
    /// A cached response does not record its keys, so a retry may reach any child.
    fn destination<'k>(&self, _: &'k RowKey) -> Destination<'k> {
        Destination::Broadcast
    }

    /// - A sequence that either parent saw acknowledged, or a session it saw closed, stays so.
    /// - A session that used one sequence for different writes is closed, because neither response
    ///   is valid for the other write. Its retries then report an unknown outcome.
    /// - Limits drop nothing. A session or table over its limit keeps all its responses, and
    ///   accepts no new sequences until it is below the limit again.
    /// - Of two responses for one idempotency key and content, the earlier has expired.
    fn merge(&self, rows: &[ParentRow<'_>], merged: &mut Vec<Row>) -> Result<(), DecodeError> {
        let (rows, keyed) = rows.split_at(rows.partition_point(|row| !is_keyed(row.key)));
        for session in rows.chunk_by(|a, b| session_of(a.key) == session_of(b.key)) {
            let rows = session.iter().map(ParentRow::to_row);
            // Requests are waiting, so skip decoding in the common case of a single source.
            if session.iter().all(|row| row.parent == session[0].parent) {
                merged.extend(rows);
                continue;
            }
            let (id, _) = decode_response_key(session[0].key)?;
            for (sequence, row) in merge_session(rows)? {
                merged.push((response_key(&id, sequence), row.encode().into()));
            }
        }
        for same in keyed.chunk_by(|a, b| a.key == b.key) {
            let mut latest = &same[0];
            for other in &same[1..] {
                if decode_row(other.value.clone())?.0 > decode_row(latest.value.clone())?.0 {
                    latest = other;
                }
            }
            merged.push(latest.to_row());
        }
        Ok(())
    }

    fn load_from(&self) -> Option<LoadFrom> {
        Some(LoadFrom::InheritedOrStore)
    }

    fn load(&self, state: &mut ShardState, key: &RowKey, row: Bytes) -> Result<(), DecodeError> {
        if is_keyed(key) {
            return state.idempotency.load_row(key, row);
        }
        state.sessions.load_row(key, row)
    }
}

/// Removes the responses that have expired at `log_time` from the rows that a child inherits.
///
/// Only entries remove them otherwise, a few at a time. An idle shard that absorbs one neighbour
/// after another would collect theirs without bound, and then refuse writes for lack of room.
///
/// # Errors
/// A row is corrupt.
pub fn drop_expired_responses(
    rows: &mut Vec<(RowKey, Bytes)>,
    log_time: u64,
    limits: SessionLimits,
) -> Result<(), ApplyError> {
    for (key, row) in std::mem::take(rows) {
        let since = match key.kind() {
            RowKind::Session if is_keyed(&key) => Some(decode_row(row.clone())?.0),
            RowKind::Session => Some(decode_response_key(&key)?.0.created_at()),
            _ => None,
        };
        if since.is_none_or(|since| log_time < since.0.saturating_add(limits.ttl_ms << 16)) {
            rows.push((key, row));
        }
    }
    Ok(())
}

fn session_of(key: &RowKey) -> Option<&[u8]> {
    key.key().get(..SESSION_ID_BYTES)
}

/// Merges one session's rows from two parents, and returns them by sequence.
fn merge_session(
    rows: impl Iterator<Item = Row>,
) -> Result<BTreeMap<u64, CachedResponse>, DecodeError> {
    let mut session = BTreeMap::new();
    for (key, row) in rows {
        let ((_, sequence), row) = (decode_response_key(&key)?, CachedResponse::decode(row)?);
        let known = session.entry(sequence).or_insert_with(|| row.clone());
        known.answered_below = known.answered_below.max(row.answered_below);
        known.last |= row.last;
        if (known.fingerprint, &known.stored) != (row.fingerprint, &row.stored) {
            let (fingerprint, stored) = (row.fingerprint.cancelled(), CachedOutcome::Cancelled);
            session.insert(
                u64::MAX,
                CachedResponse { last: true, fingerprint, answered_below: u64::MAX, stored },
            );
        }
    }
    let floor = session.values().map(|row| row.answered_below).max().unwrap_or(0);
    let end = session.iter().rfind(|(_, row)| row.last).map(|(sequence, _)| *sequence);
    let kept = end.map_or(floor..=u64::MAX, |end| end..=end);
    session.retain(|sequence, _| kept.contains(sequence));
    Ok(session)
}

/// A redacted description of a cached response, for log inspection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseSummary {
    /// The write was applied.
    Applied {
        /// The index of its entry. Later entries with the same sequence are retries.
        index: u64,
    },
    /// A condition failed, and nothing was changed.
    ConditionFalse {
        /// As in [`ResponseSummary::Applied`].
        index: u64,
    },
    /// A transaction exceeded a limit or failed in an increment, and nothing was changed.
    Refused {
        /// As in [`ResponseSummary::Applied`].
        index: u64,
    },
    /// An increment found a non-numeric value or would have overflowed.
    NotANumber,
    /// The write was cancelled before it arrived.
    Cancelled,
}

impl ResponseSummary {
    /// Returns the key of the row that caches the response to a sequence.
    #[must_use]
    pub fn row_key(session: &SessionId, sequence: u64) -> RowKey {
        response_key(session, sequence)
    }

    /// Summarizes a session row for the entry at index `at` and log time `stamp`. A shard that
    /// counts revisions caches no index, so a repeated entry gets the revision of the original.
    ///
    /// # Errors
    /// The row is corrupt.
    pub fn read(row: Bytes, at: u64, stamp: LogTime) -> Result<ResponseSummary, DecodeError> {
        let index_of = |cached: u64, time: LogTime| match time.cmp(&stamp) {
            Ordering::Less => cached,
            Ordering::Equal => at,
            Ordering::Greater => cached.max(at + 1),
        };
        Ok(match CachedResponse::decode(row)?.stored {
            CachedOutcome::Completed(done) => {
                let index = index_of(done.index, done.log_time);
                if done.applied { Self::Applied { index } } else { Self::ConditionFalse { index } }
            }
            CachedOutcome::Transaction(done) => {
                let index = index_of(done.index, done.log_time);
                match (done.outcome.applied, done.outcome.refusal) {
                    (true, _) => Self::Applied { index },
                    (false, None) => Self::ConditionFalse { index },
                    (false, Some(_)) => Self::Refused { index },
                }
            }
            CachedOutcome::NotANumber(_) => Self::NotANumber,
            CachedOutcome::Cancelled => Self::Cancelled,
        })
    }
}
