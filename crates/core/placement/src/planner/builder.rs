//! The greedy search that builds a plan.

mod balance;
mod leaders;
mod load;
mod new_shards;
mod readers;
mod space;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::pool::{Penalty, PoolState};
use super::requests::Requests;
use super::score::{Scores, Weight};
use super::{
    BlockedReason, ClusterModel, Liveness, MoveReason, Plan, PlanStep, ReplicaChange, ShardModel,
};

/// Added to each replica's size, so that nearly empty shards are balanced by count.
const BASE_BYTES: u64 = 16 << 20;

/// A partial plan, and the cluster state after its steps. Nodes and shards are identified by their
/// indexes in the input.
pub struct PlanBuilder<'a> {
    cluster: &'a ClusterModel,
    pools: Vec<PoolState>,
    /// The nodes with each shard's voters, after the steps so far.
    voters: Vec<Vec<usize>>,
    /// The nodes with each shard's read replicas, likewise.
    readers: Vec<Vec<usize>>,
    /// The number of read replicas on each node.
    readers_held: Vec<usize>,
    weights: Vec<Weight>,
    /// Whether each shard already has a step or a change in progress.
    has_step: Vec<bool>,
    scores: Scores,
    requests: Requests,
    /// The number of shards that each node leads.
    led: Vec<usize>,
    /// The used and usable bytes of each node.
    stored: Vec<(u64, u64)>,
    /// Up to how many bytes balancing may fill each node.
    balanced_bytes: Vec<u64>,
    /// The bytes that are leaving each node. They are not in `stored`, but still take space.
    leaving: Vec<u64>,
    steps_max: usize,
    pub plan: Plan,
}

impl<'a> PlanBuilder<'a> {
    pub fn new(cluster: &'a ClusterModel, steps_max: usize) -> Self {
        let ClusterModel { nodes, shards, pools, .. } = cluster;
        let place: BTreeMap<u64, usize> = nodes.iter().map(|node| node.id).zip(0..).collect();
        let voters: Vec<Vec<usize>> = shards
            .iter()
            .map(|shard| shard.voters.iter().map(|node| place[node]).collect())
            .collect();
        let mut pools: Vec<_> = pools.iter().map(|pool| PoolState::new(pool, nodes)).collect();
        let requests = Requests::new(cluster, &pools, &voters, &place);
        let (weights, omitted_load) = weights(shards, requests.mean > 0.0);
        let scores = Scores::of_voters(cluster, &pools, &voters, &weights, omitted_load);
        for (index, pool) in pools.iter_mut().enumerate() {
            for (node, model) in nodes.iter().enumerate() {
                if model.state == Liveness::Live && pool.allowed[node] {
                    pool.domains[pool.domain_of[node]].insert((scores.fullness(index, node), node));
                }
            }
        }
        let mut builder = Self {
            cluster,
            pools,
            voters,
            readers: vec![Vec::new(); shards.len()],
            readers_held: vec![0; nodes.len()],
            weights,
            has_step: shards.iter().map(|shard| shard.is_changing).collect(),
            scores,
            requests,
            led: vec![0; nodes.len()],
            stored: nodes.iter().map(|node| (0, node.usable_bytes())).collect(),
            balanced_bytes: cluster.balanced_bytes(),
            leaving: vec![0; nodes.len()],
            steps_max,
            plan: Plan::default(),
        };
        for (shard, model) in shards.iter().enumerate() {
            for &node in &builder.voters[shard] {
                builder.pools[model.pool].held[node].push(shard);
                builder.stored[node].0 += model.bytes;
            }
            builder.voters[shard].iter().take(1).for_each(|&node| builder.led[node] += 1);
            model.leaving.iter().for_each(|node| builder.leaving[place[node]] += model.bytes);
            model.readers.iter().for_each(|node| builder.add_reader(shard, place[node]));
        }
        builder
    }

    fn state(&self, node: usize) -> Liveness {
        self.cluster.nodes[node].state
    }

    fn pool(&self, shard: usize) -> &PoolState {
        &self.pools[self.cluster.shards[shard].pool]
    }

    /// Returns the shards that have a voter on the node.
    fn held_on(&self, node: usize) -> impl Iterator<Item = usize> {
        self.pools.iter().flat_map(move |pool| &pool.held[node]).copied()
    }

    /// Replaces voters on lost, draining or excluded nodes, and corrects each shard's voter count.
    pub fn repair(&mut self) {
        let mut degraded: Vec<(usize, usize)> = Vec::new();
        for (shard, voters) in self.voters.iter().enumerate() {
            let pool = self.pool(shard);
            let is_placed =
                |&node: &usize| self.state(node) == Liveness::Live && pool.allowed[node];
            let is_intact = voters.len() == pool.replicas && voters.iter().all(is_placed);
            if !self.has_step[shard] && !is_intact {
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
        let (pool, voters) = (self.pool(shard), &self.voters[shard]);
        let of = |state| voters.iter().copied().find(|&node| self.state(node) == state);
        let (lost, leaving) = (of(Liveness::Lost), of(Liveness::Draining));
        let excluded = voters.iter().copied().find(|&node| !pool.allowed[node]);
        if voters.len() > pool.replicas {
            let unfit = lost.or(of(Liveness::Unreachable)).or(leaving).or(excluded);
            let from = unfit.or_else(|| self.least_useful(shard));
            self.step(shard, from, None, MoveReason::OverReplicated);
            return Ok(());
        }
        let (from, reason) = match (lost, leaving, excluded) {
            (Some(_), ..) => (lost, MoveReason::Lost),
            _ if voters.len() < pool.replicas => (None, MoveReason::UnderReplicated),
            (_, Some(_), _) => (leaving, MoveReason::Leaving),
            (.., Some(_)) => (excluded, MoveReason::Placement),
            _ => return Ok(()),
        };
        let to = self.choose_target(shard, from).ok_or(BlockedReason::NoSpace)?;
        self.step(shard, from, Some(to), reason);
        Ok(())
    }

    /// Returns the voter that the placement needs least, then the one in the most shared domain,
    /// then the one on the fullest node.
    fn least_useful(&self, shard: usize) -> Option<usize> {
        let (pool, voters) = (self.pool(shard), &self.voters[shard]);
        voters.iter().copied().max_by_key(|&node| {
            let others = || voters.iter().copied().filter(|&other| other != node);
            (
                others().any(|other| pool.may_lead(other)),
                Reverse(pool.unplaced_readers(|it| others().any(|other| other == it))),
                pool.crowding(node, others()),
                self.scores.fullness(self.cluster.shards[shard].pool, node),
            )
        })
    }

    /// Moves voters to nodes with the leader labels and off nodes that read replicas need. With
    /// `across_domains`, also moves them out of failure domains that they share.
    pub fn spread(&mut self, across_domains: bool) {
        let relevant = |penalty: Penalty| {
            (penalty.violations(), if across_domains { penalty.crowding } else { 0 })
        };
        for shard in 0..self.voters.len() {
            if self.has_step[shard] {
                continue;
            }
            let improvements = self.voters[shard].iter().filter_map(|&from| {
                let before = self.penalty(shard, from, Some(from));
                if relevant(before) == relevant(Penalty::default()) {
                    return None;
                }
                let to = self.choose_target(shard, Some(from))?;
                let after = self.penalty(shard, to, Some(from));
                (relevant(after) < relevant(before)).then_some((from, to, before, after))
            });
            let best = improvements.max_by_key(|(.., before, after)| (Reverse(*after), *before));
            if let Some((from, to, before, after)) = best {
                let is_required = after.violations() < before.violations();
                let reason = if is_required { MoveReason::Placement } else { MoveReason::Zones };
                self.step(shard, Some(from), Some(to), reason);
            }
        }
    }

    /// Returns whether `node` has no voter of the shard and has space for a replica.
    fn may_take(&self, shard: usize, node: usize) -> bool {
        let (stored, most) = self.stored[node];
        let is_counted = self.readers[shard].contains(&node);
        let needed = if is_counted { 0 } else { self.cluster.shards[shard].bytes };
        !self.voters[shard].contains(&node) && stored + needed <= most && most > 0
    }

    /// Returns whether `node` has room for a replica that only balancing would move there.
    fn has_ample_room(&self, shard: usize, node: usize) -> bool {
        let bytes = self.cluster.shards[shard].bytes;
        self.stored[node].0 + self.leaving[node] + bytes <= self.balanced_bytes[node]
    }

    /// Rates `node` for a new voter of the shard, or for the one that is now on `instead_of`.
    fn penalty(&self, shard: usize, node: usize, instead_of: Option<usize>) -> Penalty {
        let pool = self.pool(shard);
        let others = || self.voters[shard].iter().copied().filter(|&it| Some(it) != instead_of);
        let voters = || others().chain([node]);
        Penalty {
            lacks_leader: !voters().any(|voter| pool.may_lead(voter)),
            unplaced_readers: pool.unplaced_readers(|it| voters().any(|voter| voter == it)),
            crowding: pool.crowding(node, others()),
            evicts_reader: self.readers[shard].contains(&node),
        }
    }

    /// Chooses the emptiest of the allowed nodes with the lowest penalty.
    fn choose_target(&self, shard: usize, instead_of: Option<usize>) -> Option<usize> {
        let pool = self.pool(shard);
        let per_domain = if pool.distinguishes_nodes() { usize::MAX } else { 1 };
        let candidates = pool.domains.iter().flat_map(|domain| {
            domain.iter().filter(|(_, node)| self.may_take(shard, *node)).take(per_domain)
        });
        let best =
            candidates.min_by_key(|(full, node)| (self.penalty(shard, *node, instead_of), *full));
        best.map(|(_, node)| *node)
    }

    /// Adds a step for a voter and applies it to the simulated state.
    fn step(&mut self, shard: usize, from: Option<usize>, to: Option<usize>, reason: MoveReason) {
        if self.push_move(shard, from, to, reason).is_none() {
            return;
        }
        let ShardModel { pool, bytes, .. } = self.cluster.shards[shard];
        self.change_voters(shard, |voters| {
            voters.retain(|node| Some(*node) != from);
            voters.extend(to);
        });
        from.zip(to).into_iter().for_each(|(from, to)| self.requests.follow(shard, from, to));
        if let Some(from) = from {
            self.pools[pool].held[from].retain(|held| *held != shard);
            self.stored[from].0 -= bytes;
            self.leaving[from] += bytes;
            self.update_score(shard, from, -1.0);
        }
        if let Some(to) = to {
            self.pools[pool].held[to].push(shard);
            self.stored[to].0 += bytes;
            self.update_score(shard, to, 1.0);
        }
    }

    /// Changes a shard's voters, and with them what their nodes serve and lead.
    fn change_voters(&mut self, shard: usize, change: impl FnOnce(&mut Vec<usize>)) {
        let voters = &mut self.voters[shard];
        self.requests.add(shard, voters, -1.0);
        voters.iter().take(1).for_each(|&node| self.led[node] -= 1);
        change(voters);
        self.requests.add(shard, voters, 1.0);
        voters.iter().take(1).for_each(|&node| self.led[node] += 1);
    }

    /// Like [`Self::push_step`], for a replica that leaves one node, arrives on another, or both.
    fn push_move(
        &mut self,
        shard: usize,
        from: Option<usize>,
        to: Option<usize>,
        reason: MoveReason,
    ) -> Option<&mut PlanStep> {
        let id = |node: usize| self.cluster.nodes[node].id;
        let change = match (from, to) {
            (Some(from), Some(to)) => ReplicaChange::Replace(id(from), id(to)),
            (Some(from), None) => ReplicaChange::Remove(id(from)),
            (None, to) => ReplicaChange::Add(id(to?)),
        };
        self.push_step(shard, change, reason)
    }

    /// Appends the shard's only step to the plan, unless the plan is full.
    fn push_step(
        &mut self,
        shard: usize,
        change: ReplicaChange,
        reason: MoveReason,
    ) -> Option<&mut PlanStep> {
        if self.is_full() {
            return None;
        }
        self.has_step[shard] = true;
        self.plan.steps.push(PlanStep::new(self.cluster.shards[shard].id, change, reason));
        self.plan.steps.last_mut()
    }

    fn is_full(&self) -> bool {
        self.plan.steps.len() >= self.steps_max
    }

    /// Adds or removes a shard's weight on a node, and updates the node's position in each pool.
    fn update_score(&mut self, shard: usize, node: usize, sign: f64) {
        let pools = 0..self.pools.len();
        let before: Vec<i64> = pools.map(|pool| self.scores.fullness(pool, node)).collect();
        self.scores.add(self.cluster.shards[shard].pool, node, self.weights[shard], sign);
        for (index, pool) in self.pools.iter_mut().enumerate() {
            let domain = &mut pool.domains[pool.domain_of[node]];
            if domain.remove(&(before[index], node)) {
                domain.insert((self.scores.fullness(index, node), node));
            }
        }
    }
}

/// Returns the weight of one replica of each shard. Its load counts only if the cluster is busy.
///
/// The busiest shard counts as the second, or a hot key would displace the other shards of its
/// nodes. The second result is the load that this leaves out, relative to the rest.
fn weights(shards: &[ShardModel], is_busy: bool) -> (Vec<Weight>, f64) {
    let count: usize = shards.iter().map(|shard| shard.voters.len()).sum();
    let relative = |parts: Vec<f64>| {
        let sum: f64 =
            shards.iter().zip(&parts).map(|(it, part)| part * it.voters.len() as f64).sum();
        parts.into_iter().map(move |part| if sum > 0.0 { part * count as f64 / sum } else { 0.0 })
    };
    let bytes = shards.iter().map(|shard| (shard.bytes + BASE_BYTES) as f64);
    let loads = shards.iter().map(|it| it.load.of_voter(it.voters.len()) * f64::from(is_busy));
    let (first, second) =
        loads.clone().fold((0.0, 0.0), |(a, b): (f64, f64), it| (a.max(it), b.max(a.min(it))));
    let loads = Vec::from_iter(loads.map(|load| load.min(second)));
    let omitted = (first - second) / loads.iter().sum::<f64>().max(1.0);
    let weights = relative(bytes.collect()).zip(relative(loads));
    (weights.map(|(bytes, load)| [1.0, bytes, load]).collect(), omitted)
}
