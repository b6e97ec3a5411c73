//! Meta rows: a shard's seal, mode and CRDT ledger. See `map_state` for those of the meta group.

use bytes::Bytes;
use quorate_crdt::Ledger;
use quorate_raft::{Index, LogId, Term};
use quorate_storage::{Destination, RowKey, RowKind};

use super::{LoadFrom, ParentRow, Row, RowPolicy, ShardState};
use crate::codec::RowReader;
use crate::crdt_rows::ledger_key;
use crate::error::DecodeError;
use crate::mode::ModeState;

const FORMAT: u8 = 1;

pub(super) struct MetaRows;

impl RowPolicy for MetaRows {
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        if *key == ModeState::key() { Destination::Broadcast } else { Destination::Discard }
    }

    /// The latest mode and round win, so the child accepts no import that a parent had fenced.
    fn merge(&self, rows: &[ParentRow<'_>], merged: &mut Vec<Row>) -> Result<(), DecodeError> {
        let (mut latest, mut winner) = (ModeState::default(), None);
        for row in rows {
            let state = ModeState::decode(row.value.clone())?;
            if state.is_after(&latest) {
                (latest, winner) = (state, Some(row.to_row()));
            }
        }
        merged.extend(winner);
        Ok(())
    }

    fn load_from(&self) -> Option<LoadFrom> {
        Some(LoadFrom::Store)
    }

    fn load(&self, state: &mut ShardState, key: &RowKey, row: Bytes) -> Result<(), DecodeError> {
        if *key == Seal::key() {
            state.seal = Some(Seal::decode(row)?);
        } else if *key == ModeState::key() {
            state.mode = ModeState::decode(row)?;
        } else if *key == ledger_key() {
            state.crdt = Some(Ledger::decode(row)?.into());
        }
        Ok(())
    }
}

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
    pub fn decode(row: Bytes) -> Result<Self, DecodeError> {
        let mut reader = RowReader::new(row, "the seal of a shard");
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
