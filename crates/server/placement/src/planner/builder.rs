//! The greedy search that builds a plan.

use std::collections::{BTreeMap, BTreeSet};

use super::score::{BalanceScore, GAIN_MIN, Weight};
use super::{
    BlockedReason, ClusterModel, Liveness, MoveReason, Plan, PlanStep, ReplicaChange, ShardModel,
};

/// Added to each replica's size, so that nearly empty shards are balanced by count.
const BASE_BYTES: u64 = 16 << 20;
/// Added to each replica's load, in operations per second, for the same reason.
const BASE_LOAD: u64 = 100;
/// How many nodes per zone are considered as the other end of a move.
const CANDIDATES_PER_ZONE: usize = 2;
/// How many of those are kept across all zones.
const CANDIDATES_MAX: usize = 4;

/// A partial plan, and the cluster state after its steps. Nodes and shards are identified by their
/// indexes in the input.
pub struct PlanBuilder<'a> {
    cluster: &'a ClusterModel,
    /// The nodes of each shard, after the steps so far.
    voters: Vec<Vec<usize>>,
    /// The shards of each node, likewise.
    held: Vec<Vec<usize>>,
    weights: Vec<Weight>,
    /// Whether each shard already has a step or a change in progress.
    has_step: Vec<bool>,
    score: BalanceScore,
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
type ReplicaMove = (usize, usize, usize);

impl<'a> PlanBuilder<'a> {
    pub fn new(cluster: &'a ClusterModel, steps_max: usize) -> Self {
        let ClusterModel { nodes, shards, .. } = cluster;
        let place: BTreeMap<u64, usize> = nodes.iter().map(|node| node.id).zip(0..).collect();
        let voters: Vec<Vec<usize>> = shards
            .iter()
            .map(|shard| shard.voters.iter().map(|node| place[node]).collect())
            .collect();
        let weights = weights(shards);
        let mut held = vec![Vec::new(); nodes.len()];
        let mut stored: Vec<_> = nodes.iter().map(|node| (0, node.usable_bytes())).collect();
        let all = shards.iter().map(|shard| shard.bytes * shard.voters.len() as u64).sum();
        let mut score = BalanceScore::new(nodes, all, &voters, &weights);
        for (shard, voters) in voters.iter().enumerate() {
            for &node in voters {
                held[node].push(shard);
                stored[node].0 += shards[shard].bytes;
                score.add(node, weights[shard]);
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
            if nodes[node].state == Liveness::Live {
                zones[zone].insert((score.fullness(node), node));
            }
        }
        let has_step = shards.iter().map(|shard| shard.is_changing).collect();
        let plan = Plan::default();
        Self {
            cluster,
            voters,
            held,
            weights,
            has_step,
            score,
            stored,
            zone_of,
            zones,
            steps_max,
            plan,
        }
    }

    fn state(&self, node: usize) -> Liveness {
        self.cluster.nodes[node].state
    }

    /// Replaces replicas on lost or draining nodes, and corrects each shard's replica count.
    pub fn repair(&mut self) {
        let wanted = self.cluster.replicas;
        let mut degraded: Vec<(usize, usize)> = Vec::new();
        for (shard, voters) in self.voters.iter().enumerate() {
            let serving = voters.iter().filter(|&&node| self.state(node) == Liveness::Live).count();
            if !self.has_step[shard] && (serving != wanted || voters.len() != wanted) {
                let left =
                    voters.iter().filter(|&&node| self.state(node) != Liveness::Lost).count();
                degraded.push((left, shard));
            }
        }
        degraded.sort_unstable();
        for (left, shard) in degraded {
            let id = self.cluster.shards[shard].id;
            if left * 2 <= self.voters[shard].len() {
                self.plan.blocked.push((id, BlockedReason::NoMajority));
                continue;
            }
            if let Err(reason) = self.repair_shard(shard) {
                self.plan.blocked.push((id, reason));
            }
        }
    }

    fn repair_shard(&mut self, shard: usize) -> Result<(), BlockedReason> {
        let wanted = self.cluster.replicas;
        let voters = &self.voters[shard];
        let of = |state| voters.iter().copied().find(|&node| self.state(node) == state);
        let (lost, leaving) = (of(Liveness::Lost), of(Liveness::Draining));
        if voters.len() > wanted {
            // The least useful replica is in the most shared zone, on the fullest node.
            let crowded = |&node: &usize| {
                (self.replicas_in_zone(shard, node, node), self.score.fullness(node))
            };
            let worst = voters.iter().copied().max_by_key(crowded);
            if let Some(from) = lost.or(of(Liveness::Unreachable)).or(leaving).or(worst) {
                self.step(shard, Some(from), None, MoveReason::OverReplicated);
            }
            return Ok(());
        }
        let (from, reason) = match (lost, leaving) {
            (Some(lost), _) => (Some(lost), MoveReason::Lost),
            (None, _) if voters.len() < wanted => (None, MoveReason::UnderReplicated),
            (None, Some(leaving)) => (Some(leaving), MoveReason::Leaving),
            (None, None) => return Ok(()),
        };
        let to = self.choose_target(shard, from).ok_or(BlockedReason::NoSpace)?;
        self.step(shard, from, Some(to), reason);
        Ok(())
    }

    /// Moves replicas out of zones that have another one of the same shard.
    pub fn spread(&mut self) {
        for shard in 0..self.voters.len() {
            let replicas_in_zone = |&node: &usize| self.replicas_in_zone(shard, node, node);
            let Some(from) = self.voters[shard].iter().copied().max_by_key(replicas_in_zone) else {
                continue;
            };
            let crowded = replicas_in_zone(&from);
            if self.has_step[shard] || crowded == 0 {
                continue;
            }
            if let Some(to) = self.choose_target(shard, Some(from))
                && self.replicas_in_zone(shard, to, from) < crowded
            {
                self.step(shard, Some(from), Some(to), MoveReason::Zones);
            }
        }
    }

    /// Rebalances the nodes that are far from their share, with at most `moves_max` moves each.
    pub fn balance(&mut self, moves_max: usize) {
        for node in self.score.imbalanced() {
            let before = self.plan.steps.len();
            while self.state(node) == Liveness::Live
                && self.plan.steps.len() - before < moves_max
                && let Some((shard, from, to)) = self.best_move(node)
            {
                self.step(shard, Some(from), Some(to), MoveReason::Balance);
            }
        }
    }

    /// Returns the move to or from `node` with the highest gain, if that exceeds [`GAIN_MIN`].
    fn best_move(&self, node: usize) -> Option<ReplicaMove> {
        if self.is_full() || self.score.is_balanced(node) {
            return None;
        }
        let (empty, full) = self.candidates(node);
        let out = empty.into_iter().map(|to| (node, to));
        let into = full.into_iter().map(|from| (from, node));
        let (mut most, mut best) = (GAIN_MIN, None);
        for (from, to) in out.chain(into).filter(|(from, to)| from != to) {
            let gain_of = self.score.gain(from, to);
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
    fn candidates(&self, node: usize) -> (Vec<usize>, Vec<usize>) {
        let own = &self.zones[self.zone_of[node]];
        let empty = self.zones.iter().flat_map(|zone| zone.iter().take(CANDIDATES_PER_ZONE));
        let mut empty: Vec<_> = empty.collect();
        empty.sort_unstable();
        empty.truncate(CANDIDATES_MAX);
        let full = self.zones.iter().flat_map(|zone| zone.iter().rev().take(CANDIDATES_PER_ZONE));
        let mut full: Vec<_> = full.collect();
        full.sort_unstable_by(|a, b| b.cmp(a));
        full.truncate(CANDIDATES_MAX);
        empty.extend(own.iter().take(CANDIDATES_PER_ZONE));
        full.extend(own.iter().rev().take(CANDIDATES_PER_ZONE));
        // Deduplicate, because each candidate is tried with every shard.
        let nodes = |candidates: Vec<&(i64, usize)>| {
            let mut seen = BTreeSet::new();
            candidates
                .into_iter()
                .map(|(_, node)| *node)
                .filter(|node| seen.insert(*node))
                .collect()
        };
        (nodes(empty), nodes(full))
    }

    fn may_move(&self, (shard, from, to): ReplicaMove) -> bool {
        !self.has_step[shard]
            && self.may_take(shard, to)
            && self.replicas_in_zone(shard, to, from) <= self.replicas_in_zone(shard, from, from)
    }

    /// Returns whether `node` has no replica of the shard and has space for one.
    fn may_take(&self, shard: usize, node: usize) -> bool {
        let (stored, most) = self.stored[node];
        !self.voters[shard].contains(&node) && stored + self.cluster.shards[shard].bytes <= most
    }

    /// Counts the shard's replicas in the zone of `node`, excluding the one on `without`.
    fn replicas_in_zone(&self, shard: usize, node: usize, without: usize) -> usize {
        let zone = self.zone_of[node];
        let others = self.voters[shard].iter().filter(|&&other| other != without);
        others.filter(|&&other| zone != 0 && self.zone_of[other] == zone).count()
    }

    /// Chooses the emptiest node in the zones with the fewest replicas of the shard.
    fn choose_target(&self, shard: usize, instead_of: Option<usize>) -> Option<usize> {
        let of_zone = |zone: &BTreeSet<(i64, usize)>| {
            zone.iter().copied().find(|&(_, node)| self.may_take(shard, node))
        };
        let without = instead_of.unwrap_or(usize::MAX);
        let places = self.zones.iter().filter_map(of_zone);
        let best =
            places.min_by_key(|&(full, node)| (self.replicas_in_zone(shard, node, without), full));
        best.map(|(_, node)| node)
    }

    /// Balances preferred leaders among each shard's existing replicas.
    pub fn balance_leaders(&mut self) {
        // A leader stores no more than its followers.
        let weights: Vec<Weight> =
            self.weights.iter().map(|&[number, _, load]| [number, 0.0, load]).collect();
        let mut leaders =
            BalanceScore::of_leaders(self.cluster.nodes.len(), &self.voters, &weights);
        for node in leaders.imbalanced() {
            while let Some((shard, from, to)) = self.best_leader(&leaders, &weights, node) {
                leaders.remove(from, weights[shard]);
                leaders.add(to, weights[shard]);
                self.voters[shard].sort_by_key(|node| *node != to);
                self.push_step(
                    shard,
                    ReplicaChange::TransferLeader(self.cluster.nodes[to].id),
                    MoveReason::Balance,
                );
            }
        }
    }

    /// Returns the best leader transfer to or from `node`, if its gain exceeds [`GAIN_MIN`].
    fn best_leader(
        &self,
        leaders: &BalanceScore,
        weights: &[Weight],
        node: usize,
    ) -> Option<ReplicaMove> {
        if self.is_full() || leaders.is_balanced(node) {
            return None;
        }
        let (mut most, mut best) = (GAIN_MIN, None);
        for &shard in self.held[node].iter().filter(|&&shard| !self.has_step[shard]) {
            let from = self.voters[shard][0];
            for &to in self.voters[shard][1..].iter().filter(|&&to| from == node || to == node) {
                let gain = leaders.gain(from, to)(weights[shard]);
                if gain > most && self.state(to) == Liveness::Live {
                    (most, best) = (gain, Some((shard, from, to)));
                }
            }
        }
        best
    }

    /// Adds a step and applies it to the simulated state.
    fn step(&mut self, shard: usize, from: Option<usize>, to: Option<usize>, reason: MoveReason) {
        let id = |node: usize| self.cluster.nodes[node].id;
        let change = match (from, to) {
            (Some(from), Some(to)) => ReplicaChange::Replace(id(from), id(to)),
            (Some(from), None) => ReplicaChange::Remove(id(from)),
            (None, Some(to)) => ReplicaChange::Add(id(to)),
            (None, None) => return,
        };
        if !self.push_step(shard, change, reason) {
            return;
        }
        let (weight, bytes) = (self.weights[shard], self.cluster.shards[shard].bytes);
        if let Some(from) = from {
            self.voters[shard].retain(|node| *node != from);
            self.held[from].retain(|held| *held != shard);
            self.stored[from].0 -= bytes;
            self.update_score(from, |score| score.remove(from, weight));
        }
        if let Some(to) = to {
            self.voters[shard].push(to);
            self.held[to].push(shard);
            self.stored[to].0 += bytes;
            self.update_score(to, |score| score.add(to, weight));
        }
    }

    /// Appends the shard's only step to the plan. Returns `false` if the plan is full.
    fn push_step(&mut self, shard: usize, change: ReplicaChange, reason: MoveReason) -> bool {
        if self.is_full() {
            return false;
        }
        self.has_step[shard] = true;
        self.plan.steps.push(PlanStep { shard: self.cluster.shards[shard].id, change, reason });
        true
    }

    fn is_full(&self) -> bool {
        self.plan.steps.len() >= self.steps_max
    }

    /// Updates a node's score, and its position in its zone's order.
    fn update_score(&mut self, node: usize, change: impl FnOnce(&mut BalanceScore)) {
        let zone = &mut self.zones[self.zone_of[node]];
        let listed = zone.remove(&(self.score.fullness(node), node));
        change(&mut self.score);
        if listed {
            zone.insert((self.score.fullness(node), node));
        }
    }
}

/// Returns the weight of one replica of each shard.
fn weights(shards: &[ShardModel]) -> Vec<Weight> {
    let count: usize = shards.iter().map(|shard| shard.voters.len()).sum();
    let all = |part: fn(&ShardModel) -> u64| {
        let sum: f64 =
            shards.iter().map(|shard| part(shard) as f64 * shard.voters.len() as f64).sum();
        sum / count.max(1) as f64
    };
    let bytes = |shard: &ShardModel| shard.bytes + BASE_BYTES;
    let load = |shard: &ShardModel| shard.load + BASE_LOAD;
    let (average_bytes, average_load) = (all(bytes), all(load));
    let weight = |shard: &ShardModel| {
        [1.0, bytes(shard) as f64 / average_bytes, load(shard) as f64 / average_load]
    };
    shards.iter().map(weight).collect()
}
