//! Tells a node's background work which replicas need attention, so that it never polls idle ones.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use quorate_raft::GroupId;
use tokio::sync::Notify;

/// The replicas that changed since the consumer last looked. Each is listed at most once.
#[derive(Debug, Default)]
pub(crate) struct ChangedShards {
    groups: Mutex<BTreeSet<GroupId>>,
    added: Notify,
    /// Notified when a replica's state is found damaged, or the replica pauses.
    pub(crate) repair_wanted: Notify,
}

impl ChangedShards {
    pub(crate) fn mark(&self, group: GroupId) {
        if self.groups.lock().insert(group) {
            self.added.notify_one();
        }
    }

    /// Waits until the set is not empty, and takes it.
    pub(crate) async fn take(&self) -> BTreeSet<GroupId> {
        loop {
            let groups = std::mem::take(&mut *self.groups.lock());
            if !groups.is_empty() {
                return groups;
            }
            self.added.notified().await;
        }
    }
}
