//! Balances voters by count, size and load, across the cluster and within each pool.

use std::collections::BTreeSet;

use super::PlanBuilder;
use crate::planner::pool::PoolState;
use crate::planner::score::{GAIN_MIN, Scope};
use crate::planner::{Liveness, MoveReason};

/// How many nodes per failure domain are considered as the other end of a move.
const CANDIDATES_PER_DOMAIN: usize = 2;
/// How many of those are kept across all domains.
const CANDIDATES_MAX: usize = 4;

/// A replica is worth moving only if it has this much of the average of what a node has too much or
/// too little of.
const WEIGHT_MIN: f64 = 0.5;

/// A move of a voter: shard, source and target.
type ReplicaMove = (usize, usize, usize);

impl PlanBuilder<'_> {
    /// Rebalances the nodes that are far from their share, with at most `moves_max` moves each.
    pub fn balance(&mut self, moves_max: usize) {
        let mut moves = vec![0; self.cluster.nodes.len()];
        // Only some steps start now, so a node that both gave and took could move away from its
        // share, and replicas would be copied twice.
        let mut gives = vec![None; self.cluster.nodes.len()];
        for (scope, node) in self.scores.imbalanced() {
            while self.state(node) == Liveness::Live
                && moves[node] < moves_max
                && let Some((shard, from, to)) = self.best_move(scope, node, &gives)
            {
                self.step(shard, Some(from), Some(to), MoveReason::Balance);
                (gives[from], gives[to]) = (Some(true), Some(false));
                moves[node] += 1;
            }
        }
    }

    /// Returns the move to or from `node` with the highest gain, if that exceeds [`GAIN_MIN`].
    fn best_move(&self, scope: Scope, node: usize, gives: &[Option<bool>]) -> Option<ReplicaMove> {
        if self.is_full() || self.scores.is_balanced(scope, node) {
            return None;
        }
        let (part, has_excess) = self.scores.worst(scope, node);
        let (mut most, mut best) = (GAIN_MIN, None);
        for (index, pool) in self.pools_in(scope).filter(|(_, pool)| pool.allowed[node]) {
            let partners = candidates(pool, node, has_excess, |it| gives[it] != Some(has_excess));
            for other in partners.into_iter().filter(|_| gives[node] != Some(!has_excess)) {
                let (from, to) = if has_excess { (node, other) } else { (other, node) };
                let gain_of = self.scores.gain(index, from, to);
                for &shard in &pool.held[from] {
                    let gain = gain_of(self.weights[shard]);
                    if gain > most
                        && self.weights[shard][part] >= WEIGHT_MIN
                        && self.may_move((shard, from, to))
                    {
                        (most, best) = (gain, Some((shard, from, to)));
                    }
                }
            }
        }
        best
    }

    pub(super) fn pools_in(&self, scope: Scope) -> impl Iterator<Item = (usize, &PoolState)> {
        let indexes = match scope {
            Scope::Cluster => 0..self.pools.len(),
            Scope::Pool(index) => index..index + 1,
        };
        indexes.map(|index| (index, &self.pools[index]))
    }

    /// Returns whether a move leaves the shard no worse placed, and the requests as well spread.
    fn may_move(&self, (shard, from, to): ReplicaMove) -> bool {
        let (model, requests) = (&self.cluster.shards[shard], &self.requests);
        let reads = requests.of_voter[shard] + requests.following(shard, from, to);
        // The next voter takes over from a leader that moves.
        let (leads, next) = (self.voters[shard][0] == from, self.voters[shard].get(1));
        let may_resign = || {
            let led = requests.of_leader[shard] + if next.is_some() { 0.0 } else { reads };
            !model.is_pinned
                && (self.led[from] > 1 || led == 0.0)
                && self.may_shift(led, from, *next.unwrap_or(&to))
        };
        !self.has_step[shard]
            && !model.awaits_split
            && self.keeps_placement(shard, from, to)
            && self.may_shift(reads, from, to)
            && (!leads || may_resign())
    }

    /// Returns whether a balancing move has ample room and leaves the shard no worse placed, so it
    /// evicts no read replica.
    pub(super) fn keeps_placement(&self, shard: usize, from: usize, to: usize) -> bool {
        self.may_take(shard, to)
            && self.has_ample_room(shard, to)
            && self.penalty(shard, to, Some(from)) <= self.penalty(shard, from, Some(from))
    }
}

/// Returns the pool's emptiest or else its fullest nodes, both overall and in the domain of `node`.
fn candidates(
    pool: &PoolState,
    node: usize,
    emptiest: bool,
    is_free: impl Fn(usize) -> bool,
) -> Vec<usize> {
    let ends = |domain: usize| -> Vec<(i64, usize)> {
        let members = pool.domains[domain].iter().copied();
        let members = members.filter(|&(_, it)| it != node && pool.has_share[it] && is_free(it));
        match emptiest {
            true => members.take(CANDIDATES_PER_DOMAIN).collect(),
            false => members.rev().take(CANDIDATES_PER_DOMAIN).collect(),
        }
    };
    let mut all = Vec::from_iter((0..pool.domains.len()).flat_map(ends));
    all.sort_unstable_by(|a, b| if emptiest { a.cmp(b) } else { b.cmp(a) });
    all.truncate(CANDIDATES_MAX);
    all.extend(ends(pool.domain_of[node]));
    // Deduplicate, because each candidate is tried with every shard.
    let mut seen = BTreeSet::new();
    all.into_iter().map(|(_, node)| node).filter(|node| seen.insert(*node)).collect()
}
