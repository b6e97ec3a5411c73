//! Lease and attachment rows. There can be millions, so they are not loaded.

use quorate_storage::{Destination, RowKey};

use super::RowPolicy;
use crate::codec::split_number;

pub(super) struct LeaseRows;

impl RowPolicy for LeaseRows {
    /// The key ends with the id, whose owner is the lease's home.
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        key.key().last_chunk::<8>().map_or(Destination::Discard, |id| Destination::OwnerOf(id))
    }
}

pub(super) struct AttachmentRows;

impl RowPolicy for AttachmentRows {
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        split_number(key).map_or(Destination::Discard, |(_, key)| Destination::OwnerOf(key))
    }
}
