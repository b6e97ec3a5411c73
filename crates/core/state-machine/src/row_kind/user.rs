//! User rows: one [`Record`](crate::Record) per key, or the cells of a CRDT shard, which never
//! splits or merges.

use quorate_storage::{Destination, RowKey};

use super::RowPolicy;

pub(super) struct UserRows;

impl RowPolicy for UserRows {
    fn destination<'k>(&self, key: &'k RowKey) -> Destination<'k> {
        Destination::OwnerOf(key.key())
    }
}
