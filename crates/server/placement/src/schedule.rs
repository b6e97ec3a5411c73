//! Computes the placement actions that are due, by running the planner on the cluster map and the
//! nodes' reports.

mod meta;
mod obstacles;

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1::{ClusterMap, MapNode, MapNodeState, MapPolicy, MapReplica};

use crate::planner::{
    BlockedReason, ClusterModel, Liveness, MoveReason, NodeModel, PlanStep, ReplicaChange,
    ShardModel, plan_within,
};
use crate::reports::NodeReports;
use crate::resharding::colocation_step;
use crate::tolerance::groups_at_zone_risk;
use crate::zones::is_in;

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
    let policy = map.policy.clone().unwrap_or_default();
    let nodes =
        map.nodes.iter().map(|node| node_model(node, reports, &policy.replica_zones)).collect();
    let (groups, at_zone_risk) = (map.groups().collect(), groups_at_zone_risk(map));
    let builder = ScheduleBuilder { map, reports, policy, nodes, groups, at_zone_risk };
    let (mut steps, mut blocked) = builder.steps(moves_per_node);
    steps.retain(|step| match builder.check(step) {
        Ok(()) => true,
        Err(reason) => {
            blocked.push((step.shard, reason));
            false
        }
    });
    steps.sort_by_key(|step| (step.shard != 0, step.reason));
    blocked.sort_by_key(|(group, _)| *group);
    Schedule { obstacles: builder.obstacles(&steps, &blocked), steps }
}

fn node_model(node: &MapNode, reports: &NodeReports, zones: &[String]) -> NodeModel {
    let report = reports.by_node.get(&node.id).filter(|_| !node.is_gone());
    let leaves = node.state() == MapNodeState::Leaving || !is_in(node, zones);
    let state = match report {
        Some(_) if leaves => Liveness::Draining,
        Some(_) => Liveness::Live,
        None if leaves || node.state() == MapNodeState::Removed => Liveness::Lost,
        None if reports.lost.contains(&node.id) => Liveness::Lost,
        None => Liveness::Unreachable,
    };
    let reported: u64 =
        report.iter().flat_map(|it| &it.replicas).map(|reported| reported.bytes).sum();
    let capacity = report.map_or(0, |report| report.free_bytes + reported);
    NodeModel { id: node.id, zone: node.labels.get("zone").cloned(), state, capacity }
}

struct ScheduleBuilder<'a> {
    map: &'a ClusterMap,
    reports: &'a NodeReports,
    policy: MapPolicy,
    nodes: Vec<NodeModel>,
    groups: BTreeMap<u64, &'a [MapReplica]>,
    at_zone_risk: BTreeSet<u64>,
}

impl ScheduleBuilder<'_> {
    fn count(&self, state: Liveness) -> usize {
        self.nodes.iter().filter(|node| node.state == state).count()
    }

    fn serves(&self, id: u64) -> bool {
        self.nodes.iter().any(|node| node.id == id && node.state == Liveness::Live)
    }

    /// Returns whether to balance now. Balancing waits for unreachable nodes, which the plan would
    /// otherwise leave out.
    fn should_balance(&self) -> bool {
        let mut nodes = self.map.nodes.iter().zip(&self.nodes);
        self.policy.balancing
            && nodes.all(|(of, node)| of.is_gone() || node.state != Liveness::Unreachable)
    }

    fn steps(&self, moves_per_node: usize) -> (Vec<PlanStep>, Vec<(u64, BlockedReason)>) {
        let (mut steps, mut blocked, mut shards) = (Vec::new(), Vec::new(), Vec::new());
        for (&id, replicas) in &self.groups {
            let moves = self.map.move_of(id);
            let resharding = self.map.resharding_of(id);
            let align = |one| {
                Some(PlanStep {
                    shard: id,
                    change: colocation_step(self.map, one, id)?,
                    reason: MoveReason::Merge,
                })
            };
            let rebuild = moves
                .is_none()
                .then(|| resharding.map_or_else(|| self.rebuild(id), align))
                .flatten();
            let removed = moves.map_or(0, |one| one.remove_replica_id);
            shards.push(ShardModel {
                id,
                voters: replicas
                    .iter()
                    .filter(|it| it.replica_id != removed)
                    .map(|it| it.node_id)
                    .collect(),
                bytes: self.reports.bytes(id, replicas),
                load: self.reports.load.get(&id).copied().unwrap_or(0),
                is_changing: moves.is_some() || rebuild.is_some() || resharding.is_some(),
            });
            steps.extend(rebuild);
        }
        let (meta, should_balance) = (self.meta(shards.remove(0)), self.should_balance());
        let spreads_meta = self.at_zone_risk.contains(&0) && self.meta_follows_zones();
        let replicas = self.map.replicas_wanted as usize;
        for cluster in [meta, ClusterModel { nodes: self.nodes.clone(), shards, replicas }] {
            let plan = plan_within(&cluster, usize::MAX, moves_per_node);
            steps.extend(plan.steps.into_iter().filter(|step| match (step.reason, step.change) {
                (_, ReplicaChange::TransferLeader(node)) if !self.may_lead(node) => false,
                (MoveReason::Balance, _) => should_balance && step.shard != 0,
                (MoveReason::Zones, _) => should_balance || step.shard == 0 && spreads_meta,
                _ => true,
            }));
            blocked.extend(plan.blocked);
        }
        let without_space = blocked.iter().filter(|(_, reason)| *reason == BlockedReason::NoSpace);
        steps.extend(without_space.filter_map(|(group, _)| self.without_removed(*group)));
        self.pin_leaders(&mut steps);
        (steps, blocked)
    }

    /// Returns the step that rebuilds a lost or damaged replica on a reachable node. A node holds
    /// only one replica per group, so a damaged one is removed before its replacement is added.
    fn rebuild(&self, shard: u64) -> Option<PlanStep> {
        self.groups[&shard].iter().find_map(|replica| {
            let node = replica.node_id;
            let is_damaged =
                self.reports.replica(shard, replica).is_some_and(|reported| reported.damaged);
            if replica.is_lost() && self.serves(node) {
                Some(PlanStep {
                    shard,
                    change: ReplicaChange::Replace(node, node),
                    reason: MoveReason::Lost,
                })
            } else {
                let step = PlanStep {
                    shard,
                    change: ReplicaChange::Remove(node),
                    reason: MoveReason::Damaged,
                };
                (is_damaged && self.reports.repair_enabled).then_some(step)
            }
        })
    }

    /// Returns a step that drops a replica without replacing it, if its node was removed or has
    /// been vacant for `--repair-after`.
    fn without_removed(&self, shard: u64) -> Option<PlanStep> {
        let mut nodes = self.groups[&shard].iter().filter_map(|it| self.map.node(it.node_id));
        let node = nodes.find(|node| {
            node.state() == MapNodeState::Removed
                || node.is_gone() && self.reports.lost.contains(&node.id)
        })?;
        Some(PlanStep { shard, change: ReplicaChange::Remove(node.id), reason: MoveReason::Lost })
    }

    fn may_lead(&self, node: u64) -> bool {
        self.map.node(node).is_some_and(|node| is_in(node, &self.policy.leader_zones))
    }

    /// Moves preferred leaders into the leader zones, each to the node that leads the fewest
    /// groups.
    fn pin_leaders(&self, steps: &mut Vec<PlanStep>) {
        let moving = self.map.moves.iter().map(|it| it.shard);
        let busy: BTreeSet<u64> = steps.iter().map(|step| step.shard).chain(moving).collect();
        let mut led: BTreeMap<u64, usize> = BTreeMap::new();
        self.groups.values().for_each(|of| *led.entry(of[0].node_id).or_default() += 1);
        for (&shard, replicas) in &self.groups {
            if busy.contains(&shard) || self.may_lead(replicas[0].node_id) {
                continue;
            }
            let nodes = replicas.iter().map(|replica| replica.node_id);
            let able = nodes.filter(|node| self.may_lead(*node) && self.serves(*node));
            if let Some(node) = able.min_by_key(|node| led.get(node).copied()) {
                *led.entry(node).or_default() += 1;
                steps.push(PlanStep {
                    shard,
                    change: ReplicaChange::TransferLeader(node),
                    reason: MoveReason::Zones,
                });
            }
        }
    }

    fn check(&self, step: &PlanStep) -> Result<(), BlockedReason> {
        let replicas = self.groups[&step.shard];
        let majority_without = |node| {
            self.reports.has_majority(step.shard, replicas.iter().filter(|it| it.node_id != node))
        };
        match step.change {
            _ if !majority_without(0) => Err(BlockedReason::NoMajority),
            ReplicaChange::Remove(node) if !majority_without(node) => {
                Err(BlockedReason::NoMajority)
            }
            // Two voters are less available than one, so add a second only if a third can follow.
            ReplicaChange::Add(_) if replicas.len() == 1 && self.count(Liveness::Live) < 3 => {
                Err(BlockedReason::NoThirdNode)
            }
            _ => Ok(()),
        }
    }
}
