//! Expiry rows: one per key with a TTL. There can be millions, so they are not loaded.

use quorate_storage::{Destination, RowKey};

use super::RowPolicy;
use crate::expiry::decode_expiry_key;

pub(super) struct ExpiryRows;

impl RowPolicy for ExpiryRows {
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        decode_expiry_key(key).map_or(Destination::Discard, |(_, key)| Destination::OwnerOf(key))
    }
}
