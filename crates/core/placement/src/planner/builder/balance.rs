//! Balances voters and leaders, across the cluster and within each pool.

use std::collections::BTreeSet;

use super::PlanBuilder;
use crate::planner::pool::PoolState;
use crate::planner::score::{GAIN_MIN, Scope, Scores, Weight};
use crate::planner::{Liveness, MoveReason, ReplicaChange};

/// How many nodes per failure domain are considered as the other end of a move.
const CANDIDATES_PER_DOMAIN: usize = 2;
/// How many of those are kept across all domains.
const CANDIDATES_MAX: usize = 4;

/// A move of a voter or a leadership: shard, source and target.
type ReplicaMove = (usize, usize, usize);

impl PlanBuilder<'_> {
    /// Rebalances the nodes that are far from their share, with at most `moves_max` moves each.
    pub fn balance(&mut self, moves_max: usize) {
        let mut moves = vec![0; self.cluster.nodes.len()];
        for (scope, node) in self.scores.imbalanced() {
            while self.state(node) == Liveness::Live
                && moves[node] < moves_max
                && let Some((shard, from, to)) = self.best_move(scope, node)
            {
                self.step(shard, Some(from), Some(to), MoveReason::Balance);
                moves[node] += 1;
            }
        }
    }

    /// Returns the move to or from `node` with the highest gain, if that exceeds [`GAIN_MIN`].
    fn best_move(&self, scope: Scope, node: usize) -> Option<ReplicaMove> {
        if self.is_full() || self.scores.is_balanced(scope, node) {
            return None;
        }
        let (mut most, mut best) = (GAIN_MIN, None);
        for (index, pool) in self.pools_in(scope).filter(|(_, pool)| pool.allowed[node]) {
            let (empty, full) = candidates(pool, node);
            let out = empty.into_iter().map(|to| (node, to));
            let into = full.into_iter().map(|from| (from, node));
            for (from, to) in out.chain(into).filter(|(from, to)| from != to) {
                let gain_of = self.scores.gain(index, from, to);
                for &shard in &pool.held[from] {
                    let gain = gain_of(self.weights[shard]);
                    if gain > most && self.may_move((shard, from, to)) {
                        (most, best) = (gain, Some((shard, from, to)));
                    }
                }
            }
        }
        best
    }

    fn pools_in(&self, scope: Scope) -> impl Iterator<Item = (usize, &PoolState)> {
        let indexes = match scope {
            Scope::Cluster => 0..self.pools.len(),
            Scope::Pool(index) => index..index + 1,
        };
        indexes.map(|index| (index, &self.pools[index]))
    }

    /// Returns whether a move leaves the shard no worse placed. Balancing evicts no read replica.
    fn may_move(&self, (shard, from, to): ReplicaMove) -> bool {
        !self.has_step[shard]
            && self.may_take(shard, to)
            && self.penalty(shard, to, Some(from)) <= self.penalty(shard, from, Some(from))
    }

    /// Balances preferred leaders among each shard's existing voters.
    pub fn balance_leaders(&mut self) {
        // A leader stores no more than its followers.
        let weights: Vec<Weight> =
            self.weights.iter().map(|&[number, _, load]| [number, 0.0, load]).collect();
        let mut leaders = Scores::of_leaders(self.cluster, &self.pools, &self.voters, &weights);
        for (scope, node) in leaders.imbalanced() {
            while let Some((shard, from, to)) = self.best_leader(&leaders, &weights, scope, node) {
                let pool = self.cluster.shards[shard].pool;
                leaders.add(pool, from, weights[shard], -1.0);
                leaders.add(pool, to, weights[shard], 1.0);
                self.voters[shard].sort_by_key(|node| *node != to);
                let change = ReplicaChange::TransferLeader(self.cluster.nodes[to].id);
                self.push_step(shard, change, MoveReason::Balance);
            }
        }
    }

    /// Returns the best leader transfer to or from `node`, if its gain exceeds [`GAIN_MIN`].
    fn best_leader(
        &self,
        leaders: &Scores,
        weights: &[Weight],
        scope: Scope,
        node: usize,
    ) -> Option<ReplicaMove> {
        if self.is_full() || leaders.is_balanced(scope, node) {
            return None;
        }
        let (mut most, mut best) = (GAIN_MIN, None);
        for (index, pool) in self.pools_in(scope) {
            for &shard in pool.held[node].iter().filter(|&&shard| !self.has_step[shard]) {
                let from = self.voters[shard][0];
                for &to in self.voters[shard][1..].iter().filter(|&&to| from == node || to == node)
                {
                    let gain = leaders.gain(index, from, to)(weights[shard]);
                    if gain > most && self.state(to) == Liveness::Live && pool.may_lead(to) {
                        (most, best) = (gain, Some((shard, from, to)));
                    }
                }
            }
        }
        best
    }
}

/// Returns the pool's emptiest and fullest nodes, both overall and in the domain of `node`.
fn candidates(pool: &PoolState, node: usize) -> (Vec<usize>, Vec<usize>) {
    let members = |domain: usize| pool.domains[domain].iter().filter(|(_, it)| pool.has_share[*it]);
    let emptiest = |domain| members(domain).take(CANDIDATES_PER_DOMAIN);
    let fullest = |domain| members(domain).rev().take(CANDIDATES_PER_DOMAIN);
    let mut empty: Vec<_> = (0..pool.domains.len()).flat_map(emptiest).collect();
    empty.sort_unstable();
    empty.truncate(CANDIDATES_MAX);
    empty.extend(emptiest(pool.domain_of[node]));
    let mut full: Vec<_> = (0..pool.domains.len()).flat_map(fullest).collect();
    full.sort_unstable_by(|a, b| b.cmp(a));
    full.truncate(CANDIDATES_MAX);
    full.extend(fullest(pool.domain_of[node]));
    // Deduplicate, because each candidate is tried with every shard.
    let nodes = |candidates: Vec<&(i64, usize)>| {
        let mut seen = BTreeSet::new();
        candidates.into_iter().map(|(_, node)| *node).filter(|node| seen.insert(*node)).collect()
    };
    (nodes(empty), nodes(full))
}
