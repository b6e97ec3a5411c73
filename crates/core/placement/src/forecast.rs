//! Predicts all the moves that follow a change, for dry runs.
//!
//! A schedule has at most one step per group, but a new placement may replace every replica. The
//! forecast therefore completes each schedule on a copy of the map, and then plans again.

use std::collections::BTreeSet;

use quorate_proto::raft::v1::HeldReplica;
use quorate_proto::v1::{ClusterMap, MapReplica};

use crate::reports::{NodeReports, total_bytes};
use crate::schedule::{Schedule, compute_schedule};
use crate::{keyspaces, moves};

/// More rounds than it takes to replace all voters and read replicas of a group.
const ROUNDS_MAX: usize = 64;

/// Returns the current schedule, followed by the steps that become due if all moves succeed and no
/// shard changes in size or load.
#[must_use]
pub fn forecast(map: &ClusterMap, reports: &NodeReports) -> Schedule {
    let (mut map, mut reports) = (map.clone(), reports.clone());
    finish_creations(&mut map, &mut reports);
    moves::cancel_misplaced(&mut map);
    let mut schedule = compute_schedule(&map, &reports);
    let mut done = 0;
    for _ in 0..ROUNDS_MAX {
        if done == schedule.steps.len() && map.moves.is_empty() {
            break;
        }
        schedule.steps[done..].iter().for_each(|step| moves::begin(&mut map, step));
        done = schedule.steps.len();
        finish_moves(&mut map, &mut reports);
        schedule.steps.extend(compute_schedule(&map, &reports).steps);
    }
    schedule
}

fn finish_creations(map: &mut ClusterMap, reports: &mut NodeReports) {
    let mut created = BTreeSet::new();
    for shard in map.keyspace_shards.iter().filter(|shard| shard.is_creating()) {
        shard.replicas.iter().for_each(|it| set_report(reports, shard.id, it, Some(0)));
        created.insert(shard.id);
    }
    keyspaces::activate(map, &created);
}

fn finish_moves(map: &mut ClusterMap, reports: &mut NodeReports) {
    for movement in map.moves.clone() {
        let (shard, succeeds) = (movement.shard, !movement.cancelled);
        let bytes = reports.bytes(shard, map.replicas_of(shard));
        if let Some(old) = map.replica(shard, movement.remove_replica_id).filter(|_| succeeds) {
            set_report(reports, shard, old, None);
        }
        if let Some(new) = map.replica(shard, movement.add_replica_id) {
            set_report(reports, shard, new, succeeds.then_some(bytes));
        }
        moves::end(map, &movement, succeeds);
    }
}

/// Makes a reachable node report a healthy replica of this size or, for `None`, no replica.
fn set_report(reports: &mut NodeReports, shard: u64, replica: &MapReplica, bytes: Option<u64>) {
    let Some(node) = reports.by_node.get_mut(&replica.node_id) else { return };
    let at = node.replicas.partition_point(|held| held.shard < shard);
    if node.replicas.get(at).is_some_and(|held| held.shard == shard) {
        node.free_bytes = node.free_bytes.saturating_add(total_bytes(&node.replicas.remove(at)));
    }
    if let Some(bytes) = bytes {
        let replica_id = replica.replica_id;
        let held = HeldReplica { shard, replica_id, applied: 1, bytes, ..HeldReplica::default() };
        node.replicas.insert(at, held);
        node.free_bytes = node.free_bytes.saturating_sub(bytes);
    }
}
