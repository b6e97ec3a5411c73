//! User rows: one [`Record`](crate::Record) per key, or the cells of a CRDT shard, which never
//! splits or merges. Value rows follow their keys.

use quorate_storage::{Destination, RowKey};

use super::RowPolicy;
use crate::codec::split_number;

pub(super) struct UserRows;

impl RowPolicy for UserRows {
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        Destination::OwnerOf(key.key())
    }
}

pub(super) struct ValueRows;

impl RowPolicy for ValueRows {
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        split_number(key).map_or(Destination::Discard, |(_, key)| Destination::OwnerOf(key))
    }
}
