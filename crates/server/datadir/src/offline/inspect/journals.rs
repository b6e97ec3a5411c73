//! The journals of CRDT shards, and the settled state to compare them with.

use std::sync::Arc;

use quorate_crdt::{Ledger, Update};
use quorate_raft::Entry;
use quorate_state_machine::{ApplyError, StateMachine};
use quorate_storage::journal::RecoveredJournal;
use quorate_storage::{ReplicaKey, ShardStore};
use serde::Serialize;

/// The journal of a replica. Field names are part of the stable JSON output.
#[derive(Clone, Debug, Serialize)]
pub struct Journal {
    /// The shard.
    pub shard: u64,
    /// The replica, which may have left the node.
    pub replica_id: u64,
    /// The number of readable updates.
    pub updates: u64,
    /// Their encoded size.
    pub bytes: u64,
    /// How many of them are in neither the rows nor the log of the shard; `None` if the directory
    /// has no readable replica of it.
    pub unsettled: Option<u64>,
    /// Whether later updates may be lost.
    pub damaged: bool,
    #[serde(skip)]
    pub(crate) content: Vec<Update>,
}

impl Journal {
    /// Decodes a journal up to its first malformed record.
    pub(super) fn decode(
        (shard, replica): ReplicaKey,
        RecoveredJournal { records, is_damaged }: RecoveredJournal,
        ledger: Option<&Ledger>,
    ) -> Self {
        let content: Vec<_> =
            records.iter().map_while(|record| Update::decode(record.clone()).ok()).collect();
        let unsettled = |ledger: &Ledger| {
            content.iter().filter(|update| !ledger.frontier.contains(update.dot)).count() as u64
        };
        Self {
            shard: shard.0,
            replica_id: replica.0,
            updates: content.len() as u64,
            bytes: records[..content.len()].iter().map(|record| record.len() as u64).sum(),
            unsettled: ledger.map(unsettled),
            damaged: is_damaged || content.len() < records.len(),
            content,
        }
    }
}

/// Applies the entries after the checkpoint in memory, and returns the resulting ledger.
pub(super) fn replay(store: &mut ShardStore, entries: &[Entry]) -> Result<Arc<Ledger>, ApplyError> {
    let mut machine = StateMachine::load(store, None)?;
    let checkpoint = store.applied().index;
    for entry in entries.iter().filter(|entry| entry.index > checkpoint) {
        let mut transaction = store.begin(entry.id(), entry.stamp);
        machine.apply_entry(entry, &mut transaction)?;
        transaction.commit();
    }
    Ok(machine.watermark(store.applied(), store.log_time()).crdt.unwrap_or_default())
}
