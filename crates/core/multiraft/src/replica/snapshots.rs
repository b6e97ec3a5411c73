//! Requests to send snapshots, and the staging area for received ones.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorate_raft::{GroupId, Replica, ReplicationSession, SnapshotSend};
use quorate_storage::Installer;

/// A leader's request to send a snapshot.
#[derive(Debug)]
pub struct SnapshotRequest {
    /// The group.
    pub group: GroupId,
    /// The sending replica.
    pub from: Replica,
    /// The receiver, with term and session.
    pub send: SnapshotSend,
}

/// Fully received snapshots awaiting installation. Only the newest per group is kept.
#[derive(Default)]
pub struct StagedSnapshots {
    by_group: Mutex<BTreeMap<GroupId, (ReplicationSession, Installer)>>,
}

impl StagedSnapshots {
    /// Stages a snapshot, replacing any earlier one for the group.
    pub fn put(&self, group: GroupId, session: ReplicationSession, installer: Installer) {
        self.by_group.lock().insert(group, (session, installer));
    }

    /// Drops a removed replica's snapshot. Blocks on the disk.
    pub fn discard(&self, group: GroupId) {
        let waiting = self.by_group.lock().remove(&group);
        drop(waiting);
    }

    /// Takes the staged snapshot if it belongs to `session`.
    pub(crate) fn take(&self, group: GroupId, session: ReplicationSession) -> Option<Installer> {
        let mut by_group = self.by_group.lock();
        let (waiting, _) = by_group.get(&group)?;
        if *waiting != session {
            return None;
        }
        by_group.remove(&group).map(|(_, installer)| installer)
    }
}
