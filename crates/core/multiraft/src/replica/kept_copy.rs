//! Turns a stopped replica into a kept copy: a detached tree with the effects of its whole log.

use std::sync::Arc;

use quorate_raft::GroupId;
use quorate_state_machine::{ApplyError, StateMachine};
use quorate_storage::{
    Database, DeltaBudget, OrphanTree, RecoveredGroup, ShardStore, StorageError,
};
use tracing::{info, warn};

use super::restore::restored;
use crate::panic_guard::guarded;

/// Applies `log` to the state of a stopped replica, and detaches that state. The log may be freed
/// afterwards. As in a recovery, entries count even if they are not known to be committed.
///
/// # Errors
/// A write failed. A corrupt replica is detached at its last checkpoint.
pub fn keep_copy(
    database: &Database,
    budget: &Arc<DeltaBudget>,
    group: GroupId,
    log: RecoveredGroup,
) -> Result<(), StorageError> {
    match guarded(|| replay(database, budget, group, log)) {
        Ok(Ok(())) => info!(shard = group.0, "replica: kept for a later recovery"),
        Ok(Err(ApplyError::Storage(error))) if error.is_fatal() || error.is_transient() => {
            return Err(error);
        }
        Ok(Err(error)) => warn!(shard = group.0, %error, "replica: kept without its log"),
        Err(error) => warn!(shard = group.0, %error, "replica: kept without its log"),
    }
    OrphanTree::detach(database, group)
}

fn replay(
    database: &Database,
    budget: &Arc<DeltaBudget>,
    group: GroupId,
    mut log: RecoveredGroup,
) -> Result<(), ApplyError> {
    let Some(mut store) = ShardStore::reopen(database, group, budget.clone())? else {
        return Ok(());
    };
    let log = restored(store.header(), &mut log)
        .map_err(|error| StorageError::Damaged { what: error.to_string() })?;
    let mut machine = StateMachine::load(&store, None)?;
    for entry in log.entries.iter().filter(|entry| entry.index > log.applied.index) {
        let mut transaction = store.begin(entry.id(), entry.stamp);
        machine.apply_entry(entry, &mut transaction)?;
        transaction.commit();
    }
    while let Some(checkpoint) = store.freeze() {
        store.finish(checkpoint.run()?);
    }
    Ok(())
}
