//! The state of transactions, expiry, leases and change history in a replica.

use prost::Message;
use quorate_proto::raft::v1::{Command, TxnAttempt};
use quorate_raft::Entry;
use quorate_state_machine::command::prepares;
use quorate_state_machine::leases::is_lease_row;
use quorate_storage::{RowCounts, RowKind, ShardStore, StorageError};
use serde::Serialize;

/// The rows of transactions, expiry, leases and change history in a checkpoint. Field names are
/// part of the stable JSON output.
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
    /// Leases whose home is this shard.
    pub leases: u64,
    /// Keys with a lease.
    pub leased_keys: u64,
    /// The bytes of the change history.
    pub history_bytes: u64,
    /// The bytes of all these rows, without the current values of keys.
    pub bytes: u64,
}

impl PendingRows {
    /// Counts the rows. Returns `None` if there are none.
    pub(super) fn count(store: &ShardStore) -> Result<Option<Self>, StorageError> {
        let RowCounts { other_bytes: bytes, history_bytes, .. } = store.applied_state().counts;
        if bytes == 0 {
            return Ok(None);
        }
        let count = |kind| store.rows(kind)?.try_fold(0_u64, |count, row| row.map(|_| count + 1));
        let leases = store.rows(RowKind::Lease)?.try_fold(0_u64, |count, row| {
            row.map(|(key, _)| count + u64::from(is_lease_row(&key)))
        })?;
        Ok(Some(Self {
            shard: store.header().group.0,
            intents: count(RowKind::Intent)?,
            decisions: count(RowKind::Decision)?,
            expiring_keys: count(RowKind::Expiry)?,
            leases,
            leased_keys: count(RowKind::Attachment)?,
            history_bytes,
            bytes,
        }))
    }
}

/// Returns the attempts that a command entry prepares.
pub(super) fn prepared_by(entry: &Entry) -> Vec<TxnAttempt> {
    // Decoding a slice copies the fields, so that the attempt does not keep the log in memory.
    let action = Command::decode(&entry.payload[..]).ok().and_then(|command| command.action);
    action.iter().flat_map(prepares).filter_map(|prepare| prepare.attempt.clone()).collect()
}
