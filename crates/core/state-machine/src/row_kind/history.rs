//! The rows of the change history. Changes and deletion markers follow their keys.

use bytes::Bytes;
use quorate_storage::{Destination, RowKey};

use super::{LoadFrom, ParentRow, Row, RowPolicy, ShardState};
use crate::codec::split_number;
use crate::error::DecodeError;
use crate::history::HistoryState;

pub(super) struct ChangeRows;

impl RowPolicy for ChangeRows {
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        split_number(key).map_or(Destination::Discard, |(_, key)| Destination::OwnerOf(key))
    }
}

pub(super) struct DeletionRows;

impl RowPolicy for DeletionRows {
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        Destination::OwnerOf(key.key())
    }
}

pub(super) struct RecordingRows;

impl RowPolicy for RecordingRows {
    fn destination<'k>(&self, _: &'k RowKey) -> Destination<'k> {
        Destination::Broadcast
    }

    /// Left to [`HistoryState::inherited_row`], which also sees the parents that lack the row.
    fn merge(&self, _: &[ParentRow<'_>], _: &mut Vec<Row>) -> Result<(), DecodeError> {
        Ok(())
    }

    fn load_from(&self) -> Option<LoadFrom> {
        Some(LoadFrom::InheritedOrStore)
    }

    fn load(&self, state: &mut ShardState, _: &RowKey, row: Bytes) -> Result<(), DecodeError> {
        state.derived.history = HistoryState::decode(Some(row))?;
        Ok(())
    }
}
