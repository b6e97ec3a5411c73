//! Replaces a damaged state by the leader's, and makes room for that.
//!
//! The damaged rows may be the last copy of something. They stay until the snapshot is installed
//! or, on a disk without room for both, until another replica has verified all its rows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use quorate_multiraft::{RepairStep, ReplicaHandle};
use quorate_placement::total_bytes;
use quorate_proto::map::voters;
use quorate_proto::raft::v1::{AuditRequest, HeldReplica, RequestSnapshotRequest};
use quorate_proto::v1::MapReplica;
use quorate_raft::{GroupId, ReplicaId};
use quorate_storage::OrphanTree;
use tokio::time::sleep;
use tracing::{info, warn};

use super::Repair;
use crate::consistency_checker::check_on_node;
use crate::context::ControllerContext;
use crate::reports;

/// How often a step of the replacement is checked or repeated.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The entries that a voter may have yet to apply when it is asked to lead.
const LAG_ENTRIES_MAX: u64 = 1_000;
/// How often the removed replicas that take too much room are looked at.
const SPARE_INTERVAL: Duration = Duration::from_secs(2);

impl Repair {
    /// Keeps the replica paused for as long as a healthy voter leads, and until its state is
    /// replaced. Requests go to the other replicas meanwhile.
    pub(super) async fn replace_state(&self) {
        let (engine, mut has_room, mut has_transferred) = (&self.ctx.node_ctx.engine, false, false);
        while let Some(shard) = self.shard().filter(|shard| shard.state_damage().is_some()) {
            let applied = shard.reader.applied().0;
            let healthy = healthy_voters(&self.ctx, self.group).await;
            if let Some((leader, report)) = healthy.iter().find(|(_, it)| it.leads_in > 0) {
                engine.repair(self.group, RepairStep::Pause).await;
                if self.may_copy() && shard.has_damage() {
                    has_room = has_room || self.make_room(&shard, leader, report).await;
                    if has_room {
                        self.request_snapshot(leader).await;
                    }
                }
            } else {
                // A voter that is far behind may need a snapshot, which this replica cannot send.
                let is_current = |it: &HeldReplica| it.applied + LAG_ENTRIES_MAX >= applied;
                let successor = healthy.iter().find(|(_, report)| is_current(report));
                let may_transfer = shard.leadership().is_leader && !has_transferred;
                let Some((successor, _)) = successor.filter(|_| may_transfer) else { return };
                drop(engine.transfer(self.group, ReplicaId(successor.replica_id)));
                has_transferred = true;
            }
            drop(shard);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether the snapshot can be requested.
    async fn make_room(
        &self,
        shard: &ReplicaHandle,
        leader: &MapReplica,
        report: &HeldReplica,
    ) -> bool {
        let node_ctx = &self.ctx.node_ctx;
        if reports::free_bytes(node_ctx) >= total_bytes(report) {
            return true;
        }
        if !is_intact(&self.ctx, self.group, leader).await {
            return false;
        }
        node_ctx.engine.repair(self.group, RepairStep::DiscardRows).await;
        while self.shard().is_some() && shard.reader.has_garbage() {
            sleep(POLL_INTERVAL).await;
        }
        true
    }

    async fn request_snapshot(&self, leader: &MapReplica) {
        let request = RequestSnapshotRequest { shard: self.group.0, replica_id: self.replica.0 };
        // The next round repeats it, and the leader ignores it while it is sending.
        self.ctx
            .call_peer(leader.node_id, request, |mut client, request| async move {
                client.request_snapshot(request).await
            })
            .await;
    }
}

/// Returns the voters on other nodes that hold the group's state without known damage.
async fn healthy_voters(ctx: &ControllerContext, group: GroupId) -> Vec<(MapReplica, HeldReplica)> {
    let Some(map) = ctx.node_ctx.map.get() else { return Vec::new() };
    let map = map.proto();
    let others = voters(map.replicas_of(group.0)).filter(|it| it.node_id != ctx.node_id());
    let asked = Vec::from_iter(others.copied()).into_iter().map(|voter| async move {
        let (_, report) = reports::fetch(ctx, map.node(voter.node_id)?, 0).await?;
        let held = report.replicas.into_iter().find(|it| it.replica_id == voter.replica_id)?;
        (!held.damaged && held.applied > 0).then_some((voter, held))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Has a replica read all its rows, and returns whether they match its digest.
async fn is_intact(ctx: &ControllerContext, group: GroupId, replica: &MapReplica) -> bool {
    let request = AuditRequest { shard: group.0, run: rand::random() };
    while let Some(result) = check_on_node(ctx, replica, request).await {
        // Older nodes tell of damage only in their reports. One that has lost the replica never
        // finishes.
        let is_healthy = healthy_voters(ctx, group).await.iter().any(|(voter, _)| voter == replica);
        let (shard, peer) = (group.0, replica.node_id);
        if result.damaged || !is_healthy {
            warn!(shard, peer, "repair: keeping the damaged rows, the peer is not intact");
            break;
        }
        if result.done {
            info!(shard, peer, "repair: dropping the damaged rows to make room");
            return true;
        }
        sleep(POLL_INTERVAL).await;
    }
    false
}

/// The groups whose removed replica leaves no room for a new one, and whether it may be deleted.
#[derive(Clone, Debug, Default)]
pub struct SpareCopies(Arc<Mutex<BTreeMap<GroupId, bool>>>);

impl SpareCopies {
    /// Records which trees are `in_the_way`, and returns those of `all` that may be deleted.
    pub(crate) fn update(&self, in_the_way: &[OrphanTree], all: &[OrphanTree]) -> Vec<OrphanTree> {
        let mut groups = self.0.lock();
        let has = |trees: &[OrphanTree], group| trees.iter().any(|tree| tree.group == group);
        // A deletion that has begun goes on, although it has made some room.
        groups.retain(|group, is_due| has(if *is_due { all } else { in_the_way }, *group));
        for tree in in_the_way {
            groups.entry(tree.group).or_default();
        }
        all.iter().filter(|tree| groups.get(&tree.group) == Some(&true)).copied().collect()
    }

    /// Releases each of them once another replica of its group is verified.
    pub(super) async fn verify(self, ctx: Arc<ControllerContext>) {
        loop {
            sleep(SPARE_INTERVAL).await;
            let groups = self.0.lock().clone();
            for (group, _) in groups.into_iter().filter(|(_, is_due)| !is_due) {
                if let Some((voter, _)) = healthy_voters(&ctx, group).await.first()
                    && is_intact(&ctx, group, voter).await
                {
                    self.0.lock().entry(group).and_modify(|is_due| *is_due = true);
                }
            }
        }
    }
}
