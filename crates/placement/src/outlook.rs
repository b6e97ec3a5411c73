//! What is to be done in a cluster: the planner, asked about a map and a survey.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1::{ClusterMap, MapNode, MapNodeState, MapPolicy, MapReplica};

use crate::first_map::META_VOTERS_MAX;
use crate::planner::{Change, Cluster, Node, NodeState, Shard, Step, Stuck, Why, plan_within};
use crate::resharding::{alignment, hindrance, kind, obstacle};
use crate::survey::{Survey, named};

/// What is to be done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outlook {
    /// The steps that can begin: the meta group's, then the most urgent.
    pub steps: Vec<Step>,
    /// What keeps the cluster from its shape, in sentences.
    pub obstacles: Vec<String>,
}

/// Plans for a cluster. No step needs or leaves a group without a majority of sound replicas.
#[must_use]
pub fn outlook(map: &ClusterMap, survey: &Survey) -> Outlook {
    outlook_within(map, survey, usize::MAX)
}

/// As [`outlook`], with at most `of_node` moves for the balance of each node.
pub(crate) fn outlook_within(map: &ClusterMap, survey: &Survey, of_node: usize) -> Outlook {
    let policy = map.policy.clone().unwrap_or_default();
    let nodes = map.nodes.iter().map(|node| place(node, survey, &policy.replica_zones)).collect();
    let scene = Scene { map, survey, policy, nodes, groups: map.groups().collect() };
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
    Outlook { steps, obstacles: scene.obstacles(&stuck) }
}

/// Whether a node is in one of these zones; none stands for all.
pub(crate) fn is_in(node: &MapNode, zones: &[String]) -> bool {
    zones.is_empty() || node.labels.get("zone").is_some_and(|zone| zones.contains(zone))
}

fn stays_in(node: &MapNode, zones: &[String]) -> bool {
    (node.is_member() || node.state() == MapNodeState::Vacant) && is_in(node, zones)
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
}

impl Scene<'_> {
    fn count(&self, state: NodeState) -> usize {
        self.nodes.iter().filter(|node| node.state == state).count()
    }

    fn serves(&self, id: u64) -> bool {
        self.nodes.iter().any(|node| node.id == id && node.state == NodeState::Serves)
    }

    /// Balancing waits while a node is silent: it would plan without that one.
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
        let replicas = self.map.replicas_wanted as usize;
        for cluster in [meta, Cluster { nodes: self.nodes.clone(), shards, replicas }] {
            let plan = plan_within(&cluster, usize::MAX, of_node);
            steps.extend(plan.steps.into_iter().filter(|step| match (step.why, step.change) {
                (_, Change::Lead(node)) if !self.may_lead(node) => false,
                (Why::Balance, _) => balances && step.shard != 0,
                (Why::Zones, _) => balances,
                _ => true,
            }));
            stuck.extend(plan.stuck);
        }
        let without_room = stuck.iter().filter(|(_, why)| *why == Stuck::NoRoom);
        steps.extend(without_room.filter_map(|(group, _)| self.without_removed(*group)));
        self.pin_leaders(&mut steps);
        (steps, stuck)
    }

    /// The meta group as a cluster of one shard. It keeps to the zones of replicas only while they
    /// have three nodes: a label must not make the map depend on one disk.
    fn meta(&self, group: Shard) -> Cluster {
        let (all, zones) = (&self.map.nodes, &self.policy.replica_zones[..]);
        let zones =
            if all.iter().filter(|it| stays_in(it, zones)).count() < 3 { &[] } else { zones };
        let nodes: Vec<Node> = all.iter().map(|node| place(node, self.survey, zones)).collect();
        let serving = nodes.iter().filter(|node| node.state == NodeState::Serves).count();
        Cluster { nodes, shards: vec![group], replicas: self.meta_voters(serving, zones) }
    }

    /// The meta group grows with the nodes that serve, and shrinks with those that stay.
    fn meta_voters(&self, serving: usize, zones: &[String]) -> usize {
        let of = |nodes: usize| if nodes == 4 { 3 } else { nodes.clamp(1, META_VOTERS_MAX) };
        let stays = |node: &&MapNode| stays_in(node, zones);
        let grown = Some(of(serving)).filter(|voters| *voters != 2);
        let voters = self.map.meta_replicas.len().max(grown.unwrap_or(1));
        let mut holders = self.map.meta_replicas.iter().filter_map(|it| self.map.node(it.node_id));
        match self.map.nodes.iter().filter(stays).count() {
            // The second of the two may be dead, and nothing else needs it.
            2 if self.map.replicas_wanted == 1 && !holders.all(|node| stays(&node)) => 1,
            staying => voters.min(of(staying)),
        }
    }

    /// The step for a replica that is gone or damaged while its node answers. A node holds one
    /// replica of a group, so a damaged one leaves the group before the new one is added.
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

    /// The replica of a node that is removed, or has been vacant for as long as a repair waits,
    /// goes also where nothing can take its place.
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

    /// Brings preferred leaders into their zones, each to the node that leads least.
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
            // Two voters stop when either fails: worse than one, but as a step to three.
            Change::Add(_) if replicas.len() == 1 && self.count(NodeState::Serves) < 3 => {
                Err(Stuck::NoRoom)
            }
            _ => Ok(()),
        }
    }

    fn obstacles(&self, stuck: &[(u64, Stuck)]) -> Vec<String> {
        let of = |why: Stuck| {
            let groups: Vec<u64> = stuck.iter().filter(|it| it.1 == why).map(|it| it.0).collect();
            (!groups.is_empty()).then(|| named(&groups))
        };
        let mut all = Vec::new();
        all.extend(of(Stuck::NoMajority).map(|groups| {
            format!("{groups} cannot change until a majority of sound replicas answers")
        }));
        let may_ask_less = stuck.iter().any(|(group, why)| *group != 0 && *why == Stuck::NoRoom);
        let less =
            if may_ask_less { ", or ask for less with `kvctl cluster set replicas`" } else { "" };
        all.extend(of(Stuck::NoRoom).map(|groups| {
            format!("too few nodes have room for {groups}; start another one with --join{less}")
        }));
        let mut held = self.survey.answers.values().flat_map(|answer| &answer.replicas);
        if !self.survey.repairs && held.any(|held| held.damaged) {
            all.push("damaged replicas are not rebuilt while --repair-after is 0ms".to_owned());
        }
        all.extend(self.map.reshardings.iter().filter_map(|one| {
            let why = obstacle(self.map, self.survey, one)
                .or_else(|| hindrance(self.map, self.survey, &one.parents))?;
            Some(format!("the {} of {} is hindered: {why}", kind(one), named(&one.parents)))
        }));
        let holds = |id| self.groups.values().any(|of| of.iter().any(|it| it.node_id == id));
        let is_silent = |it: &&MapNode| !it.is_gone() && !self.survey.answers.contains_key(&it.id);
        let silent = self.map.nodes.iter().filter(is_silent).filter(|node| holds(node.id));
        all.extend(silent.map(|MapNode { id, .. }| {
            format!("n{id} holds replicas and is silent; start it, or run `kvctl node remove {id}`")
        }));
        let vacant = self.map.nodes.iter().filter(|node| node.state() == MapNodeState::Vacant);
        all.extend(vacant.filter(|node| holds(node.id)).map(|MapNode { id, .. }| {
            format!("n{id} waits to be started with an empty data directory")
        }));
        if self.policy.balancing && !self.balances() {
            all.push("balancing waits until all nodes answer".to_owned());
        }
        all
    }
}
