//! Computes the placement actions that are due, by running the planner on the cluster map and the
//! nodes' reports.

mod meta;
mod obstacles;

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1::{ClusterMap, MapNode, MapNodeState, MapPolicy, MapReplica};

use crate::planner::{Change, Cluster, Node, NodeState, Shard, Step, Stuck, Why, plan_within};
use crate::resharding::alignment;
use crate::survey::Survey;
use crate::tolerance::groups_at_zone_risk;
use crate::zones::is_in;

/// The placement actions that are due, and what blocks others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The steps that can start: the meta group's first, then by urgency.
    pub steps: Vec<Step>,
    /// Messages that explain why the desired placement cannot be reached.
    pub obstacles: Vec<String>,
}

/// Computes the schedule. Each step's group has a healthy majority before and after the step.
#[must_use]
pub fn outlook(map: &ClusterMap, survey: &Survey) -> Outlook {
    outlook_within(map, survey, usize::MAX)
}

/// Like [`outlook`], with at most `moves_per_node` balancing moves for each node.
pub(crate) fn outlook_within(map: &ClusterMap, survey: &Survey, of_node: usize) -> Outlook {
    let policy = map.policy.clone().unwrap_or_default();
    let nodes = map.nodes.iter().map(|node| place(node, survey, &policy.replica_zones)).collect();
    let (groups, at_zone_risk) = (map.groups().collect(), groups_at_zone_risk(map));
    let scene = Scene { map, survey, policy, nodes, groups, at_zone_risk };
    let (mut steps, mut stuck) = scene.steps(of_node);
    steps.retain(|step| match scene.check(step) {
        Ok(()) => true,
        Err(why) => {
            stuck.push((step.shard, why));
            false
        }
    });
    steps.sort_by_key(|step| (step.shard != 0, step.why));
    stuck.sort_by_key(|(group, _)| *group);
    Outlook { obstacles: scene.obstacles(&steps, &stuck), steps }
}

fn place(node: &MapNode, survey: &Survey, zones: &[String]) -> Node {
    let answer = survey.answers.get(&node.id).filter(|_| !node.is_gone());
    let leaves = node.state() == MapNodeState::Leaving || !is_in(node, zones);
    let state = match answer {
        Some(_) if leaves => NodeState::Leaves,
        Some(_) => NodeState::Serves,
        None if leaves || node.state() == MapNodeState::Removed => NodeState::Lost,
        None if survey.lost.contains(&node.id) => NodeState::Lost,
        None => NodeState::Silent,
    };
    let held: u64 = answer.iter().flat_map(|it| &it.replicas).map(|held| held.bytes).sum();
    let capacity = answer.map_or(0, |answer| answer.free_bytes + held);
    Node { id: node.id, zone: node.labels.get("zone").cloned(), state, capacity }
}

struct Scene<'a> {
    map: &'a ClusterMap,
    survey: &'a Survey,
    policy: MapPolicy,
    nodes: Vec<Node>,
    groups: BTreeMap<u64, &'a [MapReplica]>,
    at_zone_risk: BTreeSet<u64>,
}

impl Scene<'_> {
    fn count(&self, state: NodeState) -> usize {
        self.nodes.iter().filter(|node| node.state == state).count()
    }

    fn serves(&self, id: u64) -> bool {
        self.nodes.iter().any(|node| node.id == id && node.state == NodeState::Serves)
    }

    /// Returns whether to balance now. Balancing waits for unreachable nodes, which the plan would
    /// otherwise leave out.
    fn balances(&self) -> bool {
        let mut nodes = self.map.nodes.iter().zip(&self.nodes);
        self.policy.balancing
            && nodes.all(|(of, node)| of.is_gone() || node.state != NodeState::Silent)
    }

    fn steps(&self, of_node: usize) -> (Vec<Step>, Vec<(u64, Stuck)>) {
        let (mut steps, mut stuck, mut shards) = (Vec::new(), Vec::new(), Vec::new());
        for (&id, replicas) in &self.groups {
            let moves = self.map.move_of(id);
            let resharding = self.map.resharding_of(id);
            let align = |one| {
                Some(Step { shard: id, change: alignment(self.map, one, id)?, why: Why::Merge })
            };
            let mend =
                moves.is_none().then(|| resharding.map_or_else(|| self.mend(id), align)).flatten();
            let goes = moves.map_or(0, |one| one.remove_replica_id);
            shards.push(Shard {
                id,
                on: replicas
                    .iter()
                    .filter(|it| it.replica_id != goes)
                    .map(|it| it.node_id)
                    .collect(),
                bytes: self.survey.bytes(id, replicas),
                load: self.survey.load.get(&id).copied().unwrap_or(0),
                changes: moves.is_some() || mend.is_some() || resharding.is_some(),
            });
            steps.extend(mend);
        }
        let (meta, balances) = (self.meta(shards.remove(0)), self.balances());
        let spreads_meta = self.at_zone_risk.contains(&0) && self.meta_follows_zones();
        let replicas = self.map.replicas_wanted as usize;
        for cluster in [meta, Cluster { nodes: self.nodes.clone(), shards, replicas }] {
            let plan = plan_within(&cluster, usize::MAX, of_node);
            steps.extend(plan.steps.into_iter().filter(|step| match (step.why, step.change) {
                (_, Change::Lead(node)) if !self.may_lead(node) => false,
                (Why::Balance, _) => balances && step.shard != 0,
                (Why::Zones, _) => balances || step.shard == 0 && spreads_meta,
                _ => true,
            }));
            stuck.extend(plan.stuck);
        }
        let without_room = stuck.iter().filter(|(_, why)| *why == Stuck::NoRoom);
        steps.extend(without_room.filter_map(|(group, _)| self.without_removed(*group)));
        self.pin_leaders(&mut steps);
        (steps, stuck)
    }

    /// Returns the step that rebuilds a lost or damaged replica on a reachable node. A node holds
    /// only one replica per group, so a damaged one is removed before its replacement is added.
    fn mend(&self, shard: u64) -> Option<Step> {
        self.groups[&shard].iter().find_map(|replica| {
            let node = replica.node_id;
            let is_damaged = self.survey.held(shard, replica).is_some_and(|held| held.damaged);
            if replica.is_lost() && self.serves(node) {
                Some(Step { shard, change: Change::Replace(node, node), why: Why::Lost })
            } else {
                let step = Step { shard, change: Change::Remove(node), why: Why::Damaged };
                (is_damaged && self.survey.repairs).then_some(step)
            }
        })
    }

    /// Returns a step that drops a replica without replacing it, if its node was removed or has
    /// been vacant for `--repair-after`.
    fn without_removed(&self, shard: u64) -> Option<Step> {
        let mut nodes = self.groups[&shard].iter().filter_map(|it| self.map.node(it.node_id));
        let node = nodes.find(|node| {
            node.state() == MapNodeState::Removed
                || node.is_gone() && self.survey.lost.contains(&node.id)
        })?;
        Some(Step { shard, change: Change::Remove(node.id), why: Why::Lost })
    }

    fn may_lead(&self, node: u64) -> bool {
        self.map.node(node).is_some_and(|node| is_in(node, &self.policy.leader_zones))
    }

    /// Moves preferred leaders into the leader zones, each to the node that leads the fewest
    /// groups.
    fn pin_leaders(&self, steps: &mut Vec<Step>) {
        let moving = self.map.moves.iter().map(|one| one.shard);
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
                steps.push(Step { shard, change: Change::Lead(node), why: Why::Zones });
            }
        }
    }

    fn check(&self, step: &Step) -> Result<(), Stuck> {
        let replicas = self.groups[&step.shard];
        let majority_without = |node| {
            self.survey.has_majority(step.shard, replicas.iter().filter(|it| it.node_id != node))
        };
        match step.change {
            _ if !majority_without(0) => Err(Stuck::NoMajority),
            Change::Remove(node) if !majority_without(node) => Err(Stuck::NoMajority),
            // Two voters are less available than one, so add a second only if a third can follow.
            Change::Add(_) if replicas.len() == 1 && self.count(NodeState::Serves) < 3 => {
                Err(Stuck::NoThirdNode)
            }
            _ => Ok(()),
        }
    }
}
