//! Meta rows. A shard's only meta row is its seal; see `map_state` for those of the meta group.

use std::collections::BTreeMap;

use bytes::Bytes;
use quorate_proto::limits::SESSION_ID_BYTES;
use quorate_raft::{Index, LogId, Term};
use quorate_storage::{RowKey, RowKind};

use crate::answer_row::{AnswerRow, Stored, answer_row_key, read_answer_row_key};
use crate::error::{ApplyError, Damaged};
use crate::reader::Reader;

const FORMAT: u8 = 1;

/// The entry that closed a shard for a split or merge. Later entries change no rows, so every
/// replica derives the same children.
///
/// Stored under the key `seal` as the format byte 1, followed by term, index and log time as
/// little-endian `u64`s.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seal {
    /// The entry's position in the log.
    pub at: LogId,
    /// The entry's log time.
    pub log_time: u64,
}

impl Seal {
    /// Returns the key of the seal's row.
    #[must_use]
    pub fn key() -> RowKey {
        RowKey::new(RowKind::Meta, 0, b"seal")
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let numbers = [self.at.term.0, self.at.index.0, self.log_time];
        [FORMAT].into_iter().chain(numbers.into_iter().flat_map(u64::to_le_bytes)).collect()
    }

    /// Decodes the seal's row.
    ///
    /// # Errors
    /// The row is corrupt.
    pub fn decode(row: Bytes) -> Result<Self, Damaged> {
        let mut reader = Reader::new(row, "the seal of a shard");
        if reader.u8()? != FORMAT {
            return Err(reader.damaged("its format is not 1"));
        }
        let at = LogId { term: Term(reader.u64()?), index: Index(reader.u64()?) };
        let log_time = reader.u64()?;
        reader.end().map(|()| Self { at, log_time })
    }

    /// Returns the starting point of a merged shard: the maximum of each field.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        let (term, index) = (self.at.term.max(other.at.term), self.at.index.max(other.at.index));
        Self { at: LogId { term, index }, log_time: self.log_time.max(other.log_time) }
    }
}

/// Returns the session rows of a child, in order, given those of each parent.
///
/// - A sequence that two parents remember alike, as after an earlier split, is remembered once.
/// - What one parent knows to be answered, or ended, is so in the child.
/// - A session that has used one sequence for different writes ends: neither answer may be given
///   for the other write. Each of its sequences is past, which leaves its outcome unknown.
/// - Nothing is dropped for a limit. A session with more unanswered sequences than one shard allows
///   gets all their answers, and takes no new one until it is below that; so does the table.
///
/// # Errors
/// A row that does not decode, of a session about which the parents differ.
pub fn inherit_sessions(
    parents: &[BTreeMap<RowKey, Bytes>],
) -> Result<Vec<(RowKey, Bytes)>, ApplyError> {
    let of_each = parents.iter().enumerate();
    let mut rows: Vec<_> =
        of_each.flat_map(|(parent, rows)| rows.iter().map(move |row| (parent, row))).collect();
    rows.sort_by_key(|(_, (key, _))| *key);
    rows.dedup_by_key(|(_, row)| *row);
    let mut inherited = Vec::with_capacity(rows.len());
    for session in
        rows.chunk_by(|(_, (one, _)), (_, (next, _))| session_of(one) == session_of(next))
    {
        let rows = session.iter().map(|(_, (key, row))| ((*key).clone(), (*row).clone()));
        // Calls wait meanwhile, and of most sessions one parent knows all there is.
        if session.iter().all(|(parent, _)| *parent == session[0].0) {
            inherited.extend(rows);
        } else {
            let (id, _) = read_answer_row_key(session[0].1.0)?;
            let joined = join_session(rows)?.into_iter();
            inherited
                .extend(joined.map(|(at, row)| (answer_row_key(&id, at), row.encode().into())));
        }
    }
    Ok(inherited)
}

fn session_of(key: &RowKey) -> Option<&[u8]> {
    key.key().get(..SESSION_ID_BYTES)
}

/// Merges one session's rows from two parents, and returns them by sequence.
fn join_session(
    rows: impl Iterator<Item = (RowKey, Bytes)>,
) -> Result<BTreeMap<u64, AnswerRow>, ApplyError> {
    let mut session = BTreeMap::new();
    for (key, row) in rows {
        let ((_, sequence), row) = (read_answer_row_key(&key)?, AnswerRow::decode(row)?);
        let known = session.entry(sequence).or_insert_with(|| row.clone());
        known.answered_below = known.answered_below.max(row.answered_below);
        known.last |= row.last;
        if (known.mark, &known.stored) != (row.mark, &row.stored) {
            let (mark, stored) = (row.mark.barred(), Stored::Barred);
            session
                .insert(u64::MAX, AnswerRow { last: true, mark, answered_below: u64::MAX, stored });
        }
    }
    let floor = session.values().map(|row| row.answered_below).max().unwrap_or(0);
    let end = session.iter().rfind(|(_, row)| row.last).map(|(sequence, _)| *sequence);
    let kept = end.map_or(floor..=u64::MAX, |end| end..=end);
    session.retain(|sequence, _| kept.contains(sequence));
    Ok(session)
}
