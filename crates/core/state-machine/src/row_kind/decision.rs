//! Decision rows: commits that other shards have yet to resolve.

use bytes::Bytes;
use quorate_storage::{Destination, RowKey};

use super::{LoadFrom, RowPolicy, ShardState};
use crate::decisions::anchor_of;
use crate::error::DecodeError;

pub(super) struct DecisionRows;

impl RowPolicy for DecisionRows {
    /// Participants ask the current owner of the anchor key for the outcome.
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        Destination::OwnerOf(anchor_of(key))
    }

    fn load_from(&self) -> Option<LoadFrom> {
        Some(LoadFrom::Store)
    }

    fn load(&self, state: &mut ShardState, key: &RowKey, row: Bytes) -> Result<(), DecodeError> {
        state.decisions.load_row(key, row)
    }
}
