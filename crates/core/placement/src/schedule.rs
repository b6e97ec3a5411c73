//! Computes the placement actions that are due, by running the planner on the cluster map and the
//! nodes' reports.

mod meta;
mod new_shards;
mod obstacles;

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::keyspace::DEFAULT_KEYSPACE_ID;
use quorate_proto::v1::{
    ClusterMap, LabelMatch, MapNode, MapNodeState, MapPolicy, MapReplica, MapResharding,
};

pub use self::new_shards::place_new_shards;
use crate::maintenance::is_endangered;
use crate::planner::{
    BlockedReason, ClusterModel, Hotspot, Liveness, MoveReason, NodeModel, PlanStep, ReplicaChange,
    ShardModel, assess_load, plan_within,
};
use crate::pools::{Pool, Pools, inactive_shards};
use crate::reports::{NodeReports, total_bytes};
use crate::resharding::{awaiting_split, can_split, colocation_step, exceeds_size, split_space};
use crate::tolerance::groups_at_zone_risk;
use crate::zones::{is_in, suits_leader};

/// The placement actions that are due, and what blocks others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The steps that can start: the meta group's first, then by urgency.
    pub steps: Vec<PlanStep>,
    /// Messages that explain why the desired placement cannot be reached.
    pub obstacles: Vec<String>,
}

/// Computes the schedule. Each step's group has a healthy majority before and after the step.
#[must_use]
pub fn compute_schedule(map: &ClusterMap, reports: &NodeReports) -> Schedule {
    schedule_within(map, reports, usize::MAX)
}

/// Like [`compute_schedule`], with at most `moves_per_node` balancing moves for each node.
pub(crate) fn schedule_within(
    map: &ClusterMap,
    reports: &NodeReports,
    moves_per_node: usize,
) -> Schedule {
    let builder = ScheduleBuilder::new(map, reports);
    let (mut steps, mut blocked) = builder.steps(moves_per_node);
    if map.nodes.iter().any(MapNode::is_in_maintenance) {
        add_urgent_repairs(map, reports, &mut steps, &mut blocked);
    }
    steps.iter_mut().for_each(|step| builder.drop_unhealthy_first(step));
    steps.retain(|step| match builder.check(step) {
        Ok(()) => true,
        Err(reason) => {
            blocked.push((step.shard, reason));
            false
        }
    });
    steps.iter_mut().for_each(|step| builder.evict_reader_first(step));
    steps.sort_by_key(|step| (step.shard != 0, step.reason));
    Schedule { obstacles: builder.obstacles(&steps, &blocked), steps }
}

/// Adds the repairs that must not wait for the end of a maintenance, as they would be planned
/// without it: those of groups that have another failure or lack a replica.
fn add_urgent_repairs(
    map: &ClusterMap,
    reports: &NodeReports,
    steps: &mut Vec<PlanStep>,
    blocked: &mut Vec<(u64, BlockedReason)>,
) {
    let mut plain = map.clone();
    plain.nodes.iter_mut().for_each(|node| node.maintenance_until_ms = 0);
    let (mut repairs, _) = ScheduleBuilder::new(&plain, reports).steps(0);
    let planned: BTreeSet<u64> = steps.iter().map(|step| step.shard).collect();
    repairs.retain(|step| {
        let is_urgent = match step.reason {
            MoveReason::Lost => is_endangered(map, reports, step.shard),
            reason => reason == MoveReason::UnderReplicated,
        };
        is_urgent && !step.reader && !planned.contains(&step.shard)
    });
    let repaired: BTreeSet<u64> = repairs.iter().map(|step| step.shard).collect();
    blocked.retain(|(group, _)| !repaired.contains(group));
    steps.extend(repairs);
}

/// Returns whether balancing would spread the load better, and the hotspots that it would leave.
/// Returns `None` while balancing would wait for a node.
pub(crate) fn load_outlook(
    map: &ClusterMap,
    reports: &NodeReports,
) -> Option<(bool, Vec<Hotspot>)> {
    let builder = ScheduleBuilder::new(map, reports);
    builder.all_respond().then(|| {
        let mut cluster = builder.cluster_model();
        cluster
            .shards
            .iter_mut()
            .for_each(|it| it.is_changing |= map.resharding_of(it.id).is_some());
        assess_load(&cluster)
    })
}

fn node_model(node: &MapNode, reports: &NodeReports, zones: &[String]) -> NodeModel {
    let report = reports.by_node.get(&node.id).filter(|_| !node.is_gone());
    let leaves = node.state() == MapNodeState::Leaving || !is_in(node, zones);
    let state = match report {
        _ if node.is_in_maintenance() => Liveness::Unreachable,
        Some(_) if leaves => Liveness::Draining,
        Some(_) => Liveness::Live,
        None if leaves || node.state() == MapNodeState::Removed => Liveness::Lost,
        None if reports.lost.contains(&node.id) => Liveness::Lost,
        None => Liveness::Unreachable,
    };
    // The copies of splits and merges take space only for a while.
    let held = |it| total_bytes(it) + it.copied_bytes;
    let with_space = report.filter(|report| report.free_bytes > 0);
    let capacity =
        with_space.map_or(0, |it| it.free_bytes + it.replicas.iter().map(held).sum::<u64>());
    NodeModel { id: node.id, zone: node.labels.get("zone").cloned(), state, capacity }
}

struct ScheduleBuilder<'a> {
    map: &'a ClusterMap,
    reports: &'a NodeReports,
    policy: MapPolicy,
    nodes: Vec<NodeModel>,
    pools: Pools<'a>,
    groups: BTreeMap<u64, &'a [MapReplica]>,
    /// The shards that are being created, dropped or recovered.
    inactive: BTreeSet<u64>,
    at_zone_risk: BTreeSet<u64>,
    awaiting_split: BTreeSet<u64>,
    /// The free space that each oversized shard needs for its split.
    split_space: BTreeMap<u64, u64>,
}

impl<'a> ScheduleBuilder<'a> {
    fn new(map: &'a ClusterMap, reports: &'a NodeReports) -> Self {
        let policy = map.policy.clone().unwrap_or_default();
        let nodes =
            map.nodes.iter().map(|node| node_model(node, reports, &policy.replica_zones)).collect();
        Self {
            map,
            reports,
            policy,
            nodes,
            pools: Pools::of(map),
            groups: map.groups().collect(),
            inactive: inactive_shards(map),
            at_zone_risk: groups_at_zone_risk(map),
            awaiting_split: awaiting_split(map, reports),
            split_space: (map.all_shards())
                .filter(|shard| exceeds_size(reports, shard).is_some() && can_split(map, shard))
                .map(|shard| (shard.id, split_space(reports, shard)))
                .collect(),
        }
    }

    /// Returns the group's replicas other than read replicas, with the preferred leader first.
    fn members(&self, group: u64) -> impl Iterator<Item = &'a MapReplica> + use<'a> {
        self.groups[&group].iter().filter(|replica| !replica.reader)
    }

    fn readers(&self, group: u64) -> impl Iterator<Item = &'a MapReplica> + use<'a> {
        self.groups[&group].iter().filter(|replica| replica.reader)
    }

    /// Returns whether the node has the labels that the group's voters require.
    fn allows(&self, group: u64, node: u64) -> bool {
        self.pools.of_group(group).is_none_or(|pool| pool.allows(node))
    }

    fn serves(&self, id: u64) -> bool {
        self.nodes.iter().any(|node| node.id == id && node.state == Liveness::Live)
    }

    /// Returns whether to balance now. Balancing waits for unreachable nodes, which the plan would
    /// otherwise leave out.
    fn should_balance(&self) -> bool {
        self.policy.balancing && self.all_respond()
    }

    fn all_respond(&self) -> bool {
        let mut nodes = self.map.nodes.iter().zip(&self.nodes);
        nodes.all(|(of, node)| of.is_gone() || node.state != Liveness::Unreachable)
    }

    fn is_manual(&self) -> bool {
        self.policy.balance_off && !self.policy.balancing
    }

    /// Models the shards of all keyspaces.
    fn cluster_model(&self) -> ClusterModel {
        ClusterModel {
            nodes: self.nodes.clone(),
            shards: self.pools.index.keys().map(|id| self.group_model(*id)).collect(),
            pools: self.pools.all.iter().map(Pool::model).collect(),
            is_spreading: self.reports.is_spreading,
            is_manual: self.is_manual(),
        }
    }

    /// Models a group as it will be after its current move.
    fn group_model(&self, id: u64) -> ShardModel {
        let movement = self.map.move_of(id);
        let removed = movement.map_or(0, |movement| movement.remove_replica_id);
        let staying = |it: &MapReplica| (it.replica_id != removed).then_some(it.node_id);
        let pinned = self.reports.pinned_leader(id, self.groups[&id]);
        let mut voters = Vec::from_iter(self.members(id).filter_map(staying));
        voters.sort_by_key(|node| Some(*node) != pinned);
        ShardModel {
            id,
            voters,
            readers: self.readers(id).filter_map(staying).collect(),
            leaving: self.groups[&id]
                .iter()
                .find(|it| it.replica_id == removed)
                .map(|it| it.node_id),
            pool: self.pools.index.get(&id).copied().unwrap_or(0),
            bytes: self.reports.bytes(id, self.groups[&id]),
            load: self.reports.load.get(&id).cloned().unwrap_or_default(),
            is_pinned: pinned.is_some(),
            split_space: self.split_space.get(&id).copied().unwrap_or(0),
            awaits_split: self.awaiting_split.contains(&id),
            is_changing: movement.is_some() || self.inactive.contains(&id),
        }
    }

    fn steps(&self, moves_per_node: usize) -> (Vec<PlanStep>, Vec<(u64, BlockedReason)>) {
        let (mut steps, mut blocked) = (Vec::new(), Vec::new());
        let (mut meta, mut cluster) = (self.meta(self.group_model(0)), self.cluster_model());
        for group in meta.shards.iter_mut().chain(&mut cluster.shards).filter(|it| !it.is_changing)
        {
            let resharding = self.map.resharding_of(group.id);
            let resharding = resharding.filter(|op| !self.awaits_placement(op));
            let step = match resharding {
                Some(op) => self.prepare_resharding(op, group.id),
                None => self.rebuild(group.id),
            };
            group.is_changing = step.is_some() || resharding.is_some();
            steps.extend(step);
        }
        let should_balance = self.should_balance();
        let spreads_meta = self.at_zone_risk.contains(&0) && self.meta_follows_zones();
        for (model, balances) in [(meta, should_balance || spreads_meta), (cluster, should_balance)]
        {
            let plan = plan_within(&model, usize::MAX, if balances { moves_per_node } else { 0 });
            steps.extend(plan.steps.into_iter().filter(|step| match step.change {
                ReplicaChange::TransferLeader(node) if !self.may_lead(step.shard, node) => false,
                _ if step.reader => self.map.resharding_of(step.shard).is_none(),
                _ => step.shard != 0 || step.reason != MoveReason::Balance,
            }));
            blocked.extend(plan.blocked);
        }
        let without_space = blocked.iter().filter(|(_, reason)| *reason == BlockedReason::NoSpace);
        let of_readers = steps.iter().filter(|step| step.reader);
        let planned: BTreeSet<u64> = of_readers.map(|step| step.shard).collect();
        let idle = without_space.map(|(group, _)| *group).filter(|group| !planned.contains(group));
        steps.extend(idle.filter_map(|group| self.without_removed(group)));
        self.pin_leaders(&mut steps);
        (steps, blocked)
    }

    /// Returns whether a merge must wait for a voter to leave a node without the required labels.
    /// Colocating the parents now could copy data to that node.
    fn awaits_placement(&self, op: &MapResharding) -> bool {
        let is_misplaced = |id: &u64| self.members(*id).any(|it| !self.allows(*id, it.node_id));
        op.parents.len() > 1 && !op.has_begun() && op.parents.iter().any(is_misplaced)
    }

    /// Returns the next step before a split or merge can begin. Read replicas are removed first,
    /// because every member of a parent becomes a voter of its children.
    fn prepare_resharding(&self, op: &MapResharding, shard: u64) -> Option<PlanStep> {
        if op.has_begun() {
            return None;
        }
        if op.parents.iter().any(|id| self.readers(*id).next().is_some()) {
            let node = self.readers(shard).next()?.node_id;
            return Some(PlanStep::remove_reader(shard, node, MoveReason::Readers));
        }
        Some(PlanStep::new(shard, colocation_step(self.map, op, shard)?, MoveReason::Merge))
    }

    /// Returns the step that rebuilds a lost or damaged replica on a reachable node. A node holds
    /// only one replica per group, so a damaged one is removed before its replacement is added.
    /// That is not needed while its log is intact.
    fn rebuild(&self, shard: u64) -> Option<PlanStep> {
        let is_damaged = |replica| {
            self.reports.repair_enabled
                && self.reports.replica(shard, replica).is_some_and(|reported| reported.damaged)
                && !self.reports.is_repaired_in_place(shard, replica)
        };
        let of_voter = self.members(shard).find_map(|replica| {
            let node = replica.node_id;
            if replica.is_lost() && self.serves(node) && self.allows(shard, node) {
                return Some(PlanStep::new(
                    shard,
                    ReplicaChange::Replace(node, node),
                    MoveReason::Lost,
                ));
            }
            is_damaged(replica)
                .then(|| PlanStep::new(shard, ReplicaChange::Remove(node), MoveReason::Damaged))
        });
        of_voter.or_else(|| {
            let reader = self.readers(shard).find(|it| it.is_lost() || is_damaged(it))?;
            let reason = if reader.is_lost() { MoveReason::Lost } else { MoveReason::Damaged };
            Some(PlanStep::remove_reader(shard, reader.node_id, reason))
        })
    }

    /// Redirects the removal of a surplus voter from a healthy replica to one that is not. The
    /// planner sees only the health of nodes.
    fn drop_unhealthy_first(&self, step: &mut PlanStep) {
        if step.reason != MoveReason::OverReplicated || step.reader {
            return;
        }
        let (shard, (from, _)) = (step.shard, step.change.endpoints());
        let unhealthy = self.members(shard).filter(|it| !self.reports.is_healthy(shard, it));
        if let Some(replica) = unhealthy.min_by_key(|it| it.node_id != from) {
            step.change = ReplicaChange::Remove(replica.node_id);
        }
    }

    /// Replaces a step whose target has a read replica by the removal of that replica. The next
    /// plan moves the voter, because it places voters first.
    fn evict_reader_first(&self, step: &mut PlanStep) {
        let (_, to) = step.change.endpoints();
        if self.readers(step.shard).any(|reader| reader.node_id == to) {
            *step = PlanStep::remove_reader(step.shard, to, step.reason);
        }
    }

    /// Returns a step that drops a replica without replacing it, if its node was removed or has
    /// been vacant for `--repair-after`.
    fn without_removed(&self, shard: u64) -> Option<PlanStep> {
        let mut nodes = self.members(shard).filter_map(|it| self.map.node(it.node_id));
        let node = nodes.find(|node| {
            node.state() == MapNodeState::Removed
                || node.is_gone() && self.reports.lost.contains(&node.id)
        })?;
        Some(PlanStep::new(shard, ReplicaChange::Remove(node.id), MoveReason::Lost))
    }

    fn leader_labels(&self, group: u64) -> &[LabelMatch] {
        self.pools.of_group(group).map_or(&[], |pool| &pool.placement.leaders)
    }

    fn may_lead(&self, group: u64, node: u64) -> bool {
        let (labels, zones) = (self.leader_labels(group), &self.policy.leader_zones);
        self.map.node(node).is_some_and(|node| suits_leader(node, labels, zones))
    }

    /// Moves preferred leaders to nodes that may lead, each to the one that leads the fewest
    /// groups of its keyspace.
    fn pin_leaders(&self, steps: &mut Vec<PlanStep>) {
        let moving = self.map.moves.iter().map(|it| it.shard).chain(self.inactive.iter().copied());
        let busy: BTreeSet<u64> = steps.iter().map(|step| step.shard).chain(moving).collect();
        let leaders = || {
            self.groups.keys().filter_map(|&group| {
                let keyspace =
                    self.pools.of_group(group).map_or(DEFAULT_KEYSPACE_ID, Pool::keyspace_id);
                Some((group, keyspace, self.members(group).next()?.node_id))
            })
        };
        let mut led: BTreeMap<(u32, u64), usize> = BTreeMap::new();
        leaders().for_each(|(_, keyspace, node)| *led.entry((keyspace, node)).or_default() += 1);
        for (group, keyspace, leader) in leaders() {
            if busy.contains(&group) || self.may_lead(group, leader) {
                continue;
            }
            let nodes = self.members(group).map(|replica| replica.node_id);
            let able = nodes.filter(|node| self.may_lead(group, *node) && self.serves(*node));
            if let Some(node) = able.min_by_key(|node| led.get(&(keyspace, *node)).copied()) {
                *led.entry((keyspace, node)).or_default() += 1;
                let reason = match self.leader_labels(group) {
                    [] => MoveReason::Zones,
                    _ => MoveReason::Placement,
                };
                steps.push(PlanStep::new(group, ReplicaChange::TransferLeader(node), reason));
            }
        }
    }

    fn check(&self, step: &PlanStep) -> Result<(), BlockedReason> {
        let members = || self.members(step.shard);
        let live = self.nodes.iter().filter(|node| node.state == Liveness::Live);
        let usable = || live.clone().filter(|node| self.allows(step.shard, node.id)).count();
        let majority_without = |node| {
            self.reports.has_voting_majority(step.shard, members().filter(|it| it.node_id != node))
        };
        match step.change {
            _ if !majority_without(0) => Err(BlockedReason::NoMajority),
            ReplicaChange::Remove(node) if !majority_without(node) => {
                Err(BlockedReason::NoMajority)
            }
            // Two voters are less available than one, so add a second only if a third can follow.
            ReplicaChange::Add(_) if !step.reader && members().count() == 1 && usable() < 3 => {
                Err(BlockedReason::NoThirdNode)
            }
            _ => Ok(()),
        }
    }
}
