//! The engine's part in repairing a replica in place, which keeps its id, its log and its vote.
//!
//! The snapshot for a repair travels like any other, in a session that the leader's core does not
//! know. The receiver's core installs it if it is ahead of the log. Otherwise the core has nothing
//! to do, and the apply thread replaces only the state.

use quorate_raft::{GroupId, Index, Replica, ReplicaId, ReplicationSession, SnapshotSend};
use quorate_storage::StorageError;
use tokio::sync::oneshot;
use tracing::info;

use super::Engine;
use crate::apply::pool::ApplyInput;
use crate::apply::pool::repair::RepairStep;
use crate::replica::handle::damage::StateDamage;
use crate::{ReplicaHandle, SnapshotRequest};

/// The counter of a repair's session, which no leader reaches.
const REPAIR_COUNTER: u64 = u64::MAX;

/// Returns whether a snapshot is sent for a repair, and not for the Raft core.
#[must_use]
pub fn is_repair(session: ReplicationSession) -> bool {
    session.counter == REPAIR_COUNTER
}

impl Engine {
    /// Handles an error of a replica's storage: exits if it is fatal, and else records the damage.
    pub fn report(&self, shard: &ReplicaHandle, error: &StorageError) {
        if error.is_fatal() {
            self.fail(error);
        }
        shard.report(error);
    }

    /// Takes a step of a repair on the replica's apply thread.
    pub async fn repair(&self, group: GroupId, step: RepairStep) {
        let (done, is_done) = oneshot::channel();
        self.apply.push(group, ApplyInput::Repair { group, step, done });
        // Completion is signalled by dropping the sender.
        let _ = is_done.await;
    }

    /// Records that all rows of a replica with [`StateDamage::Blocks`] have been verified.
    pub fn blocks_repaired(&self, shard: &ReplicaHandle) {
        if shard.clear_state_damage(StateDamage::Blocks) {
            self.metrics.replica_repairs.inc();
            info!(shard = shard.group.0, "replica: repaired");
        }
    }

    /// Sends a member the state of a group that this node leads, unless that is in progress.
    pub fn send_repair(&self, group: GroupId, to: ReplicaId) {
        let Some(shard) = self.shards.get(group).filter(|it| it.is_serving()) else { return };
        let leadership = shard.leadership();
        let node = shard.members().node_of(to).filter(|_| leadership.is_leader);
        let Some((node, requests)) = node.zip(self.snapshots.upgrade()) else { return };
        let (term, mut repairing) = (leadership.term, shard.condition.repairing.lock());
        let session = ReplicationSession { term, counter: REPAIR_COUNTER };
        let send = SnapshotSend { to: Replica::new(to, node), term, session, at_least: Index(0) };
        let request = SnapshotRequest { group, from: shard.replica, send };
        if !repairing.contains(&to) && requests.try_send(request).is_ok() {
            repairing.insert(to);
        }
    }

    pub(super) fn repair_sent(&self, group: GroupId, to: ReplicaId) {
        if let Some(shard) = self.shards.get(group) {
            shard.condition.repairing.lock().remove(&to);
        }
    }
}
