//! Evens out the number of shards that each node leads, across the cluster and within each pool.

use std::collections::{BTreeMap, VecDeque};

use super::PlanBuilder;
use crate::planner::score::{GAIN_MIN, ONE, Scope, Scores};
use crate::planner::{MoveReason, ReplicaChange};

impl PlanBuilder<'_> {
    /// Balances preferred leaders among each shard's existing voters.
    pub fn balance_leaders(&mut self) {
        for node in 0..self.led.len() {
            if self.led[node] == 0 {
                for (shard, to) in self.first_leadership(node).unwrap_or_default() {
                    self.transfer(shard, to, MoveReason::Balance);
                }
            }
        }
        let mut leaders = Scores::of_leaders(self.cluster, &self.pools, &self.voters);
        for (scope, node) in leaders.imbalanced() {
            while let Some((shard, to)) = self.best_leader(&leaders, scope, node) {
                let pool = self.cluster.shards[shard].pool;
                leaders.add(pool, self.voters[shard][0], ONE, -1.0);
                leaders.add(pool, to, ONE, 1.0);
                self.transfer(shard, to, MoveReason::Balance);
            }
        }
    }

    /// Finds the shortest sequence of transfers that gives a node its first leadership, and ends
    /// at a node that has several. Each transfer is a shard and its new leader.
    pub(super) fn first_leadership(&self, start: usize) -> Option<Vec<(usize, usize)>> {
        let mut paths = BTreeMap::from([(start, Vec::<(usize, usize)>::new())]);
        let mut queue = VecDeque::from([start]);
        while let Some(to) = queue.pop_front() {
            for shard in self.held_on(to).filter(|&it| self.successors(it).any(|node| node == to)) {
                let (from, rate) = (self.voters[shard][0], |it: usize| self.requests.of_leader[it]);
                let gain = paths[&to].last().map_or(0.0, |(given, _)| rate(shard) - rate(*given));
                if paths.contains_key(&from) || gain > 0.0 && !self.may_shift(gain, from, to) {
                    continue;
                }
                let path = [&paths[&to][..], &[(shard, to)]].concat();
                if self.led[from] > 1 {
                    return Some(path);
                }
                paths.insert(from, path);
                queue.push_back(from);
            }
        }
        None
    }

    /// Returns the best leader transfer to or from `node`, if its gain exceeds [`GAIN_MIN`].
    fn best_leader(&self, leaders: &Scores, scope: Scope, node: usize) -> Option<(usize, usize)> {
        if self.is_full() || leaders.is_balanced(scope, node) {
            return None;
        }
        let (mut most, mut best) = (GAIN_MIN, None);
        for (index, pool) in self.pools_in(scope) {
            let led = |node: usize| match scope {
                Scope::Cluster => self.led[node],
                Scope::Pool(_) => {
                    pool.held[node].iter().filter(|it| self.voters[**it][0] == node).count()
                }
            };
            for &shard in &pool.held[node] {
                let (from, rate) = (self.voters[shard][0], self.requests.of_leader[shard]);
                for to in self.successors(shard).filter(|&to| from == node || to == node) {
                    let gain = leaders.gain(index, from, to)(ONE);
                    if gain > most && led(from) > led(to) + 1 && self.may_shift(rate, from, to) {
                        (most, best) = (gain, Some((shard, to)));
                    }
                }
            }
        }
        best
    }

    /// Returns the voters to which a shard's leadership may be transferred now.
    pub(super) fn successors(&self, shard: usize) -> impl Iterator<Item = usize> {
        let may_move = !self.has_step[shard] && !self.cluster.shards[shard].is_pinned;
        self.voters[shard].iter().copied().skip(1).filter(move |&node| {
            may_move && self.requests.is_able[node] && self.pool(shard).suits_leader(node)
        })
    }

    /// Adds a step that makes a voter the preferred leader.
    pub(super) fn transfer(&mut self, shard: usize, to: usize, reason: MoveReason) {
        let change = ReplicaChange::TransferLeader(self.cluster.nodes[to].id);
        if self.push_step(shard, change, reason).is_some() {
            self.prefer(shard, to);
        }
    }

    /// Makes a voter the leader in the simulated state.
    pub(super) fn prefer(&mut self, shard: usize, leader: usize) {
        self.change_voters(shard, |voters| voters.sort_by_key(|node| *node != leader));
    }
}
