//! Starts, cancels and completes replica moves in the cluster map.
//!
//! A move lists its new replica as a learner, which makes the target node create it. The group adds
//! the learner, waits for it to catch up, and swaps the voters by joint consensus (Raft paper §6).
//! Once that commits, the move ends and the old replica leaves the map, which makes its node delete
//! it. A read replica is moved in the same way, but stays a learner.

mod limits;

use std::collections::BTreeSet;

use quorate_proto::v1::{ClusterMap, MapMove, MapNodeState, MapReplica, MapReplicaRole};

use self::limits::MoveLimits;
pub use self::limits::{MOVES_PER_NODE, SMALL_MOVES_MAX};
use crate::journals;
use crate::maintenance;
use crate::planner::{MoveReason, PlanStep, ReplicaChange};
pub use crate::policy::rebalance;
use crate::pools::Pools;
use crate::reports::{NodeReports, group_names, groups_on};
use crate::schedule::schedule_within;

/// Starts the moves that can start, and ends completed decommissions, balancing rounds and
/// maintenance times.
pub fn advance(map: &mut ClusterMap, reports: &NodeReports) {
    maintenance::expire(map, reports.now_ms);
    cancel_misplaced(map);
    let mut limits = MoveLimits::new(map, reports);
    let schedule = schedule_within(map, reports, limits.moves_to_plan());
    for step in &schedule.steps {
        if matches!(step.change, ReplicaChange::TransferLeader(_))
            || limits.admit(map, step.shard, step.change.endpoints().1)
        {
            begin(map, step);
        }
    }
    end_decommissions(map, reports);
    let waits_for = |id| !reports.by_node.contains_key(&id) && !reports.lost.contains(&id);
    let waits =
        map.nodes.iter().any(|it| it.is_in_maintenance() || !it.is_gone() && waits_for(it.id));
    if let Some(policy) = &mut map.policy
        && schedule.steps.is_empty()
        && map.moves.is_empty()
        && map.reshardings.is_empty()
        && !waits
    {
        policy.balancing = false;
    }
}

/// Cancels the moves whose target no longer fits, because a label or a placement has changed.
pub(crate) fn cancel_misplaced(map: &mut ClusterMap) {
    if map.moves.is_empty() {
        return;
    }
    let pools = Pools::of(map);
    let misplaced = map.moves.iter().filter_map(|movement| {
        let pool = pools.of_group(movement.shard)?;
        let new = map.replica(movement.shard, movement.add_replica_id)?;
        let fits = match new.reader {
            true => pool.reader_slots().iter().any(|slot| slot.contains(&new.node_id)),
            false => pool.allows(new.node_id),
        };
        (!fits).then_some(movement.shard)
    });
    let misplaced: BTreeSet<u64> = misplaced.collect();
    cancel(map, |movement, _| misplaced.contains(&movement.shard));
}

fn replicas_mut(map: &mut ClusterMap, group: u64) -> &mut Vec<MapReplica> {
    match map.shards.iter_mut().chain(&mut map.keyspace_shards).find(|shard| shard.id == group) {
        Some(shard) => &mut shard.replicas,
        None => {
            assert_eq!(group, 0, "a step or a move names a group of its map");
            &mut map.meta_replicas
        }
    }
}

/// Adds the move for a step. A change of the preferred leader needs none, and is done at once.
pub(crate) fn begin(map: &mut ClusterMap, step: &PlanStep) {
    if let ReplicaChange::TransferLeader(node) = step.change {
        replicas_mut(map, step.shard).sort_by_key(|replica| replica.node_id != node);
        return;
    }
    let (shard, (from, to)) = (step.shard, step.change.endpoints());
    let old = map.replicas_of(shard).iter().find(|replica| replica.node_id == from);
    let mut movement = MapMove {
        shard,
        remove_replica_id: old.map_or(0, |old| old.replica_id),
        why: step.reason.as_str().to_owned(),
        map_epoch: map.epoch + 1,
        repairs: matches!(
            step.reason,
            MoveReason::Lost | MoveReason::Damaged | MoveReason::UnderReplicated
        ),
        ..MapMove::default()
    };
    if to != 0 {
        movement.add_replica_id = map.next_replica_id;
        map.next_replica_id += 1;
        let role = MapReplicaRole::Learner.into();
        let new = MapReplica {
            replica_id: movement.add_replica_id,
            node_id: to,
            role,
            reader: step.reader,
        };
        // The first voter is the preferred leader, which a learner in front will become.
        let replicas = replicas_mut(map, shard);
        replicas.insert(if step.leads { 0 } else { replicas.len() }, new);
    }
    map.moves.insert(map.moves.partition_point(|other| other.shard < shard), movement);
    if step.reason == MoveReason::Damaged {
        // The node may have been the preferred leader.
        rebalance(map);
    }
}

/// Returns the source and target nodes of a move, with 0 for none.
#[must_use]
pub fn endpoints(map: &ClusterMap, movement: &MapMove) -> (u64, u64) {
    let node = |id| map.replica(movement.shard, id).map_or(0, |replica| replica.node_id);
    (node(movement.remove_replica_id), node(movement.add_replica_id))
}

/// Cancels the moves that `which` selects, given each move and its [`endpoints`].
pub fn cancel(map: &mut ClusterMap, which: impl Fn(&MapMove, (u64, u64)) -> bool) {
    for at in 0..map.moves.len() {
        let is_chosen = which(&map.moves[at], endpoints(map, &map.moves[at]));
        map.moves[at].cancelled |= is_chosen;
    }
}

/// Removes a move from the map, once its group has committed either the new voters (`succeeded`) or
/// the removal of the learner. Does nothing if the move has already ended.
pub fn end(map: &mut ClusterMap, movement: &MapMove, succeeded: bool) {
    if map.move_of(movement.shard).is_none_or(|now| now.map_epoch != movement.map_epoch) {
        return;
    }
    let (from, to) = endpoints(map, movement);
    map.moves.retain(|other| other.shard != movement.shard);
    let replicas = replicas_mut(map, movement.shard);
    let at = |id| replicas.iter().position(|replica| replica.replica_id == id);
    let moved = at(movement.add_replica_id).or(at(movement.remove_replica_id));
    let kind = if moved.is_some_and(|at| replicas[at].reader) { "read replica" } else { "replica" };
    if let (true, Some(new), old) =
        (succeeded, at(movement.add_replica_id), at(movement.remove_replica_id))
    {
        if !replicas[new].is_lost() && !replicas[new].reader {
            replicas[new].set_role(MapReplicaRole::Unspecified);
        }
        // A replica rebuilt on the same node keeps its leader preference.
        old.filter(|_| from == to).into_iter().for_each(|old| replicas.swap(new, old));
    }
    let removed = if succeeded { movement.remove_replica_id } else { movement.add_replica_id };
    replicas.retain(|replica| replica.replica_id != removed);
    // The first replica is the preferred leader.
    replicas.sort_by_key(|replica| replica.reader);
    let what = match (from, to) {
        _ if !succeeded => "move cancelled".to_owned(),
        (0, to) => format!("{kind} added on n{to}"),
        (from, 0) => format!("{kind} removed from n{from}"),
        _ if from == to => format!("{kind} rebuilt on n{to}"),
        _ => format!("{kind} moved from n{from} to n{to}"),
    };
    map.note(format!("{}: {what} ({})", group_names(&[movement.shard]), movement.why));
}

/// Marks a node's data directory and all its replicas as lost, and sets the node's state. A
/// leaving node is removed in any case: its successor in a vacant entry would be a full member.
pub fn mark_node_lost(map: &mut ClusterMap, id: u64, state: MapNodeState) {
    cancel(map, |_, (_, to)| to == id);
    let standby = map.reshardings.iter_mut().flat_map(|movement| &mut movement.standby);
    let shards = map.shards.iter_mut().chain(&mut map.keyspace_shards).chain(standby);
    let of_shards = shards.flat_map(|shard| {
        shard.kept.retain(|copy| copy.node_id != id);
        &mut shard.replicas
    });
    let replicas = of_shards.chain(&mut map.meta_replicas).filter(|it| it.node_id == id);
    replicas.for_each(|replica| replica.set_role(MapReplicaRole::Lost));
    for node in map.nodes.iter_mut().filter(|node| node.id == id) {
        let is_leaving = node.state() == MapNodeState::Leaving;
        node.set_state(if is_leaving { MapNodeState::Removed } else { state });
        node.incarnation.clear();
        node.peer_address.clear();
        node.client_address.clear();
        node.etcd_urls.clear();
        node.maintenance_until_ms = 0;
    }
}

fn end_decommissions(map: &mut ClusterMap, reports: &NodeReports) {
    let leaving = map.nodes.iter().filter(|node| node.state() == MapNodeState::Leaving);
    for id in leaving.map(|node| node.id).collect::<Vec<_>>() {
        let is_empty = reports.by_node.get(&id).is_none_or(|report| report.replicas.is_empty());
        let has_handed_over = || journals::held_by(map, reports, id).is_empty();
        if is_empty && groups_on(map, id).is_empty() && has_handed_over() {
            mark_node_lost(map, id, MapNodeState::Removed);
            map.note(format!("n{id} is decommissioned"));
        }
    }
}
