//! The greedy search that builds a plan.

use std::collections::{BTreeMap, BTreeSet};

use super::scale::{LEAST_GAIN, Scale, Weight};
use super::{Change, Cluster, NodeState, Plan, Shard, Step, Stuck, Why};

/// Added to each replica's size, so that nearly empty shards are balanced by count.
const BYTES_MIN: u64 = 16 << 20;
/// Added to each replica's load, in operations per second, for the same reason.
const LOAD_MIN: u64 = 100;
/// How many nodes per zone are considered as the other end of a move.
const ENDS_IN_ZONE: usize = 2;
/// How many of those are kept across all zones.
const ENDS: usize = 4;

/// A partial plan, and the cluster state after its steps. Nodes and shards are identified by their
/// indexes in the input.
pub struct Draft<'a> {
    cluster: &'a Cluster,
    /// The nodes of each shard, after the steps so far.
    on: Vec<Vec<usize>>,
    /// The shards of each node, likewise.
    held: Vec<Vec<usize>>,
    weights: Vec<Weight>,
    /// Whether each shard already has a step or a change in progress.
    settled: Vec<bool>,
    scale: Scale,
    /// The used and usable bytes of each node.
    stored: Vec<(u64, u64)>,
    /// The zone of each node; 0 stands for all nodes without a label.
    zone_of: Vec<usize>,
    /// The live nodes of each zone, emptiest first.
    zones: Vec<BTreeSet<(i64, usize)>>,
    steps_max: usize,
    pub plan: Plan,
}

/// A replica move: shard, source and target.
type Move = (usize, usize, usize);

impl<'a> Draft<'a> {
    pub fn new(cluster: &'a Cluster, steps_max: usize) -> Self {
        let Cluster { nodes, shards, .. } = cluster;
        let place: BTreeMap<u64, usize> = nodes.iter().map(|node| node.id).zip(0..).collect();
        let on: Vec<Vec<usize>> =
            shards.iter().map(|shard| shard.on.iter().map(|node| place[node]).collect()).collect();
        let weights = weights(shards);
        let mut held = vec![Vec::new(); nodes.len()];
        let mut stored: Vec<_> = nodes.iter().map(|node| (0, node.room())).collect();
        let all = shards.iter().map(|shard| shard.bytes * shard.on.len() as u64).sum();
        let mut scale = Scale::new(nodes, all, &on, &weights);
        for (shard, on) in on.iter().enumerate() {
            for &node in on {
                held[node].push(shard);
                stored[node].0 += shards[shard].bytes;
                scale.add(node, weights[shard]);
            }
        }
        let labels: BTreeSet<&String> =
            nodes.iter().filter_map(|node| node.zone.as_ref()).collect();
        let zone_of: Vec<usize> = nodes
            .iter()
            .map(|node| labels.iter().position(|label| Some(*label) == node.zone.as_ref()))
            .map(|label| label.map_or(0, |label| label + 1))
            .collect();
        let mut zones = vec![BTreeSet::new(); labels.len() + 1];
        for (node, &zone) in zone_of.iter().enumerate() {
            if nodes[node].state == NodeState::Serves {
                zones[zone].insert((scale.fullness(node), node));
            }
        }
        let settled = shards.iter().map(|shard| shard.changes).collect();
        let plan = Plan::default();
        Self { cluster, on, held, weights, settled, scale, stored, zone_of, zones, steps_max, plan }
    }

    fn state(&self, node: usize) -> NodeState {
        self.cluster.nodes[node].state
    }

    /// Replaces replicas on lost or draining nodes, and corrects each shard's replica count.
    pub fn repair(&mut self) {
        let wanted = self.cluster.replicas;
        let mut ill: Vec<(usize, usize)> = Vec::new();
        for (shard, on) in self.on.iter().enumerate() {
            let serving = on.iter().filter(|&&node| self.state(node) == NodeState::Serves).count();
            if !self.settled[shard] && (serving != wanted || on.len() != wanted) {
                let left = on.iter().filter(|&&node| self.state(node) != NodeState::Lost).count();
                ill.push((left, shard));
            }
        }
        ill.sort_unstable();
        for (left, shard) in ill {
            let id = self.cluster.shards[shard].id;
            if left * 2 <= self.on[shard].len() {
                self.plan.stuck.push((id, Stuck::NoMajority));
                continue;
            }
            if let Err(why) = self.repair_shard(shard) {
                self.plan.stuck.push((id, why));
            }
        }
    }

    fn repair_shard(&mut self, shard: usize) -> Result<(), Stuck> {
        let wanted = self.cluster.replicas;
        let on = &self.on[shard];
        let of = |state| on.iter().copied().find(|&node| self.state(node) == state);
        let (lost, leaving) = (of(NodeState::Lost), of(NodeState::Leaves));
        if on.len() > wanted {
            // The least useful replica is in the most shared zone, on the fullest node.
            let crowded =
                |&node: &usize| (self.crowding(shard, node, node), self.scale.fullness(node));
            let worst = on.iter().copied().max_by_key(crowded);
            if let Some(from) = lost.or(of(NodeState::Silent)).or(leaving).or(worst) {
                self.step(shard, Some(from), None, Why::TooMany);
            }
            return Ok(());
        }
        let (from, why) = match (lost, leaving) {
            (Some(lost), _) => (Some(lost), Why::Lost),
            (None, _) if on.len() < wanted => (None, Why::TooFew),
            (None, Some(leaving)) => (Some(leaving), Why::Leaving),
            (None, None) => return Ok(()),
        };
        let to = self.place_for(shard, from).ok_or(Stuck::NoRoom)?;
        self.step(shard, from, Some(to), why);
        Ok(())
    }

    /// Moves replicas out of zones that have another one of the same shard.
    pub fn spread(&mut self) {
        for shard in 0..self.on.len() {
            let crowding = |&node: &usize| self.crowding(shard, node, node);
            let Some(from) = self.on[shard].iter().copied().max_by_key(crowding) else { continue };
            let crowded = crowding(&from);
            if self.settled[shard] || crowded == 0 {
                continue;
            }
            if let Some(to) = self.place_for(shard, Some(from))
                && self.crowding(shard, to, from) < crowded
            {
                self.step(shard, Some(from), Some(to), Why::Zones);
            }
        }
    }

    /// Rebalances the nodes that are far from their share, with at most `moves_max` moves each.
    pub fn balance(&mut self, moves_max: usize) {
        for node in self.scale.far_off() {
            let before = self.plan.steps.len();
            while self.state(node) == NodeState::Serves
                && self.plan.steps.len() - before < moves_max
                && let Some((shard, from, to)) = self.best_move(node)
            {
                self.step(shard, Some(from), Some(to), Why::Balance);
            }
        }
    }

    /// Returns the move to or from `node` with the highest gain, if that exceeds [`GAIN_MIN`].
    fn best_move(&self, node: usize) -> Option<Move> {
        if self.is_full() || self.scale.is_back(node) {
            return None;
        }
        let (empty, full) = self.ends(node);
        let out = empty.into_iter().map(|to| (node, to));
        let into = full.into_iter().map(|from| (from, node));
        let (mut most, mut best) = (LEAST_GAIN, None);
        for (from, to) in out.chain(into).filter(|(from, to)| from != to) {
            let gain_of = self.scale.gain(from, to);
            for &shard in &self.held[from] {
                let gain = gain_of(self.weights[shard]);
                if gain > most && self.may_move((shard, from, to)) {
                    (most, best) = (gain, Some((shard, from, to)));
                }
            }
        }
        best
    }

    /// Returns the emptiest and the fullest nodes, both overall and in the zone of `node`.
    fn ends(&self, node: usize) -> (Vec<usize>, Vec<usize>) {
        let own = &self.zones[self.zone_of[node]];
        let empty = self.zones.iter().flat_map(|zone| zone.iter().take(ENDS_IN_ZONE));
        let mut empty: Vec<_> = empty.collect();
        empty.sort_unstable();
        empty.truncate(ENDS);
        let full = self.zones.iter().flat_map(|zone| zone.iter().rev().take(ENDS_IN_ZONE));
        let mut full: Vec<_> = full.collect();
        full.sort_unstable_by(|a, b| b.cmp(a));
        full.truncate(ENDS);
        empty.extend(own.iter().take(ENDS_IN_ZONE));
        full.extend(own.iter().rev().take(ENDS_IN_ZONE));
        // Deduplicate, because each candidate is tried with every shard.
        let nodes = |ends: Vec<&(i64, usize)>| {
            let mut seen = BTreeSet::new();
            ends.into_iter().map(|(_, node)| *node).filter(|node| seen.insert(*node)).collect()
        };
        (nodes(empty), nodes(full))
    }

    fn may_move(&self, (shard, from, to): Move) -> bool {
        !self.settled[shard]
            && self.may_take(shard, to)
            && self.crowding(shard, to, from) <= self.crowding(shard, from, from)
    }

    /// Returns whether `node` has no replica of the shard and has space for one.
    fn may_take(&self, shard: usize, node: usize) -> bool {
        let (stored, most) = self.stored[node];
        !self.on[shard].contains(&node) && stored + self.cluster.shards[shard].bytes <= most
    }

    /// Counts the shard's replicas in the zone of `node`, excluding the one on `without`.
    fn crowding(&self, shard: usize, node: usize, without: usize) -> usize {
        let zone = self.zone_of[node];
        let others = self.on[shard].iter().filter(|&&other| other != without);
        others.filter(|&&other| zone != 0 && self.zone_of[other] == zone).count()
    }

    /// Chooses the emptiest node in the zones with the fewest replicas of the shard.
    fn place_for(&self, shard: usize, instead_of: Option<usize>) -> Option<usize> {
        let of_zone = |zone: &BTreeSet<(i64, usize)>| {
            zone.iter().copied().find(|&(_, node)| self.may_take(shard, node))
        };
        let without = instead_of.unwrap_or(usize::MAX);
        let places = self.zones.iter().filter_map(of_zone);
        let best = places.min_by_key(|&(full, node)| (self.crowding(shard, node, without), full));
        best.map(|(_, node)| node)
    }

    /// Balances preferred leaders among each shard's existing replicas.
    pub fn balance_leaders(&mut self) {
        // A leader stores no more than its followers.
        let weights: Vec<Weight> =
            self.weights.iter().map(|&[number, _, load]| [number, 0.0, load]).collect();
        let mut leaders = Scale::of_leaders(self.cluster.nodes.len(), &self.on, &weights);
        for node in leaders.far_off() {
            while let Some((shard, from, to)) = self.best_leader(&leaders, &weights, node) {
                leaders.remove(from, weights[shard]);
                leaders.add(to, weights[shard]);
                self.on[shard].sort_by_key(|node| *node != to);
                self.note(shard, Change::Lead(self.cluster.nodes[to].id), Why::Balance);
            }
        }
    }

    /// Returns the best leader transfer to or from `node`, if its gain exceeds [`GAIN_MIN`].
    fn best_leader(&self, leaders: &Scale, weights: &[Weight], node: usize) -> Option<Move> {
        if self.is_full() || leaders.is_back(node) {
            return None;
        }
        let (mut most, mut best) = (LEAST_GAIN, None);
        for &shard in self.held[node].iter().filter(|&&shard| !self.settled[shard]) {
            let from = self.on[shard][0];
            for &to in self.on[shard][1..].iter().filter(|&&to| from == node || to == node) {
                let gain = leaders.gain(from, to)(weights[shard]);
                if gain > most && self.state(to) == NodeState::Serves {
                    (most, best) = (gain, Some((shard, from, to)));
                }
            }
        }
        best
    }

    /// Adds a step and applies it to the simulated state.
    fn step(&mut self, shard: usize, from: Option<usize>, to: Option<usize>, why: Why) {
        let id = |node: usize| self.cluster.nodes[node].id;
        let change = match (from, to) {
            (Some(from), Some(to)) => Change::Replace(id(from), id(to)),
            (Some(from), None) => Change::Remove(id(from)),
            (None, Some(to)) => Change::Add(id(to)),
            (None, None) => return,
        };
        if !self.note(shard, change, why) {
            return;
        }
        let (weight, bytes) = (self.weights[shard], self.cluster.shards[shard].bytes);
        if let Some(from) = from {
            self.on[shard].retain(|node| *node != from);
            self.held[from].retain(|held| *held != shard);
            self.stored[from].0 -= bytes;
            self.weigh(from, |scale| scale.remove(from, weight));
        }
        if let Some(to) = to {
            self.on[shard].push(to);
            self.held[to].push(shard);
            self.stored[to].0 += bytes;
            self.weigh(to, |scale| scale.add(to, weight));
        }
    }

    /// Appends the shard's only step to the plan. Returns `false` if the plan is full.
    fn note(&mut self, shard: usize, change: Change, why: Why) -> bool {
        if self.is_full() {
            return false;
        }
        self.settled[shard] = true;
        self.plan.steps.push(Step { shard: self.cluster.shards[shard].id, change, why });
        true
    }

    fn is_full(&self) -> bool {
        self.plan.steps.len() >= self.steps_max
    }

    /// Updates a node's score, and its position in its zone's order.
    fn weigh(&mut self, node: usize, change: impl FnOnce(&mut Scale)) {
        let zone = &mut self.zones[self.zone_of[node]];
        let listed = zone.remove(&(self.scale.fullness(node), node));
        change(&mut self.scale);
        if listed {
            zone.insert((self.scale.fullness(node), node));
        }
    }
}

/// Returns the weight of one replica of each shard.
fn weights(shards: &[Shard]) -> Vec<Weight> {
    let count: usize = shards.iter().map(|shard| shard.on.len()).sum();
    let all = |part: fn(&Shard) -> u64| {
        let sum: f64 = shards.iter().map(|shard| part(shard) as f64 * shard.on.len() as f64).sum();
        sum / count.max(1) as f64
    };
    let bytes = |shard: &Shard| shard.bytes + BYTES_MIN;
    let load = |shard: &Shard| shard.load + LOAD_MIN;
    let (average_bytes, average_load) = (all(bytes), all(load));
    let weight = |shard: &Shard| {
        [1.0, bytes(shard) as f64 / average_bytes, load(shard) as f64 / average_load]
    };
    shards.iter().map(weight).collect()
}
