//! The state of transactions and expiry in a replica.

use prost::Message;
use quorate_proto::raft::v1::{Command, TxnAttempt, command::Action};
use quorate_raft::Entry;
use quorate_storage::{RowKind, ShardStore, StorageError};
use serde::Serialize;

/// The rows of transactions and expiry in a checkpoint. Field names are part of the stable JSON
/// output.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct PendingRows {
    /// The shard.
    pub shard: u64,
    /// Locks of prepared transactions on keys and ranges.
    pub intents: u64,
    /// Committed transactions that other shards may not have applied yet.
    pub decisions: u64,
    /// Keys with a time to live.
    pub expiring_keys: u64,
    /// The bytes of all these rows, without the expiring keys' values.
    pub bytes: u64,
}

impl PendingRows {
    /// Counts the rows. Returns `None` if there are none.
    pub(super) fn count(store: &ShardStore) -> Result<Option<Self>, StorageError> {
        let bytes = store.applied_state().counts.other_bytes;
        if bytes == 0 {
            return Ok(None);
        }
        let count = |kind| store.rows(kind)?.try_fold(0, |count, row| row.map(|_| count + 1));
        Ok(Some(Self {
            shard: store.header().group.0,
            intents: count(RowKind::Intent)?,
            decisions: count(RowKind::Decision)?,
            expiring_keys: count(RowKind::Expiry)?,
            bytes,
        }))
    }
}

/// Returns the attempt that a command entry prepares, if any.
pub(super) fn prepared_by(entry: &Entry) -> Option<TxnAttempt> {
    // Decoding a slice copies the fields, so that the attempt does not keep the log in memory.
    match Command::decode(&entry.payload[..]).ok()?.action? {
        Action::Prepare(prepare) => prepare.attempt,
        _ => None,
    }
}
