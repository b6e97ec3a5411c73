//! Creates new, empty replicas.

use std::sync::Arc;

use quorate_bugs::{CrashPoint, crash_point};
use quorate_raft::{GroupId, Membership, NodeId, Replica};
use quorate_storage::{Database, DeltaBudget, ShardInit, ShardSpan, ShardStore, StorageError};

use crate::Engine;

/// The initial state of the replica on node `me`; `None` when the node holds none.
#[must_use]
pub fn replica_init(
    group: GroupId,
    replicas: &[Replica],
    me: NodeId,
    span: ShardSpan,
    shard_epoch: u64,
) -> Option<ShardInit> {
    let replica = replicas.iter().find(|replica| replica.node == me)?;
    Some(ShardInit {
        group,
        replica: replica.id,
        membership: Membership::of_voters(replicas.iter().copied()),
        span,
        shard_epoch,
    })
}

/// Creates replicas durably and adds them to the engine. The preferred leader campaigns
/// immediately, so that a new shard does not wait for an election timeout.
///
/// # Errors
/// Returns a write failure, which the caller must treat as fatal.
pub fn create_replicas(
    sled: &Database,
    budget: &Arc<DeltaBudget>,
    engine: &Engine,
    me: NodeId,
    wanted: Vec<ShardInit>,
) -> Result<(), StorageError> {
    for init in wanted {
        let group = init.group;
        let preferred = init.membership.voters().next().map(|first| first.node) == Some(me);
        let store = ShardStore::create(sled, init, budget.clone())?;
        crash_point(CrashPoint::ReplicaCreated);
        if let Err(error) = engine.add(store, None, false) {
            // The state was just created and is empty, so this is a bug, not damage.
            return Err(StorageError::Invalid {
                what: format!("{group} cannot be opened: {error}"),
            });
        }
        if preferred {
            engine.campaign(group);
        }
    }
    Ok(())
}
