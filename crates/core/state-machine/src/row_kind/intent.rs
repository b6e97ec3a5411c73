//! Intent rows: the locks of prepared transactions.

use bytes::Bytes;
use quorate_storage::{Destination, RowKey};

use super::{LoadFrom, RowPolicy, ShardState};
use crate::error::DecodeError;
use crate::intents::row::locked_key;

pub(super) struct IntentRows;

impl RowPolicy for IntentRows {
    /// Ranges go to every child. In a child that they do not overlap, recovery removes them.
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        locked_key(key).map_or(Destination::Broadcast, Destination::OwnerOf)
    }

    fn load_from(&self) -> Option<LoadFrom> {
        Some(LoadFrom::Store)
    }

    fn load(&self, state: &mut ShardState, key: &RowKey, row: Bytes) -> Result<(), DecodeError> {
        state.intents.load_row(key, row)
    }
}
